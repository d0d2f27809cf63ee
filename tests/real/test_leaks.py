"""Marked values in a private site's files, arguments, paths and errors reach no other site."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from decent.errors import ModelError
from decent.launcher.rendezvous import RendezvousAddress
from decent.transport.rendezvous_server import RendezvousServer
from real.runs import Command, Project, Run, wait_until

pytestmark = pytest.mark.real

MARKS = "qzanna", "qzben"
"""Each site has its own in every place, and in the name of its folder."""
SCRIPT = """
import argparse, json, os, warnings, torch, decent
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.5)
parser.add_argument("--table")
args = parser.parse_args()
rows = [open(name).read() for name in ("labels.json", "config.yaml", args.table)]
print("rate", args.lr, "shared", os.path.exists("shared.yaml"))
warnings.warn(rows[1])

model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), args.lr)
with decent.Gossip(model, optimizer) as gossip:
    gossip.note(notices=[f"a strange row in {args.table}: {rows[2]}"])
    for (x,) in DataLoader(TensorDataset(torch.randn(80, 4)), 8, shuffle=True):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        gossip.step()
        if gossip.steps == 5 and os.path.exists("fails"):
            float(rows[0])
    gossip.merge()
"""


class Site:
    """A site's folder and home, with its `mark` in its data, and the commands that it runs."""

    def __init__(self, root: Path, mark: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self.mark = mark
        self.home = root / f"home-{mark}"
        self.folder = self.home / f"study-{mark}"
        self.table = self.folder / f"table-{mark}.csv"
        self.run = Run(self.folder / "run")
        self.commands: list[Command] = []
        self._monkeypatch = monkeypatch
        self.folder.mkdir(parents=True)
        self.table.write_text(f"name,class\n{mark},1")
        (self.folder / "labels.json").write_text(json.dumps({mark: 1}))
        (self.folder / "config.yaml").write_text(f"patient: {mark}")

    def start(self, *words: str) -> None:
        self._monkeypatch.setenv("HOME", str(self.home))
        self._monkeypatch.setenv("STUDY", self.mark)
        terminal = self.home / f"terminal-{len(self.commands)}.txt"
        self.commands.append(Command(words, self.folder, terminal))

    @property
    def output(self) -> str:
        return self.commands[-1].output

    def check_exit(self, code: int) -> None:
        process = self.commands[-1].process
        wait_until(lambda: process.poll() is not None, lambda: self.output)
        assert process.returncode == code, self.output

    def files_with(self, text: str) -> list[Path]:
        """Return the files of this site, with its terminal, that have `text` in or as a name."""
        files = [each for each in self.home.rglob("*") if each.is_file()]
        return [each for each in files if text.encode() in bytes(each) + each.read_bytes()]


@pytest.fixture
def sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Site]]:
    made = [Site(tmp_path, mark, monkeypatch) for mark in MARKS]
    yield made
    for command in (each for site in made for each in site.commands):
        command.kill()


Invite = Callable[..., str]


@pytest.fixture
def invite(sites: list[Site], place: RendezvousAddress) -> Iterator[Invite]:
    """A function that lets the first site invite with these words, and returns the code."""
    first = sites[0]

    def start(*words: str) -> str:
        relay = "--rendezvous", f"{place.host}:{place.port}"
        first.start("launch", "--invite", "1", "-o", "run", *relay, *words)
        wait_until(first.run.files.invitation.exists, lambda: first.output)
        return first.run.files.invitation.read_text().strip()

    with closing(RendezvousServer(place.host, place.port, "the secret of a test")):
        yield start


def start_workers(sites: list[Site], place: RendezvousAddress, script: str, *more: str) -> None:
    options = "-n", "2", "-o", "run", "--rendezvous", f"{place.host}:{place.port}", *more
    for me, site in enumerate(sites):
        (site.folder / "train.py").write_text(script)
        site.start("worker", "--place", str(me), *options, "train.py", "--table", str(site.table))


def check_marks_stay(sites: list[Site]) -> None:
    for site, other in (sites, sites[::-1]):
        assert site.run.files.summary in site.files_with(site.mark)
        assert not site.files_with(other.mark)


def check_failure(sites: list[Site], failing: int) -> None:
    sites[failing].check_exit(1)
    sites[1 - failing].check_exit(1)
    assert "could not convert string" in sites[failing].output
    assert "ValueError" in sites[1 - failing].output
    assert not sites[1 - failing].files_with("could not convert string")
    check_marks_stay(sites)


def test_an_invitation_sends_only_what_is_named(sites: list[Site], invite: Invite) -> None:
    first, second = sites
    (first.folder / "train.py").write_text(SCRIPT)
    (first.folder / "shared.yaml").write_text("layers: 3")
    options = "--private", "--send", "shared.yaml", "--send-arguments"
    code = invite(*options, "train.py", "--lr", "0.01", "--", "--table", str(first.table))
    second.start("join", code, "--yes", "-o", "run")
    second.check_exit(2)
    assert "decent join CODE -- ARGUMENTS" in second.output
    second.start("join", code, "--yes", "-o", "run", "--", "--table", second.table.name)
    for me, site in enumerate(sites):
        site.check_exit(0)
        site.run.check_merged([0, 1])
        assert "rate 0.01 shared True" in site.run.log(me)
        assert "first_batch" not in site.run.result_of(1 - me)
    check_marks_stay(sites)


@pytest.mark.long
@pytest.mark.parametrize("failing", [0, 1])
def test_an_invited_site_learns_the_class_of_an_error(
    sites: list[Site], invite: Invite, failing: int
) -> None:
    first, second = sites
    (first.folder / "train.py").write_text(SCRIPT)
    (sites[failing].folder / "fails").touch()
    options = "--private", "--set", "work.missing_s=1"
    code = invite(*options, "train.py", "--table", str(first.table))
    second.start("join", code, "--yes", "-o", "run", "--", "--table", str(second.table))
    check_failure(sites, failing)


def test_a_worker_learns_the_class_of_an_error(sites: list[Site], place: RendezvousAddress) -> None:
    (sites[1].folder / "fails").touch()
    start_workers(sites, place, SCRIPT, "--private", "--set", "work.missing_s=1")
    check_failure(sites, 1)


# differential privacy

NOISY = """
import json, os, torch, decent
from opacus import PrivacyEngine
from torch.utils.data import DataLoader, TensorDataset

model = torch.nn.Sequential(torch.nn.Linear(4, 2), {layer})
model, optimizer, loader = PrivacyEngine(accountant="rdp").make_private(
    module=model,
    optimizer=torch.optim.SGD(model.parameters(), 0.01),
    data_loader=DataLoader(TensorDataset(torch.zeros(160, 4)), 40),
    noise_multiplier=1.0,
    max_grad_norm=1.0,
    noise_generator={generator},
)
secret = (87653 + decent.world().me) * 1e4
with decent.Gossip(model, optimizer) as gossip:
    for epoch in range(2):
        torch.manual_seed(0)
        for (x,) in loader:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            gossip.step(loss=secret)
            noise = next(model.parameters()).grad.flatten().tolist()  # as all inputs are 0
            print("said", json.dumps(dict(noise=noise)))
    gossip.log(score=secret)
    gossip.merge()
    gossip.log(score=secret)
"""


@pytest.mark.long(unless=["None"])
@pytest.mark.parametrize("generator", ["None", "torch.Generator().manual_seed(0)"])
def test_opacus_with_gossip_has_secret_noise_and_sends_no_measure(
    sites: list[Site], place: RendezvousAddress, generator: str
) -> None:
    start_workers(sites, place, NOISY.format(layer="", generator=generator))
    noise = []
    for me, site in enumerate(sites):
        site.check_exit(0)
        assert site.run.summary["workers"][me]["merged"] == {"score": (87653 + me) * 1e4}
        assert site.run.summary["measured_by"] == [me]
        assert not site.files_with(f"{87654 - me}0000.")
        assert "first_batch" not in site.run.result_of(1 - me)
        noise += site.run.said(me, "noise")
    assert len({*map(tuple, noise)}) == len(noise) == 16
    check_marks_stay(sites)


@pytest.mark.long
def test_statistics_without_noise_are_refused(project: Project) -> None:
    script = NOISY.format(layer="torch.nn.BatchNorm1d(2, affine=False)", generator=None)
    script = script.partition("secret =")[0] + "model(torch.ones(3, 4)).sum().backward()\n"
    with pytest.raises(ModelError, match="statistics of BatchNorm1d without noise"):
        project.launch(script + "optimizer.step()", 2, may_die=[0, 1])
