"""Drives a `MachineLifecycle` in real time: gives it the clock, the servers' answers and the
workers' statuses, and carries out what it decides.

How machines find each other is up to a `MachineConnection`: `assigned` has that of `decent worker`,
and `friends.invited` that of an invited run.
"""

import secrets
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import msgspec
from msgspec.structs import replace

from decent.config import Config
from decent.errors import InputError
from decent.files import digests
from decent.files.machines import MembershipRecord, read_machines
from decent.files.records import Outcome, WorkerStatus
from decent.files.run_folder import RunFolder
from decent.files.writing import warn_on_os_error, write_atomic
from decent.launcher import outcomes, stored_models, supervisor
from decent.launcher.agreement import SettingsMatchCheck
from decent.launcher.machine.actions import (
    Action,
    ClaimWorkers,
    FinishTraining,
    KeepModel,
    PrintNotice,
    SetAside,
    StartWorkers,
)
from decent.launcher.machine.decisions import MachineLifecycle, MachineStage
from decent.launcher.machine.own import OwnMachine
from decent.launcher.machine.setup import MachineSetup
from decent.launcher.machine.stored import StoredCheckpoints
from decent.launcher.mirror import RunFolderMirror
from decent.launcher.resume import RunRecord, read_run_file, with_checkpoints
from decent.launcher.sites.private import is_private
from decent.launcher.worker_process import STARTING
from decent.runtime.shared.checkpoint_files import Checkpoints
from decent.runtime.shared.endpoints import Endpoint, Endpoints
from decent.system import terminal

POLL_S = 0.1
CHECKPOINT_S = 60.0
"""the default time between two checkpoints"""
FIRST_MODEL = "first model"
"""the name of the document that describes the model at the start (see `common_start`)"""


class MachineConnection(Protocol):
    """The interface through which the driver communicates with the other machines."""

    @property
    def mirror(self) -> RunFolderMirror: ...

    def poll(self, is_starting: bool) -> None:
        """Do the connection's periodic work. `is_starting`: the workers do not train yet."""

    def on_workers_reserved(self) -> SettingsMatchCheck:
        """Publish this machine's settings once its worker numbers are reserved.

        Return the object that compares these settings with the other machines'.
        """

    def reachable(self, config: Config) -> Config:
        """Return `config` with the address at which this machine's workers listen."""


def own_machine(config: Config, out: Path) -> OwnMachine:
    """Load this machine's membership record from the run folder, or create a new one."""
    before = next((each for each in read_machines(out) if each.here), None)
    if before is None:
        before = MembershipRecord(
            name=socket.gethostname().partition(".")[0], id=secrets.token_hex(6)
        )
    name = config.runtime.machine or before.name
    member = replace(before, name=name, arguments=[*config.script.arguments])
    return OwnMachine(member, is_private(config))


def read_models(config: Config, out: Path, workers: Sequence[int]) -> StoredCheckpoints:
    """Return the checkpoints that `workers` could resume from, and warn of damaged ones."""
    run = ""
    with suppress(OSError, InputError):
        run = read_run_file(out).name
    damaged: list[str] = []
    stored = stored_models.read_stored(out, run, workers, _group_size(config), damaged)
    for damage in damaged:
        terminal.print_notice(f"warning: {damage}. It is not used")
    return stored


def remove_published_files(out: Path, own: Sequence[int], also_own: bool = True) -> None:
    """Delete the addresses, results and other files that workers published before a restart.

    The terms of the `own` workers stay, and the description of the first model.
    """
    for worker in RunFolder(out).existing_workers():
        if also_own or worker.me not in own:
            kept = [worker.first_model, *([worker.terms] if worker.me in own else [])]
            for path in {*worker.published, worker.finish} - {*kept}:
                digests.remove_with_digest(path)


class MachineDriver(supervisor.StartStopControl):
    """Runs this machine's part of a run: feeds its state machine, and executes the actions."""

    def __init__(
        self,
        setup: MachineSetup,
        config: Config,
        out: Path,
        stored: StoredCheckpoints,
        connection: MachineConnection,
        on_status: supervisor.OnStatus,
    ) -> None:
        self._config = _with_timed_checkpoints(config)
        self._out = out
        self._files = RunFolder(out)
        self._stored = stored
        self._connection = connection
        self._on_status = on_status
        self._mirror = mirror = connection.mirror
        self._own = mirror.own.member
        self._agreement = connection.on_workers_reserved() if setup.is_assigned else None
        with mirror.lock:
            self._machine = MachineLifecycle(
                setup, mirror.own, mirror.roster, stored, time.perf_counter()
            )

    def run(self) -> Outcome:
        """Train until the run ends here, and return the outcome of all machines."""
        machine = self._machine
        while True:
            run = self._prepare_run(self._wait_for_start())
            outcome = supervisor.launch(
                self._connection.reachable(self._config),
                self._out,
                on_status=self._handle_statuses,
                resume=run,
                here=self._own.workers,
                control=self,
            )
            if not self.must_stop() or not outcome["interrupted"] or outcome["signal"]:
                break
            self._stored = read_models(self._config, self._out, self._own.workers)
            with self._mirror.pausing_sync():
                machine.on_stopped(self._stored, time.perf_counter())
                remove_published_files(self._out, self._own.workers)

        with self._mirror.lock:
            machine.on_ended(outcome)
        if self._files.merged.exists() and not self._config.runtime.checkpoint_every:
            for worker in self._own.workers:  # a bucket may not have got the merged model yet
                Checkpoints(self._out, worker, _group_size(self._config)).keep_only_newest()
        while machine.stage is not MachineStage.ENDED:
            machine.on_results(outcomes.complete_results(outcome["results"], self._out))
            self._mirror.publish_or_warn()
            self._advance_state_machine()
            if machine.stage is MachineStage.COLLECTING:
                time.sleep(min(POLL_S, self._mirror.servers.sync_s))
        workers = machine.setup.workers
        least = self._config.runtime.min_workers or workers
        return outcomes.outcome_of_all_machines(outcome, self._out, self._mirror, workers, least)

    def may_begin(self) -> bool:
        return self._machine.stage is MachineStage.TRAINING

    def must_stop(self) -> bool:
        return self._machine.stage is MachineStage.STOPPING

    # what the machine is told

    def _wait_for_start(self) -> StartWorkers:
        while True:
            self._poll(is_starting=True)
            start = self._advance_state_machine()
            if start is not None:
                return start
            time.sleep(POLL_S)

    def _handle_statuses(self, statuses: list[WorkerStatus]) -> None:
        # An error in one of these blocks must neither end the training nor skip the decisions.
        with warn_on_os_error(f"read {self._out}"):
            self._poll(is_starting=any(each["state"] in STARTING for each in statuses))
        with warn_on_os_error(f"read {self._out}"):
            results = [each["result"] for each in statuses if "result" in each]
            self._machine.on_results(outcomes.complete_results(results, self._out))
        with self._mirror.lock:
            exchanged_s = _last_exchange_times(statuses)
            self._machine.on_statuses(statuses, exchanged_s, time.perf_counter())
            method = statuses[0].get("method")
            if method and self._config.shares_progress_with(method["averaging"]):
                self._machine.on_plan(statuses[0].get("steps") or 0)
        with warn_on_os_error(f"update {self._out}"):
            self._advance_state_machine()
        self._on_status(statuses)

    def _poll(self, is_starting: bool) -> None:
        servers = self._mirror.servers
        self._machine.on_servers(is_displaced=any(link.occupied_s for link in servers.active_links))
        first_model = self._files.worker(0).first_model
        if FIRST_MODEL not in self._own.documents and self._own.run and first_model.is_file():
            self._own.documents[FIRST_MODEL] = servers.add_document(first_model.read_text("utf-8"))
        with warn_on_os_error("share this run with other machines"):
            self._connection.poll(is_starting)
        if is_starting and self._agreement is not None:
            self._agreement.check()

    def _advance_state_machine(self) -> StartWorkers | None:
        """Advance the state machine and execute its actions; return any `StartWorkers` action."""
        with self._mirror.lock:
            actions = self._machine.advance(time.perf_counter())
        for action in actions:
            if isinstance(action, StartWorkers):
                return action
            self._execute_action(action)
        return None

    # what it decides

    def _execute_action(self, action: Action) -> None:
        match action:
            case PrintNotice(text):
                terminal.print_notice(text)
            case ClaimWorkers(workers):
                is_granted = self._mirror.servers.claim_workers(workers)
                with self._mirror.lock:
                    self._machine.on_claim(workers, is_granted)
                if is_granted:
                    self._agreement = self._connection.on_workers_reserved()
            case SetAside(worker):
                stored_models.set_aside(self._out, worker)
                self._stored = StoredCheckpoints(self._stored.run)
            case KeepModel():
                group_size = _group_size(self._config)
                copy = stored_models.back_up_models(
                    self._out, self._own.workers, self._stored, group_size
                )
                if copy is not None:
                    terminal.print_notice(f"the model that this machine had is kept in {copy}")
            case FinishTraining():
                self._files.worker(self._own.workers[0]).finish.touch()

    def _prepare_run(self, start: StartWorkers) -> RunRecord:
        """Prepare the run folder for starting the workers, and return their `RunRecord`."""
        own = self._own
        run = RunRecord.new(self._config, self._out).with_name(start.run)
        if start.spans:
            run = with_checkpoints(run, self._out, self._config, start.spans)
        elif start.follows:
            run = replace(run, returning=tuple(own.workers))
            self._fetch_first_model(start.follows)
        else:
            self._discard_checkpoints()
            self._files.worker(0).first_model.unlink(missing_ok=True)
            own.documents.pop(FIRST_MODEL, None)
        with self._mirror.pausing_sync():
            remove_published_files(self._out, own.workers, also_own=not start.follows)
            self._machine.on_start()
        for worker in run.returning:  # its epoch has to be higher than any before at this place
            epochs = _endpoint_epochs(
                self._mirror.remote_copies_of(self._files.worker(worker).endpoint)
            )
            if epochs:
                Endpoints(self._out).publish(worker, Endpoint(epoch=max(epochs)))
        return run

    def _fetch_first_model(self, leader: str) -> None:
        [documents] = [each.documents for each in self._mirror.roster.others if each.id == leader]
        if FIRST_MODEL in documents:
            text = self._mirror.servers.fetch_document(documents[FIRST_MODEL])
            if text is not None:
                write_atomic(self._files.worker(0).first_model, text.encode())

    def _discard_checkpoints(self) -> None:
        for worker in self._own.workers:
            Checkpoints(self._out, worker, _group_size(self._config)).discard(after=-1)


def _with_timed_checkpoints(config: Config) -> Config:
    """Return `config` with the default of `runtime.checkpoint_s` between machines."""
    if config.runtime.checkpoint_s is not None or config.method.name != "network":
        return config  # round-based methods have no checkpoints
    return config.with_runtime(checkpoint_s=CHECKPOINT_S)


def _group_size(config: Config) -> int:
    return 1 if config.apart else config.make_topology().n


def _last_exchange_times(statuses: Sequence[WorkerStatus]) -> dict[int, float]:
    """Return the `perf_counter` time of the local workers' latest exchange with each peer."""
    now_s = time.perf_counter()
    unix_s = time.time()
    times: dict[int, float] = {}
    for status in statuses:
        for peer, at in status.get("exchanged_at", {}).items():
            if at <= unix_s:  # otherwise the clock has been set back since
                at_s = now_s - (unix_s - at)
                times[int(peer)] = max(at_s, times.get(int(peer), at_s))
    return times


def _endpoint_epochs(endpoints: Sequence[str]) -> list[int]:
    epochs = []
    for text in endpoints:
        with suppress(msgspec.DecodeError):
            epochs.append(msgspec.json.decode(text, type=Endpoint).epoch)
    return epochs
