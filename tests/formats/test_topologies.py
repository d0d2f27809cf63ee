"""Topologies in all forms of file, as every release wrote them."""

from pathlib import Path

import networkx
import pytest

from decent.compat import FORMAT
from decent.errors import NewerFormat, TopologyError
from decent.topology import from_networkx, load, save
from formats import RELEASES

SUFFIXES = ["toml", "json", "graphml"]


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("suffix", SUFFIXES)
def test_links_and_rates_are_those_that_were_saved(
    unpacked: Path, release: str, suffix: str
) -> None:
    """The files hold a ring of three regions, 30, 80 and 100 ms apart."""
    found = load(unpacked / release / "topology" / f"regions.{suffix}")
    assert found.names == ("london", "frankfurt", "tokyo")
    assert found.edges == ((0, 1), (0, 2), (1, 2))
    assert found.rates == pytest.approx([0.5, 0.25, 1.0])
    assert found.links is not None
    assert [link.latency_s for link in found.links] == pytest.approx([0.015, 0.04, 0.05])
    assert [link.bandwidth_bps for link in found.links] == pytest.approx([1e9, 2e8, 5e7])


def test_graphs_of_programs_may_give_links_in_the_units_of_the_first_release() -> None:
    graph = networkx.Graph()
    graph.add_edge(0, 1, latency_s=0.02, bandwidth_bps=1e8)
    found = from_networkx(graph)
    assert found.links is not None
    assert found.links[0].latency_s == pytest.approx(0.02)
    assert found.links[0].bandwidth_bps == pytest.approx(1e8)


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_a_newer_file_is_told_from_a_damaged_one(tmp_path: Path, suffix: str) -> None:
    path = tmp_path / f"ring.{suffix}"
    save(load("ring16"), path)
    text = path.read_text()
    number = {"toml": "format = %d", "json": '"format": %d', "graphml": ">%d</data>"}[suffix]
    assert number % FORMAT in text
    path.write_text(text.replace(number % FORMAT, number % (FORMAT + 1), 1))
    with pytest.raises(NewerFormat):
        load(path)
    path.write_text(text[: len(text) // 2])
    with pytest.raises(TopologyError):
        load(path)
