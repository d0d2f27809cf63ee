"""Version checks: only machines with the same `PROTOCOL` can take part in one run.

docs/protocol.md, under "Versions", says when it changes.
"""

from time import perf_counter

import msgspec

from decent.files.text_files import make_printable
from decent.version import VERSION

PROTOCOL = 20_790480
"""a number, and six digits that follow from the schemas of all that machines send.
tests/transport/test_versions.py computes the digits. Raise the number if a meaning changes"""
MOST_VERSIONS = 8
"""the maximum number of versions that `RecentVersions` keeps"""


class Version(msgspec.Struct, frozen=True, array_like=True):
    """The version of `decent` on a machine, and its `protocol`."""

    decent: str
    protocol: int

    def __str__(self) -> str:
        return f"decent {make_printable(self.decent)[:32]} (protocol {self.protocol})"


OWN = Version(VERSION, PROTOCOL)


def version_mismatch_remedy(other: Version) -> str:
    """Return advice for the user when another machine runs an incompatible version."""
    own_number = OWN.protocol // 10**6
    other_number = other.protocol // 10**6
    remedy = "install the same version on all machines"
    if own_number == other_number:
        return remedy
    return f"{remedy}. The version here is {'older' if own_number < other_number else 'newer'}"


class RecentVersions:
    """The versions that were seen in the last `keep_s` seconds, one for each protocol."""

    def __init__(self, keep_s: float) -> None:
        self._keep_s = keep_s
        self._seen: dict[int, tuple[Version, float]] = {}

    @property
    def all(self) -> list[Version]:
        since_s = perf_counter() - self._keep_s
        return [version for version, at_s in self._seen.values() if at_s > since_s]

    def add(self, version: Version) -> bool:
        """Note that `version` is seen now. Return whether its protocol is new."""
        is_new = all(each.protocol != version.protocol for each in self.all)
        self._seen.pop(version.protocol, None)
        self._seen[version.protocol] = version, perf_counter()
        if len(self._seen) > MOST_VERSIONS:
            del self._seen[next(iter(self._seen))]
        return is_new
