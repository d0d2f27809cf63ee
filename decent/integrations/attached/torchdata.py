"""Attach to the StatefulDataLoader of torchdata, which creates its iterators by itself."""

from __future__ import annotations

from types import ModuleType

from decent.runtime.attached.script import ScriptObserver
from decent.runtime.shared.patching import wrap_attribute


def attach(script: ScriptObserver, module: ModuleType) -> None:
    """Observe each `StatefulDataLoader` of this module."""
    wrap_attribute(module.StatefulDataLoader, "_get_iterator", script.on_loader_pass)
