"""Announces a run in the local network, and handles requests from there to join it."""

import hashlib
import hmac
from collections.abc import Sequence
from pathlib import Path

from decent.files.machines import MembershipRecord
from decent.files.run_folder import RunFolder
from decent.files.writing import write_atomic
from decent.inputs.keyboard import is_in_notebook
from decent.launcher.friends.invitation import InvitationCode
from decent.launcher.servers import Place
from decent.system import shell, terminal
from decent.system.sockets import is_in_local_network
from decent.transport.door import JoinRequest, PairingServer
from decent.transport.local_network import Announcement, LocalNetwork

ACCEPTED = ".accepted"
"""the suffix of the file by which `decent invite` lets a newcomer in"""


def announced_servers(network: LocalNetwork, code: InvitationCode) -> list[Place]:
    """Return the servers announced in the local network that are signed with this run's token."""
    return [
        (host, each.server)
        for each in network.announcements
        if each.proof == _sign_announcement(code, each.hosts, each.server)
        for host in each.hosts
    ]


def _sign_announcement(code: InvitationCode, hosts: Sequence[str], port: int) -> str:
    signed = f"announces {code.original_run_name} {sorted(hosts)} {port}".encode()
    return hmac.new(code.token.encode(), signed, hashlib.sha256).hexdigest()[:32]


class JoinRequestHandler:
    """Announces the run in the local network, and asks the user about each request to join.

    The user answers in the terminal, or by `decent invite --accept` for the run folder `out`.
    """

    def __init__(self, network: LocalNetwork, out: Path) -> None:
        self._network = network
        self._out = out
        self._door = PairingServer(is_in_local_network) if network.is_open else None
        self._shown: dict[str, JoinRequest] = {}  # by number
        self._typed = ""

    def close(self) -> None:
        if self._door is not None:
            self._door.close()
        for number in [*self._shown]:
            self._forget_join_request(number)

    def announce(self, code: InvitationCode, own: MembershipRecord, port: int) -> None:
        """Announce this machine, whose rendezvous server has this port."""
        if self._door is not None:
            proof = _sign_announcement(code, self._network.hosts, port)
            where = own.workers[0], port, self._door.port
            self._network.announce(Announcement(code.run, *where, proof))

    def poll(self, code: InvitationCode) -> None:
        """Show new requests to join, and send the invitation to machines that the user accepts."""
        waiting = {each.number: each for each in self._door.waiting} if self._door else {}
        for number in self._shown.keys() - waiting.keys():
            self._forget_join_request(number)
        for number in waiting.keys() - self._shown.keys():
            self._show_join_request(waiting[number])
        answer = self._typed_answer() if waiting else ""
        for number, newcomer in waiting.items():
            is_yes = answer == number or (answer in ("y", "yes") and len(waiting) == 1)
            if is_yes or self._join_request_path(number).with_suffix(ACCEPTED).exists():
                newcomer.answer(str(code))
                terminal.print_notice(f"{newcomer.name} is let in")
            elif answer in ("n", "no"):
                newcomer.answer("")
                terminal.print_notice(f"{newcomer.name} is turned away")

    def _show_join_request(self, newcomer: JoinRequest) -> None:
        number = newcomer.number
        self._shown[number] = newcomer
        write_atomic(
            self._join_request_path(number), f"{newcomer.name} at {newcomer.host}".encode()
        )
        terminal.typed_text()  # what was typed before is no answer to this
        self._typed = ""
        how = "run:\n  " + shell.quote("decent", "invite", str(self._out), "--accept", number)
        if terminal.has_keyboard() and not is_in_notebook():
            word = "y" if len(self._shown) == 1 else "the number"
            how = f"type {word} and Enter (n: no), or {how}"
        terminal.print_notice(
            f"{newcomer.name} at {newcomer.host} asks to join, and would get the source files and "
            f"the model. If its screen shows {number} and you agree, {how}"
        )

    def _typed_answer(self) -> str:
        """Return the line that the user has completed, if any."""
        *lines, self._typed = (self._typed + terminal.typed_text()).split("\n")
        return lines[-1].strip().lower() if lines else ""

    def _forget_join_request(self, number: str) -> None:
        del self._shown[number]
        self._join_request_path(number).unlink(missing_ok=True)
        self._join_request_path(number).with_suffix(ACCEPTED).unlink(missing_ok=True)

    def _join_request_path(self, number: str) -> Path:
        return RunFolder(self._out).newcomers / number


def waiting_newcomers(out: Path) -> dict[str, str]:
    """Return the machines that ask to join the run in `out`, by the number that each shows."""
    files = RunFolder(out).newcomers.glob("[0-9]*")
    return {file.name: file.read_text("utf-8") for file in files if not file.suffix}


def accept_join_request(out: Path, number: str) -> None:
    """Accept the join request with the confirmation code `number`, for the run in `out`."""
    (RunFolder(out).newcomers / number).with_suffix(ACCEPTED).touch()
