"""End a local step: run the jobs, count the step, and wait where that pays."""

import time
from collections.abc import Callable

from decent.runtime.shared.communicator_process import CommunicatorProcess
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process.first_batch import is_capturing_cuda_graph
from decent.runtime.training_process.jobs.runner import JobRunner
from decent.runtime.training_process.optimizer_hooks import OptimizerHooks
from decent.runtime.world import World
from decent.worker import Limits

LEAD = 8
"""steps by which training may be ahead of the work that its communicator has to do"""
LEAD_WAIT_S = 0.02
"""the longest wait of a step that is further ahead"""
POLL_S, LONGEST_POLL_S = 0.0005, 0.02


class StepEnd:
    """What a worker with peers does after each optimizer step."""

    def __init__(
        self,
        world: World,
        limits: Limits,
        shared: SharedState,
        communicator: CommunicatorProcess,
        jobs: JobRunner,
        hooks: OptimizerHooks,
    ) -> None:
        self._world = world
        self._limits = limits
        self._shared = shared
        self._communicator = communicator
        self._jobs = jobs
        self._hooks = hooks
        self.overlap_s = 0.0
        """the time in each step that the host and a GPU work in parallel, unless it waits"""
        self.keeps_waiting: Callable[[float], bool] = lambda waited_s: True
        """is called while a site waits for the others, and returns False to end that wait"""

    def run(self, thorough: bool) -> None:
        """Count a local step. With `thorough`, check model and communicator too."""
        waits = self.waits_for_peers or self._limits.keeps_ratio or self._limits.sites
        self._jobs.end_step(thorough)
        self._count_step()
        if waits:
            self._wait_for_exchanges()
        if not self._world.is_attached:  # whose workers keep together by `worker.parts`
            self._wait_for_communicator()
        if thorough:
            self._communicator.check()

    def _count_step(self) -> None:
        self._hooks.count_step()
        self._shared.pause_us = 1e6 * self.overlap_s
        if self._shared.count_step(time.perf_counter() - self._world.origin_s):
            self._communicator.wake()

    @property
    def mixed_workers(self) -> int:
        """The number of workers that share the noise of a step (see `MixingMeter`)."""
        return max(1, self._shared.mixed_workers)

    @property
    def waits_for_peers(self) -> bool:
        """True if the current step will wait for its exchanges (see `worker.step_wait`)."""
        return self._shared.wait_us > 0 and not (self._jobs.is_closed or is_capturing_cuda_graph())

    def _wait_for_exchanges(self) -> None:
        shared = self._shared
        start_s = time.perf_counter()
        while shared.mixed_step != shared.steps:
            waited_s = time.perf_counter() - start_s
            if not self._may_wait_longer(waited_s):
                break
            self._jobs.pause(min(LONGEST_POLL_S, max(POLL_S, waited_s / 100)))
        self._jobs.serve(looks=self._world.config.runtime.record)  # a replay knows only whole runs

    def _may_wait_longer(self, waited_s: float) -> bool:
        shared = self._shared
        if not self._limits.sites:
            return waited_s <= 1e-6 * shared.wait_us  # 0 if nobody is awaited
        if waited_s > LONGEST_POLL_S:
            self._communicator.check()
        return self.keeps_waiting(waited_s)

    def _wait_for_communicator(self) -> None:
        """Keep very short steps from outrunning a communicator that waits for a core."""
        until_s = time.perf_counter() + LEAD_WAIT_S
        while self._shared.steps - self._shared.wake_step > LEAD and time.perf_counter() < until_s:
            time.sleep(POLL_S)
