"""The final table is readable at any width, and faults are described."""

import io
from typing import Any

import pytest
from rich.console import Console, RenderableType

from decent.config import from_dict
from decent.observe import summarise
from decent.observe.result_tables import describe_relayed, render_results
from decent.observe.summary import describe_faults
from decent.observe.topology import as_dict, render_topology
from decent.topology import family, load
from observe.outcomes import comparison, outcome


def drawn(what: RenderableType, width: int = 100) -> str:
    console = Console(file=io.StringIO(), width=width, highlight=False)
    console.print(what)
    text: str = console.file.getvalue()  # type: ignore[attr-defined]
    return text


def summary(dead: tuple[int, ...] = (), compare: Any = None, **config: Any) -> dict[str, Any]:
    made = from_dict({"averaging": "pairs", **config})
    topology = made.make_topology()
    return summarise(made, topology, outcome(topology.n, dead), compare)


@pytest.mark.parametrize("width", [80, 100, 200])
@pytest.mark.parametrize("topology", ["ring", "wan8"])
def test_eight_workers_fit_into_the_table(width: int, topology: str) -> None:
    text = drawn(
        render_results(summary(topology={"name": topology}, compare=comparison()), width), width
    )
    assert max(len(line.rstrip()) for line in text.splitlines()) <= width
    assert "…" not in text
    for heading in ("started", "answered", "skipped", "recv", "accuracy"):
        assert heading in text


def test_a_default_run_leaves_out_the_details_of_its_method() -> None:
    text = " ".join(drawn(render_results(summary(dead=(2,), averaging="all"))).split())
    assert "2 failed 203 3 % – 3 done 1000 14 % 0.400" in text
    assert not any(word in text for word in ("graph", "means", "sent", "exchanges"))


def test_a_row_has_the_figures_of_its_worker() -> None:
    rows = [" ".join(line.split()) for line in drawn(render_results(summary())).splitlines()]
    assert "3 1000 0.400 20 21 3 43.0 1.6 1.5 55.0 % 1.400" in rows


@pytest.mark.parametrize("averaging", ["all", "pairs"])
def test_only_pairs_have_columns_for_exchanges_if_there_were_none(averaging: str) -> None:
    config = from_dict({"averaging": averaging})
    ended = outcome() | {"virtual_s": 1.0}
    for each in ended["results"]:
        each["stats"] |= {"started": 0, "answered": 0, "means": 7 if averaging == "all" else 0}
    text = drawn(render_results(summarise(config, config.make_topology(), ended)))
    for heading in ("started", "answered", "skipped"):
        assert (heading in text) == (averaging == "pairs")
    assert ("means" in text) == (averaging == "all")


def test_narrow_terminals_lose_columns_not_digits() -> None:
    text = drawn(render_results(summary(), 60), 60)
    assert "recv" not in text
    assert "…" not in text
    assert "started" in text


def test_connections_through_a_relay_are_listed_once() -> None:
    told = summary()
    told["workers"][0]["relayed"] = [1, 2]
    told["workers"][2]["relayed"] = [0]
    assert "0–1, 0–2" in describe_relayed(told)
    assert describe_relayed(summary()) == ""


def test_the_models_are_compared() -> None:
    text = drawn(render_results(summary(compare=comparison())))
    for label, share in (
        ("workers' own models, mean", "57.5 %"),
        ("merged model (8 of 8 workers)", "95.2 %"),
        ("merged, without exchanges before", "70.0 %"),
        ("synchronous all-reduce (best of 3 learning rates: × 2.83)", "96.2 %"),
    ):
        line = next(line for line in text.splitlines() if line.startswith(label))
        assert share in line


def test_faults_are_described() -> None:
    told = summary(dead=(2,))
    [fault] = describe_faults(told)
    assert fault.startswith("worker 2 died after 3.1 s: killed by signal 9")
    assert "merged without it" in fault
    assert fault in drawn(render_results(told, 200), 200)


def test_an_interrupted_run_says_so() -> None:
    told = summary() | {"interrupted": True, "merged": {}, "merged_among": []}
    text = drawn(render_results(told))
    assert "interrupted after 12.3 s" in text
    assert "no models were merged" in text
    assert "merged model (" not in text
    later = told | {"merged_among": [0, 1, 2]}  # a script, which has measured nothing
    assert "no models were merged" not in drawn(render_results(later))


def test_a_run_with_one_worker() -> None:
    assert "1 worker ·" in drawn(render_results(summary(workers=1)))


def test_a_topology_is_described_and_drawn() -> None:
    text = drawn(render_topology(family("ring", 12)))
    assert "χ₁" in text
    assert text.count("╲") == 12


def test_a_topology_for_programs() -> None:
    known = as_dict(load("wan8"))
    assert known["workers"][0] == "washington"
    assert known["edges"][0]["between"] == [0, 1]
    assert known["edges"][0]["round_trip_ms"] == pytest.approx(30)
    assert "round_trip_ms" not in as_dict(family("ring", 3))["edges"][0]
