"""A real `decent relay` on this machine."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest


@contextmanager
def running_relay(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Yield the relay's address. Its token is in the environment."""
    monkeypatch.setenv("DECENT_TOKEN", "the-token-of-this-relay-and-its-runs")
    with socket.create_server(("", 0)) as unused:
        port = unused.getsockname()[1]
    command = [sys.executable, "-m", "decent", "relay", "--port", str(port)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as relay:
        try:
            assert relay.stdout is not None
            assert "listening" in relay.stdout.readline()
            yield f"127.0.0.1:{port}"
        finally:
            relay.terminate()
