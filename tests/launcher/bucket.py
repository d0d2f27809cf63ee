"""Lets a folder lack what a mounted bucket may lack. As `sitecustomize`, it does so for $BUCKET."""

import errno
import fcntl
import os
from collections.abc import Callable, Mapping
from typing import Any

OPERATIONS = {
    "locks": [(fcntl, "flock"), (fcntl, "lockf")],
    "links": [(os, "link"), (os, "symlink")],
    "renames": [(os, "rename"), (os, "replace")],
    "modes": [(os, "chmod"), (os, "fchmod")],
    "fsync": [(os, "fsync")],
}
EVERYTHING = dict.fromkeys(OPERATIONS, errno.ENOSYS)


def imitate(folder: str, lacks: Mapping[str, int], patch: Callable[..., None] = setattr) -> None:
    """Let the operations that `folder` `lacks` fail there, each with its error number."""

    def is_inside(file: Any) -> bool:
        if isinstance(file, int):
            file = f"/proc/self/fd/{file}"
        return os.path.realpath(file).startswith(folder)

    def failing(real: Callable[..., Any], number: int) -> Callable[..., Any]:
        def call(file: Any, *rest: Any, **options: Any) -> Any:
            if is_inside(file):
                raise OSError(number, os.strerror(number))
            return real(file, *rest, **options)

        return call

    for operation, number in lacks.items():
        for module, name in OPERATIONS[operation]:
            patch(module, name, failing(getattr(module, name), number))


if __name__ == "sitecustomize":
    imitate(os.environ["BUCKET"], EVERYTHING)
