"""Optional packages, which are imported only when something needs them.

decent is not on PyPI, where anybody could publish a package of that name. So a hint names the
libraries of an extra, and never decent itself.
"""

import importlib
from typing import Any

from decent.errors import MissingExtra

EXTRAS = {
    "bitsandbytes": ["bitsandbytes"],
    "datasets": ["datasets"],
    "diffusers": ["diffusers", "peft", "transformers"],
    "finetune": ["peft", "transformers", "trl"],
    "lightning": ["lightning"],
    "ray": ["ray"],
    "rates": ["clarabel", "cvxpy-base"],
    "testing": ["hypothesis"],
    "tensorboard": ["tensorboard"],
    "transformers": ["accelerate", "transformers"],
}
"""the libraries of each extra in pyproject.toml"""


def install_command(extra: str) -> str:
    """Return the command that installs the libraries of an `extra`."""
    return f"pip install {' '.join(EXTRAS[extra])}"


def install_hint(extra: str) -> str:
    """Return the advice for an error message on how to install an `extra`."""
    return f"run `{install_command(extra)}`"


def import_extra(package: str, what: str, extra: str = "") -> Any:
    """Import the optional dependency `package`, which the feature named `what` needs.

    `extra` is the extra of decent that installs it, by default the package's name.

    Raises MissingExtra if it is not installed.
    """
    try:
        return importlib.import_module(package)
    except ImportError as error:
        remedy = install_hint(extra or package)
        raise MissingExtra(f"{what} needs the package {package} ({error})", remedy=remedy) from None
