"""Encrypts the texts that machines store at a rendezvous server, with the run's name and token."""

from __future__ import annotations

import base64
import hashlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography.fernet import Fernet


def seal(text: str, name: str, token: str) -> str:
    """Encrypt `text` with a key derived from the run's name and token."""
    return _cipher(name, token).encrypt(text.encode()).decode()


def unseal(sealed: str, name: str, token: str) -> str | None:
    """Decrypt the result of `seal`. Return None if it was encrypted with another token."""
    from cryptography.fernet import InvalidToken

    try:
        return _cipher(name, token).decrypt(sealed).decode()
    except (InvalidToken, ValueError):
        return None


def _cipher(name: str, token: str) -> Fernet:
    from cryptography.fernet import Fernet  # late, as runs on one machine do not need it

    digest = hashlib.sha256(f"{name}\n{token}".encode()).digest()
    return Fernet(base64.urlsafe_b64encode(digest))
