"""Take the merge and further means over all workers, through the communicator."""

import time

import numpy as np

from decent.errors import RuntimeFault
from decent.model.vector import Vector
from decent.runtime.shared import answers, commands
from decent.runtime.shared.communicator_process import CommunicatorProcess
from decent.runtime.shared.endpoints import Endpoints
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.world import World
from decent.worker.wire import messages as m

PUBLISHED_S = 3.0
"""within this time all machines know that a worker has failed"""


class Means:
    """The means of one worker. All workers have to ask for the same ones, in the same order."""

    def __init__(
        self, world: World, shared: SharedState, communicator: CommunicatorProcess
    ) -> None:
        self._world = world
        self._dtype = shared.state.dtype
        self._communicator = communicator
        self._round = 0  # of the next mean
        self.merged = set[int]()
        """the workers in the merge"""
        self._averaged = set[int]()
        """the workers in the last mean"""

    def begin_merge(self, weight: float) -> None:
        """Ask for the merge, and wait until peers do not change the shared parameters any more."""
        self._communicator.ask(self._next_mean(weight, None), answers.OwnModelFixed)

    def end_merge(self) -> answers.MeanTaken:
        """Wait until the merged model has replaced the shared parameters."""
        answer = self._communicator.ask(commands.OwnModelCopied(), answers.MeanTaken)
        self.merged = set(answer.among)
        return answer

    def mean(self, vector: Vector, weight: float) -> Vector:
        """Return the weighted mean of `vector` over all workers, in the model's precision."""
        values = np.ascontiguousarray(vector, self._dtype).tobytes()
        answer = self._communicator.ask(self._next_mean(weight, values), answers.MeanTaken)
        assert answer.vector is not None
        self._averaged = set(answer.among)
        return np.frombuffer(answer.vector, self._dtype).reshape(vector.shape).astype(np.float64)

    def _next_mean(self, weight: float, vector: bytes | None) -> commands.TakeMean:
        self._round += 1
        return commands.TakeMean(self._round - 1, weight, vector, show=vector is None)

    def begin_measurements(self) -> None:
        """Leave all further means out of this worker's traffic."""
        self._round = max(self._round, m.MEASUREMENTS.start)

    def check_complete_mean(self) -> None:
        """Raise RuntimeFault if a worker exited without taking part in the last `mean` call.

        A worker that has failed may be missing. Its supervisor publishes that, soon after peers
        have noticed.
        """
        assert self._world.folder is not None
        endpoints = Endpoints(self._world.folder, phase=self._world.phase)
        missing = self.merged - self._averaged
        end_s = time.perf_counter() + PUBLISHED_S
        while missing and time.perf_counter() < end_s:
            missing = {worker for worker in missing if not endpoints.find(worker).gone}
            time.sleep(0.1)
        if missing:
            names = " and ".join(map(str, sorted(missing)))
            raise RuntimeFault(
                f"worker {names} ended without calling gossip.mean(), so there is no mean over all "
                "merged workers. All workers have to call it"
            )
