"""Make each process that a script starts with `multiprocessing` a part of its worker.

A fork has all that its parent has. A new interpreter gets the worker's `World`, ranks and files
before it repeats the top level of the script. So does the fork server, which does that only once.

A child may train in the place of the worker, unless the worker's own process does so. It then
reports to the supervisor, and notes in shared memory that it is to get the signals.
"""

import os
import socket
import sys
import tempfile
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from multiprocessing import sharedctypes, spawn, util
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import cloudpickle

from decent.process import attaching, environment, reports
from decent.runtime import world
from decent.runtime.shared import script_log
from decent.runtime.shared.assignment import WorkerAssignment
from decent.runtime.shared.processes import StopSignalHandler
from decent.runtime.training_process import preparing
from decent.runtime.training_process.lifecycle import recorder
from decent.runtime.training_process.storable import PickledCall
from decent.runtime.world import Phase, World
from decent.system import children
from decent.system.channel import SocketConnection
from decent.user_scripts import main_process
from decent.user_scripts.files import untranslated

TRAININGS, TRAINER, WORKER = 0, 1, 2
"""places in the shared memory: how many Gossips were created, the process of the latest, and the
worker's own process"""
PREPARE_SERVER = """import sys
sys.path[:] = {path!r}
import cloudpickle
with open({file}, "rb") as file:
    cloudpickle.load(file)
"""
"""runs in the fork server before it imports the script"""
_prepare = spawn.get_preparation_data
_start_interpreter = util.spawnv_passfds


class Inheritance(NamedTuple):
    """The state of the worker that is sent to a spawned child, or to the fork server."""

    assignment: WorkerAssignment
    ranks: dict[str, str]
    hides_files: bool
    is_in_block: bool  # of `decent.first`

    @classmethod
    def now(cls, assignment: WorkerAssignment) -> Inheritance:
        ranks = environment.ranks_of_script
        return cls(assignment, ranks, attaching.hides_files(), preparing.is_in_block)


def pass_world_to_children(here: World, assignment: WorkerAssignment, pipe: Connection) -> World:
    """Make the script's child processes a part of this worker. Return the updated `World`."""
    shared = sharedctypes.RawArray("q", [0, 0, os.getpid()])
    connection = cache(lambda: socket.socket(fileno=socket.dup(pipe.fileno())))
    _prepare_interpreters(assignment, lambda: (connection(), shared))
    children.after_fork(partial(_init_forked_child, pipe, shared))
    here.stop.pass_on = partial(_pass_signal_on, shared)
    return replace(here, before_gossip=partial(_become_trainer, shared))


def _prepare_interpreters(
    assignment: WorkerAssignment, right_to_train: Callable[[], tuple[socket.socket, Any]] | None
) -> None:
    """Change two functions of multiprocessing, which has no public way to prepare its children."""
    path = [*sys.path]  # without the script's folder, whose modules may have the names of others

    def prepare(name: str) -> dict[str, Any]:
        here = world.here()
        given = Inheritance.now(assignment)
        call = PickledCall(_init_helping_child, given)
        if right_to_train and here.may_train() and not here.is_training:
            connection, shared = right_to_train()
            call = PickledCall(_init_spawned_child, given, connection, shared, shared[TRAININGS])
        return {**_prepare(name), "decent": call}

    def start_interpreter(program: Any, words: list[Any], descriptors: Sequence[int]) -> int:
        # The fork server is started as `python -c CODE`. Other interpreters start unchanged.
        code = next((each for each in words if "multiprocessing.forkserver" in str(each)), None)
        if code is None:
            return _start_interpreter(program, words, descriptors)
        with untranslated(), tempfile.TemporaryFile() as file:
            given = Inheritance.now(assignment | {"secret": ""})
            cloudpickle.dump(PickledCall(_init_helping_child, given), file)
            file.seek(0)
            words[words.index(code)] = PREPARE_SERVER.format(path=path, file=file.fileno()) + code
            return _start_interpreter(program, words, [*descriptors, file.fileno()])

    spawn.get_preparation_data = prepare
    util.spawnv_passfds = start_interpreter  # type: ignore[assignment]


def _inherit(given: Inheritance, here: World) -> None:
    world.set_current(here)
    environment.expose_ranks_on_demand(given.ranks, here.asked_for_rank)
    preparing.is_in_block = given.is_in_block
    _prepare_interpreters(given.assignment, None)


def _init_helping_child(given: Inheritance) -> None:
    """Prepare a new interpreter that must not train for the worker."""
    here = World(**given.assignment, phases=[Phase(1)], may_train=lambda: False)
    _inherit(given, here)
    attaching.follow_files(here, given.hides_files)
    if given.hides_files and here.me:
        main_process.disable_uploads()


def _init_spawned_child(
    given: Inheritance, connection: socket.socket, shared: Any, trainings: int
) -> None:
    """Prepare a new interpreter that may train. So many `trainings` have begun before it."""
    here = World(
        **given.assignment,
        before_gossip=partial(_become_trainer, shared),
        may_train=partial(_is_left_to_children, shared, trainings),
    )
    _inherit(given, reports.with_supervisor_pipe(here, SocketConnection(connection)))
    script_log.receiver = recorder.receive
    attaching.attach(world.here())


def _init_forked_child(pipe: Connection, shared: Any) -> None:
    here = world.here()
    if here.may_train() and not here.is_training:
        may_train = partial(_is_left_to_children, shared, shared[TRAININGS])
        here = replace(here, lock=None, stop=StopSignalHandler(), may_train=may_train)
        world.set_current(reports.with_supervisor_pipe(here, pipe))


def _is_left_to_children(shared: Any, trainings: int) -> bool:
    """Return whether the worker's own process has begun no training after so many `trainings`."""
    return bool(shared[TRAININGS] == trainings or shared[TRAINER] != shared[WORKER])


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
