"""Run the communicator's jobs: after each optimizer step, and while training waits between steps.

Changes reach the model right after the optimizers' steps, and it is read in `gossip.step()`. So
what a script does in between, such as clamping or masking, has the last word both in the model and
in what peers see.

On a GPU, the jobs are queued on the stream that trains, behind the step. The host is often a whole
step ahead of the device. If it queued them at once, they would lack the updates of the step before.
So it lets some time pass first, but only while the device has work left.
"""

import os
import statistics
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import torch
from torch.profiler import record_function

from decent.errors import ModelError, RuntimeFault
from decent.files.worker_log import say
from decent.model.changes import Snapshot
from decent.model.device_copies import has_streams
from decent.runtime.shared import commands
from decent.runtime.shared.communicator_process import CommunicatorProcess, CommunicatorSpec
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process.first_batch import is_capturing_cuda_graph
from decent.runtime.training_process.jobs.courier import POLL_S, Courier
from decent.runtime.training_process.jobs.model import StoredModel
from decent.store import placement
from decent.store.store import Results
from decent.store.workspace import HOST, workspace_on
from decent.worker.jobs import Numbered

FIRST_STEPS = 2
"""A script has allocated its memory after so many steps. Until then the store is on the host."""
PATIENCE = 1 / 3
"""The share of a step for which the host lets updates arrive, after the results of the last."""
MAX_WAITS = 100_000
"""So many times are remembered for the median, which bounds the memory of a long run."""
NO_RESULTS = Results(lambda: True, dict)
NO_ROOM = (
    "worker {me}: the card has no room for the arrays of {what} ({mb:,.0f} MB), so they are in "
    "host memory, and are exchanged less often"
)


class JobTimes:
    """How long training has spent on jobs: the latest times, the longest one and the sum."""

    def __init__(self) -> None:
        self.latest_s = deque[float](maxlen=MAX_WAITS)
        self.longest_s = 0.0
        self.total_s = 0.0

    def add(self, took_s: float) -> None:
        self.latest_s.append(took_s)
        self.longest_s = max(self.longest_s, took_s)
        self.total_s += took_s

    def summary_ms(self) -> dict[str, float]:
        """Return the median, the longest time and the sum; empty if no job has run."""
        if not self.latest_s:
            return {}
        return {
            "median": 1e3 * statistics.median(self.latest_s),
            "max": 1e3 * self.longest_s,
            "total": 1e3 * self.total_s,
        }


class JobRunner:
    """Runs the jobs of one `communicator` on a `model`.

    With `is_one_pass`, no code of the script runs between its optimizer and `end_step`.
    """

    def __init__(
        self,
        spec: CommunicatorSpec,
        shared: SharedState,
        communicator: CommunicatorProcess,
        model: StoredModel,
        is_one_pass: bool,
    ) -> None:
        self.model = model
        self.times = JobTimes()
        self.last_step_values: Snapshot | None = None
        """What a caller compares the model with. Jobs alone do not make it differ."""
        self.is_closed = False
        self.may_use_card = True
        """False if the script has run out of memory before."""
        self.has_moved = False
        """Whether some of the store is on a GPU, or may go there."""
        self._spec = spec
        self._shared = shared
        self._communicator = communicator
        self._courier = Courier(shared, communicator)
        self._is_one_pass = is_one_pass
        self._pid = os.getpid()
        self._done = 0  # the last job of which the communicator was told
        self._taken = 0  # the last job that the store has got
        self._took_s = 0.0  # since then
        self._held: Results | None = None  # the latest results, so that the last message has some
        self._has_taken = False  # whether `after_optimizer` has taken this step's jobs
        self._is_spoilt = False
        self._steps = 0
        self._ended_s = deque[float](maxlen=4)  # when the latest steps have ended on the host
        self._device = model.parameters.device
        self._on_host: list[int] = []  # references, as the communicator knows them

    def begin(self) -> None:
        """Tell the communicator what jobs cost, unless the store has yet to move to a device."""
        if not has_streams(self._device):
            self._send_costs()

    # the moments

    def before_optimizer(self) -> None:
        if not is_capturing_cuda_graph():
            self.model.before_optimizer()

    def after_optimizer(self, is_last: bool) -> None:
        """Note an optimizer's step. After that of the last one, give the model its changes."""
        model = self.model
        model.after_optimizer()
        if model.is_grouped and model.kept_weights.places:
            raise ModelError(
                "the optimizer keeps a copy of the weights, which cannot get the peers' changes in "
                "a worker of several processes",
                remedy="use one GPU for each worker, or an optimizer without such a copy",
            )
        is_later = self._is_one_pass or model.is_grouped  # whose ranks take part in `end_step`
        if is_last and not is_later and os.getpid() == self._pid and self._may_run_in_step:
            self._has_taken = True
            self._run(self._jobs_after_step(), step=None)

    def end_step(self, thorough: bool) -> None:
        """Run the jobs of a step that is counted next. With `thorough`, check the model too.

        Raises ModelError if the script has changed its model in a way that peers cannot follow.
        """
        if self.is_closed:
            return
        self._check_process()
        if thorough:
            self.model.learnable.check()
        if self._may_run_in_step:
            jobs = [] if self._has_taken else self._jobs_after_step()
            self._run(jobs, self._shared.steps + 1)
        self._has_taken = False
        self._steps += 1
        self._ended_s.append(time.perf_counter())
        self._shared.results_before_step = self._courier.sent
        if self._steps == FIRST_STEPS and has_streams(self._device):
            self._move_to_device()

    def serve(self, looks: bool = True) -> bool:
        """Run the jobs that have come, between two steps. Return whether there were any.

        Unless it `looks`, those that read the parameters stay for the end of the next step.
        """
        if self.is_closed or os.getpid() != self._pid or is_capturing_cuda_graph():
            return False
        self._courier.check()
        jobs = [*self._shared.jobs.take_all()]
        if not (jobs or (looks and self._taken > self._done)):
            return False
        values = self.last_step_values if self.model.aside is None and looks else None
        was_unchanged = values is not None and not values.has_changed()
        self._run(jobs, self._shared.steps if looks else None)
        if values is not None and was_unchanged:
            values.renew()
        return True

    def pause(self, seconds: float) -> None:
        """Let about this time pass between two steps, and run jobs meanwhile."""
        if not self.serve():
            time.sleep(seconds)

    def close(self) -> None:
        """Run no further job, and free the store's memory."""
        self.is_closed = True
        self._courier.close()
        self.model.store.references.clear()
        workspace_on.cache_clear()

    @property
    def _may_run_in_step(self) -> bool:
        """A graph that the script records would repeat the jobs."""
        is_placed = self._steps >= FIRST_STEPS or not has_streams(self._device)
        return is_placed and not (self.is_closed or is_capturing_cuda_graph())

    def _jobs_after_step(self) -> list[Numbered]:
        """Return the jobs that have come, on a GPU as late as that keeps it busy."""
        device = self.model.learnable.ordered[0].device
        if has_streams(device) and len(self._ended_s) > 1:
            stream = torch.get_device_module(device).current_stream(device)
            ended_s = [*self._ended_s]
            step_s = min(map(float.__sub__, ended_s[1:], ended_s))
            while not (self._is_answered(PATIENCE * step_s) or stream.query()):
                time.sleep(POLL_S)
        return [*self._shared.jobs.take_all()]

    def _is_answered(self, patience_s: float) -> bool:
        courier = self._courier
        return courier.is_idle and time.perf_counter() > courier.sent_s + patience_s

    # one run

    def _run(self, jobs: list[Numbered], step: int | None) -> None:
        """Run `jobs`. With a `step`, also run those that read, and report all as done."""
        if not (jobs or (step is not None and self._taken > self._done)):
            return
        model = self.model
        start_s = time.perf_counter()
        self._taken = jobs[-1][0] if jobs else self._taken
        message = commands.JobsDone(self._done, self._taken, step or self._shared.steps)

        def deliver(results: Results) -> None:
            if self._held is not None:
                self._courier.send(self._held, message)
            self._held = results

        if model.aside is None:
            model.learnable.check_types()
        with self._guarded(), model.changing() if model.aside is None else nullcontext():
            with record_function("decent: apply updates"):
                model.store.change(jobs, deliver)
            if step is not None:
                chunk = self._spec.settings.limits.chunk
                written = [(s.start // chunk, -(-s.stop // chunk)) for s in model.take_written()]
                if written:
                    self._communicator.send(commands.ScriptWrote(written))
                with record_function("decent: encode"):
                    model.store.look(step, bool(written), deliver)
        self._took_s += time.perf_counter() - start_s
        if step is not None:
            last = commands.JobsDone(self._taken, self._taken, step, self._took_s)
            self._courier.send(self._held or NO_RESULTS, last)
            self.times.add(self._took_s)
            self._held = None
            self._done = self._taken
            self._took_s = 0.0
            self._report_placement()

    @contextmanager
    def _guarded(self) -> Iterator[None]:
        """Refuse to go on after a job that has failed half way, as its reference may be spoilt."""
        if self._is_spoilt:
            raise RuntimeFault(
                "an exchange was interrupted by an error, so this worker cannot go on"
            )
        self._is_spoilt = True
        yield
        self._is_spoilt = False

    def _check_process(self) -> None:
        if os.getpid() != self._pid:
            raise ModelError(
                "gossip.step() was called in a process that was forked from the one that created "
                "Gossip",
                remedy="create Gossip in the process that trains",
            )

    # where the store is

    def _move_to_device(self) -> None:
        store = self.model.store
        if self.may_use_card:
            self.has_moved = placement.move_to_device(store, self._spec.settings.detects_drift)
        self._send_costs()
        on_host = [each for each in store.references.values() if each.workspace.is_host]
        if on_host:
            what = "some edges" if len(on_host) < len(store.references) else "the exchange"
            mb = sum(each.nbytes for each in on_host) / 2**20
            say(NO_ROOM.format(me=self._spec.me, what=what, mb=mb))
        self._report_placement()

    def _report_placement(self) -> None:
        """Name the references that are slower than the costs say."""
        references = self.model.store.references
        on_host = [number for number, each in references.items() if each.workspace.is_host]
        if len(on_host) == len(references):
            on_host = []
        if on_host != self._on_host:
            self._on_host = on_host
            self._communicator.send(commands.SlowReferences(on_host))

    def _send_costs(self) -> None:
        spec = self._spec
        store = self.model.store
        has_signs = spec.values >= spec.settings.limits.dense_from and spec.dtype == "float32"
        if has_signs and spec.settings.method(spec.schedule) != "whole models":
            devices = {each.workspace.device for each in store.references.values()} - {HOST}
            device = devices.pop() if devices else HOST
            if not store.references:
                device = store.device_for(4 * spec.values)
            self._communicator.send(commands.SetCosts(placement.measure_costs(device, spec.values)))
