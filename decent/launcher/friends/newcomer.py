"""Finds the size of a run, and free worker numbers in it, for `decent worker` without --place."""

from __future__ import annotations

import time
from contextlib import closing, suppress
from pathlib import Path

import msgspec

from decent.config import Config
from decent.errors import ConfigError, RuntimeFault
from decent.files.machines import MembershipRecord
from decent.launcher.agreement import LaunchSettings
from decent.launcher.mirror import machine_and_folder_id
from decent.launcher.other_versions import TERMS
from decent.launcher.rendezvous import RendezvousAddress, is_own_address, wrong_token_error
from decent.launcher.servers import (
    SYNC_S,
    MachineMessage,
    RendezvousConnections,
    accepts_connections,
)


def is_first_machine(address: RendezvousAddress) -> bool:
    """Return whether `address` belongs to this machine, and nothing serves it yet."""
    return is_own_address(address.host) and not accepts_connections((address.host, address.port))


def size_of_run(address: RendezvousAddress, token: str, patience_s: float) -> int:
    """Return the number of workers that the run at `address` has begun with."""
    with closing(_Visit(address, token, "")) as visit:
        return int(visit.wait_for_run(patience_s).settings["workers"])


def claim_workers(
    address: RendezvousAddress, token: str, config: Config, out: Path, wanted: int
) -> tuple[int, ...]:
    """Reserve up to `wanted` free worker numbers for the run folder `out`, and return them.

    Numbers that no machine has had come first, because a lost machine may return to its own. The
    last is 0, which the machine with the address takes when it is replaced.
    """
    with closing(_Visit(address, token, machine_and_folder_id(out))) as visit:
        LaunchSettings.of(config, ()).check(visit.wait_for_run(config.runtime.start_s), "the run")
        steps = {worker: each.step for each in visit.machines for worker in each.workers}
        claimed: list[int] = []
        for worker in sorted(
            range(config.places), key=lambda each: (not each, steps.get(each, -1))
        ):
            if len(claimed) < wanted and visit.servers.claim_workers([*claimed, worker]):
                claimed.append(worker)
    if not claimed:
        remedy = "wait until a machine has left"
        if not config.can_grow:
            remedy += ". Only a run with --averaging gossip and its default graph can grow"
        raise ConfigError(
            f"the run at {address} has all its {config.places} workers", remedy=remedy
        )
    return tuple(sorted(claimed))


class _Visit:
    """A connection to the server at `address`, of a machine that is no member yet."""

    def __init__(self, address: RendezvousAddress, token: str, location: str) -> None:
        self.servers = RendezvousConnections(address.name, token, location, self._on_message)
        self.machines: list[MembershipRecord] = []
        self._address = address
        self._terms: LaunchSettings | None = None

    def _on_message(self, message: MachineMessage | None, is_new: bool) -> None:
        if message is None:
            return
        self.machines += [*message.absent, message.sender]
        for files in (message.files or {}).values():
            if self._terms is None or message.sender.visits:  # others may have been refused
                with suppress(KeyError, msgspec.DecodeError):
                    self._terms = msgspec.json.decode(files[TERMS], type=LaunchSettings)

    def wait_for_run(self, patience_s: float) -> LaunchSettings:
        """Return the settings of the run, as soon as one of its machines has published them."""
        address = self._address
        link = self.servers.link_to((address.host, address.port))
        until_s = time.perf_counter() + patience_s
        while time.perf_counter() < until_s:
            self.servers.exchange(link)
            if link.refused:
                raise wrong_token_error(address)
            if self._terms is not None:
                self._terms.check_version("the run")
                return self._terms
            time.sleep(SYNC_S)
        raise RuntimeFault(
            f"no run has answered at {address} for {patience_s:.0f} s. Start the machine with that "
            "address first, and check its firewall. At a relay, the first machine needs --place 0"
        )

    def close(self) -> None:
        self.servers.close()
