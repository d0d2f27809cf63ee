"""Record or replay a script's reads in each step, and hide its writes, across all its trainings."""

import time

from msgspec import structs

from decent.runtime.world import World, here
from decent.user_scripts import limits
from decent.user_scripts.choice import FrameworkInfo
from decent.user_scripts.fast_forward import earlier
from decent.user_scripts.fast_forward.handover import State
from decent.user_scripts.fast_forward.held_tensors import HeldTensors
from decent.user_scripts.fast_forward.past import Past
from decent.user_scripts.fast_forward.stages import ScriptRecord
from decent.user_scripts.fast_forward.writes import Hidden, ScriptWrites
from decent.user_scripts.files import OwnFiles
from decent.user_scripts.loaders.passes import LoaderTracker
from decent.user_scripts.main_process import is_main
from decent.user_scripts.training.steps import ScriptTraining

SAVED_MEANWHILE = (
    "{names} was saved while worker {worker} was not in the run, and could not be fetched. So its "
    "machine has another model under that name. The true one is on the machines that trained then"
)


class Replay:
    """Switches the `record` of a script between recording and replaying."""

    def __init__(self, world: World, past: Past, loaders: LoaderTracker, files: OwnFiles) -> None:
        self.writes = ScriptWrites(world, files)
        self.record = ScriptRecord(past, HeldTensors(), self.writes)
        self.last_state: State | None = None
        """of the latest training"""
        self.is_in_earlier_training = False
        """or after it, until the one that the run is in"""
        self._past = past
        self._loaders = loaders
        self._files = files
        self._stepped_ns = 0  # the time of the latest step

    def has_done_this_before(self, training: ScriptTraining) -> bool:
        """Return True in an earlier training, and after the last step of one that was stopped
        while it merged."""
        is_last = training.step == training.gossip.checkpoint_step
        return self.is_in_earlier_training or (is_last and self._loaders.step in self._past.rows)

    def end_step(self) -> None:
        """Complete the record of what has preceded a step."""
        self._stepped_ns = time.time_ns()
        self._past.end_step()
        self.record.held.on_step()

    def begin_step(
        self, training: ScriptTraining, framework: FrameworkInfo, is_fast_forwarding: bool
    ) -> None:
        """Record or replay what follows the step that `training` has just counted."""
        if training.step >= self._past.known:
            self.fail_in_earlier_training()
        if not framework.named:  # a framework that names its states skips its tests
            is_replaying = is_fast_forwarding or self.has_done_this_before(training)
            self._past.begin_step(training.step, is_replaying)
        was_hidden = self.writes.hidden is not Hidden.NONE
        self.follow_writes(training, framework, is_fast_forwarding)
        if was_hidden and not training.fast_forward.is_active and is_main():
            self.writes.unsaved += framework.best_models()
            training.fast_forward.models.poll()

    def follow_writes(
        self, training: ScriptTraining, framework: FrameworkInfo, is_fast_forwarding: bool
    ) -> None:
        """Hide the script's writes as far as its present step needs."""
        if self._past.has_missed:
            self.writes.on_missed_read()
        if self.is_in_earlier_training:
            return
        if self.has_done_this_before(training) and not is_fast_forwarding:
            self.writes.hide(Hidden.NONE)  # so that it reads the real files again
            self.writes.hide(Hidden.ALL)
        else:
            is_stopped = training.is_over and framework.can_skip
            is_behind = training.fast_forward.is_active and not is_stopped
            self.writes.follow(self._past, training.step, is_behind)
        if not is_fast_forwarding:
            self.writes.end_fast_forward(has_arrived=not training.fast_forward.is_active)

    def fail_in_earlier_training(self) -> None:
        """Fail if the script only repeats this training, because it has left its past."""
        if self.is_in_earlier_training:
            limits.fail(here(), earlier.LEFT_PAST.format(number=len(here().phases)))

    def end_training(self, world: World) -> None:
        """Store the past of the training that has ended, for a resume in the next one."""
        if self.last_state is not None and not self.is_in_earlier_training:
            earlier.store_state(world, structs.replace(self.last_state, past=self._past.rows))
        self._past.forget()

    def end_script(self, training: ScriptTraining | None) -> None:
        """Put hidden files in place, and warn of those that are not the true ones."""
        self.writes.end_fast_forward(has_arrived=False)
        if self.writes.hidden is not Hidden.NONE:  # the run has ended first
            self._files.reveal_since(self._stepped_ns)
        if training is not None:
            paths = training.fast_forward.models.missing
            paths += self._files.unchanged_since_fast_forward()
            if names := ", ".join(dict.fromkeys(each.name for each in paths)):
                training.gossip.warn(SAVED_MEANWHILE.format(worker=here().me, names=names))
        self._files.end(here().me if here().asked_for_rank else None)
