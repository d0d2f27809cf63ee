"""Removes a machine from an invited run, at the request of the person who has invited.

That person's machine publishes the id, and gives all others a new key (see `transport.keyring`).
The removed machine stops. Even if it does not, the workers of all others ignore its workers.
"""

from pathlib import Path

import msgspec

from decent import compat
from decent.errors import ConfigError, did_you_mean
from decent.files.machines import MembershipRecord, read_machines
from decent.files.run_folder import RunFolder
from decent.files.writing import write_atomic, write_secret
from decent.launcher.machine.roster import Roster
from decent.runtime.shared.endpoints import REMOVED, Endpoint, Endpoints
from decent.transport.keyring import Keyring


def ask_to_remove(out: Path, name: str) -> MembershipRecord:
    """Ask the run in `out` to remove the machine called `name`; return that machine's record.

    Raises ConfigError if there is not exactly one, or this machine has not invited.
    """
    machines = read_machines(out)
    if not any(each.here and 0 in each.workers for each in machines):
        raise ConfigError(
            "only the machine that has invited the others can remove a machine from the run",
            remedy=f"to leave the run yourself: decent leave {out}",
        )
    others = [each for each in machines if not each.here]
    found = [each for each in others if name in (each.name, each.label)]
    if len(found) > 1:
        labels = " or ".join(repr(each.label) for each in found)
        raise ConfigError(f"several machines are called {name!r}", remedy=f"write {labels}")
    if not found:
        names = sorted(each.name for each in others)
        listed = f"choose from {', '.join(names)}" if names else "no other machine has joined"
        message = f"no other machine of this run is called {name!r}"
        raise ConfigError(message, remedy=did_you_mean(name, names, listed))
    [machine] = found
    write_atomic(RunFolder(out).removals / machine.id.encode().hex(), machine.id.encode())
    return machine


class MachineRemovals:
    """Publishes requests to remove machines, and makes local workers ignore removed ones."""

    def __init__(self, out: Path, own: MembershipRecord, roster: Roster, keys: Keyring) -> None:
        self._out = out
        self._own = own
        self._roster = roster
        self._keys = keys
        self._stored = b""  # the keyring, as it is in the folder
        self._done = set[tuple[str, str]]()  # machines that our workers ignore, and in which run
        own.key = keys.public

    def poll(self) -> None:
        """Carry out new removal requests, and tell the local workers which peers to ignore."""
        requests = [*RunFolder(self._out).removals.glob("[0-9a-f]*")]
        self._update_keys({*self._own.removed, *(each.read_text("utf-8") for each in requests)})
        for request in requests:
            request.unlink()
        if self._keys.is_shut_out:
            self._roster.removed = self._roster.removed | {self._own.id}
        self._roster.removed = self._roster.removed | {*self._own.removed}
        taken = {worker for each in (self._own, *self._roster.present) for worker in each.workers}
        endpoints = Endpoints(self._out)
        for machine in self._roster.others:
            if machine.state == "removed" and (machine.id, self._own.run) not in self._done:
                self._done.add((machine.id, self._own.run))
                for worker in {*machine.workers} - taken:
                    epoch = endpoints.find(worker).epoch
                    endpoints.publish(worker, Endpoint(epoch=epoch, gone=REMOVED, removed=True))

    def _update_keys(self, removed: set[str]) -> None:
        """Store the keyring, with a new key if a `removed` machine has the present one."""
        keys = self._keys
        machines = [each for each in (self._own, *self._roster.others) if each.workers]
        keys.inviter = keys.inviter or next(
            (each.key for each in machines if 0 in each.workers), ""
        )
        if removed - {*self._own.removed} or (removed and not keys.key):
            unwelcome = {each.key for each in machines if each.id in removed}
            keys.renew({each.key for each in machines} - unwelcome)
            self._own.removed = sorted(removed)
        content = msgspec.json.encode(compat.add_format_number(msgspec.structs.asdict(keys)))
        if content != self._stored:
            write_secret(RunFolder(self._out).keyring, content)
            self._stored = content
