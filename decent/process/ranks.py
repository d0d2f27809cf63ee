"""Start the processes that train one worker together (see `worker_group`).

The launcher starts rank 0, and rank 0 starts the others. They end together: if one of them fails,
all are ended, and peers see one worker fail. If the machine has enough GPUs, each process gets its
own.
"""

import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import distributed
from torch.multiprocessing.spawn import ProcessContext, ProcessException, spawn

from decent.files.worker_log import say
from decent.process.failure import shorten_message
from decent.runtime.shared.assignment import WorkerAssignment
from decent.runtime.shared.processes import FAILED
from decent.runtime.shared.waiting import Reminder
from decent.runtime.world import World
from decent.system import WINDOWS, cards, sockets

Main = Callable[[int, WorkerAssignment], None]
POLL_S = 1.0


@contextmanager
def running_other_ranks(world: World, main: Main) -> Iterator[None]:
    """Run this worker's other ranks in child processes during the block; the caller is rank 0.

    Each runs `main(rank - 1, assignment)`.

    If the block ends without an error, it waits for the other ranks; otherwise it ends them.
    """
    store = _serve_store_on_loopback()
    os.environ.update({"MASTER_ADDR": sockets.LOOPBACK, "MASTER_PORT": str(store.port)})
    cards.set_visible_gpus((world.here or range(world.n)).index(world.me), world.ranks)
    assignment: WorkerAssignment = {
        "me": world.me,
        "n": world.n,
        "run": world.run,
        "config": world.config,
        "here": world.here,
        "secret": world.secret,
    }
    others = spawn(main, (assignment,), world.ranks - 1, join=False)  # type: ignore[no-untyped-call]
    ended = threading.Event()
    threading.Thread(target=_end_if_a_rank_fails, args=(world, others, ended), daemon=True).start()
    succeeded = False
    try:
        yield
        succeeded = True
    except SystemExit as end:
        succeeded = not end.code
        raise
    finally:
        if succeeded:
            _wait_for_ranks(world, others)
        ended.set()
        for process in others.processes:
            process.kill()


def _serve_store_on_loopback() -> Any:
    """Start the store that `init_process_group` will share: its own would accept other machines.

    Gloo and NCCL are kept on the loopback interface too.
    """
    for name, address in sockets.interfaces().items():
        if address == sockets.LOOPBACK and not WINDOWS:
            os.environ.setdefault("GLOO_SOCKET_IFNAME", name)
            os.environ.setdefault("NCCL_SOCKET_IFNAME", name)
    listener = socket.create_server((sockets.LOOPBACK, 0))
    place = listener.getsockname()
    stores: Any = distributed  # which does not export them for type checkers
    return stores.TCPStore(
        *place,
        is_master=True,
        multi_tenant=True,
        master_listen_fd=listener.detach(),
        use_libuv=not WINDOWS,
    )


def _wait_for_ranks(world: World, others: ProcessContext) -> None:
    with Reminder(world.me, world.report) as reminder:
        for rank, process in enumerate(others.processes, 1):
            while process.is_alive():
                reminder.remind(f"waiting for the script to end at rank {rank}")
                process.join(POLL_S)


def _end_if_a_rank_fails(world: World, others: ProcessContext, ended: threading.Event) -> None:
    """End the whole worker if another rank fails: the rest would hang in a collective operation."""
    try:
        while not (ended.is_set() or others.join(POLL_S)):
            pass
    except ProcessException as error:
        if ended.is_set():
            return
        reason = shorten_message(str(error))
        text = f"rank {error.error_index + 1} of its {world.ranks} processes failed: {reason}"
        say(text)
        world.report({"error": ("", text)})
        os._exit(FAILED)
