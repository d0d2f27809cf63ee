"""`decent.log`. It imports nothing, so that it costs nothing outside a run."""

from collections.abc import Callable, Mapping
from typing import SupportsFloat

receiver: Callable[[Mapping[str, object]], None] | None = None
"""takes the metrics in a worker's process (see `lifecycle.recorder`)"""


def log(**metrics: SupportsFloat | None) -> None:
    """Record metrics for the summary and the report, as in `decent.log(accuracy=0.9)`.

    Those that follow a test of the workers' common model count as the merged model's. Outside a
    run, this does nothing. In a run, it raises InputError for a value that is not a single number.
    """
    if receiver is not None:
        receiver(metrics)
