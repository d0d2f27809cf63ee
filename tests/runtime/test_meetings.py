"""How long a script waits for a slow flush before it gets the common model, in virtual time."""

import math
from types import SimpleNamespace

import pytest
import torch

from decent.user_scripts import meetings
from decent.worker import Limits


class SlowSession:
    """A clock, and a session whose updates flow until `flows_s` and are complete at `met_s`."""

    limits = Limits()
    keeps_common_model = True

    def __init__(self, flows_s: float, met_s: float) -> None:
        self.now_s = 0.0
        self._flows_s = flows_s
        self._met_s = met_s

    def perf_counter(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds
        self.exchanged_bytes = int(min(self.now_s, self._flows_s))
        self.met_step = int(self.now_s >= self._met_s)

    def pause(self, seconds: float) -> None:
        self.sleep(seconds)

    def keep_current(self, values: object) -> None: ...

    def flush(self, within_s: float) -> None: ...

    def take_common_model(self) -> float:
        return self.now_s


@pytest.mark.parametrize("after_pass", [False, True])
@pytest.mark.parametrize(
    ("flows_s", "met_s", "ends_s"),
    [(80, 80, 80), (70, 80, 80), (70, math.inf, 87), (math.inf, math.inf, 139)],
)
def test_a_test_waits_while_updates_flow_but_no_longer_than_training_took(
    flows_s: float, met_s: float, ends_s: float, after_pass: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    session = SlowSession(flows_s, met_s)
    monkeypatch.setattr(meetings, "time", session)
    model = SimpleNamespace(learnable=[torch.nn.Parameter(torch.zeros(3))])
    points = meetings.ModelSyncPoints(session, model, [], list, lambda: 1)
    session.sleep(60)
    points.after_step(1)
    if after_pass:
        points.sync_with_peers(saves=False, is_likely=False)
        assert session.now_s < 63
        assert not points.has_common_model  # which would lack the updates under way
    points.sync_with_peers(saves=False, is_likely=True)
    assert points.has_common_model
    assert session.now_s == pytest.approx(ends_s, abs=2.1)


class LackingSession(SlowSession):
    """Its common model lacks much, and a mean takes 200 s."""

    def sleep(self, seconds: float) -> None:
        super().sleep(seconds)
        self.met_step = self.met_step or -1

    def meet(self) -> None:
        self._met_s = self.now_s + 200


@pytest.mark.parametrize(
    ("saves", "is_likely", "ends_s"), [(True, True, 260), (False, True, 260), (False, False, 60)]
)
def test_a_model_that_is_used_is_a_mean_if_much_is_unsent(
    saves: bool, is_likely: bool, ends_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    session = LackingSession(math.inf, math.inf)
    monkeypatch.setattr(meetings, "time", session)
    model = SimpleNamespace(learnable=[torch.nn.Parameter(torch.zeros(3))])
    points = meetings.ModelSyncPoints(session, model, [], list, lambda: 1)
    session.sleep(60)
    points.after_step(1)
    points.sync_with_peers(saves, is_likely)
    assert points.has_common_model == is_likely
    assert session.now_s == pytest.approx(ends_s, abs=1)
