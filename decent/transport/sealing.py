"""Encrypts the texts that machines store at a rendezvous server, with the run's name and token."""

from __future__ import annotations

import base64
import hashlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography.fernet import Fernet
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV


def seal(text: str, name: str, token: str) -> str:
    """Encrypt `text` with a key derived from the run's name and token."""
    return _cipher(name, token).encrypt(text.encode()).decode()


def unseal(sealed: str, name: str, token: str) -> str | None:
    """Decrypt the result of `seal`. Return None if it was encrypted with another token."""
    from cryptography.fernet import InvalidToken

    try:
        return _cipher(name, token).decrypt(sealed).decode()
    except InvalidToken, ValueError:
        return None


def seal_short(data: bytes, name: str, token: str) -> bytes:
    """Encrypt `data`, which grows by only 16 bytes. Equal data give equal results."""
    return _short_cipher(name, token).encrypt(data, None)


def unseal_short(sealed: bytes, name: str, token: str) -> bytes | None:
    """Decrypt the result of `seal_short`. Return None if it was changed, or has another token."""
    from cryptography.exceptions import InvalidTag

    try:
        return _short_cipher(name, token).decrypt(sealed, None)
    except InvalidTag, ValueError:
        return None


def _short_cipher(name: str, token: str) -> AESSIV:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

    return AESSIV(hashlib.sha512(f"short\n{name}\n{token}".encode()).digest())


def _cipher(name: str, token: str) -> Fernet:
    from cryptography.fernet import Fernet  # late, as runs on one machine do not need it

    digest = hashlib.sha256(f"{name}\n{token}".encode()).digest()
    return Fernet(base64.urlsafe_b64encode(digest))
