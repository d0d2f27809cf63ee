"""Let the results of jobs arrive late on a CPU, as they do from a GPU."""

from itertools import count

from decent.runtime.shared.commands import JobsDone
from decent.runtime.training_process.jobs.courier import Courier
from decent.store.store import Results

SEND = Courier.send
LOOKS = 3


def send_late(courier: Courier, results: Results, message: JobsDone) -> None:
    """Replace `Courier.send`: results arrive only after its thread has looked a few times."""
    looks = count()
    SEND(courier, results._replace(has_arrived=lambda: next(looks) >= LOOKS), message)


def delay_results() -> None:
    """Call this at the start of a worker's script."""
    Courier.send = send_late  # type: ignore[method-assign, assignment]
