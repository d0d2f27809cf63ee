"""End a worker's training, whether it has merged, has failed, or was asked to stop."""

import sys
from contextlib import suppress

from decent.errors import RuntimeFault
from decent.model.modules import unfrozen
from decent.runtime.training_process import seeding
from decent.runtime.training_process.lifecycle.control import StopRequestPoller
from decent.runtime.training_process.lifecycle.reporter import Reporter
from decent.runtime.training_process.lifecycle.state import WorkerState


def save_unfinished_work(
    state: WorkerState, reporter: Reporter, control: StopRequestPoller
) -> None:
    """Save a checkpoint or this worker's own model, if it ends before the merge is complete."""
    if state.result.ended == "training":  # perhaps because this process has to stop
        state.world.stop.wait_after_loader_error(sys.exception())
        control.stop_if_asked()
        _save_unmerged_model(state, reporter)
    elif state.result.ended == "merging" and not state.session.saves_own_model:
        _save_unmerged_model(state, reporter)


def release_resources(state: WorkerState, reporter: Reporter) -> None:
    """End the communicator, close the files, and write the final result."""
    state.world.stop.patient = False
    state.world.readers.before_pass = lambda division: None  # which would keep the model alive
    state.end_first_batch()
    if state.common_numbers is not None:
        seeding.set_cpu_states(state.common_numbers)
    state.checkpointer.close()
    reporter.stats = state.session.close()
    state.metrics.close()
    reporter.write_result()


def _save_unmerged_model(state: WorkerState, reporter: Reporter) -> None:
    """Save this worker's own model if the script ends without a merge."""
    if not (state.has_stepped and state.session.has_model and state.group.is_first):
        return
    if state.world.stop.leave:  # the model is in the checkpoint
        return
    with suppress(RuntimeFault):  # the launcher has ended
        reporter.send_status(state="keeping")
    whole = state.whole_model is state.inventory.model
    with unfrozen(state.learnable):
        state.result.save_unmerged_model(state.inventory.model, state.progress.step, whole)
