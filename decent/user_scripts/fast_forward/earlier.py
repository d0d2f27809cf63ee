"""Pass through the trainings of a script that came before the one that it resumes.

A script begins another training when it unfreezes layers, or makes a new optimizer. The last state
of the one before is then stored, with its past. A resumed script fast-forwards to that state alone,
and has the merged model of that training meanwhile.
"""

from dataclasses import replace

from torch import nn

from decent.config import Config
from decent.errors import DamagedFile
from decent.files.records import WorkerStatus
from decent.files.run_folder import RunFolder
from decent.files.writing import warn_on_os_error, write_atomic
from decent.model.model_file import load_state
from decent.model.modules import without_wrapper_prefix
from decent.runtime.world import World
from decent.user_scripts.fast_forward.handover import State

LEFT_PAST = (
    "the script does not repeat its training {number} as it was, so the run cannot be resumed. "
    "Start a new one that loads the models in the run folder's phases/"
)


def store_state(world: World, state: State) -> None:
    """Store the last `state` of the training that has just ended."""
    assert world.folder is not None
    path = RunFolder(world.folder).worker(world.me).past
    with warn_on_os_error(f"write {path}"):
        write_atomic(path, state.encode())


def restore(world: World, model: nn.Module) -> State:
    """Give `model` the weights with which the next training has ended, and return its state."""
    assert world.folder is not None
    files = RunFolder(world.folder).phase(len(world.phases) + 1)
    own = files.worker(world.me)
    state = State.decode(own.past.read_bytes())
    if state is None:
        raise DamagedFile(f"{own.past} is damaged", remedy="restore it, or start a new run")
    saved = load_state(own.model if world.config.apart else files.merged)
    names = {name: without_wrapper_prefix(model, name) for name in model.state_dict()}
    model.load_state_dict({k: saved[v] for k, v in names.items() if v in saved}, strict=False)
    return state


def without_peers(world: World) -> World:
    """Return a world that has no peers and no files, and tells the launcher only of errors."""

    def report(status: WorkerStatus) -> None:
        world.report(status if "error" in status else {})

    config = Config(workers=1).running(world.config.script)
    alone = replace(world, me=0, n=1, here=(), folder=None, config=config, report=report)
    return replace(alone, span=None, rejoins=False)
