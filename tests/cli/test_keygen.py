"""`decent keygen`, and the flag that turns encryption off."""

from pathlib import Path

import pytest

from cli.conftest import Engine, decent
from decent.files import keys
from decent.topology import load


def test_a_pair_of_keys(here: Path) -> None:
    done = decent("keygen", "-o", "london")
    assert done.exit_code == 0, done.stderr
    pair = keys.read_keys(Path("london.key"))
    assert done.stdout == f"{pair.public}\n"
    pasted = '[[worker]]\nname = "a"\n' + Path("london.pub").read_text()
    assert decent("keygen", "-o", "oslo").exit_code == 0
    other = '[[worker]]\nname = "b"\n' + Path("oslo.pub").read_text()
    Path("net.toml").write_text(f'{pasted}{other}[[edge]]\nbetween = ["a", "b"]\n')
    assert load("net.toml").keys == (pair.public, keys.read_keys(Path("oslo.key")).public)
    assert "london.key" in done.stderr
    assert "london.pub" in done.stderr
    assert pair.secret not in done.stdout + done.stderr + Path("london.pub").read_text()
    assert f'key = "{pair.public}"' in Path("london.pub").read_text()


def test_each_pair_is_different_and_existing_files_stay(here: Path) -> None:
    assert decent("keygen").stdout != decent("keygen", "-o", "other").stdout
    before = Path("decent.key").read_text()
    done = decent("keygen")
    assert done.exit_code == 2
    assert "decent.key exists" in done.stderr
    assert Path("decent.key").read_text() == before
    assert len(list(here.iterdir())) == 4


def test_an_unwritable_folder_is_refused(here: Path) -> None:
    done = decent("keygen", "-o", "no/where")
    assert done.exit_code == 2
    assert "no/where.key: No such file or directory" in done.stderr


def test_encryption_is_turned_off_only_on_the_command_line(here: Path, engine: Engine) -> None:
    assert decent("launch", "--insecure", "--set", "runtime.host=10.0.0.1").exit_code == 0
    assert engine.config.runtime.insecure
    [run] = (here / "runs").iterdir()
    for line in ([run / "config.toml"], ["--set", "runtime.insecure=true"]):
        done = decent("launch", *line)
        assert done.exit_code == 2
        assert "--insecure" in done.stderr
    assert engine.calls == 1
    assert decent("launch", "--insecure", run / "config.toml").exit_code == 0
    simulated = decent("simulate", run / "config.toml", "--set", "steps=2")
    assert simulated.exit_code == 0  # there is no network


def test_other_hosts_are_allowed_with_encryption(here: Path, engine: Engine) -> None:
    assert decent("launch", "--set", "runtime.host=10.0.0.1").exit_code == 0
    assert not engine.config.runtime.insecure


@pytest.mark.parametrize(
    ("lines", "words"),
    [
        ('key = "tooshort"', "worker a: not a valid public key"),
        (f'key = "{"A" * 40}"', "worker b has no key"),
    ],
)
def test_a_topology_with_invalid_keys_is_refused(lines: str, words: str, here: Path) -> None:
    Path("net.toml").write_text(
        f'[[worker]]\nname = "a"\n{lines}\n[[worker]]\nname = "b"\n[[edge]]\nbetween = ["a", "b"]\n'
    )
    done = decent("topology", "show", "net.toml")
    assert done.exit_code == 2
    assert "net.toml" in done.stderr
    assert words in done.stderr
