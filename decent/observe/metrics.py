"""Serve the state of a run's workers over HTTP: to Prometheus as text, to `decent top` as JSON."""

import json
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from http.client import HTTPException
from http.server import ThreadingHTTPServer
from typing import Any, NamedTuple, cast
from urllib.request import ProxyHandler, build_opener

from decent.errors import ConfigError
from decent.files.records import WorkerStatus
from decent.observe import contribution
from decent.observe.live import FAILED, STATES
from decent.system.sockets import LOOPBACK

RUNNING = "training"
"""the state in which a worker exchanges"""


class Metric(NamedTuple):
    """A Prometheus metric: its name, help text, and a function that reads a worker's status.

    `samples` returns the values by the value of `label`, which it may have besides "worker".
    """

    name: str
    help: str
    samples: Callable[[WorkerStatus], Mapping[str, float | None]]
    label: str = ""


def _status_getter(key: str) -> Callable[[WorkerStatus], Mapping[str, float | None]]:
    return lambda status: {"": cast(dict[str, Any], status).get(key)}


def _state_samples(status: WorkerStatus) -> Mapping[str, float | None]:
    present = status.get("state")
    return {state: int(state == present) for state in (*STATES, "ready", *FAILED)}


def _seconds_since_exchange(status: WorkerStatus) -> Mapping[str, float | None]:
    if status.get("state") != RUNNING:
        return {}
    now = time.time()
    exchanged_at = status.get("exchanged_at") or {}
    return {str(peer): max(0.0, now - at) for peer, at in exchanged_at.items()}


METRICS = (
    Metric("decent_steps_total", "Local steps done.", _status_getter("step")),
    Metric("decent_loss", "Training loss last reported.", _status_getter("loss")),
    Metric("decent_exchanges_total", "Exchanges with neighbours.", _status_getter("exchanges")),
    Metric("decent_sent_bytes_total", "Encoded payloads sent.", _status_getter("bytes_sent")),
    Metric(
        "decent_received_bytes_total",
        "Encoded payloads received.",
        _status_getter("bytes_received"),
    ),
    Metric(
        "decent_waited_seconds_total",
        "Time that steps have spent on the exchange's arithmetic.",
        _status_getter("waited_s"),
    ),
    Metric(
        "decent_alive",
        "0 after the worker has died, otherwise 1.",
        lambda status: {"": int(status.get("state") != "dead")},
    ),
    Metric(
        "decent_state",
        "1 for the state that the worker is in, 0 for all others.",
        _state_samples,
        "state",
    ),
    Metric(
        "decent_since_exchange_seconds",
        "Time since the last exchange with a neighbour, or since training began.",
        _seconds_since_exchange,
        "peer",
    ),
    Metric(
        "decent_silent_neighbours",
        "Neighbours that this worker does not hear any more.",
        lambda status: {"": status.get("silent") if status.get("state") == RUNNING else None},
    ),
    Metric(
        "decent_contribution_ratio",
        "Share of the local steps whose effect has reached other workers.",
        lambda status: {"": contribution.contribution_from_status(status)},
    ),
)
STATUSES = "/statuses"
"""the path of the JSON version"""
TIMEOUT_S = 5.0


@contextmanager
def serve_metrics(address: str | None) -> Iterator[Callable[[Sequence[WorkerStatus]], None]]:
    """Serve the workers' metrics over HTTP in a `with` block, unless `address` is None.

    It is HOST:PORT, or a PORT that only this machine can reach. Yields the function that takes new
    statuses. Raises ConfigError if the address is invalid or in use.
    """
    collector = _Collector()
    if address is None:
        yield collector.update
        return
    found = re.fullmatch(r"(?:([\w.-]+):)?(\d{1,5})", address, re.ASCII)
    remedy = (
        "give a free port, such as 9464. For other machines, give an IPv4 address: 0.0.0.0:9464"
    )
    if found is None or not 0 < int(found[2]) < 1 << 16:
        raise ConfigError(f"--metrics-port {address!r} is invalid", remedy=remedy)
    from prometheus_client import CollectorRegistry, MetricsHandler  # late: few runs need it

    class Handler(MetricsHandler):
        registry = CollectorRegistry()

        def do_GET(self) -> None:
            if self.path != STATUSES:
                return super().do_GET()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(collector.statuses).encode())

    Handler.registry.register(collector)
    try:
        server = ThreadingHTTPServer((found[1] or LOOPBACK, int(found[2])), Handler)
    except OSError as error:
        raise ConfigError(f"--metrics-port {address}: {error.strerror}", remedy=remedy) from None
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield collector.update
    finally:
        server.shutdown()
        server.server_close()


def fetch_statuses(address: str) -> list[WorkerStatus] | None:
    """Return the statuses served at HOST:PORT, or None if there is no valid answer."""
    direct = build_opener(ProxyHandler({}))  # a proxy for the web cannot reach a local network
    try:
        with direct.open(f"http://{address}{STATUSES}", timeout=TIMEOUT_S) as answer:
            statuses = json.load(answer)
    except OSError, HTTPException, ValueError:
        return None
    return statuses if isinstance(statuses, list) else None


class _Collector:
    """Holds the latest statuses, and gives their known values to prometheus-client."""

    def __init__(self) -> None:
        self.statuses: Sequence[WorkerStatus] = ()

    def update(self, statuses: Sequence[WorkerStatus]) -> None:
        self.statuses = statuses

    def collect(self) -> Iterator[Any]:
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

        for metric in METRICS:
            kind = CounterMetricFamily if metric.name.endswith("_total") else GaugeMetricFamily
            labels = ["worker", metric.label] if metric.label else ["worker"]
            family = kind(metric.name, metric.help, labels=labels)
            for status in self.statuses:
                for label, value in metric.samples(status).items():
                    if value is not None:
                        family.add_metric([str(status["worker"]), label], value)
            yield family
