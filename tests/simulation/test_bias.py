"""If one end of an exchange is not applied, DADAO converges to another point, as predicted.

Its dual variables never forget such an error. All other events conserve Σ_i (α̃z_i + αz̃_i), so z_i
and z̃_i come to rest around
z_∞ = (α̃z̄ + αz̃̄)/(α + α̃), and x at the solution of Σ_i ∇f_i(x) = −n·z_∞.
"""

from typing import Any

import numpy as np
import pytest

from decent.dynamics import Array, Dadao, system_on
from decent.observe.audit.balance import AuditReport, audit
from decent.schedule import Poisson, stream
from decent.testing import Limits, Network, cluster, cut, duplicate, lose
from decent.topology import family
from decent.worker import Worker
from decent.worker.ledger.entries import Entry

GRAPH = family("complete", 3, rate=1.0)
MU, L = 1.0, 10.0
CURVATURE = np.array([1.0, 4.0, 10.0])
CENTRES = stream(0, "centres").normal(size=(3, 4))
OPTIMUM = CURVATURE @ CENTRES / CURVATURE.sum()
STEPS = 600


def descend(worker: Worker) -> None:
    """Apply a gradient of f_i(x) = ½ a_i ‖x − c_i‖², in the relative basis."""
    relative, rows = worker.slots.system.relative, worker.slots.array
    gradient = CURVATURE[worker.me] * (rows[0] - CENTRES[worker.me])
    rows[0] += relative.kick[0] * (gradient + relative.residual @ rows)


def solve(lose_one: bool, **options: Any) -> tuple[Array, Array, AuditReport]:
    """Return the final points, the difference that one end did not apply, and the audit."""
    ledgers: dict[int, list[Entry]] = {}
    c = cluster(
        GRAPH, Dadao(MU, L), Poisson(), initial=np.zeros((3, 4)), steps=STEPS, learner=descend,
        limits=Limits(chunk=16), ledgers=ledgers, follow=False, merge=False, **options,
    )  # fmt: skip
    missed = np.zeros(4)
    exchanges = c.workers[0].exchanges
    right, slots = exchanges.on_reply, c.workers[0].slots

    def without(
        chunk: int, time: float, difference: Array, mix: Array, sign: float, _: object
    ) -> float:
        missed[:] = sign * difference
        return 0.0

    def forget(*given: Any) -> None:
        if not lose_one or missed.any() or c.now_s < 5.0:
            right(*given)
            return
        slots.add = without  # type: ignore[method-assign]
        right(*given)
        del slots.add

    exchanges.on_reply = forget  # type: ignore[method-assign]
    c.run(STEPS + 1.0)
    c.close()
    points = np.array([worker.slots.array[0] for worker in c.workers.values()])
    return points, missed, audit(ledgers)


@pytest.mark.long
def test_a_missing_half_moves_the_solution_as_predicted() -> None:
    points, missed, report = solve(lose_one=True)
    system = system_on(Dadao(MU, L), GRAPH)
    alpha, alpha_tilde = system.flow[4, 5], system.flow[5, 4]
    beta, beta_tilde = system.mix[4:]
    n_z = -missed * (alpha_tilde * beta + alpha * beta_tilde) / (alpha + alpha_tilde)
    predicted = (CURVATURE @ CENTRES - n_z) / CURVATURE.sum()
    bias = np.linalg.norm(predicted - OPTIMUM)
    assert bias > 1e-3
    np.testing.assert_allclose(points, [predicted] * 3, rtol=0, atol=1e-3 * bias)
    [finding] = report.findings
    assert "without effect at worker 0" in finding.what


@pytest.mark.long
def test_the_protocol_loses_no_half() -> None:
    """Messages are lost, repeated and delayed; these faults end early."""
    faults = [lose(0.2, 0.0, 100.0), duplicate(0.2, 0.0, 100.0), cut(0, 1, 5.0, 2.0)]
    points, _, report = solve(lose_one=False, faults=faults, network=Network(GRAPH))
    np.testing.assert_allclose(points, [OPTIMUM] * 3, rtol=0, atol=1e-6)
    assert report.balanced
    assert report.off < report.bound < 1e-8
