"""Whole runs that encrypt: with keys of their own, and with those that a topology lists."""

from dataclasses import replace
from pathlib import Path

import psutil
import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

from decent.errors import ConfigError
from decent.files import keys
from decent.files.writing import read_json
from decent.launcher.hosts import token_of_user
from decent.topology import family, save
from decent.transport.curve import BROKEN, PASSED, REFUSED, CurveEncryption, new_keys
from decent.transport.rendezvous_server import is_loopback
from launcher.jobs import PATIENCE_S, Job, Statuses, config

SETTINGS = {"steps": 30, "topology__rate": 1.0, "runtime__shared_memory": "false"}


def listed(folder: Path) -> list[keys.Keys]:
    """Two workers' keys, public ones in net.toml, secret ones in keys/."""
    pairs = [new_keys() for _ in range(2)]
    (folder / "keys").mkdir()
    for name, pair in zip("ab", pairs, strict=True):
        keys.write_keys(pair, str(folder / "keys" / name))
    graph = replace(family("ring", 2), keys=tuple(pair.public for pair in pairs), names=("a", "b"))
    save(graph, folder / "net.toml")
    return pairs


@pytest.mark.real
def test_a_run_uses_the_listed_keys_and_copies_none(job: Job, tmp_path: Path) -> None:
    pairs = listed(tmp_path)
    file, place = tmp_path / "net.toml", tmp_path / "keys"
    outcome = job.run(config(2, **SETTINGS, topology__name=file, runtime__keys=place))
    assert outcome["merged_among"] == [0, 1]
    published = [read_json(tmp_path / f"run/workers/{i}/endpoint.json")["key"] for i in range(2)]
    assert published == [pair.public for pair in pairs]
    left = b"".join(path.read_bytes() for path in (tmp_path / "run").rglob("*") if path.is_file())
    assert [pair for pair in pairs if pair.secret.encode() in left] == []


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"topology__name": "net.toml"}, "the topology has a public key for worker a"),
        ({"runtime__keys": "keys"}, "the topology lists no public keys"),
        ({"topology__name": "net.toml", "runtime__keys": "keys/b.key"}, "no secret key"),
    ],
)
def test_wrong_keys_are_refused_before_anything_starts(
    job: Job, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: dict[str, str], words: str
) -> None:
    monkeypatch.chdir(tmp_path)
    listed(tmp_path)
    with pytest.raises(ConfigError, match=words):
        job.run(config(2, **SETTINGS, **settings))
    assert job.seen == []
    assert not (tmp_path / "run").exists()


WAITS = """
import os, sys, time, torch, decent
from torch import distributed

model = torch.nn.Linear(4, 1)
if "MASTER_PORT" in os.environ:
    distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with decent.Gossip(model, optimizer) as gossip:
    optimizer.step()
    gossip.step()
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.05)
"""


def passes_handshake(address: str, key: str | None) -> bool:
    """Connect as a stranger does: without encryption, or with the worker's public `key`."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        if key is not None:
            CurveEncryption(new_keys(), lambda key: None).secure_client(dealer, key)
        with dealer.get_monitor_socket(PASSED | REFUSED | BROKEN) as monitor:
            dealer.connect(address)
            assert monitor.poll(int(1000 * PATIENCE_S))
            event = recv_monitor_message(monitor)["event"]
            dealer.disable_monitor()
    return event == PASSED


@pytest.mark.real
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.long)])
def test_a_run_on_one_machine_is_closed_to_other_machines_and_users(
    job: Job, tmp_path: Path, ranks: int
) -> None:
    """Another user can read the workers' addresses and public keys in the run folder."""
    over = tmp_path / "over"

    def try_to_enter(statuses: Statuses) -> None:
        if over.exists() or any(each["state"] != "training" for each in statuses):
            return
        workers = [psutil.Process(each["pid"]) for each in statuses]
        processes = [*workers, *(child for each in workers for child in each.children(True))]
        sockets = [each for process in processes for each in process.net_connections()]
        hosts = [each.laddr.ip for each in sockets if each.status == psutil.CONN_LISTEN]
        assert len(hosts) >= 2 * ranks
        assert all(is_loopback(host.removeprefix("::ffff:")) for host in hosts), hosts
        for worker in range(2):
            endpoint = read_json(tmp_path / f"run/workers/{worker}/endpoint.json")
            for key in (None, endpoint["key"]):
                assert not passes_handshake(endpoint["address"], key)
        over.touch()

    outcome = job.run(config(2, runtime__gpus_per_worker=ranks), WAITS, [str(over)], try_to_enter)
    assert (outcome["merged_among"], outcome["faults"]) == ([0, 1], [])


def test_each_user_has_a_token_that_others_cannot_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens = []
    for user in ("anna", "ben", "anna"):
        monkeypatch.setattr(Path, "home", lambda user=user: tmp_path / user)
        tokens.append(token_of_user())
    assert tokens[0] == tokens[2] != tokens[1]
    assert not (tmp_path / "anna/.decent/token").stat().st_mode & 0o077
    (tmp_path / "carl").touch()
    monkeypatch.setattr(Path, "home", lambda: tmp_path / "carl")
    with pytest.raises(ConfigError, match="DECENT_TOKEN"):
        token_of_user()
