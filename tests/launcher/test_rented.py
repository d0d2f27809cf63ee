"""One command works on rented machines: behind a cloud's router, a mapped port, or with a relay."""

import subprocess
from pathlib import Path

import pytest

from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from launcher.averaging import Probe, until
from launcher.homes import PUBLIC, Homes, router_address
from launcher.jobs import PATIENCE_S
from launcher.test_homes import DECENT, ENVIRONMENT, PORT

pytestmark = [pytest.mark.real, pytest.mark.long]
OUTER = 41234


class Fleet:
    """Machines that run a `Probe` of two workers. A later worker takes the part of worker 0."""

    def __init__(self, homes: Homes, folder: Path) -> None:
        self.probe = Probe(folder, 2)
        self.machines: dict[str, subprocess.Popen[bytes]] = {}
        self._homes = homes
        self._folder = folder
        script = folder / "train.py"
        text = script.read_text().replace("world().me,", "world().me % 2,")
        # Steps keep their size, or those of a newcomer would be left out as far too large.
        script.write_text(text.replace("- 1).square()", "- 1).neg()"))

    def start(self, host: str, *words: str) -> None:
        command = [*DECENT, words[0], "-o", f"run{host}", *words[1:]]
        self.machines[host] = self._homes.start(host, command, self._folder, **ENVIRONMENT)

    def start_worker(self, host: str, address: str, *options: str) -> None:
        method = () if "-n" in options else ("--averaging", "gossip")
        self.start(host, "worker", "--rendezvous", address, *method, *options, *self.probe.command)

    def learn_from_each_other(self) -> None:
        self.probe.learn_from_each_other(*self.machines.values())

    def lose(self, host: str) -> None:
        self._homes.lose(host)
        self.machines.pop(host).wait()

    def merge(self, averaging: str = "gossip") -> None:
        """End the training, and check that the machines have one model."""
        self.probe.stop()
        models = set()
        for host, process in self.machines.items():
            assert process.wait(PATIENCE_S) == 0, (self._folder / f"{host}.log").read_text()
            files = RunFolder(self._folder / f"run{host}")
            summary = read_json(files.summary)
            assert (summary["averaging"], len(summary["merged_among"])) == (averaging, 2)
            models.add(files.merged.read_bytes())
        assert len(models) == 1


@pytest.mark.parametrize("leads_back", [True, False])
def test_a_mapped_port(three: Homes, tmp_path: Path, leads_back: bool) -> None:
    three.forward(1, OUTER, PORT, leads_back)
    address = f"{router_address(1)}:{OUTER}"
    fleet = Fleet(three, tmp_path)
    fleet.start_worker("2", address)
    fleet.start_worker("1", address, *([] if leads_back else ["--announce", address]))
    fleet.learn_from_each_other()
    fleet.merge()


def test_an_invitation_through_a_mapped_port(three: Homes, tmp_path: Path) -> None:
    three.forward(1, OUTER, PORT)
    fleet = Fleet(three, tmp_path)
    address = f"{router_address(1)}:{OUTER}"
    fleet.start("1", "launch", "--invite", "any", "--announce", address, *fleet.probe.command)
    invitation = RunFolder(tmp_path / "run1").invitation
    until(invitation.exists, "there is an invitation", *fleet.machines.values())
    fleet.start("2", "join", "--yes", invitation.read_text().strip())
    fleet.learn_from_each_other()
    fleet.merge()


def test_a_survivor_in_a_cloud_is_the_next_rendezvous(three: Homes, tmp_path: Path) -> None:
    """Each machine has a public address on no interface, and only this port is open."""
    fleet = Fleet(three, tmp_path)
    for home in (1, 2):
        three.forward(home, PORT, leads_back=True)
        fleet.start_worker(f"{home}", f"{router_address(1)}:{PORT}")
    fleet.learn_from_each_other()
    fleet.lose("1")
    fleet.start_worker("3", f"{router_address(2)}:{PORT}")
    fleet.learn_from_each_other()
    fleet.merge()


@pytest.mark.parametrize("averaging", ["gossip", "all"])
def test_the_first_machine_at_a_relay_is_replaced(
    three: Homes, tmp_path: Path, averaging: str
) -> None:
    three.start("pub", [*DECENT, "relay"], tmp_path, **ENVIRONMENT)
    options = ["-n", "2", "--min-workers", "1"] if averaging == "all" else []
    fleet = Fleet(three, tmp_path)
    for host in "12":
        fleet.start_worker(host, f"{PUBLIC}:{PORT}", *options)
    fleet.learn_from_each_other()
    [first] = [host for host in "12" if RunFolder(tmp_path / f"run{host}").worker(0).log.exists()]
    fleet.lose(first)
    fleet.start_worker("3", f"{PUBLIC}:{PORT}", *options)
    fleet.learn_from_each_other()
    fleet.merge(averaging)
