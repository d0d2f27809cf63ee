"""End a local step: synchronise the model, count the step, and wait where that pays."""

import time
from collections import deque
from collections.abc import Callable

from decent.runtime.shared.communicator_process import CommunicatorProcess
from decent.runtime.shared.locks import TrainingLock
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process.model_sync import ModelSync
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
        model_sync: ModelSync,
        hooks: OptimizerHooks,
        lock: TrainingLock,
    ) -> None:
        self._world = world
        self._limits = limits
        self._shared = shared
        self._communicator = communicator
        self._model_sync = model_sync
        self._hooks = hooks
        self._lock = lock
        self.overlap_s = 0.0
        """the time in each step that the host and a GPU work in parallel, unless it waits"""
        self.keeps_waiting: Callable[[float], bool] = lambda waited_s: True
        """is called while a site waits for the others, and returns False to end that wait"""
        self._copying_s = deque[float](maxlen=3)
        """what the latest waits for peers have cost in copies of the model"""

    def run(self, thorough: bool) -> None:
        """Count a local step. With `thorough`, check model and communicator too."""
        if self.waits_for_peers:
            self._step_with_peers(thorough)
        else:
            self._model_sync.step(thorough)
            self._count_step()
            if self._limits.keeps_ratio or self._limits.sites:
                self._wait_for_exchanges()
        if not self._world.is_attached:  # whose workers keep together by `worker.parts`
            self._wait_for_communicator()
        if thorough:
            self._communicator.check()

    def _count_step(self) -> None:
        self._hooks.count_step()
        self._shared.pause_us = 1e6 * (min(self._copying_s, default=0.0) + self.overlap_s)
        if self._shared.count_step(time.perf_counter() - self._world.origin_s):
            self._communicator.wake()

    @property
    def mixed_workers(self) -> int:
        """The number of workers that share the noise of a step (see `MixingMeter`)."""
        return max(1, self._shared.mixed_workers)

    @property
    def waits_for_peers(self) -> bool:
        """True if the current step will wait for its exchanges (see `worker.step_wait`)."""
        return self._shared.wait_us > 0 and self._model_sync.can_hand_over

    def _step_with_peers(self, thorough: bool) -> None:
        """End a step, and give the model the result of its exchanges if that comes in time."""
        shared = self._shared
        if thorough:
            self._model_sync.learnable.check()
        copying_s = self._model_sync.hand_over_step()
        self._count_step()
        self._wait_for_exchanges()
        start_s = time.perf_counter()
        if shared.mixed_step == shared.steps:
            with self._lock.holding_lock_only():
                self._model_sync.copy_to_model()
        self._copying_s.append(copying_s + time.perf_counter() - start_s)

    def _wait_for_exchanges(self) -> None:
        shared = self._shared
        start_s = time.perf_counter()
        while shared.mixed_step != shared.steps:
            waited_s = time.perf_counter() - start_s
            if not self._may_wait_longer(waited_s):
                break
            time.sleep(min(LONGEST_POLL_S, max(POLL_S, waited_s / 100)))

    def _may_wait_longer(self, waited_s: float) -> bool:
        shared = self._shared
        if not self._limits.sites:
            return waited_s <= 1e-6 * shared.wait_us  # 0 if nobody is awaited
        if waited_s > LONGEST_POLL_S:
            self._communicator.check()
            if (shared.copied < shared.wanted.clip(max=shared.steps)).any():
                self._model_sync.sync()  # the others may wait for a mean that needs it
        return self.keeps_waiting(waited_s)

    def _wait_for_communicator(self) -> None:
        """Keep very short steps from outrunning a communicator that waits for a core."""
        until_s = time.perf_counter() + LEAD_WAIT_S
        while self._shared.steps - self._shared.wake_step > LEAD and time.perf_counter() < until_s:
            time.sleep(POLL_S)
