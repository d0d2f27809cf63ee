"""`decent experts serve` with experts in three processes, one of which is killed."""

import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from cli.conftest import decent
from torch import Tensor

from decent.errors import RuntimeFault
from decent.experts.folder import store
from decent.experts.folder.store import NetworkRecord
from decent.experts.model import networks
from decent.experts.model.ensemble import Ensemble
from decent.experts.model.flow import AsVelocity, Model
from decent.experts.model.records import read_record
from decent.experts.model.sampling import sample
from decent.experts.remote import connect
from decent.experts.remote.caller import RemoteExperts
from decent.files import keys
from decent.transport.curve import new_keys
from experts.remote.serving import Process, hosts

K, SHAPE, N, STEPS = 2, (4,), 24, 12
NOISE = torch.randn(N, *SHAPE, generator=torch.Generator().manual_seed(1))
LABELS = torch.arange(N) % 4 - 1
PI = (0.6, 0.4)


def router(x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
    """π at t = 1; ever surer towards t = 0."""
    return torch.tensor(PI).log() + 6 * (1 - t)[:, None] * x[:, :K]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Experts with random weights."""
    place = tmp_path_factory.mktemp("ensemble")
    generator = torch.Generator().manual_seed(0)
    for k in range(K):
        module = networks.build_network("mlp", SHAPE, classes=3, width=8, depth=1)
        with torch.no_grad():
            for parameter in module.parameters():
                parameter.normal_(0, 0.3, generator=generator)
        record = NetworkRecord(
            network="mlp", shape=SHAPE, classes=3, options={"width": 8, "depth": 1}
        )
        store.save(place / store.expert_name(k), module, record)
    return place


@pytest.fixture
def local(folder: Path) -> list[Model]:
    loaded = [store.load(folder / store.expert_name(k)) for k in range(K)]
    return [AsVelocity(module, record.prediction) for module, record in loaded]


class Islands:
    """One process for each expert, and the experts behind them."""

    def __init__(self, folder: Path, file: Path) -> None:
        key = keys.write_keys(new_keys(), str(folder / "island"))[0]
        self.processes = [Process(folder, "--expert", str(k), "--key", key) for k in range(K)]
        records = {
            store.expert_name(k): read_record(folder / store.expert_name(k)) for k in range(K)
        }
        self.digests = [records[store.expert_name(k)].digest for k in range(K)]
        tables = [
            {
                "number": k,
                "address": each.address(),
                "key": keys.read_keys(key).public,
                "digest": "",
            }
            for k, each in enumerate(self.processes)
        ]
        self.experts = connect(hosts(file, *tables), K, records)

    def end(self) -> None:
        self.experts.close()
        for each in self.processes:
            each.end()


@pytest.fixture(scope="module")
def islands(folder: Path) -> Iterator[Islands]:
    started = Islands(folder, folder / "hosts.toml")
    yield started
    started.end()


def drawn(experts: list[Model] | RemoteExperts, strategy: str, guidance: float = 1.0) -> Tensor:
    model = Ensemble(experts, router, PI, strategy)
    condition = LABELS if guidance != 1 else None
    found = sample(model, NOISE, STEPS, condition=condition, guidance=guidance)
    assert found.metadata["lost"] == {}
    return found.x


@pytest.mark.long
@pytest.mark.real
def test_remote_samples_are_the_local_ones_to_rounding(
    islands: Islands, local: list[Model]
) -> None:
    for strategy, guidance in (
        ("full", 1.0),
        ("nucleus:0.9", 2.0),
        ("travel:5", 1.0),
        ("travel:4", 2.0),
    ):
        there = drawn(islands.experts, strategy, guidance)
        torch.testing.assert_close(there, drawn(local, strategy, guidance), rtol=1e-4, atol=1e-5)


@pytest.mark.long
@pytest.mark.real
def test_sampling_continues_after_a_host_was_killed(islands: Islands) -> None:
    """And the other ends in good order when it is asked to."""

    def on_step(step: int, _: int) -> None:
        if step == STEPS // 2:
            islands.processes[1].end()

    model = Ensemble(islands.experts, router, PI, "nucleus:0.9")
    found = sample(model, NOISE, STEPS, on_step=on_step)
    assert list(found.metadata["lost"]) == ["1"]
    assert found.metadata["lost"]["1"].startswith("at t = 0.500: tcp://")
    assert found.x.isfinite().all()
    assert 0 < len(found.metadata["restarted"]) < N
    island = islands.processes[0]
    assert island.end(signal.SIGINT) == 130
    assert f"expert 0: digest {islands.digests[0]}" in island.said
    assert "public key: " in island.said
    assert "rows" in island.said.partition("ended: ")[2]
    assert "Traceback" not in island.said
    with pytest.raises(RuntimeFault, match="Lost: expert 1"):
        sample(model, NOISE, STEPS)


BAD = {
    "taken": (["--expert", "0"], ["Address already in use", "free port"]),
    "no expert": (["--expert", "7"], ["expert_7"]),
    "strangers": (["--expert", "0", "--listen", "tcp://0.0.0.0:*"], ["--allow", "decent keygen"]),
    "no key": (["--expert", "0", "--allow", "abc"], ["--allow abc", "40 characters"]),
    "both": (["--expert", "0", "--insecure", "--key", "k"], ["--insecure"]),
    "port": (["--expert", "0", "--listen", "tcp://127.0.0.1:99999"], ["no port 99999", "65535"]),
    "nonsense": (
        ["--expert", "0", "--listen", "tcp://127.0.0.1"],
        ["--listen tcp://127.0.0.1"],
    ),
}


@pytest.mark.parametrize("case", BAD)
def test_invalid_folders_are_refused(folder: Path, case: str) -> None:
    arguments, parts = BAD[case]
    with socket.create_server(("127.0.0.1", 0)) as taken:
        if case == "taken":
            arguments = [*arguments, "--listen", f"tcp://127.0.0.1:{taken.getsockname()[1]}"]
        done = decent("experts", "serve", folder, *arguments)
    assert done.exit_code == 2, done.output
    assert len(done.stderr.splitlines()) == 1
    for part in parts:
        assert part in done.stderr
