"""`decent experts add` and `remove`. Most tests train in their own process, to save time."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from importlib import import_module
from itertools import count
from pathlib import Path

import numpy as np
import pytest
import torch
from cli.conftest import COMMAND, decent
from click.testing import CliRunner

from decent.cli import main
from decent.experts import open_pipeline, sample
from decent.experts.folder import manifest, staging, store
from decent.experts.remote import connect, server
from decent.experts.task import Expert
from decent.system import files
from decent.system.locks import PathLock
from experts.changing import SMALL, contents, pictures, succeeds, train_here, trained
from experts.remote.serving import hosts, running_server

commands = import_module("decent.cli.experts")
ENSEMBLE = Path("ens")
EXPERT = Path("theirs/expert_2")
WITH_WORKERS = commands._train_networks
SETTINGS = [f"--set={each}" for each in SMALL]


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An ensemble of cats and dogs, new pictures, and a copy that someone has taught hats."""
    home = tmp_path_factory.mktemp("changes")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(home)
        patch.setattr(commands, "_train_networks", train_here)
        for name, brightness in (("pets/cat", 0), ("pets/dog", 60), ("bags", 120), ("hats", 200)):
            pictures(Path(name), brightness)
        shutil.copytree(trained(ENSEMBLE, Path("pets")), "theirs")
        succeeds("add", "theirs", "hats")
    return home


@pytest.fixture(autouse=True)
def _home(
    original: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    shutil.copytree(original, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    if not request.node.get_closest_marker("real"):
        monkeypatch.setattr(commands, "_train_networks", train_here)


def forget_data() -> None:
    shutil.rmtree("pets")
    for file in (ENSEMBLE / "images.npz", *ENSEMBLE.glob("latents.*")):
        file.unlink()


def finished(folder: Path = ENSEMBLE) -> dict[str, bytes | None]:
    """The content of an ensemble, without the work of an interrupted command."""
    return {name: data for name, data in contents(folder).items() if staging.CHANGE not in name}


def digest_of(k: int, folder: Path = ENSEMBLE) -> str:
    """The digest of an expert, as `show` prints it."""
    return store.record(folder / f"expert_{k}").digest[:12]


def test_an_expert_is_added_without_the_old_data() -> None:
    forget_data()
    before = contents(ENSEMBLE)
    succeeds("add", ENSEMBLE, "bags")
    after = contents(ENSEMBLE)
    changed = {name.split("/")[0] for name in before if before[name] != after[name]}
    assert changed == {"router", "manifest.json", "manifest.json.xxh3"}
    assert {name.split("/")[0] for name in after.keys() - before.keys()} == {"expert_2", "added"}
    pipeline = open_pipeline(ENSEMBLE)
    assert pipeline.labels == {"cat": 0, "dog": 1, "bags": 2}
    assert pipeline.manifest.sizes[2] == 16
    assert pipeline.records["expert_2"].common == pipeline.records["common"].digest
    succeeds("sample", ENSEMBLE, "--label", "all", "--guidance", "2", "--strategy", "full")
    assert "no held-out samples of expert 0, 1" in succeeds("evaluate", ENSEMBLE)


def test_a_new_class_starts_as_no_class_of_the_common_model() -> None:
    def check(folder: Path, names: list[str], **_: str) -> None:
        if names == ["expert_0"]:
            start, common = Expert(str(folder), 0).model(), store.load(ENSEMBLE / "common")[0]
            x, t = torch.randn(4, 4), torch.rand(4)
            old, new = torch.tensor([0, 1, -1, -1]), torch.tensor([0, 1, 2, -1])
            assert torch.equal(start(x, t, new), common(x, t, old))
        train_here(folder, names)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(commands, "_train_networks", check)
        succeeds("add", ENSEMBLE, "bags")


def test_each_expert_gets_its_own_labels_also_when_served() -> None:
    succeeds("add", ENSEMBLE, "bags")
    shutil.rmtree("theirs/added")
    (EXPERT.parent / "images.npz").unlink()
    succeeds("add", ENSEMBLE, EXPERT)  # whose class 2 is hats, not bags
    assert contents(ENSEMBLE / "expert_3") == contents(EXPERT)
    pipeline = open_pipeline(ENSEMBLE)
    assert [*pipeline.labels] == ["cat", "dog", "bags", "hats"]
    x, t, labels = torch.randn(4, 4), torch.rand(4), torch.tensor([1, 2, 3, -1])
    own = {0: [1, -1, -1, -1], 2: [1, 2, -1, -1], 3: [1, -1, 2, -1]}
    with running_server(server.load_experts(ENSEMBLE, range(4))) as serving, torch.no_grad():
        digests = [each.digest for each in pipeline.manifest.members]
        entries = [
            {"number": k, "address": serving.address, "digest": digests[k]} for k in range(4)
        ]
        with connect(hosts(Path("hosts.toml"), *entries), 4, pipeline.records) as served:
            for k, translated in own.items():
                expected = store.load(ENSEMBLE / f"expert_{k}")[0](x, t, torch.tensor(translated))
                for experts in (
                    pipeline.experts,
                    open_pipeline(ENSEMBLE, lazy=True).experts,
                    served,
                ):
                    torch.testing.assert_close(experts[k](x, t, labels), expected)


def test_an_expert_with_a_start_from_the_common_model_is_added() -> None:
    keys = ["partition.experts=1", "partition.method=random", "data.latent=ensemble:ens"]
    pictures(Path("shop/bag"), 130)
    pictures(Path("shop/cat"), 10)
    trained(Path("own"), Path("shop"), *keys, "expert.start=ens/common")
    succeeds("add", ENSEMBLE, "own/expert_0")
    assert open_pipeline(ENSEMBLE).manifest.own_labels(2) == [1, -1, 0]


def test_the_router_learns_old_and_new_classes_from_the_experts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    forget_data()
    monkeypatch.setattr(commands, "_train_networks", lambda *given, **_: train_here(*given, 150))
    succeeds("add", ENSEMBLE, "bags", "--set", "router.lr=0.02")
    router = open_pipeline(ENSEMBLE).router
    labels = torch.arange(3).repeat(10)
    assert torch.equal(router(torch.randn(30, 4), torch.ones(30), labels).argmax(1), labels)


def test_experts_are_removed_down_to_the_last() -> None:
    succeeds("add", ENSEMBLE, "bags")
    dog, bags = (contents(ENSEMBLE / f"expert_{k}") for k in (1, 2))
    (ENSEMBLE / "expert_0" / store.WEIGHTS).write_bytes(b"damaged")
    succeeds("remove", ENSEMBLE, "0", "--yes")
    assert [contents(each) for each in sorted(ENSEMBLE.glob("expert_*"))] == [dog, bags]
    assert open_pipeline(ENSEMBLE).labels == {"dog": 1, "bags": 2}
    held_out = manifest.read(ENSEMBLE).tensors["held_out"][20:].sum() + 4
    assert f"{held_out} held-out samples" in succeeds("evaluate", ENSEMBLE)
    succeeds("remove", ENSEMBLE, "1", "--yes")
    assert not (ENSEMBLE / "added").exists()
    succeeds("sample", ENSEMBLE, "--label", "dog")
    assert "last expert" in decent("experts", "remove", ENSEMBLE, digest_of(0)).stderr
    succeeds("add", ENSEMBLE, "bags")


@pytest.mark.parametrize(
    ("own", "other", "needs_yes"),
    [(20, 0, True), (285, 1, True), (16, 4, True), (15, 5, False), (0, 20, False)],
)
def test_the_expert_with_nearly_all_of_a_class_needs_a_yes(
    own: int, other: int, needs_yes: bool
) -> None:
    divided = manifest.read(ENSEMBLE)
    facts = {name: getattr(divided, name) for name in manifest.ManifestFile.__struct_fields__}
    manifest.write(ENSEMBLE, facts | {"label_counts": [[own, 5], [other, 15]]}, divided.tensors)
    done = decent("experts", "remove", ENSEMBLE, "0")
    assert done.exit_code == 2 * needs_yes
    assert "dog (25%)" in done.stderr
    assert ("cat (100%)" in done.stderr) == (other == 0)
    assert manifest.read(ENSEMBLE).experts == 1 + needs_yes


@pytest.mark.parametrize(("answer", "left"), [("y\n", 1), ("n\n", 2), ("\n", 2), ("", 2)])
def test_a_terminal_is_asked(answer: str, left: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decent.inputs.keyboard.can_ask", lambda: True)
    done = CliRunner().invoke(main, ["experts", "remove", "ens", "0"], input=answer)
    assert "'cat'. Remove expert 0?" in done.stderr
    assert manifest.read(ENSEMBLE).experts == left
    assert not (ENSEMBLE / staging.CHANGE).exists()


def test_the_classes_are_named_also_if_the_experts_get_no_labels() -> None:
    other = trained(Path("other"), Path("pets"), "data.conditional=false")
    both = "expert 0 holds the classes cat (100%) expert 1 holds the classes dog (100%)"
    assert both in succeeds("show", other)
    assert "expert 0 holds the classes cat" in succeeds("remove", other, "0")
    assert "expert 0 holds the classes dog" in succeeds("show", other)
    succeeds("sample", other, "-n", "2")


def test_removed_experts_are_kept_and_come_back_as_the_message_says() -> None:
    succeeds("add", ENSEMBLE, "bags")
    before = [contents(each) for each in sorted(ENSEMBLE.glob("expert_*"))]
    said = [succeeds("remove", ENSEMBLE, which, "-y") for which in ("2", digest_of(0))]
    for each in reversed(said):
        succeeds("add", ENSEMBLE, each.partition("decent experts add ens ")[2].split()[0])
    after = [contents(each) for each in sorted(ENSEMBLE.glob("expert_*"))]
    assert after == [before[1], before[0], before[2]]
    assert open_pipeline(ENSEMBLE).labels == {"cat": 0, "dog": 1, "bags": 2}


@pytest.mark.parametrize("between", ["show ens", "add ens bags", "remove ens 1 -y"])
@pytest.mark.parametrize("by_digest", [False, True])
def test_a_repeated_removal_removes_no_second_expert(between: str, by_digest: bool) -> None:
    shutil.copytree("theirs", ENSEMBLE, dirs_exist_ok=True)
    line = f"remove ens {digest_of(0) if by_digest else 0} --yes"
    succeeds(*line.split())
    succeeds(*between.split())
    check_refused(line, "has no expert" if by_digest else f"give its digest {digest_of(0)}")


@pytest.mark.parametrize(
    "keys",
    [
        ["data.conditional=false"],
        ["data.latent=none", "data.flip=true", "common.steps=0"],
        ["data.options.size=4", "data.latent=none", "expert.network=dit", "expert.options.depth=1"],
    ],
)
def test_other_ensembles_grow(keys: list[str]) -> None:
    other = trained(Path("other"), Path("pets"), *keys)
    succeeds("add", other, "bags")
    succeeds("sample", other, "-n", "2")
    assert "12 held-out samples" in succeeds("evaluate", other)


def test_grey_pictures_join_arrays_with_one_channel() -> None:
    x = np.random.default_rng(0).random((40, 1, 8, 8))
    np.savez("grey.npz", x=x, labels=np.arange(40) % 2)
    other = trained(Path("other"), Path("grey.npz"), "data.options.range=[0,1]")
    np.savez("more.npz", x=x / 2, labels=np.full(40, 4))
    succeeds("add", other, "more.npz")
    succeeds("add", other, pictures(Path("shoes"), 90, channels=1))
    assert open_pipeline(other).labels == {"0": 0, "1": 1, "4": 4, "shoes": 5}
    assert "[3, 8, 8]" in decent("experts", "add", other, "bags").stderr


@pytest.mark.long
def test_a_changed_ensemble_is_exported(monkeypatch: pytest.MonkeyPatch) -> None:
    diffusers = pytest.importorskip("diffusers")
    monkeypatch.setattr("diffusers.utils.dynamic_modules_utils.HF_MODULES_CACHE", os.getcwd())
    for change in (("add", "bags"), ("add", EXPERT), ("remove", "0", "--yes")):
        succeeds(change[0], ENSEMBLE, *change[1:])
    succeeds("export", ENSEMBLE, "-o", "out")
    exported = diffusers.DiffusionPipeline.from_pretrained("out", trust_remote_code=True)
    noise, labels = torch.randn(3, 4), [1, 2, 3]
    theirs = exported(latents=noise, class_labels=labels, strategy="full", output_type="latent")
    ours = sample(
        open_pipeline(ENSEMBLE).ensemble("full"), noise, 2, condition=torch.tensor(labels)
    )
    torch.testing.assert_close(theirs.images, ours.x)


# bad input


def damage(path: str) -> Callable[[], object]:
    return lambda: Path(path).write_bytes(b"damaged")


def other_ensemble(*keys: str) -> Callable[[], object]:
    return lambda: trained(Path("own"), Path("pets"), "seed=1", *keys)


def interrupt(name: str) -> Callable[[], object]:
    return lambda: (ENSEMBLE / "training" / name).mkdir(parents=True)


START = "expert.start=ens/common"
BAD: list[tuple[str, Callable[[], object] | None, str]] = [
    ("add nowhere bags", None, "not the folder of an ensemble"),
    ("add ens no/where", None, "no file or folder"),
    ("add ens empty", lambda: os.mkdir("empty"), "no images"),
    ("add ens large", lambda: pictures(Path("large"), 9, side=9), "[3, 9, 9]"),
    ("add ens x.npy", lambda: np.save("x.npy", np.zeros((9, 1, 8, 8))), "[1, 8, 8]"),
    ("add ens x.npy", lambda: np.save("x.npy", np.full((9, 3, 8, 8), np.nan)), "NaN"),
    ("add ens x.npz", damage("x.npz"), "x.npz"),
    ("add ens bad", lambda: (os.mkdir("bad"), damage("bad/1.png")()), "can be read"),
    ("add ens pets", None, "already"),
    ("add ens bags", lambda: succeeds("add", "ens", shutil.copytree("bags", "copy")), "already"),
    ("add ens bags --set partition.experts=2", None, "is fixed"),
    ("add ens bags --set expert.stpes=2", None, "expert.steps"),
    ("add ens bags --set expert.options.width=12", None, "size mismatch"),
    ("add ens bags", damage(f"ens/common/{store.WEIGHTS}"), "digest"),
    ("add ens bags", damage(f"ens/expert_1/{store.WEIGHTS}"), "digest"),
    ("add ens bags", damage("ens/manifest.json"), "was changed"),
    ("add ens bags", lambda: shutil.rmtree("ens/expert_1"), "expert_1 is not finished"),
    ("add ens bags", lambda: shutil.rmtree("ens/common"), "common"),
    ("add ens bags", interrupt("router"), "router is not finished"),
    ("add ens bags", lambda: shutil.rmtree("ens/router"), "router is not finished"),
    ("add ens bags", interrupt("dense"), "dense is not finished"),
    ("add ens hats", damage("hats/pytorch_lora_weights.safetensors"), "no expert of an ensemble"),
    ("add ens theirs", None, "Give one expert"),
    ("add ens theirs/router", None, "no expert of an ensemble"),
    ("add ens theirs/expert_0", None, "already"),
    ("add ens alone", lambda: shutil.copytree(EXPERT, "alone"), "next to it"),
    (f"add ens {EXPERT}", damage(f"{EXPERT}/{store.WEIGHTS}"), "digest"),
    (f"add ens {EXPERT}", lambda: (EXPERT / store.CONFIG).unlink(), "config.json"),
    (f"add ens {EXPERT}", lambda: succeeds("add", "ens", "hats"), "already"),
    ("add ens own/expert_0", other_ensemble("data.latent=ensemble:ens"), "another common model"),
    ("add ens own/expert_0", other_ensemble(START, "data.options.size=6"), "another latent space"),
    ("remove nowhere 0", None, "not the folder of an ensemble"),
    ("remove ens 2", None, "no expert 2"),
    ("remove ens ../pets", None, "no expert ../pets"),
    ("remove ens 0", None, "few or no samples of 'cat'. To remove expert 0 anyway, add --yes"),
    ("remove ens 0 -y", lambda: succeeds("remove", "ens", "1", "-y"), "last expert"),
    ("remove ens 0 -y", lambda: succeeds("remove", "ens", "0", "-y"), "removed already"),
    ("remove ens 0", damage(f"ens/expert_1/{store.WEIGHTS}"), "digest"),
    ("remove ens 0", interrupt("expert_0"), "expert_0 is not finished"),
    ("sample ens -o ens/manifest.png", None, "would also replace ens/manifest.json"),
    ("train ens --expert 2", None, "decent experts add"),
    ("combine theirs/expert_2 -o ens", None, "decent experts add"),
    ("combine ens theirs -o both", None, "decent experts add"),
    ("learn bags --base out -o new", lambda: succeeds("export", "ens", "-o", "out"), "experts add"),
    (f"run bags -o ens {' '.join(SETTINGS)}", None, "decent experts add"),
    (f"run pets -o ens {' '.join(SETTINGS)}", lambda: shutil.move("bags", "pets"), "experts add"),
]  # fmt: skip


def check_refused(line: str, said: str) -> None:
    before = contents(ENSEMBLE)
    done = decent("experts", *line.split())
    assert done.exit_code == 2, done.exception
    assert done.stderr.count("decent: error: ") == 1
    assert said in " ".join(done.stderr.split())
    assert contents(ENSEMBLE) == before


@pytest.mark.filterwarnings("ignore:start = ")
@pytest.mark.parametrize(("line", "prepare", "said"), BAD, ids=[each[0][:30] for each in BAD])
def test_bad_input_changes_nothing(
    line: str, prepare: Callable[[], object] | None, said: str
) -> None:
    if prepare:
        prepare()
    check_refused(line, said)


@pytest.mark.parametrize("line", ["add ens bags", "remove ens 0"])
def test_an_ensemble_in_use_is_refused(line: str) -> None:
    with closing(PathLock(ENSEMBLE)) as lock:
        assert lock.acquire(wait=False)
        check_refused(line, "still running")


@pytest.mark.parametrize(
    "line",
    [
        "train theirs --dense",
        "train theirs --expert 0 --again",
        "distil theirs",
        "evaluate theirs --drawn 10",
        "sample theirs --student",
        "export theirs --dense -o out",
    ],
)
def test_what_needs_the_partition_is_refused(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "_train_networks", WITH_WORKERS)
    before = contents(EXPERT.parent)
    check_refused(line, "after experts were added or removed")
    assert contents(EXPERT.parent) == before


def test_a_repeated_run_keeps_the_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "_train_networks", WITH_WORKERS)
    before = contents(EXPERT.parent)
    assert "expert_2" in succeeds("run", "pets", "-o", "theirs", *SETTINGS)
    assert contents(EXPERT.parent).items() > before.items()


# interruptions


@pytest.mark.parametrize("line", ["add ens bags", f"add ens {EXPERT}", "remove ens 0 -y"])
@pytest.mark.long(unless=["remove ens 0 -y"])
def test_a_kill_at_any_rename_leaves_the_old_ensemble_or_the_new(
    line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Killed(BaseException):
        """Nothing cleans up after this."""

    def replace_or_die(source: Path, target: Path) -> None:
        if next(renames) == last:
            raise Killed
        os.replace(source, target)

    def experts() -> dict[str, bytes | None]:
        return {
            name: data
            for name, data in finished().items()
            if name.startswith(("expert_", staging.REMOVED)) and store.CONFIG not in name
        }

    old = finished()
    shutil.copytree(ENSEMBLE, "before")
    succeeds(*line.split())
    new, members = experts(), manifest.read(ENSEMBLE).members
    monkeypatch.setattr(files, "replace", replace_or_die)
    for last in count():
        shutil.rmtree(ENSEMBLE)
        shutil.copytree("before", ENSEMBLE)
        renames: Iterator[int] = count()
        try:
            succeeds(*line.split())
            break
        except Killed:
            is_decided = (ENSEMBLE / staging.READY).exists()
        assert is_decided or finished() == old
        if last % 2:
            succeeds("show", ENSEMBLE)  # which finishes a change that is decided
        done = decent("experts", *line.split())
        assert ("already" in done.stderr) == is_decided == bool(done.exit_code)
        assert (experts(), open_pipeline(ENSEMBLE).manifest.members) == (new, members)
        assert not (ENSEMBLE / staging.CHANGE).exists()
    assert last > 5


SIGNAL_ITSELF = """
import os, signal, sys
from decent.experts.launch.live import TrainingsView
name, network = sys.argv.pop(1), sys.argv.pop(1)
def on_status(view, statuses):
    if statuses[0]["name"] == network and (statuses[0]["step"] or statuses[0].get("pid")):
        TrainingsView.__call__ = lambda *_: None
        os.killpg(0, getattr(signal, name))
TrainingsView.__call__ = on_status
"""
"""signals the command's process group once the worker of a network has begun"""


@pytest.mark.real
@pytest.mark.long(unless=["SIGINT-expert_0"])
@pytest.mark.parametrize("network", ["expert_0", "router"])
@pytest.mark.parametrize("name", ["SIGINT", "SIGKILL"])
def test_an_interrupted_command_changes_nothing_and_continues(name: str, network: str) -> None:
    forget_data()
    before = finished()
    line = ["add", "ens", "bags"]
    words = [sys.executable, "-c", SIGNAL_ITSELF + COMMAND, name, network, "experts", *line]
    done = subprocess.run(words, capture_output=True, text=True, start_new_session=True)
    assert done.returncode in (130, -getattr(signal, name)), done.stderr
    assert (ENSEMBLE / staging.CHANGE).is_dir()
    assert finished() == before
    succeeds(*line)
    assert json.loads(decent("experts", "show", ENSEMBLE, "--json").stdout)["sizes"][2] == 16
