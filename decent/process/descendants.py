"""Let a process that a script starts with `multiprocessing` train in the place of the worker.

Unless the worker trains itself, each such process gets a `World` of its own, and can report to the
supervisor. The one that creates a Gossip notes that in shared memory, so that it gets the signals.
"""

import os
import socket
import threading
from dataclasses import replace
from functools import cache, partial
from multiprocessing import sharedctypes, spawn
from multiprocessing.connection import Connection
from typing import Any

from decent.process import attaching, reports
from decent.runtime import world
from decent.runtime.shared import script_log
from decent.runtime.shared.assignment import WorkerAssignment
from decent.runtime.shared.processes import StopSignalHandler
from decent.runtime.training_process.lifecycle import recorder
from decent.runtime.training_process.storable import PickledCall
from decent.runtime.world import Phase, World
from decent.system import children
from decent.system.channel import SocketConnection

TRAININGS, TRAINER = 0, 1
"""places in the shared memory: how many Gossips were created, and the process of the latest"""


def pass_world_to_children(here: World, assignment: WorkerAssignment, pipe: Connection) -> World:
    """Let the script's child processes train as this worker. Return the updated `World`."""
    shared = sharedctypes.RawArray("q", 2)
    connection = cache(lambda: socket.socket(fileno=socket.dup(pipe.fileno())))
    prepare = spawn.get_preparation_data

    def prepare_with_world(name: str) -> dict[str, Any]:
        if world.here().is_training:
            return prepare(name)
        return {
            **prepare(name),
            "decent": PickledCall(_init_spawned_child, assignment, connection(), shared),
        }

    spawn.get_preparation_data = prepare_with_world
    children.after_fork(partial(_init_forked_child, pipe))
    here.stop.pass_on = partial(_pass_signal_on, shared)
    return replace(here, before_gossip=partial(_become_trainer, shared))


def _init_spawned_child(
    assignment: WorkerAssignment, connection: socket.socket, shared: Any
) -> None:
    here = World(**assignment, before_gossip=partial(_become_trainer, shared))
    world.set_current(reports.with_supervisor_pipe(here, SocketConnection(connection)))
    script_log.receiver = recorder.receive
    attaching.attach(world.here())


def _init_forked_child(pipe: Connection) -> None:
    here = world.here()
    if not here.is_training:
        world.set_current(
            reports.with_supervisor_pipe(replace(here, lock=None, stop=StopSignalHandler()), pipe)
        )


def _become_trainer(shared: Any, here: World) -> None:
    """Register this process as the one that trains, among the script's processes.

    It continues their count of trainings.
    """
    while len(here.phases) < shared[TRAININGS]:
        here.phases.append(Phase(len(here.phases) + 1, ended=True))
    shared[TRAININGS] = len(here.phases) + 1
    shared[TRAINER] = os.getpid()
    if not here.stop.listens and threading.current_thread() is threading.main_thread():
        here.stop.install()


def _pass_signal_on(shared: Any, number: int) -> bool:
    """Send a signal to the process that trains, if that is another one. Return whether it was."""
    trainer = shared[TRAINER]
    return trainer not in (0, os.getpid()) and children.signal_descendant(trainer, number)
