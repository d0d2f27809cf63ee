"""Give a script the workers' common model, and its own one back before the next step.

The common model passes through the shared memory `base`, which the communicator also uses to sum a
mean. The script's own parameters are set aside meanwhile (see `jobs.model`).
"""

from collections.abc import Callable

import numpy as np

from decent.dynamics import system_on
from decent.dynamics.outer import ANCHOR
from decent.errors import ConfigError
from decent.files.worker_log import say
from decent.model.changes import Snapshot
from decent.model.vector import Vector
from decent.runtime.shared import answers, commands
from decent.runtime.shared.communicator_process import CommunicatorProcess, CommunicatorSpec
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.shared.waiting import Reminder
from decent.runtime.training_process.jobs.runner import JobRunner
from decent.runtime.world import World
from decent.schedule import Continuous
from decent.worker.wire import messages as m

POLL_S = 0.005


class CommonModelAccess:
    """A training process's access to the model that all workers have, or can compute together."""

    def __init__(
        self,
        world: World,
        spec: CommunicatorSpec,
        shared: SharedState,
        communicator: CommunicatorProcess,
        jobs: JobRunner,
        meanwhile: Callable[[], None],
    ) -> None:
        self._world = world
        self._spec = spec
        self._shared = shared
        self._communicator = communicator
        self._jobs = jobs
        self._model = jobs.model
        self._meanwhile = meanwhile
        self.has_ended = False
        """whether the script's later writes to its model are ignored"""
        self.pause = jobs.pause
        self.limits = spec.settings.limits
        self.keeps_common_model = isinstance(spec.schedule, Continuous)
        """whether the workers have a common model at all times. If not, `meet` computes one"""

    # meetings

    def keep_current(self, values: Snapshot) -> None:
        """Renew `values` whenever the peers' changes alone change the model, as at a checkpoint."""
        self._jobs.last_step_values = values

    def flush(self, within_s: float) -> None:
        """Start sending the peers all changes that are still unsent (see `Sender.flush`)."""
        if self.keeps_common_model:
            self._communicator.send(commands.Flush(within_s))
        self._jobs.serve()

    def meet(self) -> None:
        """Start to compute the mean of all models after the present step (see `Worker.meet`)."""
        self._communicator.send(commands.LendBase())
        self._communicator.send(commands.Meet())

    @property
    def exchanged_bytes(self) -> float:
        counters = self._shared.counters()
        return counters["bytes_sent"] + counters["bytes_received"]

    @property
    def met_step(self) -> int:
        """The current step if the common model has all steps (see `MeanModel.step`)."""
        return self._shared.met_step

    def take_common_model(self) -> None:
        """Load the common parameters, until `restore_own_changes`."""
        self._communicator.ask(commands.HoldCommonModel(), answers.CommonModelHeld)
        self._model.set_aside()
        self._model.load(self._shared.base)

    def restore_own_changes(self, keeps_mean: bool = False) -> None:
        """Add this worker's own changes to the model again, if they were set aside.

        With `keeps_mean`, the result of `meet` can be taken again until the next step is counted.
        """
        if self._model.lent is not None:
            self._model.take_back(self._model.lent)
        elif self._model.aside is not None and not self.has_ended:
            self._model.take_back(self._shared.base)
            self._communicator.ask(commands.ReclaimBase(keeps_mean), answers.BaseReturned)

    # weights that the script has replaced

    def set_model_aside(self) -> None:
        """Keep the model apart from all exchanges, because the script has replaced its weights."""
        self._communicator.ask(commands.ReclaimBase(keeps_result=False), answers.BaseReturned)
        self._model.read_into(self._shared.base)
        self._set_aside(is_intact=False)

    def _set_aside(self, is_intact: bool) -> None:
        """Let the exchanges go on without the model, which may not be what training has left."""
        if self._model.aside is None:
            self._model.set_aside(is_intact)
            if not is_intact:
                self._communicator.ask(commands.UndoWrites(), answers.Restored)

    def expect_restored(self) -> None:
        """Stop gossiping until `load_restored`."""
        self._communicator.send(commands.ExpectRestored())

    def load_restored(self) -> None:
        """Let the exchanges go on from the model that was set aside."""
        self._communicator.ask(commands.LoadRestored(), answers.Restored)
        self._model.take_back(self._shared.base)

    def end_without_model(self, drops_rest: bool, is_intact: bool = True) -> None:
        """Ignore the script's model from now on, and give the merge the memory `base`.

        With `drops_rest`, also discard the changes that were not sent yet. The model `is_intact`
        unless the script has changed it since its last step.
        """
        self._set_aside(is_intact)
        self.has_ended = True
        self._communicator.send(commands.LendBase())
        if drops_rest and self.keeps_common_model:
            self._communicator.send(commands.DropUnsent())

    # a copy, for `Gossip.averaged`

    def copy(self, training: m.Training) -> Vector:
        """Return the common parameters: the continuous average, DiLoCo's anchor, or a mean.

        `training` is what this worker has last reported of its progress.
        """
        if self.keeps_common_model:
            return self._read_spans()
        slots = system_on(self._spec.dynamics, self._spec.topology).slots
        if ANCHOR not in slots and self._spec.settings.shares_progress:
            return self._mean_of_all_models(training)
        if ANCHOR not in slots:
            raise ConfigError(
                f"averaged() is not available: the dynamics {self._spec.dynamics.name!r} keep no "
                "averaged model",
                remedy='use the averaging "gossip", or the dynamics "diloco"',
            )
        return self._read_spans(ANCHOR)

    def _mean_of_all_models(self, training: m.Training) -> Vector:
        """Wait for a meeting, in which the other workers take part without their scripts."""
        step = max(0, self._shared.steps + training.ahead)
        self._communicator.send(commands.ReportProgress(training, at_once=False))
        if step:
            self._communicator.send(commands.Meet())
        with Reminder(self._world.me, self._world.report) as reminder:
            while abs(self.met_step) != step:
                reminder.remind(f"waiting for the mean of all models at step {step}")
                self._communicator.check()
                self._meanwhile()
                self.pause(POLL_S)
        if self.met_step < 0:
            say(f"worker {self._world.me}: it has missed the mean, so averaged() has its own model")
        return self._read_spans()

    def _read_spans(self, slot: str = "") -> Vector:
        """Return a `slot`, or the common model of the default method, or a meeting's result."""
        self._communicator.send(commands.AskForCommonModel(slot))
        common: Vector = np.empty_like(self._shared.state[0])
        filled = 0
        while filled < len(common):
            span = self._communicator.wait_for(answers.CommonSpan)
            if span.start == filled:  # others are left from a call that was interrupted
                values = np.frombuffer(span.values, common.dtype)
                common[filled : filled + len(values)] = values
                filled += len(values)
        return common
