"""`decent plan --check` on this machine, and on one where something is wrong."""

import json
import os
import socket
from pathlib import Path

import pytest
from cli.conftest import decent

from decent.system import resources

SCRIPT = "train.py"


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create a script: its needs are not measured, which is faster."""
    monkeypatch.chdir(tmp_path)
    Path(SCRIPT).write_text("")


def check(*arguments: str) -> tuple[int, dict[str, dict[str, object]]]:
    """Return the exit code, and the findings by subject."""
    done = decent("plan", "--check", *arguments, "--json")
    return done.exit_code, {each["about"]: each for each in json.loads(done.stdout)}


@pytest.mark.long
@pytest.mark.real
def test_a_small_run_passes() -> None:
    code, found = check("digits", "-n", "2")
    assert code == 0, found
    assert "CURVE" in str(found["software"]["found"])
    assert "B needed" in str(found["memory"]["found"])


@pytest.mark.usefixtures("script")
@pytest.mark.parametrize(
    ("about", "broken", "remedy", "fails"),
    [
        ("software", ("zmq.has", lambda _: False), "pyzmq", True),
        ("open files", ("resource.getrlimit", lambda _: (70, 4096)), "ulimit -n ", True),
        (
            "memory",
            ("decent.system.resources.free_mb", lambda: 100.0),
            "fewer workers",
            True,
        ),
        ("shared memory", ("decent.plan.machine.READ_MEMORY", "exit(1)"), "TCP", False),
        ("processor", ("os.sched_getaffinity", lambda _: {0}), "2 times as long", False),
    ],
)
def test_each_problem_has_a_remedy(
    about: str,
    broken: tuple[str, object],
    remedy: str,
    fails: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(*broken)
    code, found = check(SCRIPT, "-n", "3", "--place", "0-1")
    assert remedy in str(found[about]["remedy"])
    assert (code, found[about]["fails"]) == (int(fails), fails)


@pytest.mark.usefixtures("script")
def test_a_port_in_use_fails() -> None:
    with socket.create_server(("", 0)) as other:
        port = other.getsockname()[1]
        code, found = check(SCRIPT, "-n", "2", "--set", f"runtime.port={port - 1}")
    assert code == 1
    assert f":{port}: Address already in use" in str(found["address"]["found"])


@pytest.mark.usefixtures("script")
def test_an_unwritable_folder_and_an_unknown_device_fail() -> None:
    script = Path(SCRIPT).absolute()
    os.chdir("/proc")
    code, found = check(str(script), "--set", "runtime.device=tpu")
    assert code == 1
    assert found["disk"]["fails"]
    assert "device 'tpu'" in str(found["GPUs"]["remedy"])


def test_the_free_memory_of_a_container_includes_its_page_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resources, "CGROUP", tmp_path)
    (tmp_path / "memory.max").write_text("max\n")
    assert resources.free_mb() > 30
    for name, text in {"max": 64 << 20, "current": 50 << 20}.items():
        (tmp_path / f"memory.{name}").write_text(f"{text}\n")
    (tmp_path / "memory.stat").write_text(f"anon 1\ninactive_file {16 << 20}\nunevictable 0\n")
    assert resources.free_mb() == 30
