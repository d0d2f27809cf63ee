"""Run real worker processes with injected faults, and judge whether the run has survived.

The workers are those of `decent launch`, with its processes, sockets and protocol. `chaos_config`
changes the configuration of a run for this, and its config.toml has the changes. Between the
processes is a proxy, whose address the workers find in the run folder (see `injector`).

Every wait has a limit: a training worker has to make a step now and then, a merge has to make
progress, and the whole run has to end.
"""

import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from decent.config import Config, NamedChoice
from decent.dev.chaos.faults import RARE, FaultSettings, PlannedFault, plan_faults
from decent.dev.chaos.injector import FaultInjector
from decent.dev.chaos.verdict import LossLimit, judge_run
from decent.dev.chaos.watchdog import RunStalled, Watchdog, describe_unfinished
from decent.errors import ConfigError
from decent.files.copies import live_folder
from decent.files.records import Outcome, WorkerStatus
from decent.files.writing import write_stored
from decent.launcher import check_not_simulated, launch
from decent.observe.summary import find_warnings
from decent.simulation import simulate
from decent.transport import configured

FILE = "chaos.json"
TASK = "decent.dev.chaos.task:PacedTask"
MIN_IDLE_S = 45.0
"""the shortest time without progress that counts as a hang"""
IDLE = 3.0
"""a hang also lasts at least this multiple of the timeout that declares a peer dead"""


def chaos_config(config: Config, settings: FaultSettings, shared_memory: bool = False) -> Config:
    """Return the configuration of a run under faults.

    Local steps take `simulation.step_s` seconds, and there are as many as the duration holds. The
    workers write ledgers, and have a restart for each fault that may end them. Models are sent
    through the proxy, or with `shared_memory` around it. Raises ConfigError if there can be no
    proxy between the workers.
    """
    topology = config.make_topology()
    if topology.n < 2:
        raise ConfigError(
            "a run with one worker has no exchanges that faults could affect",
            remedy="set workers to 2 or more",
        )
    if config.apart:
        raise ConfigError(
            "the workers of this run do not exchange, so there is nothing that faults could affect",
            remedy="choose a run whose models are merged",
        )
    check_not_simulated(config)
    if config.method.name != "network":
        raise ConfigError(
            f"the round-based method {config.method.name} ends when a worker is lost",
            remedy="remove method.name, or give it slow links in decent simulate",
        )
    config = replace(config, runtime=replace(config.runtime, encrypt=False))
    if configured.uses_encryption(config, topology):
        raise ConfigError(
            "cannot inject faults: this run is encrypted, so its messages cannot pass a proxy",
            remedy="let the workers listen on 127.0.0.1",
        )
    config = paced_config(config, settings, shared_memory)
    ends = Counter(fault.worker for fault in faults_for_run(config, settings) if fault.kind in RARE)
    restarts = max([config.runtime.restarts, *ends.values()])
    runtime = replace(config.runtime, ledger=True, restarts=restarts)
    return replace(config, runtime=runtime)


def paced_config(config: Config, settings: FaultSettings, shared_memory: bool) -> Config:
    """Return `config` with steps of `simulation.step_s`, and as many as the duration holds."""
    step_s = config.simulation.step_s
    if config.task.name != TASK:
        options = {"task": config.task.name, "step_s": step_s, **config.task.options}
        config = replace(config, task=NamedChoice(name=TASK, options=options))
    runtime = replace(config.runtime, shared_memory=shared_memory)
    return replace(config, runtime=runtime, steps=settings.steps(step_s))


def faults_for_run(config: Config, settings: FaultSettings) -> list[PlannedFault]:
    """Return the faults to inject into this run, drawn from its seed."""
    step_s = config.simulation.step_s
    return plan_faults(config.seed, settings, config.make_topology(), step_s, config.runtime.dead_s)


def run_chaos(
    config: Config,
    settings: FaultSettings,
    out: Path,
    *,
    loss_within: float | None = None,
    on_status: Callable[[list[WorkerStatus], int], None] = lambda statuses, injected: None,
) -> dict[str, Any]:
    """Train under injected faults; return the verdict, and write it to `out`/chaos.json.

    `config` comes from `chaos_config`. With `loss_within`, the loss of the merged model may differ
    by that share from the loss of an undisturbed run. `on_status` gets the statuses of the workers,
    and the number of faults so far. Raises InputError if the run cannot be made.
    """
    topology = config.make_topology()
    losses = None
    if loss_within is not None:
        losses = LossLimit(undisturbed_loss(config), loss_within)
    idle_s = max(MIN_IDLE_S, IDLE * config.runtime.dead_s)
    watchdog = Watchdog(idle_s, 3 * settings.duration_s + 10 * MIN_IDLE_S)
    latest: list[WorkerStatus] = []
    outcome: Outcome = {}
    hang = ""
    start_s = time.perf_counter()

    with live_folder(out), FaultInjector(faults_for_run(config, settings), config, out) as injector:

        def watch(statuses: list[WorkerStatus]) -> None:
            latest[:] = statuses
            injector.watch(statuses)
            on_status(statuses, len(injector.injected))
            watchdog.check(statuses, time.perf_counter())

        try:
            outcome = launch(config, out, on_status=watch)
        except RunStalled as error:
            hang = "; ".join([f"hang: {error}", *describe_unfinished(out, latest)])
    result = {
        "seed": config.seed,
        "rate": settings.rate,
        "duration_s": settings.duration_s,
        "workers": topology.n,
        "edges": len(topology.edges),
        "codec": config.exchange.codec,
        "shared_memory": config.runtime.shared_memory,
        "averaging": config.averaging,
        "dynamics": config.dynamics.name,
        **judge_run(out, topology.n, injector, outcome, hang, losses),
        "notices": find_warnings(outcome) if outcome else [],
        "interrupted": bool(outcome.get("interrupted")),
        "wall_s": time.perf_counter() - start_s,
    }
    write_stored(out / FILE, result)
    return result


def undisturbed_loss(config: Config) -> float:
    """Return the loss of the merged model of the same run without faults.

    `config` comes from `chaos_config`. The same workers train in virtual time, which takes no
    longer than their computations. Raises ConfigError if the task measures no loss.
    """
    options = dict(config.task.options)
    name = options.pop("task", "digits")
    options.pop("step_s", None)
    outcome = simulate(replace(config, task=NamedChoice(name=name, options=options)))
    if outcome["interrupted"]:
        raise KeyboardInterrupt
    if "loss" not in outcome["merged"]:
        raise ConfigError(f"the task {name} reports no loss", remedy="leave out --loss-within")
    return outcome["merged"]["loss"]
