"""Connects a machine with fixed worker numbers (`decent worker --place`) to the other machines.

Each machine has a run folder of its own, and supervises its own workers. They find the others at a
rendezvous server, which also passes on the results. So every machine ends with the merged model, a
summary of the whole run, and an exit code that tells whether all of it succeeded.
"""

from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from decent.config import Config, RuntimeTable
from decent.errors import ConfigError
from decent.files.copies import live_folder
from decent.files.records import Outcome
from decent.files.run_folder import RunFolder
from decent.files.writing import folder_lock
from decent.launcher import driver, stored_models, supervisor
from decent.launcher.agreement import SettingsMatchCheck
from decent.launcher.capacity import workers_for_gpus
from decent.launcher.friends.newcomer import claim_workers, finding_run, reclaim_workers
from decent.launcher.machine.setup import MachineSetup
from decent.launcher.machine.succession import is_trained_further, next_run_name, trained_steps_of
from decent.launcher.rendezvous import (
    Rendezvous,
    RendezvousAddress,
    own_address,
    own_address_towards,
)
from decent.launcher.resume import read_unfinished_run
from decent.launcher.slurm import first_node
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
class AssignedWorkers:
    """The `workers` that this machine runs, and the `rendezvous` at which they find the others.

    `token` is a secret that all machines of the run share. `host` is the address or network
    interface at which others reach this machine; by default it is found out. `may_start_over`: an
    interrupted run of which no machine has a checkpoint begins from scratch, in the same folder.
    Without `workers`, the machine takes free numbers. So it does if they `are_former` ones, which
    only its folder names, and another machine has them now.
    """

    workers: tuple[int, ...]
    rendezvous: RendezvousAddress
    token: str = ""
    host: str | None = None
    may_start_over: bool = False
    are_former: bool = False

    def launch(
        self, config: Config, out: Path, *, on_status: supervisor.OnStatus = lambda statuses: None
    ) -> Outcome:
        """Start or resume this machine's workers in `out`; return the outcome of all machines."""
        topology = config.make_topology()
        for worker in self.workers:
            if not 0 <= worker < config.places:
                raise ConfigError(
                    f"there is no worker {worker}: this run has workers 0 to {config.places - 1}"
                )
        config = self._with_reachable_host(config, topology)
        out.mkdir(parents=True, exist_ok=True)
        with folder_lock(out), live_folder(out), ExitStack() as stack:
            workers = self.workers
            if not workers or (self.are_former and self._are_taken(config, out, stack)):
                wanted = (
                    workers_for_gpus(config.runtime.gpus_per_worker) if config.script.is_set else 1
                )
                workers = claim_workers(self.rendezvous, self.token, config, out, wanted)
                for former in self.workers:  # the folder becomes that of a new machine
                    stored_models.set_aside(out, former)
                    RunFolder(out).machines.unlink(missing_ok=True)
            is_founder = max(workers) < topology.n
            own = replace(self, workers=workers, may_start_over=self.may_start_over and is_founder)
            return own._launch(config, topology.n, out, on_status)

    def _are_taken(self, config: Config, out: Path, stack: ExitStack) -> bool:
        """Return whether another machine runs these workers, as one with a copy of `out` may.

        Raises ConfigError if the model in `out` is the newest, which only they can continue.
        """
        meeting = self.rendezvous, self.token, config.runtime
        has_begun = stack.enter_context(finding_run(*meeting)) is not None
        others = reclaim_workers(*meeting, out, self.workers) if has_begun else []
        if not others:
            return False
        own = driver.own_machine(config, out)
        own.mark_waiting(driver.read_models(config, out, self.workers), may_start_over=False)
        if is_trained_further(trained_steps_of(own.member), max(map(trained_steps_of, others))):
            raise ConfigError(
                f"{out} has the newest model, but another machine runs worker {self.workers[0]}",
                remedy="stop that machine, and start it again after this one",
            )
        return True

    def _launch(
        self, config: Config, workers: int, out: Path, on_status: supervisor.OnStatus
    ) -> Outcome:
        name = ""  # a new one tells a server that the run which it still knows is over
        if RunFolder(out).identity.exists():
            name = next_run_name([read_unfinished_run(out).name], self.workers[0], config.places)
        stored = driver.read_models(config, out, self.workers)
        own = driver.own_machine(config, out)
        own.mark_waiting(stored, self.may_start_over)
        driver.remove_published_files(out, self.workers)
        agreement = SettingsMatchCheck(config, out, self.workers)
        agreement.publish()
        runtime = config.runtime
        with Rendezvous(
            self.rendezvous,
            self.workers,
            out,
            self.token,
            runtime.start_s,
            name,
            own,
            runtime.dead_s,
            runtime,
        ) as rendezvous:
            setup = MachineSetup(
                workers,
                rendezvous.run,
                is_assigned=True,
                may_start_over=self.may_start_over,
                least=min(runtime.min_workers or workers, workers),
                start_s=runtime.start_s,
                apart=config.apart,
                numbers=config.places,
            )
            connection = _RendezvousConnection(rendezvous, agreement)
            outcome = driver.MachineDriver(setup, config, out, stored, connection, on_status).run()
            rendezvous.finished = own.member.state == "done" or config.apart
            return outcome

    def _with_reachable_host(self, config: Config, topology: Topology) -> Config:
        """Return `config` with an address that others can connect to. Raises ConfigError if the run
        needs a token and has none."""
        config = with_reachable_host(config, self.host, self.rendezvous.host)
        is_open = not (self.token or topology.keys or config.runtime.insecure)
        if is_open and not configured.on_one_machine(config, topology):
            raise ConfigError(
                f"a rendezvous server at {self.rendezvous} needs a secret token, as anyone in the "
                "network can reach it",
                remedy="set DECENT_TOKEN on all machines to what `decent keygen --token` prints",
            )
        return config


class _RendezvousConnection:
    """Connects this machine to the others through the rendezvous server (`MachineConnection`)."""

    def __init__(self, rendezvous: Rendezvous, agreement: SettingsMatchCheck) -> None:
        self.mirror = rendezvous.mirror
        self._rendezvous = rendezvous
        self._agreement = agreement

    def poll(self, is_starting: bool) -> None:
        if is_starting:
            self._rendezvous.check_token()

    def on_workers_reserved(self) -> SettingsMatchCheck:
        return self._agreement

    def reachable(self, config: Config) -> Config:
        return config.with_runtime(announce=self._rendezvous.announced)


def with_reachable_host(config: Config, interface: str | None, other: str) -> Config:
    """Return `config` with `runtime.host` set to an address that other machines can reach.

    It is that of `interface`, else the configured one, else the one on the route to host `other`.
    """
    host = own_address(interface) if interface else config.runtime.host
    if host in (RuntimeTable().host, *WILDCARDS):
        host = own_address_towards(other)
        host = f"[{host}]" if ":" in host else host
    return config.with_runtime(host=host)
