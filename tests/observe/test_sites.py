"""Models are compared only at the same step and on the same data."""

from typing import Any

import pytest
import torch
from rich.table import Table

import decent
from decent import config as configs
from decent import simulation
from decent.learning import Trainer
from decent.observe import summarise
from decent.observe.sites import metrics_table, sites_table
from observe.outcomes import outcome

SAME = {"merged": {"loss": 0.183}}
EARLY = {"measured_at": {"loss": 500}}
OTHER_METRIC = {"metrics": {"f1": 0.5}}


def rows(table: Table) -> dict[str, list[Any]]:
    cells = zip(*(column.cells for column in table.columns), strict=True)
    return {str(label): values for label, *values in cells}


def of_script(*changes: dict[str, Any]) -> Any:
    config = configs.from_dict({"workers": 2})
    ended: Any = outcome(2)
    for result, change in zip(ended["results"], changes, strict=True):
        result |= change
    return summarise(config, config.make_topology(), ended, script=["train.py"])


@pytest.mark.parametrize(
    ("workers", "expected"),
    [
        ([SAME, SAME], {"workers' own models, mean": "1.650"}),
        ([SAME | EARLY] * 2, {}),
        ([SAME, {"merged": {"loss": 0.3}}], {"worker 0 before the merge": "1.700"}),
        ([SAME, {}], {"worker 0 before the merge": "1.700"}),
        (
            [OTHER_METRIC | {"measured_at": {"f1": 500}}] * 2,
            {"workers' own models at step 500, mean": "0.500"},
        ),
        (
            [OTHER_METRIC | {"measured_at": {"f1": None}}] * 2,
            {"as last logged by the workers, mean": "0.500"},
        ),
    ],
)
def test_own_models_are_shown_only_if_comparable(workers: Any, expected: dict[str, str]) -> None:
    shown = rows(metrics_table(of_script(*workers)))
    del shown["merged model (2 of 2 workers)"]
    assert {label: values[0] for label, values in shown.items()} == expected


def test_a_result_says_which_metrics_are_not_of_the_last_step() -> None:
    model = torch.nn.Linear(1, 1)
    with decent.Gossip(model, torch.optim.SGD(model.parameters(), lr=0.1)) as gossip:
        gossip.step()
        gossip.log(early=1.0, last=1.0)
        gossip.step()
        gossip.log(last=2.0)
        gossip.merge()
        gossip.log(early=3.0, last=3.0)
        torch.nn.init.zeros_(model.weight)
        gossip.log(changed=4.0)
    assert gossip._state.result.write(steps=2)["measured_at"] == {"early": 1, "changed": None}


def test_no_column_has_only_dashes() -> None:
    table = sites_table(of_script(SAME | {"initial": {"loss": 2.0}}, SAME))
    assert [column.header for column in table.columns][2:] == ["at its start", "together"]


def test_digits_shows_each_site_trained_alone() -> None:
    config = configs.load("digits", ["workers=2", "steps=10"])
    ended: Any = outcome(2)
    plain = summarise(config, config.make_topology(), ended)
    assert "--compare" in str(metrics_table(plain).caption)
    compared = summarise(config, config.make_topology(), ended, simulation.compare(config))
    assert metrics_table(compared).caption is None
    assert "each worker alone on its own data, mean" in rows(metrics_table(compared))
    alone = Trainer.of(config, 1, 2)
    for _ in range(10):
        alone.step()
    accuracy = f"{100 * alone.evaluate()['accuracy']:.1f} %"
    assert rows(sites_table(compared))["worker 1"] == ["accuracy", accuracy, "95.2 %"]
