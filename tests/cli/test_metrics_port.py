"""The metrics that `--metrics-port` serves."""

import socket
import time
from pathlib import Path
from urllib.request import urlopen

import psutil
import pytest
from observe.outcomes import statuses

from cli.conftest import decent
from decent.errors import ConfigError
from decent.files.records import WorkerStatus
from decent.observe.metrics import fetch_statuses, serve_metrics


@pytest.fixture
def port() -> int:
    with socket.create_server(("", 0)) as free:
        return int(free.getsockname()[1])


def test_the_latest_metrics_of_each_worker_are_served(port: int) -> None:
    with serve_metrics(str(port)) as expose:
        expose(statuses(2, step=10))
        expose([*statuses(1, step=20), {"worker": 1, "state": "dead"}])
        with urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
            lines = answer.read().decode().splitlines()
    assert 'decent_steps_total{worker="0"} 20.0' in lines
    dead = [line for line in lines if 'worker="1"' in line and "decent_state" not in line]
    assert dead == ['decent_alive{worker="1"} 0.0']
    assert "# TYPE decent_loss gauge" in lines
    assert "# TYPE decent_steps_total counter" in lines


def test_what_an_alert_needs(port: int) -> None:
    now = time.time()
    exchanged_at = {"1": now - 100, "2": now}
    training = statuses(1, step=40, exchanged_at=exchanged_at, silent=1.0, shared_steps=30.0)
    found = scrape(port, [*training, {"worker": 1, "state": "dead", "silent": 2.0}])
    assert found['decent_state{state="training",worker="0"}'] == 1
    assert found['decent_state{state="merging",worker="0"}'] == 0
    assert found['decent_state{state="dead",worker="1"}'] == 1
    assert found['decent_since_exchange_seconds{peer="1",worker="0"}'] == pytest.approx(100, abs=5)
    assert found['decent_since_exchange_seconds{peer="2",worker="0"}'] == pytest.approx(0, abs=5)
    assert found['decent_silent_neighbours{worker="0"}'] == 1
    assert 'decent_silent_neighbours{worker="1"}' not in found  # its last status says nothing now
    assert found['decent_contribution_ratio{worker="0"}'] == 0.75


def scrape(port: int, shown: list[WorkerStatus]) -> dict[str, float]:
    """Return the value of each metric with its labels."""
    with serve_metrics(str(port)) as expose:
        expose(shown)
        with urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
            text = answer.read().decode()
    lines = [line.rpartition(" ") for line in text.splitlines() if line[0] != "#"]
    return {name: float(value) for name, _, value in lines}


def test_top_shows_them_until_the_run_ends(port: int) -> None:
    address = f"127.0.0.1:{port}"
    with serve_metrics(str(port)) as expose:
        expose(statuses(2, step=10))
        assert fetch_statuses(address) == statuses(2, step=10)
    done = decent("top", address)
    assert done.exit_code == 2
    assert f"{address}" in done.stderr


def test_a_port_in_use_is_refused_before_the_run_starts(port: int, here: Path) -> None:
    taken = pytest.raises(ConfigError, match="already in use")
    with serve_metrics(str(port)), taken, serve_metrics(str(port)):
        pass
    with serve_metrics(str(port)):
        done = decent("launch", "digits", "-n", "2", "--metrics-port", port)
    assert done.exit_code == 2
    assert f"--metrics-port {port}: Address already in use" in done.stderr
    assert not [*here.iterdir()]


def test_top_does_not_ask_a_proxy(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("urllib.request._opener", None)
    with serve_metrics(str(port)) as expose:
        expose(statuses(1))
        assert fetch_statuses(f"127.0.0.1:{port}") == statuses(1)


@pytest.mark.parametrize(("host", "bound"), [("", "127.0.0.1"), ("0.0.0.0:", "0.0.0.0")])
def test_other_machines_reach_the_port_only_on_request(port: int, host: str, bound: str) -> None:
    with serve_metrics(f"{host}{port}"):
        listening = [each.laddr for each in psutil.Process().net_connections()]
    assert [each.ip for each in listening if each.port == port] == [bound]


@pytest.mark.parametrize("address", ["", "0", "65536", ":9464", "host", "host:", "[::]:9464", "٩"])
def test_an_invalid_address_is_refused(address: str) -> None:
    with pytest.raises(ConfigError, match="is invalid"), serve_metrics(address):
        pass
