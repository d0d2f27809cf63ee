"""Numbers out of bounds and invalid files are refused with their names, in one line."""

from pathlib import Path

import pytest

from decent import config as configs
from decent.errors import ConfigError, InputError
from decent.inputs.script import Script

LONG = "9" * 400


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        (f"steps={LONG}", r"steps = 9+\.{3}9+ is not valid. Expected `int` <= 9007199254740992"),
        ("steps=0", "steps = 0"),
        (f"batch_size={LONG}", "batch_size = 9999"),
        (f"workers={LONG}", r"workers = 9.* <= 10000000$"),
        ("workers=65536", "65,536 workers are too many for a run. Use at most 65,535"),
        ("topology.rate=1e308", r"topology.rate = 1e\+308 .* <= 1000000000000.0\. "),
        ("topology.rate=1e-308", r"topology.rate = 1e-308 .* >= 1e-12\. "),
        ("topology.rate=inf", r"topology.rate = inf .* <= 1000000000000.0\. "),
        ("runtime.dead_s=1e300", "runtime.dead_s"),
        (f"runtime.checkpoint_every={LONG}", "runtime.checkpoint_every"),
        ("runtime.port=-1", "runtime.port = -1"),
        ("runtime.port=65536", "runtime.port = 65536"),
        ("simulation.step_s=1e-300", "simulation.step_s"),
        ("simulation.step_spread=1e6", r"simulation.step_spread = 1000000.0 .* <= 10.0\. "),
        ("simulation.jitter=nan", "simulation.jitter"),
        ("simulation.latency_s=1e300", "simulation.latency_s"),
    ],
)
def test_numbers_out_of_bounds_are_refused(setting: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words) as caught:
        configs.load("digits", [setting])
    assert "\n" not in str(caught.value)
    assert len(str(caught.value)) < 300


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (b"a = " + b"[" * 5000 + b"]" * 5000, "nested too deep"),
        (b"a = " + b"{b=" * 3000 + b"1" + b"}" * 3000, "nested too deep"),
        (b"steps = " + b"9" * 5000, "more than 1,000 digits"),
        (b"steps = 3\x00", "TOML file"),
        (b'task = "ridge"\ntask.alpha = 1', "Write task.name = "),
        (b"steps: 3", "line 1.*write `key = value`"),
        (b'steps = 3\nout = "C:\\Users"', "line 2.*Windows path in single quotes"),
        (b"\xff\xfe\x00", "line 1 is not UTF-8"),
        (b".".join([b"a"] * 5000) + b" = 1", "nested too deep"),
        (b'[schedule]\nname = "window"\nbase = { name = "one_peer", evry = 1 }', "evry"),
    ],
)
def test_invalid_files_are_refused(tmp_path: Path, text: bytes, words: str) -> None:
    (tmp_path / "bad.toml").write_bytes(text)
    with pytest.raises(InputError, match=words):
        configs.load(str(tmp_path / "bad.toml")).check()


@pytest.mark.parametrize(
    ("steps", "rate", "models"), [(20, "auto", 16), (2000, "auto", 80), (20, 0.04, 0.8)]
)
def test_a_short_run_has_exchanges_too(steps: int, rate: float | str, models: float) -> None:
    """Without a rate, each worker sends 16 models or more."""
    config = configs.from_dict({"steps": steps, "workers": 5, "topology": {"rate": rate}})
    assert config.make_topology().models_per_worker() * steps == pytest.approx(models)
    script = config.running(Script(file="train.py"))
    assert script.make_topology(steps).models_per_worker() * steps == pytest.approx(models)
