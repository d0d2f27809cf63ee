"""Statuses take little of an uplink, and still arrive complete and in time."""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from msgspec.structs import replace

from decent.files.machines import MembershipRecord, ParticipationSpan
from decent.launcher import short_status
from decent.launcher.machine.roster import MISSED
from decent.launcher.servers import HURRY_S
from decent.transport.rendezvous_server import RendezvousRequest, Response
from decent.transport.sealing import seal_short, unseal_short
from decent.transport.versions import Version

from .traffic import PORT, RUN, TOKEN, Network, Server, training


def assert_all_are_up_to_date(network: Network) -> None:
    hosts = [each for each in network.hosts if each.is_on]
    for host in hosts:
        allowed_steps = 4 * (host.roster.status_s + 2.5)
        for other in {*hosts} - {host}:
            view = other.view_of(host)
            assert view.state == "training"
            assert 0 <= host.member.trained - view.trained <= allowed_steps
            assert view.documents == host.member.documents


def test_sixteen_machines_late_in_a_run() -> None:
    with training(16, is_late=True) as network:
        assert network.busiest_mbps(8) < 0.1
        assert_all_are_up_to_date(network)

        first, *_, last = network.hosts
        last.state = "merging"
        assert network.seconds_until_seen(last, "merging") < 1.5
        first.is_on = False
        assert network.seconds_until_seen(first, "silent") < MISSED * last.roster.status_s + 2
        last.state = "training"
        assert network.seconds_until_seen(last, "training") < 1.5
        assert_all_are_up_to_date(network)

        new = network.add_host()  # its first answer has the progress of all
        new._connect(("host-1", PORT))
        network.pass_time(0.1)
        assert all(new.view_of(each).trained > 10**7 + 50 for each in network.hosts[:-1])


def test_a_small_run_hears_news_at_once() -> None:
    with training(3) as network:
        for host in network.hosts:
            host.state = "merging"
            assert network.seconds_until_seen(host, "merging") < 0.8


def test_machines_hurry_only_for_a_moment_after_their_own_news() -> None:
    with training(2) as network:
        network.pass_time(HURRY_S)
        usual_mbps = network.busiest_mbps(4)
        for host in network.hosts:
            host.state = "merging"
        network.pass_time(0.6)
        last = network.hosts[-1]
        last.folder.worker(1).ready.write_text("{}")
        last.mirror.publish()
        network.pass_time(0.11)
        assert network.hosts[0].folder.worker(1).ready.exists()
        network.pass_time(HURRY_S)
        assert network.busiest_mbps(4) < 1.2 * usual_mbps


def test_checkpoints_and_departures_do_not_make_all_send_their_files_again() -> None:
    with training(5) as network:
        *staying, last = network.hosts
        before = {each: each.servers.files for each in staying}
        network.take_checkpoints()
        last.folder.worker(4).alive.write_text("7")
        network.pass_time(1)
        for host in staying:
            assert host.folder.worker(4).checkpoint_list.exists()
            assert host.folder.worker(4).alive.read_text() == "7"
        last.state = "left"
        last.own.end("left")
        network.pass_time(2)
        repeating = [each for each in staying if each.servers.files is not before[each]]
        assert repeating == staying[:2]

        last.is_on = False
        for host in staying:
            host.server = Server(f"new {host.number}")
        new = network.add_host()
        network.pass_time(3)
        assert new.view_of(last).state == "left"


def restart_the_servers(network: Network) -> None:
    for host in network.hosts:
        host.server = Server(f"new {host.number}")


def use_servers_of_release_5(network: Network) -> None:
    for host in network.hosts:
        host.server = Server(f"old {host.number}", is_old=True)


def add_a_document(network: Network) -> None:
    network.hosts[1].member.documents["offer"] = "digest"


def sleep_through_a_whole_status(network: Network) -> None:
    network.hosts[2].is_on = False
    add_a_document(network)
    network.pass_time(20)
    network.hosts[2].is_on = True


def lose_the_answers_to_a_whole_status(network: Network) -> None:
    """The servers then have another base than the one that fits the next status."""
    host = network.hosts[1]
    send = host.servers._send_request

    def lose(link: Any, request: RendezvousRequest) -> Response | None:
        response = send(link, request)
        return None if request.text else response

    with patch.object(host.servers, "_send_request", lose):
        add_a_document(network)
        network.pass_time(3)
        host.member.documents.clear()
        host.mirror.publish(now=True)


@pytest.mark.parametrize(
    "event",
    [
        Network.add_host,
        restart_the_servers,
        use_servers_of_release_5,
        add_a_document,
        sleep_through_a_whole_status,
        lose_the_answers_to_a_whole_status,
    ],
)
def test_statuses_keep_arriving(event: Callable[[Network], object]) -> None:
    with training(3) as network:
        event(network)
        network.pass_time(8)
        assert_all_are_up_to_date(network)


def test_a_machine_of_another_version_gets_whole_statuses() -> None:
    with training(2) as network:

        def ask(since: int) -> Response:
            request = RendezvousRequest(
                "run", (), "", RUN, since=since, version=Version("0.5.0", 14)
            )
            answer = network.hosts[0].server.reply(msgspec.msgpack.encode(request.signed(TOKEN)))
            return msgspec.msgpack.decode(answer, type=Response)

        count = ask(0).count
        network.pass_time(2)
        assert len(ask(count).texts) == 2


@pytest.mark.parametrize(
    ("change", "is_short"),
    [
        ({}, True),
        ({"step": 9, "visits": [ParticipationSpan(0, 9)], "own_steps": 4, "trained": 10**9}, True),
        ({"loss": -1.2345e-20, "steps_per_s": 0.003333}, True),
        ({"loss": 1e300}, False),
        ({"loss": 1e-300}, False),
        ({"step": 9}, False),
        ({"trained": 4}, False),
        ({"trained": None}, False),
        ({"version": 1 << 16}, False),
        ({"state": "merging"}, False),
        ({"removed": ["b"]}, False),
    ],
    ids=str,
)
def test_a_status_is_short_only_if_nothing_is_lost(change: dict[str, Any], is_short: bool) -> None:
    base = MembershipRecord(name="pc", id="a", step=5, trained=5, visits=[ParticipationSpan(0, 5)])
    status = replace(base, **change)
    packed = short_status.pack(base, status)
    assert (packed is not None) == is_short
    if packed is not None:
        bases = {short_status.key_of(base): base}
        assert short_status.unpack(bases, packed) == status
        assert short_status.unpack(bases, packed[:-1]) is None
        assert short_status.unpack({}, packed) is None


def test_a_relay_can_neither_read_nor_change_a_short_status() -> None:
    sealed = seal_short(b"progress", "run", TOKEN)
    assert b"progress" not in sealed
    assert unseal_short(sealed, "run", TOKEN) == b"progress"
    assert unseal_short(sealed, "run", "another token") is None
    for length in range(len(sealed)):
        assert unseal_short(sealed[:length], "run", TOKEN) is None
