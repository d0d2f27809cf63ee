"""The measurement of a round's cost."""

import pytest
import torch

from experiments.tools.bench.round import CASES, Group, time_rounds

BITS = {"one_bit": 1.125, "two_bits": 2.125, "gossip": 1.125}


@pytest.mark.parametrize("name", BITS)
def test_a_round_exchanges_the_whole_model_once_in_the_code_that_it_names(name: str) -> None:
    figures = time_rounds(Group(CASES[name], 1 << 20, 2, torch.device("cpu")), rounds=3)
    assert figures["bits_per_parameter"] == pytest.approx(BITS[name], abs=0.03)
