"""Replace functions of other libraries, and note the names that their versions lack.

decent cannot know what it fails to see without such a name. So a script's steps are not divided
once one is `missing`.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from importlib import metadata
from types import ModuleType
from typing import Any

from decent.files.worker_log import say

missing: list[str] = []
"""for each name that was not found, a clause that names it with its library and version"""


def describe_library(module: str) -> str:
    """Return the name and version of the library that has `module`, such as "torch 2.9.1"."""
    library = module.partition(".")[0]
    version = getattr(sys.modules.get(library), "__version__", None)
    if version is None:  # its import may not have come so far
        with suppress(metadata.PackageNotFoundError):
            version = metadata.version(library)
    return f"{library} {version or '(unknown version)'}"


def note_missing(module: str, name: str) -> None:
    """Say once that the library of `module` lacks `name`, and add that to `missing`."""
    text = f"{describe_library(module)} lacks {name}"
    if text not in missing:
        missing.append(text)
        say(f"decent cannot follow all that the script does: {text}. Try another version of either")


@contextmanager
def noting_missing_names(module: str) -> Iterator[None]:
    """Skip the rest of the block if it needs a class or module that a library lacks."""
    try:
        yield
    except (AttributeError, ImportError) as error:
        note_missing(module, f"a name that decent needs ({error})")


def replace_attribute(
    owner: type | ModuleType, name: str, make_replacement: Callable[[Any], Any]
) -> None:
    """Set `owner.name` to `make_replacement(original)`, or note that it is missing."""
    if hasattr(owner, name):
        setattr(owner, name, make_replacement(getattr(owner, name)))
    else:
        module = owner.__module__ if isinstance(owner, type) else owner.__name__
        note_missing(module, f"{owner.__name__}.{name}")


def _wrap(original: Any, replacement: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def function(*arguments: Any, **options: Any) -> Any:
        return replacement(original, *arguments, **options)

    return function


def wrap_attribute(owner: type | ModuleType, name: str, replacement: Callable[..., Any]) -> None:
    """Patch `owner.name`, so that a call runs `replacement(original, *arguments)`."""
    replace_attribute(owner, name, lambda original: _wrap(original, replacement))


@contextmanager
def patched_method(
    library: str, owner: object, name: str, replacement: Callable[..., Any]
) -> Iterator[None]:
    """Patch a method of one object during the block; `replacement` gets the original first.

    The object's class may be the script's own, so the caller names the `library` of the method.
    """
    if not hasattr(owner, name):
        note_missing(library, f"{type(owner).__name__}.{name}")
        yield
        return
    own = vars(owner).get(name)
    setattr(owner, name, _wrap(getattr(owner, name), replacement))
    try:
        yield
    finally:
        delattr(owner, name)
        if own is not None:
            setattr(owner, name, own)
