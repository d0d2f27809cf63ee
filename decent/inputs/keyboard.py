"""Tell whether a person can answer this process, or whether it runs in a cell of a notebook.

A command in a cell gets a pseudo-terminal. But nothing that the user types reaches it, and the
notebook cannot move the cursor up.
"""

import os
import sys

OF_JUPYTER = "JPY_PARENT_PID"
"""the environment variable that Jupyter gives each kernel, but not its terminals"""
OF_IPYKERNEL = {"TERM": "xterm-color", "CLICOLOR": "1", "GIT_PAGER": "cat"}
"""what ipykernel sets for its commands, also if an editor has started it without Jupyter"""


def is_in_notebook() -> bool:
    """Return whether this process is the kernel of a notebook, or was started from one."""
    is_ipykernel = all(os.environ.get(name) == value for name, value in OF_IPYKERNEL.items())
    return is_ipykernel or OF_JUPYTER in os.environ


def can_ask() -> bool:
    """Return whether the user can type an answer to a question."""
    return sys.stdin is not None and sys.stdin.isatty() and not is_in_notebook()
