"""The committed sweeps can be read, and their own methods do what their papers prove."""

from pathlib import Path

import pytest

from decent.learning.local_optimizer import SGD
from decent.simulation.rounds import Problem, follow, get
from decent.sweep.file import read_sweep_file
from decent.tasks.ridge import Ridge
from decent.topology import family
from decent.topology.varying import static

HOME = Path(__file__).resolve().parents[2] / "experiments" / "baselines"


@pytest.mark.long(unless=["digits-15"])
@pytest.mark.parametrize(("name", "cells"), [("fashion", 18), ("digits", 15), ("skew", 15)])
def test_a_sweep_has_all_its_methods_and_cases(name: str, cells: int) -> None:
    assert len(read_sweep_file(HOME / f"{name}.toml").cells) == cells


@pytest.mark.long(unless=["D2-options0"])
@pytest.mark.parametrize(("name", "options"), [("D2", {}), ("MoTEF", {"share": 0.5})])
def test_different_data_cause_no_bias(name: str, options: dict[str, float]) -> None:
    ring = family("ring", 4)
    ridge = Ridge().objective(4)
    problem = Problem(ridge, static(ring), ring, ridge.optimum.new_zeros(4, ridge.size))
    problem.optimizer = lambda: SGD(0.05 / ridge.L)
    method = get(f"{HOME / 'others.py'}:{name}", **options)
    assert follow(method, problem, gradients=3000, every=3000).measures["distance"][-1] < 1e-9
