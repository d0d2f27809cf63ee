"""Code that differs between Linux, macOS and Windows. Other packages are portable.

Linux has *fast paths*: forks, descriptors that are passed on, the memory of other processes, and
`splice`. The other systems take the portable ones, and so does Linux with DECENT_PORTABLE=1.
"""

import os
import sys

from decent.errors import ConfigError

WINDOWS = sys.platform == "win32"
LINUX = sys.platform == "linux"
FAST_PATHS = LINUX and os.environ.get("DECENT_PORTABLE") != "1"


def require_linux(what: str) -> None:
    """Raise ConfigError unless this is Linux. `what` is the command or option that needs it."""
    if not LINUX:
        raise ConfigError(f"{what} needs Linux")
