"""What cannot be used is refused before anything starts: exit code 2, one line that says what was
given, what was expected and what to do, and no run folder."""

from pathlib import Path

import pytest

from cli.conftest import decent

SPLIT = """
[[worker]]
name = "a"
[[worker]]
name = "b"
[[worker]]
name = "c"
[[edge]]
between = ["a", "b"]
"""
BAD = {
    "unknown key": (["launch", "--set", "stepps=5"], ["stepps", "steps", "Did you mean"]),
    "unknown key in a table": (
        ["launch", "digits", "--set", "runtime.prot=1"],
        ["unknown key runtime.prot", "Did you mean runtime.port?"],
    ),
    "impossible rate": (
        ["launch", "--set", "topology.rate=-1"],
        ["topology.rate = -1", ">= 1e-12"],
    ),
    "disconnected": (
        ["simulate", "split.toml"],
        ["net.toml", "worker c cannot be reached from worker a", "Add an edge"],
    ),
    "unknown name": (["launch", "digts"], ["'digts'", "Did you mean digits"]),
    "missing file": (["launch", "no.toml"], ["no.toml: No such file", "TOML file"]),
    "folder": (["launch", "used"], ["used is a folder", "TOML file"]),
    "missing script": (
        ["launch", "no.py", "--lr", "1"],
        ["no.py: no such file", "Check the path"],
    ),
    "exchanges and no merge": (
        ["launch", "--set", "merge=apart"],
        ["merge 'apart'", "the schedule 'never'", 'merge = "mean"'],
    ),
    "nothing to simulate": (
        ["simulate", "--set", "merge=apart", "--set", "schedule=never"],
        ["neither exchange nor merge", "decent launch"],
    ),
    "nothing to compare with": (
        ["launch", "--set", "merge=apart", "--set", "schedule=never", "--compare"],
        ["--compare", "merge ="],
    ),
    "faults between nobody": (
        ["dev", "chaos", "--set", "merge=apart", "--set", "schedule=never"],
        ["the workers of this run do not exchange", "models are merged"],
    ),
    "script to simulate": (["simulate", "no.py"], ["no.py", "no such file"]),
    "no workers": (["launch", "-n", "0"], ["workers = 0", ">= 1"]),
    "not as many workers": (
        ["launch", "-n", "3", "--set", "topology.name=ring16"],
        ["workers = 3", "ring16", "Set workers = 16"],
    ),
    "no assignment": (["launch", "--set", "steps"], ["--set steps", "KEY=VALUE"]),
    "unknown dynamics": (["launch", "--set", "dynamics.name=x"], ["x", "a2cid2"]),
    "unknown task": (
        ["simulate", "--set", "task.name=digit"],
        ["'digit'", "Did you mean digits"],
    ),
    "folder in use": (["launch", "-o", "used"], ["used", "not empty", "-o"]),
    "folder is a file": (["launch", "-o", "net.toml"], ["net.toml", "is a file", "-o"]),
    "unknown topology": (["topology", "show", "rnig"], ["'rnig'", "Did you mean ring?"]),
    "no topology file": (["topology", "show", "a.toml"], ["a.toml: No such file", "Check"]),
    "odd hypercube": (["topology", "show", "hypercube", "-n", "6"], ["6", "4 or 8"]),
    "rate of a topology": (
        ["topology", "show", "ring", "--rate", "0"],
        ["= 0.0", ">= 1e-12"],
    ),
}


@pytest.mark.parametrize("case", BAD)
def test_refused_in_one_line(case: str, here: Path) -> None:
    line, words = BAD[case]
    Path("net.toml").write_text(SPLIT)
    Path("split.toml").write_text('[topology]\nname = "net.toml"\n')
    Path("used").mkdir()
    Path("used/model").write_text("precious")
    done = decent(*line)
    assert done.exit_code == 2, done.stderr
    assert done.stdout == ""
    assert done.stderr.startswith("decent: error: ")
    assert len(done.stderr.splitlines()) == 1
    assert [word for word in words if word not in done.stderr] == []
    assert sorted(path.name for path in here.rglob("*")) == [
        "model",
        "net.toml",
        "split.toml",
        "used",
    ]


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (["launch", "digits", "--lr", "1"], "--lr"),
        (["launch", "digits", "more"], "unexpected more"),
        (["launch", "--seed", "-1"], "x>=0"),
        (["nonsense"], "No such command 'nonsense'"),
        (["raport"], "No such command 'raport'. Did you mean report?"),
        (["audi"], "No such command 'audi'."),
    ],
)
def test_usage(line: list[str], words: str, here: Path) -> None:
    Path("train.py").write_text("")
    done = decent(*line)
    assert done.exit_code == 2
    assert words in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    ("setting", "meant"),
    [
        ("topology.nam=star", "name"),
        ("topology.name=strar", "star"),
        ("topology.p=x", ""),
        ("topology.name=wan9", "wan8"),
        ("schedule.name=poison", "poisson"),
        ("dynamics=GOSIP", "gossip"),
        ("merge=meen", "mean"),
        ("exchange.codec=in8", "int8"),
        ("runtime.transport=tpc", "tcp"),
        ("optimizer=AdmW", "AdamW"),
        ("optimizer.leer=1", "lr"),
        ("schedule.redistribut=true", "redistribute"),
        ("task.alpa=1", "alpha"),
        ("task.name=digit", "digits"),
        ("init=comon", "common"),
        ("method.rounds=statik", "static"),
        ("method=idael", "ideal"),
        ("dynamics.saftey=2", "safety"),
        ("topology.options=3", ""),
        ("dynamics.options=3", ""),
        ("method.name=dilco", "diloco"),
    ],
)
def test_a_similar_name_is_suggested(setting: str, meant: str, here: Path) -> None:
    done = decent("simulate", "digits", "-n", "2", "--set", "steps=2", "--set", setting)
    assert done.exit_code == 2
    [line] = done.stderr.splitlines()
    assert line.endswith(f"Did you mean {meant}?") or not meant, line
    assert list(here.iterdir()) == []
