"""The known reasons to skip a test. With `--strict-skips`, as in CI, any other skip fails."""

import re

KNOWN_REASONS = {
    r"a testbed needs root|Slurm cannot be started without root$": "CI may run as another user",
    r"(?s)network namespaces.*(not permitted|Permission denied)": "containers may forbid them",
    r"cannot be downloaded": "pretrained models need the network",
    r"recorded on another processor": "its rounding decides what continuous means send",
    r"micromamba is not installed": "it fetches other Pythons, and Debian does not have it",
    r"no anonymous shared memory|no such device on this system|WSL is Linux": "only Linux has it",
    r"torch finds no GPU": "CI's machines have none",
}
"""patterns for what a machine may lack, and why CI cannot provide it. A program or library that CI
installs does not belong here: if that is missing, the installation is broken."""


def is_known(reason: str) -> bool:
    """Return whether CI accepts a skip for this reason."""
    return any(re.search(pattern, reason) for pattern in KNOWN_REASONS)
