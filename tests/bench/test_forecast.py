"""The estimate of what a run needs, compared with the run."""

import json
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import pytest
from cli.conftest import decent

from decent import config as configs
from decent.plan.forecast import forecast
from decent.simulation import simulate
from decent.topology import Link, family, save

STEPS = 200
STEP_S = 0.1


def models_sent(settings: list[str], link: Link, file: Path) -> tuple[float, float]:
    """Return the models that each of four workers sends over such links, estimated and in a
    simulation."""
    given = ["workers=4", f"steps={STEPS}", *settings]
    planned = configs.load("digits", given)
    graph = planned.make_topology()
    topology = replace(graph, links=(link,) * len(graph.edges))
    save(topology, file)
    found = forecast(planned, topology, STEP_S)
    where = [f"topology.name={file}", "topology.rate=own"]
    outcome = simulate(configs.load("digits", [*given, *where]))
    sent = fmean(result["stats"]["models_sent"] for result in outcome["results"])
    return found["sent_bytes"] / found["parameters"] / 4, sent


@pytest.mark.long(unless=["4.0-0.3"])
@pytest.mark.parametrize(("mbps", "rate"), [(0.5, 0.3), (1.0, 1.0), (4.0, 0.3)])
def test_the_estimated_traffic_is_that_of_the_run(tmp_path: Path, mbps: float, rate: float) -> None:
    """It differs by less than a fifth, even if links allow less than a third of the exchanges."""
    settings = ["task.hidden=32", f"topology.rate={rate}"]
    estimated, sent = models_sent(settings, Link(0.02, 1e6 * mbps), tmp_path / "slow.toml")
    assert estimated == pytest.approx(sent, rel=0.2)


@pytest.mark.long(unless=["2Mbit-0.3"])
@pytest.mark.parametrize(("uplink", "rate"), [("2Mbit", 0.3), ("5Mbit", 1.0)])
def test_the_edges_of_a_worker_share_its_uplink(tmp_path: Path, uplink: str, rate: float) -> None:
    settings = ["task.hidden=500", "topology.name=complete", f"topology.rate={rate}"]
    settings.append(f"exchange.bandwidth={uplink}")
    estimated, sent = models_sent(settings, Link(0.02), tmp_path / "homes.toml")
    assert estimated == pytest.approx(sent, rel=0.2)


def test_a_rate_that_is_too_high_for_a_link_is_reported_with_a_better_one() -> None:
    asked = ["plan", "digits", "-n", 4, "--step", 0.1, "--link", "bandwidth=1Mbit"]
    said = " ".join(decent(*asked, "--set", "topology.rate=1").stdout.split())
    assert "edge 0–1" in said
    best = said.split("topology.rate=")[1]
    found = json.loads(decent(*asked, "--set", f"topology.rate={best}", "--json").stdout)
    assert all(edge["made"] > 0.75 for edge in found["edges"])


def test_workers_behind_routers_share_the_relay(tmp_path: Path) -> None:
    """It may be described by an option or by the topology's file."""
    line = ["plan", "digits", "-n", 4, "--step", 0.1, "--set", "topology.rate=1", "--json"]
    link = ["--link", "latency=5ms", "--link", "bandwidth=20Mbit"]
    shape = ["--set", "topology.name=complete"]
    found = json.loads(decent(*line, *shape, *link, "--relay", "10Mbit").stdout)
    assert found["relay_mbps"] == 10
    assert all(edge["relayed"] and edge["round_trip_s"] == 0.02 for edge in found["edges"])
    links = (Link(0.01, 2e7, relayed=True),) * 6
    save(replace(family("complete", 4), links=links, relay_bps=1e7), tmp_path / "homes.toml")
    same = json.loads(decent(*line, "--set", f"topology.name={tmp_path}/homes.toml").stdout)
    assert same["edges"] == found["edges"]
    direct = json.loads(decent(*line, *shape, *link).stdout)
    assert direct["edges"][0]["made"] > found["edges"][0]["made"]
    assert direct["recommended_rate"] >= found["recommended_rate"]
    assert direct["merge_s"] < found["merge_s"]


def test_a_merge_after_means_in_8_bits_takes_a_quarter_of_the_time() -> None:
    graph = family("complete", 4)
    topology = replace(graph, links=(Link(0.0, 1e5),) * len(graph.edges))
    seconds = {}
    for codec in ("int8", "fp16", "exact"):
        planned = configs.load("means", ["workers=4", f"exchange.codec={codec}"])
        seconds[codec] = forecast(planned, topology, STEP_S)["merge_s"]
    assert seconds["fp16"] == seconds["exact"] == pytest.approx(4 * seconds["int8"], rel=0.05)


def test_a_relay_that_no_edge_uses_is_refused() -> None:
    done = decent("plan", "digits", "--set", "topology.name=wan8", "--relay", "10Mbit")
    assert done.exit_code == 2
    assert "relayed" in done.stderr


@pytest.mark.parametrize(("n", "mbps"), [(3, 100.0), (6, 100.0), (6, 0.02)])
def test_the_estimated_exchanges_of_gossip_are_those_of_the_run(n: int, mbps: float) -> None:
    words = ["digits", "-n", str(n), "--averaging", "gossip", "--set", "steps=60"]
    link = ["--link", f"bandwidth={mbps}Mbit", "--link", "latency=10ms", "--step", str(STEP_S)]
    found = json.loads(decent("plan", *words, *link, "--json").stdout)["gossip"]
    settings = [f"workers={n}", "averaging=gossip", "steps=60", f"simulation.bandwidth_mbps={mbps}"]
    results = simulate(configs.load("digits", settings))["results"]
    made = fmean(each["stats"]["values_mixed"] / each["parameters"] / 60 for each in results)
    assert found["exchanges"] == pytest.approx(made, rel=0.25)
    assert f"limited by its {found['limit']}" in decent("plan", *words, *link).stdout
