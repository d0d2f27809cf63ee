"""`launch`: runs workers as processes of this machine, and supervises them.

Each worker has a communicator process of its own. If a worker dies, the others continue. The
supervisor restarts the dead worker up to `runtime.restarts` times; after that it records a fault,
and the others merge without that worker.
"""

import contextlib
import math
import shutil
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

import msgspec

from decent import environ
from decent.config import Config
from decent.errors import DataDiffer
from decent.files import digests, hidden, trials
from decent.files.copies import live_folder
from decent.files.earlier_files import EarlierFiles
from decent.files.records import FaultRecord, Outcome, WorkerResult, WorkerStatus
from decent.files.run_folder import MERGED, RunFolder
from decent.files.writing import folder_lock, remove_incomplete_files, write_stored
from decent.inputs import credentials
from decent.inputs.script import Script
from decent.launcher import secret_arguments
from decent.launcher.capacity import check_capacity, startup_time_s, warn_of_shared_gpus
from decent.launcher.resume import RunRecord, check_not_simulated
from decent.launcher.sites.checks import check_sites, has_training_begun
from decent.launcher.sites.private import is_private
from decent.launcher.sites.secret import secret_of_site
from decent.launcher.worker_process import ENDED, STARTING, UnseenPrograms, WorkerProcess
from decent.merge import sets
from decent.process import entry
from decent.runtime.shared.assignment import WorkerAssignment
from decent.runtime.shared.endpoints import NOT_STARTED, SLOW_START, Endpoint, Endpoints
from decent.runtime.shared.processes import stop_signals_as_interrupts
from decent.system.channel import wait
from decent.system.children import Child
from decent.system.fork_server import UNKNOWN, prepare
from decent.transport.configured import find_key_file
from decent.worker import CheckpointSpan
from decent.worker.peers.departure import LEFT

OnStatus = Callable[[list[WorkerStatus]], object]
REFRESH_S = 0.2
"""the longest time between two calls of `on_status`"""
GATE_REFRESH_S, GATE_S = 0.02, 1.0
"""It is shorter for a moment after the workers are ready, when other machines are about to be."""
FROZEN_S = 10.0
"""added to `dead_s`: time without a report after which a worker that missed the merge is ended"""
GRACE_S = 15.0
"""the time between asking workers to exit and killing them"""
KEEP_S = 5.0
"""the time that a worker gets to finish its step after it was asked to stop"""
WRITE_S = 60.0
"""the time that a worker gets to write its checkpoint or model after it was asked to stop"""

PEERS_FAILED = "all its neighbours had failed. To let it continue alone, set merge.alone = true"
NO_TRAINING = "its script has ended without training"
FILES_MISSING = "Files that the script writes only in its main process may be missing here"
NOT_RESTARTED = "It was not restarted, because it cannot skip the earlier trainings of its script"


class StartStopControl:
    """Lets the caller of `launch` delay or interrupt the training. This class does neither."""

    def may_begin(self) -> bool:
        """Return whether the workers, which are ready, may make their first step."""
        return True

    def must_stop(self) -> bool:
        """Return whether the workers have to stop as after Ctrl-C."""
        return False

    def absent_at_start(self) -> Collection[int]:
        """Return the workers that are not started with the others."""
        return ()

    def change_workers(self, supervisor: Supervisor) -> None:
        """End or add workers. This is called several times a second."""


def launch(
    config: Config,
    out: Path,
    *,
    on_status: OnStatus | None = None,
    resume: RunRecord | None = None,
    here: Sequence[int] = (),
    script: Path | None = None,
    arguments: Sequence[str] | None = None,
    control: StartStopControl | None = None,
) -> Outcome:
    """Run the workers of `config` as processes of this machine, in the run folder `out`.

    They run the script of `config`, or its task; a `script` with its `arguments` replaces the one
    in `config`. `resume` is the interrupted run in `out` that continues. `here` lists the workers
    that this machine runs, by default all. `on_status` is called with the status of each worker, a
    few times a second.

    Returns the outcome: results, merged metrics, faults, wall_s, interrupted. Raises InputError if
    the workers cannot use what they were given; all processes have ended by then.
    """
    if script is not None:
        config = config.running(Script(file=str(script), arguments=tuple(arguments or ())))
    config = secret_arguments.hide(config)
    secret_arguments.reveal(config)  # raises before anything is written
    check_not_simulated(config)
    topology = config.make_topology()
    here = here or (resume.running if resume else ())
    workers = here or range(topology.n)
    most_neighbours = max(len(topology.neighbours(worker % topology.n)) for worker in workers)
    check_capacity(len(workers), most_neighbours, config.apart)
    if config.script.is_set:
        warn_of_shared_gpus(len(workers), config.runtime.gpus_per_worker)
    if topology.n > 1:
        for worker in workers:
            find_key_file(config, topology, worker)  # raises ConfigError if it is missing
    out.mkdir(parents=True, exist_ok=True)
    run = resume or RunRecord.new(config, out)
    if run.chunk_kib is not None:  # that of its checkpoints
        config = config.with_runtime(chunk_kib=run.chunk_kib)
    interrupted = False
    origin_s = time.perf_counter()
    with folder_lock(out), live_folder(out), stop_signals_as_interrupts() as signals:
        secret = secret_of_site(config, out)
        origin_s -= run.prepare_folder(out, config, workers)
        supervisor = Supervisor(config, out, run, origin_s, here, secret)
        on_status = on_status or (lambda statuses: None)
        try:
            control = control or StartStopControl()
            supervisor.start(control.absent_at_start())
            supervisor.watch(on_status, control)
        except KeyboardInterrupt:
            interrupted = True
            supervisor.interrupt(on_status)
        except BaseException:
            supervisor.kill()
            raise
        finally:
            supervisor.keep_one_set_of_files()
            supervisor.settle_earlier_files()
        remove_incomplete_files(out)
    return supervisor.outcome() | {
        "wall_s": time.perf_counter() - origin_s,
        "interrupted": interrupted,
        "signal": signals[0] if interrupted and signals else None,
    }


class StartGate:
    """Holds back the workers of this machine, which are `here`, until all of the run can begin."""

    def __init__(
        self, processes: list[WorkerProcess], files: RunFolder, run: RunRecord, here: Sequence[int]
    ) -> None:
        self._processes = processes
        self._files = files
        self._run = run
        self._here = here
        self._ready_s: float | None = None  # when all workers of this machine were first ready

    @property
    def refresh_s(self) -> float:
        """How long the supervisor may wait for reports."""
        is_recent = self._ready_s is not None and time.perf_counter() < self._ready_s + GATE_S
        is_waiting = any(process.state == "ready" for process in self._processes)
        return GATE_REFRESH_S if is_recent and is_waiting else REFRESH_S

    def report_absent_workers(self, least: int | None) -> None:
        """Tell local workers not to wait for absent peers, once `least` have started.

        Workers that need another's model go on waiting until one of the others has an address.
        """
        starting = any(process.state == "starting" for process in self._processes)
        if not (self._here and least and starting):
            return
        endpoints = Endpoints(self._files.path)
        others = {*range(self._run.workers), *endpoints.workers()} - {*self._here}
        started = [worker for worker in others if self._files.worker(worker).endpoint.exists()]
        if self._run.returning and not any(endpoints.find(worker).address for worker in started):
            return
        if len(self._here) + len(started) >= least:
            for worker in others - {*started}:
                endpoints.publish(worker, Endpoint(gone=NOT_STARTED))

    def follow_late_workers(self) -> None:
        """Note workers that the others begin without, and end those that are no longer needed."""
        endpoints = Endpoints(self._files.path)
        is_merging = any(each.state == "merging" for each in self._processes)
        for process in self._processes:
            if process.state not in STARTING or process.phase > 1:
                continue
            if endpoints.find(process.worker).gone == SLOW_START:
                process.is_late = True
                process.rejoining = True
            if process.is_late and (is_merging or process.is_behind(self._processes)):
                process.child.kill()
                process.child.join()
                process.status["state"] = "left"
                endpoints.publish(process.worker, Endpoint(gone=SLOW_START))

    def open_if_ready(self, control: StartStopControl) -> None:
        """Let all workers begin to train at the same time, when the last one is ready."""
        awaited = [each for each in self._processes if each.state == "ready" or not each.is_late]
        waiting = {process.state for process in awaited} & {*STARTING}
        if waiting != {"ready"}:
            return
        if self._ready_s is None:
            self._ready_s = time.perf_counter()
            self._publish_ready()
        if control.may_begin():
            for process in self._processes:
                if process.state == "ready":  # the others train already if this one was restarted
                    process.status["state"] = "training"
                    with contextlib.suppress(OSError):
                        process.child.pipe.send("go")
            self._publish_ready(began=True)

    def _publish_ready(self, began: bool = False) -> None:
        for worker in self._here:
            write_stored(self._files.worker(worker).ready, {"began": began})


class Supervisor:
    """Starts, watches, restarts and ends the worker processes of this machine.

    They belong to `run` in the folder `out`, whose trace begins at `origin_s`. `here` lists the
    workers of this machine; if it is empty, all of the run's are. See `World` for the `secret`.
    """

    def __init__(
        self,
        config: Config,
        out: Path,
        run: RunRecord,
        origin_s: float,
        here: Sequence[int] = (),
        secret: str = "",
    ) -> None:
        seed = run.seed_for(config)
        self.config = msgspec.structs.replace(config, workers=run.workers, seed=seed)
        self._secret = secret
        if 1 in (config.runtime.min_workers, len(run.running)):  # then it may train and end alone
            merge = msgspec.structs.replace(config.merge, alone=True)
            self.config = msgspec.structs.replace(self.config, merge=merge)
        self.out = out
        self._files = RunFolder(out)
        self._run = run
        self._origin_s = origin_s
        self._here = tuple(here)
        self._environment = environ.copy()
        self.processes: list[WorkerProcess] = []
        for worker in here or range(run.workers):
            status: WorkerStatus = {
                "worker": worker,
                "state": "waiting",
                "step": 0,
                "steps": config.planned,
            }
            folder = self._files.worker(worker)
            self.processes.append(
                WorkerProcess(worker, folder, status, restarts_left=config.runtime.restarts)
            )
        self.faults: list[FaultRecord] = []
        self.restarts: list[FaultRecord] = []
        patience_s = config.runtime.start_s + startup_time_s(len(self.processes))
        self._assigned = secret_arguments.reveal(self.config.with_runtime(start_s=patience_s))
        self._unseen = UnseenPrograms(self.processes if config.script.is_set else [])
        self._gate = StartGate(self.processes, self._files, run, self._here)
        self._earlier = EarlierFiles(out)
        self._merged = set[int]()  # workers in the merged model, as a worker that is done reports
        self._is_late = bool(run.returning) and has_training_begun(self._files)

    def start(self, absent: Collection[int] = ()) -> None:
        """Start the fork server and the workers of this machine, except the `absent` ones."""
        prepare()
        if self._run.running:
            known = {*range(self._run.workers), *Endpoints(self.out).workers()}
            absent = known - {*self._run.running}
        for worker in absent:
            Endpoints(self.out).publish(worker, Endpoint(gone=NOT_STARTED))
        for process in self.processes:
            worker = process.worker
            if worker in absent:
                process.status["state"] = "left"
                continue
            self._start_worker(
                process, self._run.spans.get(worker), self._run.rejoins_without_checkpoint(worker)
            )

    def start_again(self, process: WorkerProcess, span: CheckpointSpan | None = None) -> None:
        """Start a new process for a worker that has ended, while the others go on."""
        digests.remove_with_digest(process.folder.result)
        process.status.pop("result", None)
        process.status.pop("error", None)
        process.status.pop("own_steps", None)  # the new process counts its own
        process.rejoining = not self._run.apart
        self._start_worker(process, span, rejoins=process.rejoining)

    def _start_worker(
        self, process: WorkerProcess, span: CheckpointSpan | None, rejoins: bool
    ) -> None:
        """Start a worker's process, resuming from the checkpoint `span` if one is given.

        If it `rejoins`, it copies a neighbour's model, because the others are already running.
        """
        first_phase = self._files.first_phase(process.worker)
        if first_phase > 1:
            process.status["phase"] = first_phase
        assignment: WorkerAssignment = {
            "me": process.worker,
            "run": self._run.name,
            "folder": self.out.absolute(),
            "config": self._assigned,
            "origin_s": self._origin_s,
            "span": span,
            "here": self._here,
            "first_phase": first_phase,
            "rejoins": rejoins,
            "returns": process.restarts_left > 0,
            "limits": process.limits,
            "secret": self._secret,
        }
        hidden.clear(process.folder.hidden)
        if process is self.processes[0]:
            self._earlier.settle()
            has_past = span is not None or rejoins or process.worker >= self._run.workers
            if not has_past:
                self._earlier.forget_faults()
            elif self.config.script.is_set:
                self._earlier.protect(process.folder)
        variables = process.limits.get("variables", {})
        environment = self._environment | variables
        process.child = Child(entry.main, assignment, environment, **variables)
        process.reported_s = time.perf_counter()
        process.status |= {"state": "starting", "pid": process.child.pid}

    @property
    def status(self) -> list[WorkerStatus]:
        """The status of each worker of this machine."""
        return [process.status for process in self.processes]

    @property
    def running(self) -> list[WorkerProcess]:
        """The workers that were started and have not ended."""
        return [each for each in self.processes if each.state not in ("waiting", *ENDED)]

    def watch(self, on_status: OnStatus, control: StartStopControl) -> None:
        """Wait until every worker has ended. Raises the InputError that a worker reports, and
        KeyboardInterrupt if `control` stops the workers."""
        while self.running:
            self._receive_reports(self.running)
            for process in self.running:
                code = process.child.exitcode
                if code is not None:
                    self._handle_exit(process, code)
            self._check_sites()
            control.change_workers(self)
            self._unseen.check()
            self._gate.report_absent_workers(self.config.runtime.min_workers)
            self._record_early_exits()
            self._gate.follow_late_workers()
            self._gate.open_if_ready(control)
            self._end_workers_that_missed_the_merge()
            self._release_stopped_workers()
            on_status(self.status)
            if self.running and control.must_stop():
                raise KeyboardInterrupt

    def _receive_reports(self, processes: list[WorkerProcess]) -> None:
        """Wait until one of `processes` reports something or ends, and read the reports."""
        pipes = [each.child.pipe for each in processes if not each.child.pipe.closed]
        wait([*pipes, *(each.child.sentinel for each in processes)], self._gate.refresh_s)
        for process in processes:
            process.receive()

    def _check_sites(self) -> None:
        """Raise InputError if this is a run of sites that cannot train one model."""
        config = self.config
        if config.has_sites and config.script.is_set and self._run.group_size > 1:
            is_late = self._is_late or any(each.rejoining for each in self.processes)
            check_sites(self._files, self._run.name, self.processes, is_late)

    def _end_workers_that_missed_the_merge(self) -> None:
        """End workers that cannot be merged any more, so that the run ends.

        These are restarted workers that do not train yet when others are done, and workers that
        report nothing for `dead_s` + FROZEN_S after the others were merged. A worker that is
        suspended (SIGSTOP) is also ended if all others have died.
        """
        running = self.running
        all_suspended = len(running) < len(self.processes) and all(
            process.child.stopped for process in running
        )
        patience_s = self.config.runtime.dead_s + FROZEN_S
        for process in running:
            behind = process.is_behind(self.processes)
            if not behind and not all_suspended:
                continue
            event = "the others were merged" if behind else "all others had died"
            saving = process.state == "keeping"  # writing a model may take long
            missed = bool(self._merged) and process.worker not in self._merged
            frozen = process.child.stopped or (missed and not saving)
            if process.rejoining and process.state in STARTING and process.phase == 1:
                process.end("restarted too late: the others have already been merged")
            elif frozen and time.perf_counter() > process.reported_s + patience_s:
                process.end(f"reported nothing for {patience_s:.0f} s after {event}")

    def _record_early_exits(self) -> None:
        """Record a fault for each worker whose script exited while others began another training
        phase, and tell the others not to wait for it."""
        if self._run.apart:
            return
        latest = max(process.phase for process in self.processes)
        for process in self.processes:
            if process.state == "done" and process.phase < latest:
                process.status["state"] = "dead"
                what = f"its script ended after training {process.phase}, but others train again"
                self.faults.append(self._event(process, what))
                Endpoints(self.out).publish(process.worker, Endpoint(gone=what))

    def _release_stopped_workers(self) -> None:
        """Let workers exit that were stopped individually by a signal and have saved their state.

        It waits until all workers have saved theirs. If the signal was meant for the whole run, the
        supervisor receives it too, within KEEP_S.
        """
        now_s = time.perf_counter()
        for process in self.running:
            if process.state == "kept":
                process.kept_s = process.kept_s or now_s
                if now_s > process.kept_s + KEEP_S:
                    process.kept_s = math.inf
                    process.child.interrupt()

    # how workers end

    def interrupt(self, on_status: OnStatus) -> None:
        """Ask all workers to save their state, and to leave when all have done so.

        Kills workers that take too long; a second Ctrl-C kills all at once.
        """
        try:
            self._ask_to_stop()
            self._wait_while_in_states({"training", "merging"}, KEEP_S, on_status)
            self._wait_while_in_states({"keeping"}, WRITE_S, on_status)
            kept = any(process.state == "kept" for process in self._living_workers())
            self._ask_to_stop()
            self._wait_while_in_states(None, WRITE_S if kept else GRACE_S, on_status)
        except KeyboardInterrupt:
            pass
        self.kill()

    def _living_workers(self) -> list[WorkerProcess]:
        return [process for process in self.running if process.child.exitcode is None]

    def _ask_to_stop(self) -> None:
        for process in self.running:
            process.child.interrupt()

    def _wait_while_in_states(
        self, states: set[str] | None, at_most_s: float, on_status: OnStatus
    ) -> None:
        """Wait while a living worker is in one of these states; `None` means any state."""
        end_s = time.perf_counter() + at_most_s
        while time.perf_counter() < end_s and any(
            states is None or process.state in states for process in self._living_workers()
        ):
            self._receive_reports(self._living_workers())
            on_status(self.status)

    def kill(self) -> None:
        """Kill every worker now, with all processes that it has started."""
        for process in self.running:
            process.child.kill()
        for process in self.running:
            process.child.join()

    def _handle_exit(self, process: WorkerProcess, code: int) -> None:
        """Handle the exit of a worker's process: mark it done, restart it, or record a fault."""
        process.receive()
        started = process.state not in STARTING or process.phase > 1
        result = process.status.get("result")
        if code == 0 or (code == UNKNOWN and result):
            process.status["state"] = "done"
            if result and result.get("ended") == "left":
                process.status["state"] = "left"
                Endpoints(self.out).publish(process.worker, Endpoint(gone=LEFT))
            if result:
                self._merged.update(result["merged_among"])
            elif not started:  # after `os.exec` or `os._exit`, it has not told the others itself
                Endpoints(self.out).publish(process.worker, Endpoint(gone=NO_TRAINING))
            return
        if "limits" in process.status:
            self._start_with_other_parts(process)
            return
        reason = process.exit_reason(code)
        if self._has_ended_for_lack_of_peers(process):
            reason = reason._replace(text=PEERS_FAILED)
        if process.limited_because and process.state in STARTING:
            reason = reason._replace(text=f"{process.limited_because}. Then: {reason.text}")
        secrets = credentials.secrets_in_arguments(self._assigned.script.arguments)
        reason = reason._replace(text=credentials.hide_secrets(reason.text, secrets))
        process.status["state"] = "dead"
        if reason.input_error is DataDiffer:  # which a worker finds when all are ready
            started = any(each.status["step"] for each in self.processes)
        if reason.input_error is not None and not started:
            self._check_sites()  # other classes are the reason for another shape
            raise reason.input_error(reason.text)
        event = self._event(process, reason.text)
        if not reason.final and self._restart_worker(process):
            self.restarts.append(event)
        else:
            if process.restarts_left and not reason.final and self._is_in_lost_phase(process):
                event["what"] += f". {NOT_RESTARTED}"
            self.faults.append(event)
            gone = reason.text
            if self._here and is_private(self.config):
                gone = process.status.get("error_class", "it has failed")
            Endpoints(self.out).publish(process.worker, Endpoint(gone=gone))

    def _event(self, process: WorkerProcess, what: str) -> FaultRecord:
        at_s = round(time.perf_counter() - self._origin_s, 3)
        return {"worker": process.worker, "at_s": at_s, "what": what}

    def _has_ended_for_lack_of_peers(self, process: WorkerProcess) -> bool:
        """Return whether a worker has given up only because all its neighbours had failed."""
        kind, _ = process.status.get("error", ("", ""))
        if kind != "NoOtherWorker":
            return False
        failed = {fault["worker"] for fault in self.faults}
        return failed.issuperset(
            self.config.make_topology().neighbours(process.worker % self._run.workers)
        )

    def _start_with_other_parts(self, process: WorkerProcess) -> None:
        """Restart a worker whose script has failed on its part of a batch, or set variables."""
        worker = process.worker
        process.limits |= process.status["limits"]
        if "variables" not in process.status["limits"]:
            process.limited_because = process.status["error"][1]
        for key in ("limits", "error", "error_class", "own_steps", "steps_before"):
            process.status.pop(key, None)  # type: ignore[misc]
        span = self._run.spans.get(worker)
        if process.state not in STARTING or process.rejoining:
            span = self._run.checkpoints(self.out, worker).newest()
            process.rejoining = True
        rejoins = process.rejoining or self._run.rejoins_without_checkpoint(worker)
        self._start_worker(process, span, rejoins)

    def _is_in_lost_phase(self, process: WorkerProcess) -> bool:
        """Return whether a worker, or a peer, is in a training that it could not resume."""
        others = [process] if self._run.apart else self.processes
        return any(each.phase > self._files.first_phase(process.worker) for each in others)

    def _restart_worker(self, process: WorkerProcess) -> bool:
        """Restart a worker that has died; return False if that is not allowed or has no use.

        A worker that is trained apart from the others continues at its own checkpoint or starts
        from scratch. All others need neighbours that still train, or a checkpoint.
        """
        apart = self._run.apart
        span = self._run.checkpoints(self.out, process.worker).newest()
        merged = self._files.merged.exists()
        merged = merged or any(each.state == "done" for each in self.processes)
        useless = merged or (span is None and self._run.workers == 1)
        if not process.restarts_left or (useless and not apart) or self._is_in_lost_phase(process):
            return False
        process.restarts_left -= 1
        self.start_again(process, span)
        return True

    def settle_earlier_files(self) -> None:
        """Put back the files that the script has changed without its past, and note the faults."""
        is_done = self.processes[0].state == "done"
        self._earlier.settle(has_failed=not is_done)
        if is_done:
            self.faults += [{"worker": None, "at_s": None, "what": e} for e in self._earlier.faults]

    def keep_one_set_of_files(self) -> None:
        """Delete the script's files of further workers, unless the first one did not finish."""
        if self._files.baseline.exists() or self._files.simulated.exists():  # files stay hidden
            for process in self.processes:
                trials.gather_files(process.folder)
            return
        done = [each for each in self.processes if each.state == "done"]
        first = self.processes[0]
        if done and first.state in ("dead", "left") and self.config.script.is_set:
            files = FILES_MISSING
            for _, real in hidden.files_below(done[0].folder.hidden):
                self._earlier.keep(real)
            if hidden.reveal(done[0].folder.hidden):
                files = f"The script's files are those of worker {done[0].worker}. {files}"
            for fault in self.faults:
                if fault["worker"] == first.worker:
                    fault["what"] += f". {files}"
        for process in done:
            shutil.rmtree(process.folder.hidden, ignore_errors=True)
            shutil.rmtree(process.folder.saved_logs, ignore_errors=True)

    def outcome(self) -> Outcome:
        """Return the outcome of the run: the workers' results, faults and restarts."""
        latest = max(each.phase for each in self.processes)
        results = [each.result(1 if self._run.apart else latest) for each in self.processes]
        return {
            "faults": self.faults,
            "restarts": self.restarts,
            "seed": self.config.seed,
            **combine_results(results, self.out),
        }


def combine_results(results: list[WorkerResult], out: Path) -> Outcome:
    """Return the workers' results, the metrics of the merged model, and the workers that have
    saved their own model in the run folder `out`.

    A merged model is missing only if one of its workers has run in that folder.
    """
    files = RunFolder(out)
    # models of earlier trainings cannot be merged with those of the last one
    phase = max((each.get("phase", 1) for each in results), default=1)
    models = sets.result_files(each.get("merged_among") or [] for each in results)
    merged_among = models.get(MERGED, [])
    metrics: dict[str, float] = {}
    if merged_among:
        for result in results:
            if result.get("merged_among") == merged_among and result.get("merged"):
                metrics = result["merged"]
                break
    return {
        "results": results,
        "merged": metrics,
        "merged_among": merged_among,
        "unwritten": [
            name
            for name, among in models.items()
            if not (out / name).exists() and any(files.worker(me).log.exists() for me in among)
        ],
        "folder": str(out.absolute()),
        "saved": [
            each["id"]
            for each in results
            if files.worker(each["id"]).model.exists() and each.get("phase", 1) == phase
        ],
    }
