"""Let all workers train on from weights that their script has restored, or has drawn again.

Such a write must not count as a change like that of a step. Workers make it at different steps, if
they watch their own losses. The peers' updates from before it would then be added on top of it.

So a worker that finds other weights than its last step has left

1. waits until each peer has restored too, or has trained a few steps further,
2. stops exchanging, and waits until those peers have stopped too,
3. makes the weights its parameters, and forgets what was under way (see `Worker.load_restored`).

Scripts that have left a pass at different steps begin the next one at the latest of these.
"""

from collections.abc import Callable

from decent.files.worker_log import say
from decent.runtime.shared.waiting import Reminder, Stalls, name_workers
from decent.runtime.training_process.session import PeerSession
from decent.user_scripts.division.reports import POLL_S
from decent.user_scripts.division.split import StepDivision
from decent.worker.parts.positions import PeerPosition, expected_step_s
from decent.worker.wire.messages import Restore

LEAST_CHANGE = 0.01
"""of the weights' norm. A smaller write is exchanged like a step"""
LEAST_CHANGE_IF_CONSTRAINED = 0.5
"""replaces that if the script also wrote after the step before, as a clamp does"""
LATE_STEPS = 4
"""A peer may restore so many steps later."""
LATE_STEPS_IN_PASS = 64
"""replaces that within a pass that this worker's script has left"""


class RestoreDetector:
    """Tells restores from a script's other writes to its weights: they are large and rare.

    Each may cost a download of the model, so there are fewer than √steps of them.
    """

    def __init__(self) -> None:
        self._count = 0
        self._constrained_until = 0  # the step after the latest other write

    def is_restore(self, change: float, step: int) -> bool:
        """Judge a write after `step`, which has changed this share of the weights' norm."""
        is_constrained = step <= self._constrained_until
        least = LEAST_CHANGE_IF_CONSTRAINED if is_constrained else LEAST_CHANGE
        is_restore = change > least and (self._count + 1) ** 2 < step
        self._count += is_restore
        if change and (is_constrained or not is_restore):
            self._constrained_until = step + 1
        return is_restore


class Restores:
    """This worker's side of the restores."""

    def __init__(self, session: PeerSession, division: StepDivision) -> None:
        self._common = session.common_model
        self._gossip = division.gossip
        self._reports = division.reports
        self._positions = division.chooser.positions

    def undo(self) -> None:
        """Take the write back, because the run is past the step to which it belongs."""
        self._common.set_model_aside()
        self._common.take_common_model()

    def share(self, pass_end: int | None) -> None:
        """Go on from the model's weights, together with the peers.

        If the script begins a pass now, `pass_end` is the step at which the last one was to end.
        """
        positions = self._positions
        reports = self._reports
        step = positions.step
        say(f"worker {self._gossip.world.me}, step {step}: the script has replaced its weights")
        self._common.set_model_aside()
        reports.exchange(at_once=True)
        number = reports.restore.number + 1
        reports.restore = Restore(number, 0 if pass_end is None else step)
        last = max(step, positions.lead, min(pass_end or 0, step + LATE_STEPS_IN_PASS)) + LATE_STEPS

        def may_restore(peer: PeerPosition) -> bool:
            is_near = step - positions.far <= peer.step <= last
            return is_near and peer.trains and peer.part.restore.number < number

        self._wait_for(may_restore)
        self._common.expect_restored()
        reports.restore = reports.restore._replace(number=number + 1)
        self._wait_for(lambda peer: peer.part.restore.number == number)
        self._common.load_restored()
        if reports.restore.step > step:
            positions.step = reports.restore.step
            self._gossip.advance_without_training(positions.step)

    def _wait_for(self, is_awaited: Callable[[PeerPosition], bool]) -> None:
        world = self._gossip.world
        stalls = Stalls()
        with Reminder(world.me, world.report) as reminder:
            while not self._gossip.is_stopped:
                self._reports.exchange(at_once=True)
                self._take_latest_step()
                awaited = [
                    worker
                    for worker, peer in self._positions.peers.items()
                    if is_awaited(peer)
                    and not stalls.has_stalled(worker, peer.step, expected_step_s(peer.part))
                ]
                if not awaited:
                    return
                reminder.remind(f"waiting for {name_workers(awaited)} to replace the weights too")
                self._common.pause(POLL_S)
                self._gossip.poll_while_waiting()

    def _take_latest_step(self) -> None:
        own = self._reports.restore
        if own.step:
            steps = [peer.part.restore.step for peer in self._positions.peers.values()]
            self._reports.restore = own._replace(step=max([own.step, *steps]))
