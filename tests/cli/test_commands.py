"""`decent tasks`, `topology show` and `merge` on real files."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.numpy import load_file, save_file

from cli.conftest import decent

np = pytest.importorskip("numpy")


def test_tasks() -> None:
    shown = decent("tasks").stdout
    assert "digits  ready" in shown
    assert "alpha = 0.1" in shown
    tasks = {task["name"]: task for task in json.loads(decent("tasks", "--json").stdout)}
    assert tasks["digits"]["options"]["hidden"] == 128
    assert set(tasks["digits"]) == {"name", "description", "options", "status"}


def test_topology_that_comes_with_decent_as_json() -> None:
    known = json.loads(decent("topology", "show", "ring16", "--json").stdout)
    assert (known["family"], known["n"], len(known["edges"])) == ("ring", 16, 16)
    assert known["models_per_step"] == pytest.approx(1.0)
    assert known["chi_1"] == pytest.approx(1 / (1 - np.cos(np.pi / 8)))


def test_topology_of_a_family() -> None:
    done = decent("topology", "show", "ring", "-n", "12")
    assert done.exit_code == 0
    assert "χ₁, slowest mode" in done.stdout
    assert done.stdout.count("╲") == 12


def test_topology_at_another_rate(here: Path) -> None:
    Path("net.toml").write_text('family = "star"\nworkers = 5\n')
    known = json.loads(decent("topology", "show", "net.toml", "--rate", "0.1", "--json").stdout)
    assert known["models_per_step"] == pytest.approx(0.1)


def test_merge_is_the_weighted_mean(here: Path) -> None:
    for k in range(3):
        save_file({"w": np.full((2, 3), float(k), np.float32)}, f"{k}.safetensors")
    files = [f"{k}.safetensors" for k in range(3)]
    done = decent("merge", *files, "-o", "out/merged.safetensors", "--weights", "1,2,1")
    assert done.exit_code == 0, done.stderr
    assert "3 models merged" in done.stdout
    merged = load_file("out/merged.safetensors")
    np.testing.assert_allclose(merged["w"], 1.0)
    assert done.stdout.startswith("out/merged.safetensors")


@pytest.mark.parametrize(
    ("more", "words"),
    [
        (["--weights", "1"], "1 weights for 2 models"),
        (["--weights", "1,x"], "--weights 1,x"),
        (["absent.safetensors"], "absent.safetensors"),
        (["-o", "a.safetensors"], "-o a.safetensors"),
        (["odd.safetensors"], "odd.safetensors"),
    ],
)
def test_models_that_do_not_match_are_refused(more: list[str], words: str, here: Path) -> None:
    for name, size in (("a", 2), ("b", 2), ("odd", 3)):
        save_file({"w": np.zeros(size, np.float32)}, f"{name}.safetensors")
    done = decent("merge", "a.safetensors", "b.safetensors", "-o", "out.safetensors", *more)
    assert done.exit_code == 2
    assert done.stderr.startswith("decent: error: ")
    assert words.replace(", expected", "") in done.stderr
    assert len(done.stderr.splitlines()) == 1
    assert sorted(path.stem for path in here.iterdir()) == ["a", "b", "odd"]


@pytest.mark.real
def test_characters_that_an_ascii_terminal_lacks_are_replaced(here: Path) -> None:
    env = {"PATH": os.environ["PATH"], "LC_ALL": "C", "PYTHONIOENCODING": "ascii"}
    line = [sys.executable, "-m", "decent", "topology", "show", "ring"]
    done = subprocess.run(line, capture_output=True, env=env, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.decode("ascii")


@pytest.mark.real
def test_a_closed_pipe_causes_no_error_message(here: Path) -> None:
    line = f"{sys.executable} -m decent topology show ring -n 900 --json 2>err | head -1"
    subprocess.run(line, shell=True, timeout=60, check=True, stdout=subprocess.DEVNULL)
    assert (here / "err").read_text() == ""
