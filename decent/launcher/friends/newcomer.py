"""Finds a run and free worker numbers in it, or begins it, for `decent worker` without --place."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from secrets import token_hex

from decent.config import Config, RuntimeTable
from decent.errors import ConfigError, RuntimeFault
from decent.files.machines import ACTIVE, MembershipRecord
from decent.launcher.agreement import LaunchSettings
from decent.launcher.mirror import machine_and_folder_id
from decent.launcher.other_versions import read_terms
from decent.launcher.rendezvous import RendezvousAddress, is_own_address, wrong_token_error
from decent.launcher.servers import (
    SYNC_S,
    MachineMessage,
    RendezvousConnections,
    accepts_connections,
)
from decent.transport.rendezvous_server import ALIVE_S

EMPTY_S = 5.0
"""how long a relay has to be without the run before a machine begins it. One that was given
worker 0 may be starting, or the relay may have been restarted."""


def is_first_machine(address: RendezvousAddress, announced: str = "") -> bool:
    """Return whether `address` leads to this machine, and nothing serves it yet."""
    if is_own_address(address.host):
        return not accepts_connections((address.host, address.port))
    return bool(address.inner_ports(announced))


@contextmanager
def finding_run(
    address: RendezvousAddress, token: str, runtime: RuntimeTable
) -> Iterator[LaunchSettings | None]:
    """Yield the settings of the run at `address`, or None if this machine has to begin it.

    At a relay, that is the machine that gets a lock, which it holds during the block.
    """
    if is_first_machine(address, runtime.announce):
        yield None
        return
    lock = RendezvousConnections(f"{address.name}/first", token, token_hex(8), lambda *_: None)
    lock.workers = (0,)
    lock.is_calm = True

    def take_lock() -> bool:
        place = address.host, address.port
        response = lock.exchange(lock.link_to(place))
        if response is None or response.refused or response.occupied_by:
            return False
        lock.start_sync_thread(place)
        return True

    with closing(lock):
        with closing(_Visit(address, token, "")) as visit:
            settings = visit.wait_for_run(runtime.start_s, take_lock)
        yield settings


def claim_workers(
    address: RendezvousAddress, token: str, config: Config, out: Path, wanted: int
) -> tuple[int, ...]:
    """Reserve up to `wanted` free worker numbers for the run folder `out`, and return them.

    Numbers that no machine has had come first, because a lost machine may return to its own. The
    last is 0, which the machine with the address takes when it is replaced.
    """
    with closing(_Visit(address, token, machine_and_folder_id(out))) as visit:
        settings = visit.wait_for_run(config.runtime.start_s)
        assert settings is not None
        LaunchSettings.of(config, ()).check(settings, "the run")
        machines = sorted(visit.machines.values(), key=lambda each: each.step)
        steps = {worker: each.step for each in machines for worker in each.workers}
        numbers = sorted(range(config.places), key=lambda each: (not each, steps.get(each, -1)))
        claimed: list[int] = []
        until_s = time.perf_counter() + 2 * ALIVE_S  # a machine that has just died still counts
        while True:
            for worker in numbers:
                if len(claimed) < wanted and visit.servers.claim_workers([*claimed, worker]):
                    claimed.append(worker)
            if claimed or time.perf_counter() > until_s:
                break
            time.sleep(SYNC_S)
    if not claimed:
        remedy = "wait until a machine has left"
        if not config.can_grow:
            remedy += ". Only a run with --averaging gossip and its default graph can grow"
        raise ConfigError(
            f"the run at {address} has all its {config.places} workers", remedy=remedy
        )
    return tuple(sorted(claimed))


def reclaim_workers(
    address: RendezvousAddress, token: str, runtime: RuntimeTable, out: Path, workers: Sequence[int]
) -> list[MembershipRecord]:
    """Reserve the former `workers` of the folder `out`. If they are taken, return who trains."""
    with closing(_Visit(address, token, machine_and_folder_id(out))) as visit:
        visit.wait_for_run(runtime.start_s)
        until_s = time.perf_counter() + 2 * ALIVE_S  # a machine that has just died still counts
        while not visit.servers.claim_workers(workers):
            if time.perf_counter() > until_s:
                return [each for each in visit.machines.values() if each.state in ACTIVE]
            time.sleep(SYNC_S)
    return []


class _Visit:
    """A connection to the server at `address`, of a machine that is no member yet."""

    def __init__(self, address: RendezvousAddress, token: str, location: str) -> None:
        self.servers = RendezvousConnections(address.name, token, location, self._on_message)
        self.machines: dict[str, MembershipRecord] = {}
        """the latest description of each machine, by id"""
        self._address = address
        self._terms: dict[str, LaunchSettings] = {}  # by machine

    def _on_message(self, message: MachineMessage | None, is_new: bool) -> None:
        if message is None:
            return
        for each in (*message.absent, message.sender):
            if each.version >= self.machines.get(each.id, each).version:
                self.machines[each.id] = each
        for terms in read_terms(message.files, LaunchSettings).values():
            self._terms[message.sender.id] = terms

    def _settings_of_run(self) -> LaunchSettings | None:
        """Return the run's settings; None if it has not begun, or all its machines gave it up."""
        machines = [self.machines[id] for id in self._terms]
        members = [each for each in machines if not each.has_left or each.state == "done"]
        if not members:
            return None
        # a machine that has not trained may have been refused
        best = max(members, key=lambda each: (bool(each.visits), each.state != "failed"))
        return self._terms[best.id]

    def wait_for_run(
        self, patience_s: float, may_begin: Callable[[], bool] = lambda: False
    ) -> LaunchSettings | None:
        """Return the settings of the run, as soon as one of its machines has published them.

        Return None if the server has no such run, and this machine `may_begin` it.
        """
        address = self._address
        link = self.servers.link_to((address.host, address.port))
        silent_s = time.perf_counter()  # when the server last did not answer
        until_s = silent_s + max(patience_s, 2 * EMPTY_S)
        while time.perf_counter() < until_s:
            if self.servers.exchange(link) is None:
                silent_s = time.perf_counter()
            if link.refused:
                raise wrong_token_error(address)
            if settings := self._settings_of_run():
                settings.check_version("the run")
                return settings
            if time.perf_counter() > silent_s + EMPTY_S and may_begin():
                return None
            time.sleep(SYNC_S)
        if link.answers:
            raise RuntimeFault(f"no machine has begun the run at {address}. Start this one again")
        raise RuntimeFault(address.describe_silence(patience_s))

    def close(self) -> None:
        self.servers.close()
