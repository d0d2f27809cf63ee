"""Experiments on decentralized diffusion use the settings that were tuned for them."""

from __future__ import annotations

import json

import pytest

from decent.dev.reproduce import find_experiment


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
