"""Experiments on decentralized diffusion: their settings, and a fast run."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from decent.dev.reproduce import find_experiment, reproduce
from decent.tasks.classification import DEBIAN


@pytest.mark.parametrize(
    ("name", "of"),
    [("ddm-flop-for-flop", ""), ("ddm-partition", ""), ("ddm-strategies", ""),
     ("ddm-images", ", images")],
)  # fmt: skip
def test_learning_rates_and_batch_sizes_are_those_that_ddm_tuning_chose(name: str, of: str) -> None:
    kept = json.loads((find_experiment("ddm-tuning").results / "figures.json").read_text())
    chosen = kept["figures"]["chosen"]
    for contender, own in find_experiment(name).settings(fast=False)["contenders"].items():
        best = chosen.get(contender + of, chosen["experts"])
        assert {key: own["expert"][key] for key in best} == best, contender


@pytest.mark.exhaustive
@pytest.mark.skipif(not DEBIAN.is_dir(), reason="needs dataset-fashion-mnist")
def test_a_fast_comparison_of_dense_models_and_experts_is_as_expected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    outcome = reproduce(find_experiment("ddm-flop-for-flop"), fast=True, out=tmp_path / "out")
    assert outcome.ok, outcome.checks
