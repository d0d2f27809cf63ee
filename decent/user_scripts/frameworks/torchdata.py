"""Attach to the StatefulDataLoader of torchdata, which creates its iterators by itself."""

from types import ModuleType

from decent.runtime.shared.patching import wrap_attribute
from decent.user_scripts.script import ScriptObserver


def attach(script: ScriptObserver, module: ModuleType) -> None:
    """Observe each `StatefulDataLoader` of this module."""
    wrap_attribute(module.StatefulDataLoader, "_get_iterator", script.on_loader_pass)
