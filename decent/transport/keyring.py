"""The key that shuts removed machines out of an invited run.

All that machines tell each other is encrypted with the run's token and this key, which is empty at
first. At each removal, the machine that has invited draws a new one, and encrypts a copy for each
machine that stays. All pass these copies on, so one that returns from a break gets its own from any
other. A copy is encrypted with an X25519 secret of the two machines, so no third can read or forge
it. Newcomers get the key with a new invitation.
"""

import secrets
from collections.abc import Iterable
from contextlib import suppress

import msgspec

from decent.transport.sealing import seal, unseal

DIGITS = 6
"""A key begins with its number, so the newest key is the largest."""


class Handover(msgspec.Struct, frozen=True):
    """The encrypted copies of the key with this `number`, by the public key of their reader."""

    number: int = 0
    copies: dict[str, str] = {}


class Keyring(msgspec.Struct):
    """The run's `key`, one machine's own `secret` key, and the public key of the `inviter`."""

    key: str = ""
    secret: bytes = msgspec.field(default_factory=lambda: secrets.token_bytes(32))
    inviter: str = ""
    handover: Handover = Handover()
    newest: int = 0
    """the highest number of a key that this process has heard of"""

    @property
    def public(self) -> str:
        from cryptography.hazmat.primitives.asymmetric import x25519  # late, as in `sealing`

        own = x25519.X25519PrivateKey.from_private_bytes(self.secret)
        return own.public_key().public_bytes_raw().hex()

    @property
    def number(self) -> int:
        return int(self.key[:DIGITS] or 0)

    @property
    def is_shut_out(self) -> bool:
        """Whether the run has a newer key, of which this machine got no copy."""
        return self.newest > self.number

    def renew(self, readers: Iterable[str]) -> None:
        """Draw a new key for the machines with these public keys."""
        key = f"{self.number + 1:0{DIGITS}}{secrets.token_urlsafe(12)}"
        copies = {}
        for reader in readers:
            with suppress(ValueError):  # it has published no valid key
                copies[reader] = seal(key, "key", self._secret_shared_with(reader))
        self.key = key
        self.handover = Handover(self.number, copies)

    def receive(self, handover: Handover) -> None:
        """Take this machine's copy of a newer key, if there is one."""
        with suppress(KeyError, ValueError):
            secret = self._secret_shared_with(self.inviter)
            key = unseal(handover.copies[self.public], "key", secret)
            self.key = max(self.key, key or "")
        if self.handover.number < handover.number == self.number:
            self.handover = handover
        self.newest = max(self.newest, handover.number)

    def _secret_shared_with(self, public: str) -> str:
        from cryptography.hazmat.primitives.asymmetric import x25519

        other = x25519.X25519PublicKey.from_public_bytes(bytes.fromhex(public))
        return x25519.X25519PrivateKey.from_private_bytes(self.secret).exchange(other).hex()
