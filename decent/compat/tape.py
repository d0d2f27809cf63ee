"""Find the release that made a recording, because only that release can replay it.

A recording cannot be upgraded. It says when a worker has read the clock and which messages it has
sent, and a release may change both without changing any file format. The rest of a recorded run's
folder opens like that of any other run.

    ["format", VERSION, NUMBER]    the first line since 0.10.0. Every release reads the last item
    ["format", NUMBER]             from 0.3.0 to 0.9.0, each of which had its own format
    ["epoch", …]                   0.2.0 began with its first event
"""

from typing import Any, NamedTuple

from decent.compat import FORMAT, KEY, check_format_number
from decent.errors import ConfigError, DamagedFile
from decent.version import VERSION


class Release(NamedTuple):
    """A release of decent, and the format of the files that it wrote."""

    version: str
    commit: str
    format: int


RELEASES = (
    Release("0.1.0", "4103461", 1),
    Release("0.2.0", "3ad193f", 2),
    Release("0.3.0", "2bbe3a4", 3),
    Release("0.4.0", "04b5e068", 4),
    Release("0.5.0", "efc0e2ed", 5),
    Release("0.6.0", "b8c14e86", 6),
    Release("0.7.0", "6cb29501", 7),
    Release("0.8.0", "9c0dae53", 8),
    Release("0.9.0", "ef54d4cb", 9),
    Release("0.10.0", "0f713df5", 10),
)


def header() -> list[Any]:
    """Return the first line of a new recording."""
    return [KEY, VERSION, FORMAT]


def check_version(first_line: list[Any], where: object) -> None:
    """Raise ConfigError if another version of decent made the recording with this `first_line`.

    Errors name the file as `where`. Raises NewerFormat or DamagedFile if its format is unknown.
    """
    version = _version_of(first_line, where)
    if version == VERSION:
        return
    commits = {release.version: release.commit for release in RELEASES}
    name = f"decent {version}"
    if version in commits:
        name += f" (commit {commits[version]})"
    raise ConfigError(
        f"{where} was recorded by decent {version}, and this is {VERSION}",
        remedy=f"replay it with {name}",
    )


def _version_of(first_line: list[Any], where: object) -> str:
    match first_line:
        case ["format", str(version), number]:
            check_format_number(number, where)
            return version
        case ["format", number]:
            number = check_format_number(number, where)
        case ["epoch", *_]:
            number = 2
        case _:
            number = None
    for release in RELEASES:
        if release.format == number:
            return release.version
    raise DamagedFile(f"{where}, line 1", "the header of a recording")
