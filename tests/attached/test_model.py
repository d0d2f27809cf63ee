"""Finding the model of a script takes time in proportion to its size."""

from unittest.mock import patch

from torch import nn

from decent.user_scripts.model import ScriptModel


def test_a_model_is_not_searched_again_for_each_of_its_modules() -> None:
    body = nn.Sequential(*(nn.Linear(1, 1) for _ in range(100)))
    model = nn.Sequential(body, nn.Linear(1, 1))
    with patch.object(model, "parameters", wraps=model.parameters) as searches:
        found = ScriptModel([*model.parameters()], [model])
    assert searches.call_count < 10
    assert [*filter(found.is_most_of_model, model.modules())] == [model, body]
