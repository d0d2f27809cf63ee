"""Redirects an old invitation to a new run, after an edit of the script has changed the model.

The new run has the same token and another name, so that it never meets machines of the old one.
Its servers keep that name under the first one, where a machine that joins looks it up.
"""

import secrets
from contextlib import closing, suppress

from msgspec.structs import replace

from decent.launcher.friends.invitation import SUCCESSOR, InvitationCode
from decent.launcher.servers import ALL_KNOWN, Place
from decent.transport.rendezvous_server import RendezvousClient, RendezvousRequest
from decent.transport.sealing import seal, unseal


def code_for_next_run(before: InvitationCode) -> InvitationCode:
    """Return the invitation code for a run that replaces `before`: same token, new name."""
    return replace(before, name=f"{before.original_run_name}{SUCCESSOR}{secrets.token_hex(3)}")


def redirect_invitation(code: InvitationCode, server: Place) -> bool:
    """Tell a server to redirect the invitation to this run. Return whether it has answered."""
    text = seal(code.name, code.original_run_name, code.token)
    return _query_redirects(code, server, text, ALL_KNOWN) is not None


def follow_redirects(code: InvitationCode, server: Place) -> InvitationCode:
    """Ask a server which run the invitation leads to now, and return that run's code."""
    for sealed in _query_redirects(code, server, "", 0) or ():
        name = unseal(sealed, code.original_run_name, code.token)
        if name is not None:
            return replace(code, name=name)
    return code


def _query_redirects(
    code: InvitationCode, server: Place, text: str, since: int
) -> list[str] | None:
    location = "inviter" if text else ""
    request = RendezvousRequest(
        f"{code.original_run_name}/latest", (), location, text=text, since=since
    )
    with suppress(OSError), closing(RendezvousClient(*server, code.token)) as client:
        response = client.ask(request)
        return None if response is None else response.texts
    return None
