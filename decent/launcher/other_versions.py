"""Reads the version-independent fields in messages of machines with another protocol version.

That is the sender's name and id, and its published terms. `LaunchSettings.check_version` then
refuses these.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from decent.files.run_folder import WorkerFolder
from decent.transport.versions import Version

TERMS = WorkerFolder(Path(), 0).terms.name
Files = dict[int, dict[str, str]]


class SendingMachine(msgspec.Struct):
    name: str
    id: str


class CommonHeader(msgspec.Struct):
    """The fields that a message has in every version."""

    sender: SendingMachine
    protocol: int
    files: Files | None = None


class VersionHeader(msgspec.Struct):
    """The fields of a machine's published `LaunchSettings` that all versions of decent have."""

    decent: str
    workers: list[int]
    protocol: int
    format: int

    @property
    def version(self) -> Version:
        return Version(self.decent, self.protocol)


def read_common_header(text: str) -> CommonHeader | None:
    """Decode the version-independent fields of a message; None if `text` is not a message."""
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(text, type=CommonHeader)
    return None


def read_terms[Terms](files: Files | None, kind: type[Terms]) -> dict[int, Terms]:
    """Decode each worker's terms in a message's `files` as `kind`, and skip invalid ones."""
    found = {}
    for worker, texts in (files or {}).items():
        with suppress(KeyError, msgspec.DecodeError):
            found[worker] = msgspec.json.decode(texts[TERMS], type=kind)
    return found
