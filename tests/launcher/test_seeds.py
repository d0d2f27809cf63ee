"""A script without a seed is random in each run, and has one split at all workers of a run."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from real.conftest import project as project
from real.runs import Project, Run

from decent import config as configs
from decent.errors import ConfigError
from decent.inputs.script import DRAWN_SEED, Script
from decent.launcher import resume
from decent.launcher.assigned import AssignedWorkers
from decent.launcher.rendezvous import RendezvousAddress
from decent.launcher.sites.secret import secret_of_site

START = """
import json, random, time, numpy as np, torch
numbers = np.random.default_rng()
def say(name):
    of_torch = np.from_dlpack(torch.rand(1, dtype=float))[0]  # item() would be replayed
    drawn = [random.random(), np.random.rand(), numbers.random(), of_torch]
    print("said", json.dumps({name: drawn}))
say("split")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
"""
LOOP = """
for step, x in enumerate(torch.utils.data.DataLoader(torch.ones(8 * STEPS, 4), 8)):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    if step:
        say("noise")
    optimizer.step()
    time.sleep(0.01)
"""
SCRIPTS = {
    "unchanged": START + LOOP,
    "Gossip": START
    + "import decent\ngossip = decent.Gossip(model, optimizer, steps=STEPS)"
    + LOOP.replace("time.sleep", "gossip.step(); time.sleep")
    + "gossip.merge()",
}
both_kinds = pytest.mark.parametrize("kind", SCRIPTS)


@pytest.fixture(autouse=True)
def _without_the_seeds_of_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("DECENT_SEED")
    monkeypatch.delenv("DECENT_SITE_SECRET")


def script_of(kind: str, steps: int = 4) -> str:
    return SCRIPTS[kind].replace("STEPS", str(steps))


def numbers_of(run: Run, name: str, worker: int = 0) -> list[float]:
    return [number for drawn in run.said(worker, name) for number in drawn]


def on_two_machines(home: Path, place: RendezvousAddress, *settings: str) -> Iterator[Run]:
    """Run `train.py` of the folder above `home` on two machines that are started apart."""
    script = Script(file=str(home.parent / "train.py"))
    config = configs.load(None, ["workers=2", *settings], script)
    with ThreadPoolExecutor() as threads:
        shares = [AssignedWorkers((me,), place, "one token", may_start_over=True) for me in (0, 1)]
        runs = [threads.submit(shares[me].launch, config, home / str(me)) for me in (0, 1)]
    for me, run in enumerate(runs):
        assert run.result()["merged_among"] == [0, 1]
        yield Run(home / str(me))


@pytest.mark.real
@both_kinds
def test_runs_differ_and_the_seed_of_the_summary_repeats_one(project: Project, kind: str) -> None:
    file = project.write(script_of(kind))

    def launch(name: str, workers: int, *settings: str) -> Run:
        project.run = Run(project.folder / name)
        return project.carry_out(file, project.run.folder, workers=workers, settings=settings)

    first = launch("first", 2)
    split = numbers_of(first, "split")
    assert numbers_of(first, "split", 1) == split
    assert not {*numbers_of(launch("second", 1), "split")} & {*split}
    assert numbers_of(launch("again", 1, f"seed={first.summary['seed']}"), "split") == split


@pytest.mark.real
def test_machines_that_start_apart_draw_one_seed(
    project: Project, place: RendezvousAddress
) -> None:
    project.write(script_of("unchanged"))
    splits = []
    for name in ("first", "second"):
        one, other = on_two_machines(project.folder / name, place)
        splits.append(numbers_of(one, "split"))
        assert numbers_of(other, "split", 1) == splits[-1]
    assert not {*splits[0]} & {*splits[1]}


@pytest.mark.real
def test_sites_with_one_seed_have_secrets(project: Project, place: RendezvousAddress) -> None:
    project.write(script_of("unchanged"))
    one, other = on_two_machines(project.folder / "sites", place, "work.data=private", "seed=3")
    assert not {*numbers_of(one, "split")} & {*numbers_of(other, "split", 1)}
    secret = one.files.secret.read_bytes()
    files = [each for each in (project.folder / "sites").rglob("*") if each.is_file()]
    assert [each for each in files if secret in each.read_bytes()] == [one.files.secret]


@pytest.mark.real
@pytest.mark.long(unless=["unchanged-private"])
@pytest.mark.parametrize(
    ("kind", "data"), [("unchanged", "auto"), ("unchanged", "private"), ("Gossip", "private")]
)
def test_a_resumed_run_keeps_its_split_and_a_site_draws_new_noise(
    project: Project, kind: str, data: str
) -> None:
    def interrupt(statuses: list[Any]) -> None:
        if not project.marked("stopped") and all(each["step"] > 12 for each in statuses):
            project.mark("stopped")
            raise KeyboardInterrupt

    settings = ["work.data=private"] if data == "private" else []
    with pytest.raises(KeyboardInterrupt):
        project.launch(
            script_of(kind, 90), 2, "runtime.checkpoint_every=5", *settings, act=interrupt
        )
    run = project.resume()
    first, *others = run.said(0, "split") + run.said(1, "split")
    assert others == [first] * 3
    if data == "private":
        noise = numbers_of(run, "noise") + numbers_of(run, "noise", 1)
        assert len({*noise}) == len(noise) > 4 * 90


@pytest.mark.real
@pytest.mark.parametrize("settings", [[], ["work.data=private"]])
def test_the_baseline_has_the_split_of_the_run(project: Project, settings: list[str]) -> None:
    script = script_of("Gossip") + "\ngossip.log(loss=1.0)"
    run = project.launch(script, 2, *settings, compare=True)
    assert run.said(0, "split") == Run(run.files.alone).said(0, "split")


def test_a_folder_that_began_with_a_seed_keeps_it(tmp_path: Path) -> None:
    script = Script(file="train.py")
    stored = configs.load(None, ["work.data=private", "seed=0"], script)
    resume.RunRecord.new(stored, tmp_path).prepare_folder(tmp_path, stored, [])
    repeated = configs.load(None, ["work.data=private"], script)
    assert repeated.seed == DRAWN_SEED
    assert resume.with_stored_method(tmp_path, repeated).seed == 0
    assert secret_of_site(stored, tmp_path) == ""
    assert (
        resume.RunRecord("0123456789abcdef", 2).seed_for(repeated) == 1757737011
    )  # as in stored runs


def test_a_task_has_a_fixed_seed() -> None:
    assert configs.load().seed == 0
    with pytest.raises(ConfigError, match="only possible for a script"):
        configs.load(None, ["seed=-1"])
