"""Workers share the results of an evaluation only if their models are equal."""

from copy import deepcopy
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from decent.user_scripts.evaluation import DividedEvaluation
from decent.user_scripts.model import ScriptModel
from decent.worker.parts.bounds import WHOLE


def announcement(model: nn.Sequential) -> object:
    session = Mock(take_memos=list)
    tensors = ScriptModel([*model[0].parameters()], [model]).tensors
    DividedEvaluation(session, [1], tensors, "").compute_part([{"x": torch.ones(1)}], WHOLE, len)
    return session.send_memo.call_args


@pytest.mark.parametrize("name", ["0.weight", "1.weight", "1.running_mean"])
def test_the_last_value_of_a_trained_or_frozen_tensor_counts(name: str) -> None:
    model = nn.Sequential(nn.Linear(2, 2000), nn.BatchNorm1d(2000).requires_grad_(False))
    other = deepcopy(model)
    assert announcement(other) == announcement(model)
    other.state_dict()[name].view(-1)[-1] += 1
    assert announcement(other) != announcement(model)
