"""Runs some of a run's workers on this machine, while other machines run the others.

Each machine has a run folder of its own, and supervises its own workers. They find the others at a
rendezvous server, which also passes on the results. So every machine ends with the merged model, a
summary of the whole run, and an exit code that tells whether all of it succeeded.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from decent.config import Config, RuntimeTable
from decent.errors import ConfigError
from decent.files import digests
from decent.files.records import Outcome, Status
from decent.files.run_folder import RunFolder
from decent.files.writing import folder_lock, read_json, read_stored
from decent.launcher import supervisor
from decent.launcher.agreement import Agreement
from decent.launcher.invitation import Invitation
from decent.launcher.rendezvous import Rendezvous, RendezvousAddress, own_address, route
from decent.launcher.resume import Run, prepare_resume, read_unfinished_run
from decent.launcher.slurm import first_node
from decent.launcher.worker_process import STARTING
from decent.runtime.shared.checkpoint_files import Checkpoints, resume_points
from decent.runtime.shared.contacts import Contacts
from decent.topology import Topology
from decent.transport import configured

WILDCARDS = "0.0.0.0", "::"
"""addresses to listen on that others cannot connect to"""
RESULTS_S = 60.0
"""how long to wait for the results of workers that were merged with ours"""


def default_rendezvous(environment: Mapping[str, str]) -> str | None:
    """Return the address at which the workers of a torchrun or Slurm job can meet: the port after
    torchrun's own store, or a port of the job's first node. None outside such a job."""
    known = environment.get
    host = known("MASTER_ADDR")
    port = known("MASTER_PORT")
    if host and port:
        attempt = known("TORCHELASTIC_RESTART_COUNT", "0")
        return f"{host}:{int(port) + 1}/{known('TORCHELASTIC_RUN_ID', 'run')}.{attempt}"
    node = first_node(environment)
    job = known("SLURM_JOB_ID")
    if node and job:
        return f"{node}:{20_000 + int(job) % 10_000}/{job}.{known('SLURM_STEP_ID', '0')}"
    return None


@dataclass(frozen=True)
class Share:
    """The `workers` that this machine runs, and the `rendezvous` at which they find the others.

    `token` is a secret that all machines of the run share. `host` is the address or network
    interface at which others reach this machine; by default it is found out. `may_start_over`: an
    interrupted run of which no machine has a checkpoint begins from scratch, in the same folder.
    `joins`: the run has begun on other machines. With an `invitation`, further ones can join.
    """

    workers: tuple[int, ...]
    rendezvous: RendezvousAddress
    token: str = ""
    host: str | None = None
    may_start_over: bool = False
    joins: bool = False
    invitation: Invitation | None = None

    def launch(
        self,
        config: Config,
        out: Path,
        *,
        on_status: Callable[[list[Status]], object] = lambda statuses: None,
    ) -> Outcome:
        """Run the workers in the folder `out`, or resume the run that is there. Return the outcome
        as `supervisor.launch` does, but of all workers."""
        topology = config.make_topology()
        for worker in self.workers:
            if not 0 <= worker < topology.n:
                raise ConfigError(
                    f"there is no worker {worker}: this run has workers 0 to {topology.n - 1}"
                )
        config = self._with_reachable_host(config, topology)
        out.mkdir(parents=True, exist_ok=True)
        with folder_lock(out):
            return self._launch(config, topology.n, out, on_status)

    def _launch(
        self, config: Config, workers: int, out: Path, on_status: Callable[[list[Status]], object]
    ) -> Outcome:
        before = None
        name = ""
        if RunFolder(out).identity.exists():
            before = read_unfinished_run(out)
            name = f"{before.id}+{before.resumed + 1}"
        self._remove_published_files(out, workers)
        agreement = Agreement(config, out, self.workers)
        agreement.publish()
        if self.invitation is not None:
            self.invitation.publish(out)
        patience_s = config.runtime.start_s
        with Rendezvous(
            self.rendezvous,
            self.workers,
            out,
            self.token,
            patience_s,
            run=name,
            everywhere=self.invitation is not None,
        ) as rendezvous:

            def check_start() -> None:
                rendezvous.check_token()
                agreement.check()
                agreement.tell_missing()

            def watch(statuses: list[Status]) -> None:
                if any(each["state"] in STARTING for each in statuses):
                    check_start()
                on_status(statuses)

            check_start()
            run = None
            if before is not None and rendezvous.run == name:
                run = self._resumed_run(config, out, workers)
            if run is None:
                run = self._new_run(config, out, workers)
            run = run.named(rendezvous.run)
            outcome = supervisor.launch(config, out, on_status=watch, resume=run, here=self.workers)
            rendezvous.finished = bool(outcome["merged_among"]) or config.apart
            least = config.runtime.min_workers or workers
            return outcome | self._combine_outcomes(outcome, out, workers, least, rendezvous)

    def _new_run(self, config: Config, out: Path, workers: int) -> Run:
        """Return a new run. If other machines have begun to train already, or have run our workers
        before, ours begin with a neighbour's model."""
        files = RunFolder(out)
        ready = [files.worker(worker).ready for worker in range(workers)]
        if self.joins or any(read_json(file)["began"] for file in ready if file.exists()):
            returning = self.workers
        else:
            returning = tuple(
                worker for worker in self.workers if files.worker(worker).contact.exists()
            )
        contacts = Contacts(out)
        if returning and any(contacts.find(worker).phase > 1 for worker in range(workers)):
            raise ConfigError(
                "the other workers are in a later training of the script, and a worker can return "
                "only in the first one",
                remedy="wait for the end of the run, or start a new one",
            )
        for worker in self.workers:
            Checkpoints(out, worker, workers).discard(after=-1)
        return msgspec.structs.replace(Run.new(config, out), returning=returning)

    def _remove_published_files(self, out: Path, workers: int) -> None:
        """Remove what workers published before the run was interrupted, and publish which intact
        checkpoints this machine has."""
        for worker in range(workers):
            for path in RunFolder(out).worker(worker).published:
                digests.remove_with_digest(path)
        if RunFolder(out).identity.exists():
            for worker in self.workers:
                checkpoints = Checkpoints(out, worker, workers)
                checkpoints.tell(
                    [each for each in checkpoints.spans() if not checkpoints.damage(each)]
                )

    def _resumed_run(self, config: Config, out: Path, workers: int) -> Run | None:
        """Return the run in `out`, once all machines have published which checkpoints they have.

        If there are none, return None if the run may start over.
        """
        end_s = time.perf_counter() + config.runtime.start_s
        lists = [RunFolder(out).worker(worker).checkpoint_list for worker in range(workers)]
        while time.perf_counter() < end_s and not all(file.exists() for file in lists):
            time.sleep(0.1)
        if not self.may_start_over:
            return prepare_resume(out, config.runtime.restarts, told=True)
        if not resume_points(out, workers, 1 if config.apart else workers, told=True):
            return None
        return prepare_resume(out, restarts=1, told=True)

    def _with_reachable_host(self, config: Config, topology: Topology) -> Config:
        """Return `config` with an address that others can connect to. Raises ConfigError if the run
        needs a token and has none."""
        host = own_address(self.host) if self.host else config.runtime.host
        if host in (RuntimeTable().host, *WILDCARDS):
            host = route(self.rendezvous.host)
        runtime = msgspec.structs.replace(config.runtime, host=host)
        config = msgspec.structs.replace(config, runtime=runtime)
        if configured.uses_encryption(config, topology) and not (self.token or topology.keys):
            raise ConfigError(
                f"a rendezvous server at {self.rendezvous} needs a secret token, as anyone in the "
                "network can reach it",
                remedy="set DECENT_TOKEN on all machines to what `decent keygen --token` prints",
            )
        return config

    def _combine_outcomes(
        self, outcome: Outcome, out: Path, workers: int, least: int, rendezvous: Rendezvous
    ) -> Outcome:
        """Return the results and faults of all machines, as far as these have published theirs."""
        files = {me: RunFolder(out).worker(me).result for me in range(workers)}
        merged = set(outcome["merged_among"])
        phase = max((each.get("phase", 1) for each in outcome["results"]), default=1)
        end_s = time.perf_counter()
        if not outcome["interrupted"]:
            end_s += RESULTS_S
        while time.perf_counter() < end_s and not rendezvous.unreachable:
            if all(_is_complete(files[worker], phase) for worker in merged):
                break
            time.sleep(0.1)
        results = {result["id"]: result for result in outcome["results"]}
        published = {me: read_stored(file, "result") for me, file in files.items() if file.exists()}
        phase = max((each.get("phase", 1) for each in published.values()), default=phase)
        for worker, result in published.items():
            was_refused = not result.get("steps") and worker not in merged
            if result.get("phase", 1) == phase and not was_refused:
                results[worker] = result
        faults = [*outcome["faults"]]
        if 0 < len(merged) < least:
            for worker in sorted(files.keys() - results.keys() - merged):
                what = "was not there when the others were merged"
                faults.append({"worker": worker, "at_s": None, "what": what})
        ordered = [results[worker] for worker in sorted(results)]
        return {"faults": faults, **supervisor.combine_results(ordered, out)}


def _is_complete(file: Path, phase: int) -> bool:
    """Return whether a worker has published its final result of this phase, which includes its
    statistics."""
    if not file.exists():
        return False
    result = read_stored(file, "result")
    return result.get("phase", 1) == phase and bool(result.get("stats"))
