"""Send the classes and functions of a notebook to processes that are not forks of the worker.

Such a process, as that of a DataLoader on macOS, finds a script's definitions by importing the
script. It cannot import a notebook, so it gets their code.
"""

import io
import sys
from multiprocessing import context, reduction
from types import FunctionType
from typing import Any

import cloudpickle


def send_definitions_to_new_processes() -> None:
    """Let `multiprocessing` pickle the definitions in `__main__` by value, when it starts one."""
    reduction.ForkingPickler.reducer_override = _reduce  # type: ignore[method-assign]


def _is_of_notebook(value: object) -> bool:
    return isinstance(value, type | FunctionType) and value.__module__ == "__main__"


def _reduce(pickler: object, value: object) -> Any:
    if not _is_of_notebook(value) or context.get_spawning_popen() is None:
        return NotImplemented
    file = io.BytesIO()
    collector = _DefinitionPickler(file)
    collector.dump(value)
    return _restore, (cloudpickle.dumps((value, collector.definitions)),)


class _DefinitionPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Lists the definitions of the notebook that a value needs."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.definitions: list[Any] = []

    def reducer_override(self, value: object) -> Any:
        if _is_of_notebook(value):
            self.definitions.append(value)
        return super().reducer_override(value)


def _restore(data: bytes) -> Any:
    """Load a definition, and name all that it needs in `__main__`, so that objects can go back."""
    value, definitions = cloudpickle.loads(data)
    for each in definitions:
        vars(sys.modules["__main__"]).setdefault(each.__qualname__, each)
    return value
