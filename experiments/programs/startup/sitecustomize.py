"""Observe a program's steps without decent's help, and keep it to one thread.

Python imports this file at its start, because the suite puts its folder on PYTHONPATH. Each
optimizer step adds a line to the file PROGRAMS_STEPS: the process, the time, and the work since its
previous step. Work is the number of samples that went through convolutions and embeddings to train.
"""

import os
import time
from functools import wraps
from importlib.machinery import SourceFileLoader
from os import open as open_file  # bound now, because decent redirects the files of later workers
from typing import Any

work = 0


def record_step(*_: Any) -> None:
    global work
    file = open_file(os.environ["PROGRAMS_STEPS"], os.O_WRONLY | os.O_APPEND)
    os.write(file, f"{os.getpid()} {time.time()} {work}\n".encode())
    os.close(file)
    work = 0


def call_after(kind: type, name: str, observe: Any) -> None:
    """Call `observe` with the arguments of each call of a method, when that has returned."""
    original = getattr(kind, name)

    @wraps(original)
    def method(*arguments: Any, **options: Any) -> Any:
        result = original(*arguments, **options)
        observe(*arguments, **options)
        return result

    setattr(kind, name, method)


def observe_torch(torch: Any) -> None:
    from torch.optim.optimizer import register_optimizer_step_post_hook

    def count(layer: Any, input: Any) -> None:
        global work
        if layer.training and torch.is_grad_enabled():
            work += len(input)

    call_after(torch.nn.Conv2d, "forward", count)
    call_after(torch.nn.Embedding, "forward", count)
    register_optimizer_step_post_hook(record_step)
    set_threads = torch.set_num_threads
    torch.set_num_threads = lambda _: set_threads(1)  # ultralytics ignores OMP_NUM_THREADS


def observe_module(_: SourceFileLoader, module: Any) -> None:
    if module.__name__ == "torch":
        observe_torch(module)
    elif module.__name__ == "fastai.optimizer":
        call_after(module.Optimizer, "step", lambda *_, **__: record_step())


call_after(SourceFileLoader, "exec_module", observe_module)
