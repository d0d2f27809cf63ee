"""Linux in Windows is told when other machines cannot reach it."""

import platform
from pathlib import Path

import pytest

from decent.system import LINUX
from decent.system.sockets import is_hidden_in_wsl

WSL2 = "5.15.167.4-microsoft-standard-WSL2"


@pytest.mark.skipif(not LINUX, reason="WSL is Linux")
@pytest.mark.parametrize(
    ("kernel", "mode", "hidden"),
    [
        (WSL2, "nat", True),
        (WSL2, "mirrored", False),
        (WSL2, None, True),  # too old for `wslinfo`
        ("4.4.0-19041-Microsoft", None, False),  # WSL 1 has the addresses of Windows
        ("6.8.0-45-generic", None, False),
    ],
)
def test_only_the_private_network_of_wsl_hides_a_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kernel: str, mode: str | None, hidden: bool
) -> None:
    if mode is not None:
        (tmp_path / "wslinfo").write_text(f"#!/bin/sh\necho {mode}\n")
        (tmp_path / "wslinfo").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(platform, "release", lambda: kernel)
    assert is_hidden_in_wsl() == hidden
