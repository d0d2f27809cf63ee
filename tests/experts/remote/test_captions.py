"""Served experts with captions: each caption is sent once, and samples equal those of local
experts."""

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from cli.conftest import decent
from safetensors.torch import load_file
from torch import Tensor

from decent.errors import ConfigError, ExpertLost
from decent.experts.encoding import texts
from decent.experts.model.ensemble import EulerSteps
from decent.experts.remote import connect, protocol, server
from decent.experts.remote.protocol import CallerHello, Caption, Captioned, Velocity
from decent.experts.remote.server import CaptionStore, ServedExpert, Server
from experts import encoders
from experts.conftest import ensemble
from experts.remote.serving import PATIENCE_S, SHAPE, hosts, inputs, running_server

CAPTION = (3, 4)


def expert(x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
    """x·(1 + t), and the mean of the caption where there is one."""
    own = x * (1 + t[:, None])
    return own if condition is None else own + condition.flatten(1).mean(1)[:, None]


@pytest.fixture
def received(monkeypatch: pytest.MonkeyPatch) -> list[type[Any]]:
    """The kinds of messages that servers receive."""
    kinds: list[type[Any]] = []
    receive = Server._receive

    def note(self: Server, client: bytes, frames: list[Any]) -> None:
        kinds.append(type(protocol.decode(frames)[0]))
        receive(self, client, frames)

    monkeypatch.setattr(Server, "_receive", note)
    return kinds


def served(shape: tuple[int, ...] = CAPTION) -> dict[int, ServedExpert]:
    return {0: ServedExpert(expert, "digest-0", SHAPE, caption=shape)}


@pytest.mark.parametrize("shape", [CAPTION, (5,)])
def test_a_caption_is_sent_once(
    tmp_path: Path, received: list[type[Any]], shape: tuple[int, ...]
) -> None:
    x, t = inputs(5)
    first, second = torch.randn(2, *shape)
    condition = torch.stack([first, second, first, torch.full(shape, -1.0), second])
    with running_server(served(shape)) as there:
        file = hosts(tmp_path / "hosts.toml", {"number": 0, "address": there.address})
        for _ in range(2):  # also for another caller
            with connect(file, 1) as [remote]:
                for steps in (None, EulerSteps(3, 0.01, 2.5)):
                    answer = remote.submit(x, t, condition, steps).result(PATIENCE_S)
                    here = (steps or EulerSteps()).mean(expert, x, t, condition)
                    torch.testing.assert_close(answer, here)
                assert torch.equal(remote(x, t), expert(x, t))
        assert there.counts.refused == 0
    assert received.count(Caption) == 2
    assert received.count(Captioned) == 5


def test_captions_that_were_dropped_are_sent_again(
    tmp_path: Path, received: list[type[Any]]
) -> None:
    x, t = inputs(2)
    both = torch.randn(2, *CAPTION)
    with running_server(served()) as there:
        there._captions = CaptionStore(limit=both[0].nbytes)
        file = hosts(tmp_path / "hosts.toml", {"number": 0, "address": there.address})
        with connect(file, 1) as [remote]:
            for own in (both[0], both[1], both[0]):
                condition = own.expand(2, *CAPTION)
                torch.testing.assert_close(remote(x, t, condition), expert(x, t, condition))
            assert received.count(Caption) == 3
            with pytest.raises(ExpertLost):  # there is no room for both
                remote(x, t, both)
            torch.testing.assert_close(remote(x, t, condition), expert(x, t, condition))


def test_invalid_captions_are_refused(tmp_path: Path) -> None:
    x, t = inputs(2)
    with running_server(served()) as there:
        file = hosts(tmp_path / "hosts.toml", {"number": 0, "address": there.address})
        with connect(file, 1) as [remote]:
            for condition, why in [
                (torch.zeros(2, 9, 4), "shape"),
                (torch.full((2, *CAPTION), torch.nan), "not finite"),
                (torch.zeros(2, dtype=torch.int64), "takes captions"),
            ]:
                with pytest.raises(ExpertLost, match=why):
                    remote(x, t, condition)
            many = torch.randn(protocol.MAX_CAPTIONS + 1, *CAPTION)
            with pytest.raises(ConfigError):
                remote(torch.zeros(len(many), *SHAPE), torch.zeros(len(many)), many)
            condition = torch.ones(2, *CAPTION)
            torch.testing.assert_close(remote(x, t, condition), expert(x, t, condition))


def test_callers_of_earlier_releases_are_understood() -> None:
    """Their messages have exactly these fields."""
    assert CallerHello.__struct_fields__ == ("seq",)
    fields = ("seq", "expert", "digest", "steps", "h", "guidance")
    assert Velocity.__struct_fields__ == fields


def test_samples_of_a_text_equal_local_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(texts, "TextEncoder", encoders.Fake)
    Path("encoder").mkdir()
    x = np.random.default_rng(0).standard_normal((60, 6), np.float32)
    np.savez("data.npz", x=x, texts=np.array(["a red shoe", "a blue shoe"] * 30))
    network = "mlp", {"width": 8, "depth": 1, "text": {"tokens": 3, "width": 4, "pooled": 8}}
    given = "data.source=data.npz", "data.latent=none", "data.text=transformers:encoder"
    home = ensemble(Path("ensemble"), *given, expert=network, router=network)
    line = ["-n", 4, "--text", 'a "red" shoe', "--guidance", 3]
    caller = shutil.copytree(home, "caller", ignore=shutil.ignore_patterns("captions.*", "*_0"))
    with running_server(server.load_experts(home, range(3))) as there:
        tables = [
            {"number": k, "address": there.address, "digest": each.digest}
            for k, each in there.experts.items()
        ]
        file = hosts(Path("hosts.toml"), *tables)
        for name, more in {"here": [home], "there": [caller, "--experts", file]}.items():
            done = decent("experts", "sample", *more, *line, "-o", f"{name}.safetensors")
            assert done.exit_code == 0, done.output
    here, away = (load_file(f"{name}.safetensors")["x"] for name in ("here", "there"))
    torch.testing.assert_close(away, here, rtol=1e-4, atol=1e-5)
