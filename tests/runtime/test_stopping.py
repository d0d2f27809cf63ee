"""Which signals are one request to stop, and which are two."""

import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from decent.runtime.shared.processes import SAME_S, StopSignalHandler, stop_signals_as_interrupts
from decent.system.signals import SIGNALS


@pytest.fixture
def stop(monkeypatch: pytest.MonkeyPatch) -> Iterator[StopSignalHandler]:
    """Return a `StopSignalHandler` that handles the signals of this process."""
    before = {each: signal.getsignal(each) for each in SIGNALS}
    now_s = [100.0]
    monkeypatch.setattr(time, "perf_counter", lambda: now_s[0])
    monkeypatch.setattr(time, "sleep", lambda s: now_s.__setitem__(0, now_s[0] + s))
    made = StopSignalHandler()
    made.install()
    yield made
    for number, handler in before.items():
        signal.signal(number, handler)


def test_signals_in_quick_succession_are_one_request(stop: StopSignalHandler) -> None:
    """A scheduler's SIGTERM to every process, and the launcher's SIGINT: then it keeps what it has,
    and leaves when it is asked again, however soon."""
    stop.patient = True
    for number in SIGNALS:
        signal.raise_signal(number)
    kept = []
    with pytest.raises(KeyboardInterrupt):
        stop.save_and_stop_if_signalled(
            lambda: kept.append(True), lambda: signal.raise_signal(signal.SIGINT)
        )
    assert kept == [True]
    signal.raise_signal(signal.SIGINT)  # while it leaves


def test_a_second_signal_interrupts_a_long_step(stop: StopSignalHandler) -> None:
    stop.patient = True
    signal.raise_signal(signal.SIGTERM)
    time.sleep(SAME_S)
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)


def test_a_signal_before_training_interrupts_at_once(stop: StopSignalHandler) -> None:
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGHUP)
    signal.raise_signal(signal.SIGINT)


def test_signals_are_not_handled_in_a_thread() -> None:
    before = signal.getsignal(signal.SIGINT)
    with ThreadPoolExecutor(1) as threads:
        assert threads.submit(stop_signals_as_interrupts().__enter__).result() == []
    assert signal.getsignal(signal.SIGINT) == before
