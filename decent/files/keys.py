"""CURVE keys as text and in files.

A key is 32 bytes, written as 40 characters of Z85 (ZeroMQ RFC 32). NAME.key holds a pair of keys
and must stay secret; NAME.pub holds the public key. `decent keygen` writes both as TOML.
Error messages never show the content of such a file.
"""

import os
import tomllib
from base64 import z85decode
from dataclasses import dataclass, field
from pathlib import Path

from decent import compat
from decent.errors import ConfigError
from decent.files import text_files
from decent.system.files import others_can_read

LENGTH = 40
SECRET = "# A secret key of decent, and its public key. Keep this file private.\n"
PUBLIC = "# A public key of decent. Copy this line to its [[worker]] in a topology file.\n"
A_KEY_FILE = "a file NAME.key that `decent keygen` has written"


@dataclass(frozen=True)
class Keys:
    """A public and a secret CURVE key, as Z85 text."""

    public: str
    secret: str = field(repr=False)


def is_key(text: str) -> bool:
    """Return whether `text` is a key: 40 characters of Z85, with every group of five below 2³²."""
    try:
        z85decode(text)
    except ValueError:
        return False
    return len(text) == LENGTH


def write_keys(keys: Keys, name: str) -> tuple[Path, Path]:
    """Write NAME.key and NAME.pub, and return their paths.

    Raises ConfigError if one exists already: keys are never overwritten.
    """
    secret, public = Path(f"{name}.key"), Path(f"{name}.pub")
    for path in (secret, public):
        if path.exists():
            raise ConfigError(f"{path} exists already", remedy="choose another name with -o")
    number = f"{compat.KEY} = {compat.FORMAT}\n"
    pair = f'public = "{keys.public}"\nsecret = "{keys.secret}"\n'
    _create_with_mode(secret, 0o600, SECRET + number + pair)
    _create_with_mode(public, 0o644, f'{PUBLIC}key = "{keys.public}"\n')
    return secret, public


def _create_with_mode(path: Path, mode: int, text: str) -> None:
    with ConfigError.about(path, remedy="choose another name with -o"):
        handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(handle, "w", encoding="utf-8") as file:
            file.write(text)


def read_keys(path: Path) -> Keys:
    """Return the pair of keys in a file NAME.key.

    Raises ConfigError if the file is invalid, or if other users can read it.
    """
    with ConfigError.about(path, remedy=f"give {A_KEY_FILE}"), path.open("rb") as file:
        mode = os.fstat(file.fileno()).st_mode & 0o777
        data = file.read(4096)
    if others_can_read(mode):
        raise ConfigError(
            f"{path}: other users can read this secret key (mode {mode:o})",
            remedy=f"run chmod 600 {path}, and create new keys if someone may have read it",
        )
    return _parse_keys(path, data)


def _parse_keys(path: Path, data: bytes) -> Keys:
    try:
        table = tomllib.loads(text_files.decode(data, path))
    except ValueError, RecursionError:
        table = {}
    table = compat.upgrade_data("keys", table, path)
    if set(table) != {"public", "secret"} or not all(
        isinstance(key, str) and is_key(key) for key in table.values()
    ):
        remedy = "copy the file again, or create new keys with `decent keygen`"
        raise ConfigError(f"{path} does not contain a pair of keys", remedy=remedy)
    return Keys(**table)


def find_secret_key(location: Path, public: str) -> Path:
    """Return the file with the secret key for `public`: `location`, or a file in that folder."""
    files = sorted(location.glob("*.key")) if location.is_dir() else [location]
    for path in files:
        if read_keys(path).public == public:
            return path
    raise ConfigError(
        f"{location} has no secret key for the public key {public}",
        remedy="copy NAME.key there, or correct the public key in the topology",
    )
