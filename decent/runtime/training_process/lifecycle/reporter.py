"""Report a worker's status and result to the launcher."""

import math
import time
from typing import Any, cast

from decent.files.records import WorkerStatus
from decent.runtime.training_process.lifecycle.state import WorkerState
from decent.topology.summary import summarise_topology


class Reporter:
    """Keeps a worker's latest `status` for the launcher, and writes its result.json."""

    def __init__(self, state: WorkerState, has_own_topology: bool) -> None:
        self._state = state
        self.sent_s = -math.inf
        """when the status was last sent"""
        self.stats: dict[str, Any] = {}
        """the communicator's final statistics; empty until it has ended"""
        world = state.world
        layout = state.inventory.layout
        names = state.settings.method.names
        self.status: WorkerStatus = {
            "worker": world.me,
            "gossip": True,
            "parameters": layout.numel,
            "dtype": layout.dtype,
            "method": names,
        }
        state.result.add_fields(method=names)
        if has_own_topology:
            state.result.add_fields(
                topology=summarise_topology(names["graph"], state.settings.topology)
            )
        if world.phase > 1:
            self.status["phase"] = world.phase
            state.result.add_fields(phase=world.phase)

    def send_status(self, **news: Any) -> None:
        """Send this worker's status to the launcher, updated with the fields in `news`."""
        state = self._state
        self.sent_s = time.perf_counter()
        self.status |= cast(WorkerStatus, news) | state.session.status()
        if state.has_stepped:
            counted = self.status["own_steps"] if self.status.get("samples_trained") else 0
            self.status |= cast(
                WorkerStatus, {"step": state.progress.step, **state.progress.result_fields()}
            )
            self.status["batch_size"] = state.progress.batch_size
            new_samples = (self.status["own_steps"] - counted) * state.progress.batch_size
            self.status["samples_trained"] = self.status.get("samples_trained", 0) + new_samples
        state.world.report({"steps": state.progress.planned, **self.status})

    def write_result(self) -> None:
        """Write this worker's result.json, and send its content to the launcher."""
        state = self._state
        if state.world.has_privacy:
            state.result.add_fields(has_privacy=True)
        state.result.add_fields(
            steps=state.progress.step,
            **state.progress.result_fields(),
            samples_trained=self.status.get("samples_trained", 0),
            loss=self.status.get("loss"),
            stats=self.stats,
            checkpoints=state.checkpointer.report(),
            wait_ms=state.session.waits.summary_ms(),
            notes=[*state.session.notes],
        )
        state.recorder.write_result()
