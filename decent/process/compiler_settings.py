"""Lets a script configure `torch.compile` by variables such as TORCH_COMPILE_DISABLE.

torch reads them when its compiler is imported. The fork server has done that before the script's
first line, so the settings are read again when the script sets one of their variables.
"""

import os
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

# torch documents these modules, despite their private names. One that it lacks is left out.
SETTINGS = "torch._dynamo.config", "torch._inductor.config", "torch.compiler.config"
COPY = "decent_compiler_settings"


def follow_environment() -> None:
    """Apply later assignments to `os.environ` to the settings that torch has loaded by now."""
    loaded = [sys.modules[name] for name in SETTINGS if name in sys.modules]
    kind: Any = type(os.environ)

    class CompilerEnvironment(kind):  # type: ignore[misc]
        def __setitem__(self, name: str, value: str) -> None:
            before = {each: _read_defaults(each) for each in loaded if _reads(each, name)}
            super().__setitem__(name, value)
            for module, old in before.items():
                for key, new in _read_defaults(module).items():
                    if isinstance(new, int | float | str | None) and new != old.get(key):
                        setattr(module, key, new)

    os.environ.__class__ = CompilerEnvironment


def _reads(module: ModuleType, variable: str) -> bool:
    if not str(variable).startswith("TORCH"):
        return False
    return f'"{variable}"' in Path(str(module.__file__)).read_text("utf-8")


def _read_defaults(module: ModuleType) -> dict[str, Any]:
    """Return the settings that `module` would have if it were imported now."""
    spec = spec_from_file_location(COPY, module.__file__)
    assert spec is not None
    assert spec.loader is not None
    copy = module_from_spec(spec)
    sys.modules[COPY] = copy  # it looks itself up there
    try:
        spec.loader.exec_module(copy)
        return dict(copy.get_config_copy())
    finally:
        del sys.modules[COPY]
