"""One line lets another machine join a run, which sends it settings and script."""

from __future__ import annotations

import socket
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent import config as configs
from decent.errors import ConfigError, DamagedFile, RuntimeFault
from decent.inputs.script import Script
from decent.launcher.agreement import Terms
from decent.launcher.invitation import (
    ALPHABET,
    Code,
    Invitation,
    Offer,
    outer_addresses,
    received_tables,
)
from decent.launcher.join import FoundRun, find_run
from decent.launcher.rendezvous import RendezvousAddress
from decent.launcher.share import Share
from decent.transport.rendezvous_server import RendezvousServer

from .jobs import Statuses, config
from .test_agreement import OWN, SHARED, choices
from .test_agreement import config as config_of
from .test_share import LONG, SCRIPT

codes = st.builds(
    Code, st.lists(st.text(max_size=30), max_size=4).map(tuple), st.text(max_size=9), st.text()
)


@given(codes)
def test_a_code_is_one_word_that_contains_everything(code: Code) -> None:
    text = str(code)
    assert {*text} <= {*ALPHABET}
    assert Code.parse(f" {text}\n") == code


@given(codes, st.data())
def test_a_damaged_code_is_noticed(code: Code, data: st.DataObject) -> None:
    text = str(code)
    place = data.draw(st.integers(0, len(text) - 1))
    other = data.draw(st.sampled_from(["", *{*ALPHABET, "-", "é"} - {text[place]}]))
    with pytest.raises(ConfigError):
        Code.parse(text[:place] + other + text[place + 1 :])


@given(choices(SHARED), choices(OWN))
def test_received_settings_fit_those_of_the_run(
    shared: dict[str, object], own: dict[str, object]
) -> None:
    ours = config_of(shared | own)
    offer = Offer.of(ours)
    received = configs.from_dict(received_tables(Terms.of(ours, [0]).settings, offer))
    Terms.of(received, [1]).check(Terms.of(ours, [0]), "the first machine")
    assert received.runtime.min_workers == ours.runtime.min_workers


def test_a_run_cannot_choose_what_a_machine_chooses_for_itself() -> None:
    settings = {"runtime.keys": "/home/me/.ssh", "simulation.device": "x", "seed": 3}
    assert received_tables(settings, Offer()) == {
        "seed": 3,
        "runtime": {"min_workers": None},
        "simulation": {},
    }
    with pytest.raises(DamagedFile):
        received_tables({"task": 1, "task.name": "digits"}, Offer())


def test_interfaces_without_an_address_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "if_nameindex", lambda: [(1, "lo"), (2, "unplugged")])
    assert len(outer_addresses()) <= 1


def test_others_join_at_the_same_time(tmp_path: Path, place: RendezvousAddress) -> None:
    """They get different places, and a third one gets none. Nobody joins after the end."""
    (tmp_path / "script.py").write_text(SCRIPT)
    enough = tmp_path / "enough"
    script = Script(file=str(tmp_path / "script.py"), arguments=(str(LONG), str(enough)))
    run = config(3, topology__name="complete", runtime__min_workers=1).running(script)
    code = Code((f"{place.host}:1", f"{place.host}:{place.port}"), place.name, "secret")
    threads = ThreadPoolExecutor()
    joined: list[Future[dict[str, Any]]] = []

    def join(name: str, act: Callable[[Statuses], object]) -> dict[str, Any]:
        return find_run(code).take_place(run, tmp_path / name, on_status=act)

    def invite(statuses: Statuses) -> None:
        if statuses[0]["step"] > 50 and not joined:
            joined.extend([threads.submit(join, "b", finish), threads.submit(join, "c", len)])

    def finish(statuses: Statuses) -> None:
        ready = [*tmp_path.glob("[bc]/workers/[12]/metrics.jsonl")]
        if statuses[0]["step"] > 100 and len(ready) == 2 and not enough.exists():
            with pytest.raises(ConfigError, match="taken"):
                join("d", len)
            enough.touch()

    share = Share((0,), place, code.token, invitation=Invitation(code, Offer.of(run)))
    outcome = share.launch(run, tmp_path / "a", on_status=invite)
    assert outcome["merged_among"] == [0, 1, 2]
    assert [each.result()["merged_among"] for each in joined] == [[0, 1, 2]] * 2
    with pytest.raises(RuntimeFault):
        find_run(code)


def test_other_machines_are_asked_if_the_first_is_gone(
    tmp_path: Path, place: RendezvousAddress, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = config(3)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        gone = RendezvousAddress("127.0.0.1", silent.getsockname()[1])
        terms = Terms.of(run, [0])
        launch = Mock()
        monkeypatch.setattr(Share, "launch", lambda share, *_, **__: launch(share))
        with pytest.raises(RuntimeFault):
            FoundRun((gone, place), "secret", terms, Offer()).take_place(run, tmp_path)
        server = RendezvousServer(place.host, place.port, "secret")
        try:
            FoundRun((gone, place), "secret", terms, Offer()).take_place(run, tmp_path)
        finally:
            server.close()
    [share] = launch.call_args.args
    assert (share.rendezvous, share.workers) == (place, (1,))
