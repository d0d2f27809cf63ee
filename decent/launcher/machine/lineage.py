"""Counts how much training a machine's model has had, so that two models can be compared.

A machine's step does not tell. A slow laptop at step 30 has the training of a PC at step 400 if the
two have averaged all the time, and lacks it if the laptop has slept. So `MembershipRecord.trained`
counts the longest chain of steps that leads to the model, as a Lamport clock does: each own step
adds one, and after an exchange it is at least what the peer's was before. Statuses take time, so
the count of a slow machine is too low by a few seconds of a fast one's steps.
"""

from collections.abc import Mapping, Sequence

from decent.files.machines import MembershipRecord
from decent.launcher.machine.roster import STATUS_S

MOST_MILESTONES = 200


class TrainedStepCounter:
    """Counts the training steps behind a machine's model, including those averaged in from peers.

    It updates `own.trained` and `own.milestones` during one visit, starting at `trained`.
    """

    def __init__(self, own: MembershipRecord, trained: int) -> None:
        self._own = own
        self._inherited = trained  # all that is not from own steps in this visit
        self._offered: dict[str, tuple[float, int]] = {}  # when a peer was heard, and its count

    def update(
        self,
        steps: int,
        peers: Sequence[MembershipRecord],
        exchanged_s: Mapping[int, float],
        now_s: float,
    ) -> None:
        """Update how many training steps the model contains, from local steps and from peers.

        `steps` counts since the workers started. `exchanged_s` has the time of the latest exchange
        with each worker.
        """
        own = self._own
        for peer in peers:
            offered = self._offered.get(peer.id)
            if offered is not None:
                heard_s, trained = offered
                met_s = max((exchanged_s.get(each, heard_s) for each in peer.workers), default=0.0)
                if met_s <= heard_s:
                    continue
                if met_s > now_s - STATUS_S:  # so the latest status is no newer than the exchange
                    trained = max(trained, peer.trained or 0)
                self._inherited = max(self._inherited, trained - steps)
            if peer.trained is not None:
                self._offered[peer.id] = now_s, peer.trained
        own.trained = self._inherited + steps
        if not own.milestones or trained_steps_at(own.milestones[-1:], own.step) != own.trained:
            earlier = [each for each in own.milestones if each[0] < own.step]
            if len(earlier) >= MOST_MILESTONES:
                half = MOST_MILESTONES // 2
                earlier = [*earlier[:half:2], *earlier[half:]]
            own.milestones = [*earlier, (own.step, own.trained)]


def trained_steps_at(milestones: Sequence[tuple[int, int]], step: int) -> int:
    """Return how many steps of training, including peers', a model had at the local `step`.

    Folders of earlier releases have no milestones. Then the step has to do.
    """
    before = [trained + step - at for at, trained in milestones if at <= step]
    after = [trained for at, trained in milestones if at > step]
    if not before:
        return max(0, after[0] - (milestones[0][0] - step)) if after else step
    return min([before[-1], *after[:1]])
