"""Machines that were started with different settings do not train together."""

import json
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from suite.warned import recorded_warnings

from decent import config as configs
from decent.cli import declarations
from decent.config import Config
from decent.errors import ConfigError, InputWarning
from decent.files.run_folder import RunFolder
from decent.inputs.script import Script
from decent.launcher.agreement import MAY_DIFFER, LaunchSettings, SettingsMatchCheck

SHARED = {
    "seed": (0, 1),
    "steps": (100, 200),
    "topology.name": ("ring", "complete"),
    "topology.rate": (0.1, 0.2),
    "schedule.name": ("poisson", "periodic"),
    "dynamics.name": ("a2cid2", "gossip"),
    "merge.norm_statistics": ("average", "local"),
    "optimizer.name": ("SGD", "Adam"),
    "exchange.codec": ("exact", "int8"),
    "runtime.checkpoint_every": (0, 10),
}
OWN = {
    "exchange.bandwidth": ("10Mbit", "20Mbit"),
    "runtime.host": ("10.0.0.1", "10.0.0.2"),
    "runtime.threads": (1, 2),
    "runtime.min_workers": (1, 2),
    "task.data": ("texts", "letters"),
    "task.model": ("base", "/models/base"),
    "simulation.step_s": (0.1, 0.2),
}


def choices(keys: dict[str, tuple[object, object]]) -> st.SearchStrategy[dict[str, object]]:
    return st.fixed_dictionaries({key: st.sampled_from(values) for key, values in keys.items()})


def config(settings: dict[str, object]) -> Config:
    return configs.load(None, ["workers=5", *(f"{key}={each}" for key, each in settings.items())])


def received(terms: LaunchSettings) -> LaunchSettings:
    """Return the terms as another machine reads them."""
    return msgspec.convert(json.loads(json.dumps(msgspec.to_builtins(terms))), LaunchSettings)


@given(choices(SHARED), choices(SHARED), choices(OWN), choices(OWN))
def test_only_shared_settings_have_to_be_equal(
    here: dict[str, object],
    there: dict[str, object],
    own: dict[str, object],
    others: dict[str, object],
) -> None:
    ours = LaunchSettings.of(config(here | own), [0])
    theirs = received(LaunchSettings.of(config(there | others), [1]))
    if here == there:
        ours.check(theirs, "the other")
        return
    with pytest.raises(ConfigError) as raised:
        ours.check(theirs, "the other")
    assert any(f"{key} = " in str(raised.value) for key in here if here[key] != there[key])


def test_settings_that_may_differ_exist() -> None:
    known = {*declarations.all_settings("Config")}
    tables = {key.partition(".")[0] for key in known}
    assert {*MAY_DIFFER} <= known | tables


@pytest.mark.parametrize(
    ("change", "possible"),
    [({"protocol": 0}, False), ({"format": 99}, False), ({"decent": "0.0.9"}, True)],
)
def test_other_versions(change: dict[str, object], possible: bool) -> None:
    terms = LaunchSettings.of(config({}), [0])
    other = msgspec.structs.replace(terms, **change)
    if possible:
        terms.check(other, "the other")
    else:
        with pytest.raises(ConfigError, match="version"):
            terms.check(other, "the other")


def test_scripts_are_compared_by_their_text_whatever_its_line_endings(tmp_path: Path) -> None:
    terms = []
    for name, text in (("a", "x = 1\n"), ("b", "x = 1\r\n"), ("c", "x = 2\n")):
        script = tmp_path / name / "train.py"
        script.parent.mkdir()
        script.write_text(text)
        with_script = configs.load({"workers": 2, "script": {"file": str(script)}})
        terms.append(LaunchSettings.of(with_script, [0]))
    terms[0].check(terms[1], "the other")
    with pytest.raises(ConfigError):
        terms[0].check(terms[2], "the other")


def test_imported_modules_are_compared_too(tmp_path: Path) -> None:
    """Except those that are installed on one of the machines."""
    terms = []
    for name, text in (("a", "x = 1"), ("b", "x = 1"), ("c", "x = 2"), ("d", "")):
        script = tmp_path / name / "train.py"
        script.parent.mkdir()
        script.write_text("import helper")
        if text:
            script.with_name("helper.py").write_text(text)
        terms.append(
            LaunchSettings.of(configs.load({"workers": 2, "script": {"file": str(script)}}), [0])
        )
    terms[0].check(terms[1], "the other")
    terms[0].check(terms[3], "the other")
    with pytest.raises(ConfigError, match="helper"):
        terms[0].check(terms[2], "the other")


def test_the_machine_that_came_later_leaves(tmp_path: Path) -> None:
    """It is the one with the higher worker, or the one that does not train yet."""
    machines = [SettingsMatchCheck(config({"seed": me}), tmp_path, [me]) for me in range(2)]
    for machine in machines:
        machine.publish()
    machines[0].check()
    with pytest.raises(ConfigError, match="seed"):
        machines[1].check()
    RunFolder(tmp_path).worker(1).ready.write_text('{"began": true}')
    with pytest.raises(ConfigError, match="seed"):
        machines[0].check()


def test_another_version_is_a_warning(tmp_path: Path) -> None:
    first, second = (SettingsMatchCheck(config({}), tmp_path, [me]) for me in range(2))
    first.publish()
    path = RunFolder(tmp_path).worker(0).terms
    path.write_text(json.dumps(json.loads(path.read_text()) | {"decent": "0.0.9"}))
    with pytest.warns(InputWarning, match="version 0.0.9"):
        second.check()


@pytest.mark.parametrize("theirs", ["", "--epochs 3", "--epochs 3 --fast"])
@pytest.mark.parametrize("ours", ["", "--epochs 3", "--epochs 4", "--epochs 3 --fast"])
def test_other_arguments_are_named_and_allowed(tmp_path: Path, ours: str, theirs: str) -> None:
    scripts = [Script(file="train.py", arguments=(*each.split(),)) for each in (theirs, ours)]
    first, second = (
        SettingsMatchCheck(config({}).running(script), tmp_path, [me])
        for me, script in enumerate(scripts)
    )
    first.publish()
    with recorded_warnings() as caught:
        second.check()
    assert len(caught) == (ours != theirs)
    assert all(f"({ours}" in str(each.message) for each in caught)
    assert all(f"worker 0 ({theirs}" in str(each.message) for each in caught)
