"""Both ends of the queue of jobs in one process: a real `HostCopy` and a real `JobRunner`."""

import math
from collections import deque
from collections.abc import Sequence
from typing import Any

import numpy as np
from torch import nn
from torch.optim import Optimizer

from decent.dynamics import PlainGossip
from decent.model.inventory import inspect_model
from decent.runtime.communicator.host_copy import HostCopy
from decent.runtime.shared import commands, ring
from decent.runtime.shared.communicator_process import CommunicatorSpec
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process.jobs.model import StoredModel
from decent.runtime.training_process.jobs.runner import JobRunner
from decent.schedule import Never
from decent.topology import family
from decent.worker import Limits, RunSettings, Worker, jobs
from runtime.nodes import until

PAIR = family("complete", 2)


class Host:
    """The part of a communicator that keeps row 0 of the `shared` state and the model in step."""

    def __init__(
        self, spec: CommunicatorSpec, shared: SharedState, share: float = math.inf
    ) -> None:
        settings = RunSettings(limits=Limits(chunk=spec.settings.limits.chunk))
        self.shared = shared = spec.shared_state(shared.fd)  # with its own ends of the queues
        self.worker = Worker(0, PAIR, PlainGossip(), Never(), shared.state[:1], settings)
        self.worker.context.now_s = 0.0
        self.copy = HostCopy(self.worker, share)
        self.vector = shared.state[0]
        self.is_late = False
        """Whether the messages of training wait for `receive`."""
        self.messages = deque[commands.Command]()

    def change(self, change: Any, chunk: int | None = None) -> None:
        """Add to one chunk or to all, as an exchange does."""
        slots = self.worker.slots
        for each in range(slots.chunks) if chunk is None else [chunk]:
            slots.before_change(each)
        self.vector[slice(None) if chunk is None else slots.slice_of(chunk)] += change

    def mix(self, change: Any, chunk: int | None = None) -> None:
        """Do as `change`, and queue that for the model."""
        self.change(change, chunk)
        self.copy.queue_changes(at_once=True)
        self.post()

    def ask_for_model(self) -> None:
        self.copy.expire()
        self.worker.context.read_model()
        self.post()

    def add(self, job: jobs.Job, then: jobs.Then | None = None) -> None:
        self.worker.jobs.add(job, then)
        self.post()

    def post(self) -> None:
        waiting = self.worker.jobs.waiting
        while waiting:
            assert self.shared.jobs.put(ring.pack(waiting.popleft()))

    def receive(self) -> None:
        """Handle the next message of training."""
        queue = self.worker.jobs
        match self.messages.popleft():
            case commands.JobsDone(done, taken, step, took_s):
                first = queue.done + 1
                self.copy.taken = taken
                queue.on_results(self.shared.results.take(), done, step)
                self.copy.on_jobs_done(first, took_s)
            case commands.ScriptWrote(chunks):
                for first, end in chunks:
                    self.copy.written[first:end] = True

    # what training calls

    def send(self, command: commands.Command) -> None:
        self.messages.append(command)
        while self.messages and not self.is_late:
            self.receive()

    def send_unless_ended(self, command: commands.Command) -> bool:
        self.send(command)
        return True

    def check(self) -> None: ...


class Training:
    """A `model` with its runner and its host. The host's time passes only if a test sets it."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer] = (),
        chunk: int = 4,
        share: float = math.inf,
        is_one_pass: bool = False,
    ) -> None:
        self.model = model
        self.stored = StoredModel(inspect_model(model), optimizers)
        layout = self.stored.layout
        settings = RunSettings(limits=Limits(chunk=chunk))
        spec = CommunicatorSpec(
            0, PAIR, PlainGossip(), Never(), settings, layout.numel, layout.dtype, 0.0, "", ""
        )
        self.shared = spec.shared_state()
        self.stored.read_into(self.shared.state[0])
        self.host: Any = Host(spec, self.shared, share)
        self.runner = JobRunner(spec, self.shared, self.host, self.stored, is_one_pass)

    def end_step(self) -> None:
        self.runner.end_step(thorough=False)
        self.shared.count_step(0.0)
        self.host.worker.context.clock.advance(self.shared.steps, self.host.worker.context.now_s)

    def settle(self) -> np.ndarray[Any, Any]:
        """Let model and host get all of each other's changes. Return the host's vector."""
        self.host.is_late = False
        self.host.send(commands.Wake())
        self.host.copy.queue_changes(at_once=True)
        self.host.ask_for_model()
        self.runner.serve()
        until(lambda: self.host.worker.jobs.is_idle, "all results have come")
        return self.host.vector
