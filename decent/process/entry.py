"""The function that a worker's process starts with.

The launcher names this function to the fork server. It imports the worker's code only in the
worker, where the fork server has loaded torch already; the launcher itself needs no torch.
"""

import os
from multiprocessing.connection import Connection

from decent.errors import describe_exception
from decent.runtime.shared.assignment import WorkerAssignment
from decent.system.fork_server import THREADS


def main(assignment: WorkerAssignment, environment: dict[str, str], pipe: Connection) -> None:
    """Call `decent.process.child.main` with these environment variables.

    The fork server has those of the time when this program started its first run.
    """
    os.environ.pop(THREADS, None)  # it was set only for the import of torch
    os.environ.update(environment)
    try:
        from decent.process import child
    except Exception as error:  # the worker has no log yet
        pipe.send({"error": ("", describe_exception(error))})
        raise

    child.main(assignment, pipe)
