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
from decent.files.writing import folder_lock, read_json
from decent.launcher import outcomes, supervisor
from decent.launcher.agreement import Agreement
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
    """

    workers: tuple[int, ...]
    rendezvous: RendezvousAddress
    token: str = ""
    host: str | None = None
    may_start_over: bool = False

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
        patience_s = config.runtime.start_s
        with Rendezvous(
            self.rendezvous, self.workers, out, self.token, patience_s, name, config
        ) as rendezvous:
            mirror = rendezvous.mirror

            def check_start() -> None:
                rendezvous.check_token()
                agreement.check()
                agreement.tell_missing()

            def watch(statuses: list[Status]) -> None:
                if any(each["state"] in STARTING for each in statuses):
                    check_start()
                mirror.update(statuses)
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
            mirror.own.end_with(outcome)
            least = config.runtime.min_workers or workers
            return outcomes.of_all_machines(outcome, out, mirror, workers, least)

    def _new_run(self, config: Config, out: Path, workers: int) -> Run:
        """Return a new run. If other machines have begun to train already, or have run our workers
        before, ours begin with a neighbour's model."""
        files = RunFolder(out)
        ready = [files.worker(worker).ready for worker in range(workers)]
        if any(read_json(file)["began"] for file in ready if file.exists()):
            returning = self.workers
        else:
            returning = tuple(
                worker for worker in self.workers if files.worker(worker).contact.exists()
            )
        if returning:
            check_first_training(out, workers)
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
        config = with_reachable_host(config, self.host, self.rendezvous.host)
        if configured.uses_encryption(config, topology) and not (self.token or topology.keys):
            raise ConfigError(
                f"a rendezvous server at {self.rendezvous} needs a secret token, as anyone in the "
                "network can reach it",
                remedy="set DECENT_TOKEN on all machines to what `decent keygen --token` prints",
            )
        return config


def with_reachable_host(config: Config, interface: str | None, other: str) -> Config:
    """Return `config` with the address of this machine at which its workers listen: that of the
    `interface`, or of the configuration, or the one that leads to the host `other`."""
    host = own_address(interface) if interface else config.runtime.host
    if host in (RuntimeTable().host, *WILDCARDS):
        host = route(other)
        host = f"[{host}]" if ":" in host else host
    runtime = msgspec.structs.replace(config.runtime, host=host)
    return msgspec.structs.replace(config, runtime=runtime)


def check_first_training(out: Path, workers: int) -> None:
    """Raise ConfigError if the workers of the run in `out` are too far for another one to join."""
    contacts = Contacts(out)
    if any(contacts.find(worker).phase > 1 for worker in range(workers)):
        raise ConfigError(
            "the other workers are in a later training of the script, and a worker can return "
            "only in the first one",
            remedy="wait for the end of the run, or start a new one",
        )
