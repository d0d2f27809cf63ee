"""What the fork server imports once for all workers: torch, what torch imports when it is first
used, and the worker's code. The fork server ends after all its children, so it also removes the
folder of their sockets."""

import atexit
import gc
import os
import shutil
import sys
from contextlib import suppress
from importlib import import_module

gc.disable()  # while modules are loaded, nothing can be freed, and looking for it takes long

import torch  # noqa: E402

from decent.process.compiler_settings import follow_environment  # noqa: E402
from decent.system.fork_server import SOCKETS, show_server_error  # noqa: E402


def _clean_up(folder: str, server: int) -> None:
    """Remove `folder`, unless this process is only a fork of the server."""
    if os.getpid() != server:
        return
    if folder:
        shutil.rmtree(folder, ignore_errors=True)
    gc.unfreeze()  # or triton would report its objects as leaked, in the user's terminal


torch.optim.SGD([torch.zeros(1)], lr=1.0)  # the first optimizer takes a second to import
follow_environment()
with suppress(Exception):  # each worker tries again, and reports the error
    import_module("decent.process.child")
atexit.register(_clean_up, os.environ.pop(SOCKETS, ""), os.getpid())
sys.excepthook = show_server_error
gc.freeze()  # so that workers neither search these objects nor copy their memory
gc.enable()
