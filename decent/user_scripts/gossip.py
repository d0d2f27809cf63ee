"""The `Gossip` that decent creates for a script which has none."""

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from msgspec import structs
from torch import nn
from torch.optim import Optimizer

from decent.files.records import SpeedupEstimate
from decent.learning.scaled_rates import lr_scaling_power
from decent.runtime.training_process.gossip import REPORT_S, Gossip
from decent.runtime.training_process.progress import PAUSE_S
from decent.runtime.training_process.session import PeerSession
from decent.runtime.training_process.site import SiteSteps
from decent.runtime.training_process.storable import restore_random_states
from decent.runtime.world import World
from decent.schedule import may_need_plan
from decent.worker.parts.positions import PeerPosition
from decent.worker.wire.messages import Job, Part, PartStage, TrainedItems

KEPT = "attached"
"""the name under which checkpoints have what a `ScriptTraining` keeps"""
COPYING = 0.1
"""the share of the time in which a worker that skips steps may copy its model"""
FIRST_PARTS_S = 3.0
"""The next heartbeat brings a peer's part, unless its script has a `Gossip` of its own."""


class AttachedGossip(Gossip):
    """The `Gossip` that decent creates for an unmodified script, at the script's `first_step`.

    `part` is the share of each batch that it first announces to its peers.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        world: World,
        planned: int | None,
        first_step: int,
        part: Part,
    ) -> None:
        self._first_part = part
        self._idle_s = 0.0
        config = world.config
        self._shares_progress = config.shares_progress
        if config.work.shared == "auto" and not (config.shares_progress or config.apart):
            # Only workers that keep in step can take a mean when the script saves.
            config = structs.replace(config, work=structs.replace(config.work, shared=True))
        world = replace(world, config=config, first_step=first_step, is_attached=True)
        super().__init__(model, optimizers, steps=planned, world=world)
        self._state.progress.follows = True
        self.recorder = self._state.recorder
        self.may_need_plan = may_need_plan(self._state.settings.method.schedule)

    def _restore_checkpoint(self) -> None:
        super()._restore_checkpoint()
        self._state.progress.part = self._first_part
        self.continue_at(self.world.first_step)

    def _end_script(self) -> None:
        """Do not exit the script when the run is over: `ScriptTraining._end_early` handles that."""

    @property
    def has_ended(self) -> bool:
        """True if this worker has merged or left, or has failed."""
        return self._state.is_closed

    @property
    def peer_session(self) -> PeerSession | None:
        """The session that connects this worker to its peers; None if it has no peers."""
        return self._session if isinstance(self._session, PeerSession) else None

    @property
    def site(self) -> SiteSteps | None:
        """This worker's steps and ticks; None unless it has peers, and private data."""
        return self._state.site

    @property
    def keeps_in_step(self) -> bool:
        """True if this worker waits for slower peers, and catches up with faster ones."""
        averaging = self._state.settings.method.names["averaging"]
        return self.peer_session is not None and self.world.config.shares_progress_with(averaging)

    @property
    def weighs_parts(self) -> bool:
        """True if parts may be unequal. With `pairs`, a spare's model would count as any other."""
        return self.keeps_in_step and self._shares_progress

    @property
    def scales_rates(self) -> bool:
        """True if all optimizers are Adam-like, and need the factor of `step_size.py`."""
        if self.world.config.has_sites:  # their method sets the step size
            return False
        is_allowed = (
            getattr(self._state.settings.method.schedule, "scale_lr", True) and self._session.joined
        )
        return is_allowed and all(lr_scaling_power(each) == 1 for each in self._state.optimizers)

    def communicator_cpu_s(self) -> float:
        """Return the processor time of the communicator and of its jobs; 0 without one."""
        return 0.0 if self.peer_session is None else self.peer_session.communicator_cpu_s

    # checkpoints

    @property
    def checkpoint_step(self) -> int:
        """The step of the checkpoint from which this process resumes; 0 without one."""
        found = self._state.checkpointer.found
        return int(found.get("progress", {}).get("step", found["steps"])) if found else 0

    def keep_if_stored(self, **objects: Any) -> None:
        """Include `objects` in checkpoints, and restore those that the loaded checkpoint has."""
        found = self._state.checkpointer.found
        for name, each in objects.items():
            if found is not None:
                found["kept"].setdefault(name, each.state_dict())
            self.keep(**{name: each})

    def take_unused_checkpoint(self) -> dict[str, Any]:
        """Return the kept states in the checkpoint that a peer's model has replaced, if any."""
        kept = self._state.checkpointer.unused
        self._state.checkpointer.unused = {}
        return kept

    def restore_random_numbers(self) -> None:
        """Restore the random generators of a single worker. Several are seeded by the step."""
        found = self._state.checkpointer.found
        if found is not None and self.world.n == 1:
            restore_random_states(found["random"])

    def take_checkpoint(self) -> None:
        """Write a checkpoint now, if that is possible."""
        self._state.checkpointer.take(self._state.progress.own_steps)

    # between two steps

    def count_step(self, step: int, loss: Any, lr_factor: float) -> None:
        """Record that the script has finished `step`, and scale the next learning rate."""
        self._state.progress.begin(step - 1, self._state.progress.own_steps)
        self.step(loss=loss)
        self._state.rates.set_factor(self._state.group.lr_factor, lr_factor)

    def advance_without_training(self, step: int, takes_updates: bool = True) -> None:
        """Advance to `step` without training, and now and then take the peers' updates."""
        self._state.has_stepped = True
        self._state.progress.begin(step, self._state.progress.own_steps)
        if self.site is not None and self._state.is_training:
            self.site.skip_to(step)
        if (start_s := time.perf_counter()) > self._idle_s + REPORT_S:
            if takes_updates:
                self._session.sync()
            self._idle_s = start_s + (time.perf_counter() - start_s) / COPYING
            self.poll_while_waiting()
            self._control.leave_if_asked()

    def take_updates(self) -> None:
        """Add the peers' changes to the model."""
        self._session.sync()

    def pause(self, seconds: float) -> None:
        """Let about this time pass between two steps, in which the exchanges go on."""
        self._session.pause(seconds)

    def poll_while_waiting(self) -> None:
        """Report the status, and handle checkpoints and stop requests, while this worker waits."""
        self._state.progress.poll_end_of_run()
        if self.peer_session is not None:
            self.peer_session.run_jobs_if_aside()
        self._while_waiting()

    @property
    def is_stopped(self) -> bool:
        """True once the run's deadline has passed, or a user has asked the run to finish."""
        return self._state.progress.is_over

    @property
    def catch_up_step(self) -> int:
        """The step at which a loop that can skip steps continues (see `Gossip.range`)."""
        return self._state.progress.target

    # the peers

    def set_data(self, fingerprint: int) -> None:
        """Set the data set's fingerprint, by which peers tell whether they have the same data."""
        self._state.progress.data = fingerprint

    def send_progress(self, part: Part, batch_size: int) -> None:
        """Send the peers this worker's step, and its share of each batch."""
        self._state.progress.part = part
        self._state.progress.batch = batch_size
        self._state.progress.send_progress(at_once=True, always=True)

    def peers(self, wait_s: float | None) -> Mapping[int, PeerPosition]:
        """Return the living peers that have the same data, waiting at most `wait_s` for updates."""
        own = self._state.progress.announced_data_fingerprint
        found = {}
        for worker, (is_dead, _, report) in self._state.progress.ask_for_peers(wait_s).items():
            if report is None or is_dead or report.training.part is None:
                continue
            if report.training.data in (0, own) or not own:
                part = report.training.part
                # The communicator may send a part before it has counted the latest steps.
                found[worker] = PeerPosition(part.last_step or report.step, part, report.ended)
        return found

    def wait_for_first_parts(self) -> None:
        """Wait for the parts of peers whose communicator has greeted before it knew them."""
        progress = self._state.progress
        until_s = time.perf_counter() + FIRST_PARTS_S
        peers = progress.ask_for_peers(wait_s=None)
        while time.perf_counter() < until_s and any(
            report is not None and not is_dead and report.training.part is None
            for is_dead, _, report in peers.values()
        ):
            time.sleep(PAUSE_S)
            peers = progress.ask_for_peers(wait_s=None)

    def jobs_to_match(self) -> dict[int, Job]:
        """Return the jobs of the peers with the same data that this worker has to agree with.

        Those are all that began the run with it, even if they have stopped. If it came later, they
        are those that train.
        """
        own = self._state.progress.announced_data_fingerprint
        return {
            worker: part.job
            for worker, data, part in self._comparable_peers(self.world.rejoins)
            if data == own and part.stage is not PartStage.OBSERVING  # it may yet start again
        }

    def jobs_at_start(self, is_late: bool) -> dict[int, Job]:
        """Return the jobs of all peers, or for a worker that `is_late`, of those that train."""
        return {worker: part.job for worker, _, part in self._comparable_peers(is_late)}

    def _comparable_peers(self, is_late: bool) -> Iterator[tuple[int, int, Part]]:
        """Yield the data and the part of each peer that began the run, or if `is_late`, trains."""
        for worker, (is_dead, _, report) in self._state.progress.neighbours.items():
            if report and (part := report.training.part):
                trains = part.share > 0 and not is_dead
                if trains if is_late else not report.since:
                    yield worker, report.training.data, part

    def trained_parts(self) -> Iterator[tuple[int, Sequence[TrainedItems]]]:
        """Yield what each peer with the same data has last trained on, also if it is dead."""
        own = self._state.progress.announced_data_fingerprint
        for worker, (_, _, report) in self._state.progress.neighbours.items():
            if report and report.training.part and report.training.data == own:
                yield worker, report.training.part.trained

    def is_peer_past(self, worker: int, step: int) -> bool:
        """Return whether the peer `worker` is beyond `step`, has ended, or is dead."""
        if worker not in self._state.progress.neighbours:
            return False
        is_dead, _, report = self._state.progress.neighbours[worker]
        return is_dead or (report is not None and (report.ended or report.step > step))

    def peers_with_other_data(self) -> list[int]:
        """Return the peers that are known to have other data."""
        own = self._state.progress.announced_data_fingerprint
        reports = {k: each.progress for k, each in self._state.progress.neighbours.items()}
        return [
            k for k, each in reports.items() if own and each and each.training.data not in (0, own)
        ]

    # what the user is told

    def show_epoch_end(self, step: int) -> None:
        """Show at which step the present pass over the data ends; 0 if that is not known."""
        self._reporter.status["epoch_end"] = step

    def show_fast_forward(self, text: str) -> None:
        """Show how far the fast-forward has come; an empty text if it has arrived."""
        self._reporter.status["catching_up"] = text

    def show_speedup(self, times_s: tuple[float, float] | None, lost: dict[str, float]) -> None:
        """Show the training's time and the time alone, and the shares of it that were `lost`.

        None withdraws the times that were shown.
        """
        lost = {cause: round(max(0.0, share), 3) for cause, share in lost.items()}
        self._reporter.status["lost"] = lost
        self.note(lost=lost)
        if times_s or "sooner" in self._reporter.status:
            took_s, alone_s = times_s or (0.0, 0.0)
            sooner: SpeedupEstimate = {"took_s": round(took_s, 2), "alone_s": round(alone_s, 2)}
            self._reporter.status["sooner"] = sooner
            self.note(sooner=sooner)

    def warn(self, text: str) -> None:
        """Add a warning to the summary."""
        self._state.result.add_notice(text)
        if self.has_ended:
            self._reporter.write_result()
