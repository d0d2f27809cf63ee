"""Limits of size and nesting in TOML and `--set`, and the table of all limits in the docs."""

import math
import os
import re
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from decent import config as configs
from decent.errors import ConfigError
from decent.files import limits
from decent.files.limits import MAX_DEPTH, MAX_DIGITS, MIB
from decent.inputs import toml


def dotted(parts: int, part: str = "a", dot: str = ".") -> str:
    return dot.join([part] * parts)


NESTED: dict[str, Callable[[int], str]] = {
    "lists": lambda levels: "a = " + "[" * (levels - 1) + "]" * (levels - 1),
    "inline tables": lambda levels: "a = " + "{a = " * (levels - 1) + "1" + "}" * (levels - 1),
    "key": lambda levels: f"{dotted(levels)} = 1",
    "quoted key": lambda levels: dotted(levels, '"#.\\""', " . ") + " = 1",
    "literal key": lambda levels: dotted(levels, "''") + " = 1",
    "key after a text": lambda levels: f"b = '''\n\"'''' # '\n{dotted(levels)} = 1",
    "key in a table": lambda levels: f"a = {{{dotted(levels - 1)} = 1}}",
    "header": lambda levels: f"[{dotted(levels - 1)}]",
    "header of a list": lambda levels: f"[[{dotted(levels - 2)}]]",
    "header and key": lambda levels: f"[{dotted(50)}]\n{dotted(levels - 50)} = 1",
}


@pytest.mark.parametrize("kind", NESTED)
def test_toml_is_read_up_to_the_limit_of_nesting(kind: str, tmp_path: Path) -> None:
    deepest = NESTED[kind](MAX_DEPTH)
    assert toml.loads(deepest) == tomllib.loads(deepest)
    path = tmp_path / "run.toml"
    for levels in (MAX_DEPTH + 1, 5000):
        path.write_text(NESTED[kind](levels))
        with pytest.raises(ConfigError, match=r"run\.toml: nested too deep, more than 100 levels"):
            configs.load(path)


@pytest.mark.parametrize("kind", [kind for kind in NESTED if "key" in kind or "header" in kind])
def test_a_long_key_does_not_reach_the_parser(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tomllib, "loads", pytest.fail)
    with pytest.raises(limits.OverLimit):
        toml.loads(NESTED[kind](100_000))


def test_dots_in_numbers_and_sentences_are_not_nesting() -> None:
    text = f"a = {[0.5] * 150}\nb = {['It ends.', 'x.csv'] * 150}\nc = '{'It ends. ' * 150}'"
    assert toml.loads(text) == tomllib.loads(text)


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        (f"task.{dotted(MAX_DEPTH)}=1", "nested too deep"),
        (f"task.{dotted(50_000)}=1", "nested too deep"),
        ("task.a=" + "[" * 99 + "]" * 99, "nested too deep"),
        ("task.a=" + "[" * 50_000, "nested too deep"),
        (f"task.a={{{dotted(50_000)}=1}}", "nested too deep"),
        ("steps=" + "9" * (MAX_DIGITS + 1), "more than 1,000 digits"),
        ("steps=-" + "9" * 50_000, "more than 1,000 digits"),
        ("task.a=[0x" + "f" * 50_000 + "]", "more than 1,000 digits"),
    ],
    ids=lambda text: text[:20],
)
def test_settings_beyond_the_limits_are_refused(setting: str, words: str) -> None:
    with pytest.raises(ConfigError, match=f"^--set .*{words}") as caught:
        configs.load("digits", [setting])
    assert len(str(caught.value)) < 200


def test_a_configuration_at_the_limits_can_be_stored() -> None:
    deepest = "task.a=" + "[" * (MAX_DEPTH - 2) + "9" * MAX_DIGITS + "]" * (MAX_DEPTH - 2)
    config = configs.load("digits", [deepest, f"task.b.{dotted(MAX_DEPTH - 2)}=1"])
    assert configs.load(toml.loads(config.to_toml())) == config


def test_a_huge_file_is_not_read_as_a_configuration(tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    path.touch()
    os.truncate(path, toml.MAX_BYTES + 1)
    with pytest.raises(ConfigError, match=r"model\.safetensors: the file is larger than 16 MiB"):
        configs.load(path)


@pytest.mark.skipif(not Path("/dev/zero").exists(), reason="needs a file without an end")
def test_a_file_without_an_end_is_refused() -> None:
    with pytest.raises(ConfigError, match="larger than 16 MiB"):
        toml.read(Path("/dev/zero"))


def test_the_docs_state_the_limits_of_the_code() -> None:
    from decent.dynamics.gossip import MOST_CONTINUOUS
    from decent.experts.data.sources import CLASSES
    from decent.experts.remote import protocol
    from decent.launcher.friends import project
    from decent.topology import edges, files, graph, summary
    from decent.topology.families import MAX_PAIRWISE
    from decent.topology.optimize import LARGEST_EDGES, LARGEST_WORKERS

    complete = max(n for n in range(10_000) if math.comb(n, 2) <= edges.MAX_EDGES)
    expected: dict[str, list[Any]] = {
        "a TOML file": [toml.MAX_BYTES / MIB],
        "a topology in": [files.MAX_BYTES / MIB],
        "a topology as": [files.MAX_TABLE_BYTES / MIB],
        "nesting": [MAX_DEPTH],
        "a whole number": [MAX_DIGITS],
        "workers of a run": [configs.MAX_WORKERS],
        "workers at a time": [configs.PLACES],
        "workers of a topology": [edges.MAX_WORKERS],
        "edges": [edges.MAX_EDGES],
        "workers of the graph `complete`": [complete],
        "workers of `erdos_renyi`": [MAX_PAIRWISE],
        "workers of a round-based": [edges.MAX_MATRIX],
        "workers with the default": [MOST_CONTINUOUS],
        "a graph for": [LARGEST_WORKERS, LARGEST_EDGES],
        "the source files": [project.MAX_BYTES / 1e6],
        "classes": [CLASSES],
        "a request": [
            protocol.MAX_ROWS,
            protocol.MAX_CAPTIONS,
            protocol.MAX_STEPS,
            protocol.MAX_MESSAGE_BYTES / 2**30,
        ],
        "experts": [protocol.MAX_EXPERTS],
    }
    page = (Path(__file__).parents[1] / "docs" / "assumptions.md").read_text("utf-8")
    section = page.split("## Size and nesting\n")[1].split("\n## ")[0]
    rows = [line for line in section.splitlines() if line.startswith("| ")][1:]
    for row, (beginning, numbers) in zip(rows, expected.items(), strict=True):
        assert row.startswith(f"| {beginning}")
        stated = re.findall(r"\d+", row.split("|")[2].replace(",", ""))
        assert [*map(int, stated)] == numbers, row
    for limit in (graph.LARGEST_SPECTRUM, summary.MOST_FOR_CHI_2, graph.LARGEST_CHI_2_WORK):
        assert f" {limit:,}" in section.split("`decent topology show`")[1]
