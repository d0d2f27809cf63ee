"""Four emulated hosts train an unchanged script. One sleeps, the network splits, and one dies.

The same run is made twice: the sleeper returns in one, and never in the other. Its return must not
make the model worse, and all survivors have to save the same model.

The hosts wait for each other at the start, because who begins first changes the loss by several
per cent. So they also expect four at the end, and exit with an error that names the lost ones.
"""

import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path

import student
import torch
import uplinks
from fleet import Fleet, run_script
from stored_tables import Row
from uplinks import Uplink

from experiments.tools.testbed.hosts import run_tool

METHODS = {"gossip": ["--averaging", "gossip"], "default": []}
SEEDS = 0, 1, 2
"""A run's seed is also the number of the host that dies in it."""
HOSTS = 4
SLEEPER = 3
SPLIT_OFF = 2, SLEEPER
SCRIPT = Path(student.__file__)
SAMPLE_S = 0.003
MBPS = 100.0

SLEEP_STEP = round(0.04 * student.STEPS)
WAKE_STEP = SLEEP_STEP + student.STEPS // 2
SPLIT_STEP = WAKE_STEP + round(0.06 * student.STEPS)
SPLIT_S = 18.0
"""longer than `runtime.dead_s`, so that each side takes the other for dead"""
THROTTLE_STEP = student.STEPS - 8
"""From this step on, the host that will die has a slow uplink, so the last mean takes seconds."""
THROTTLE = "tbf rate 100kbit burst 2000 limit 20000"
LONGEST_RUN_S = 240.0


@dataclass
class Outcome:
    """The measurements of one run: loss, saved models and the times of the faults."""

    loss: float
    """of the worst saved model"""
    survivors: int
    saved: int
    different_models: int
    healed_at_step: int
    death_to_save_s: float
    """from the death until the first survivor saved its model, which needs the last mean"""
    has_merged_again: bool
    """whether a trace says that the merge had to go on without the dead host"""
    command_s: float


def compare_all(home: Path) -> Iterator[Row]:
    """Yield a row for each method and seed."""
    for method, seed in product(METHODS, SEEDS):
        yield compare(method, seed, home / f"{method}-{seed}")


def compare(method: str, seed: int, home: Path) -> Row:
    """Run with and without the sleeper's return. A cell with two values has them in this order."""
    back = run_hosts(method, seed, home / "returns", returns=True)
    gone = run_hosts(method, seed, home / "never-returns", returns=False)
    both = back, gone
    return {
        "method": method,
        "seed": seed,
        "loss with the return": back.loss,
        "without it": gone.loss,
        "ratio": back.loss / gone.loss,
        "the script alone": run_alone(seed, home / "alone"),
        "survivors that saved": ", ".join(f"{x.saved} of {x.survivors}" for x in both),
        "different saved models": ", ".join(str(x.different_models) for x in both),
        "healed at step": ", ".join(str(x.healed_at_step) for x in both),
        "from death to saving, s": ", ".join(f"{x.death_to_save_s:.0f}" for x in both),
        "merge began again": ", ".join("yes" if x.has_merged_again else "no" for x in both),
        "command, s": ", ".join(f"{x.command_s:.0f}" for x in both),
    }


def run_alone(seed: int, folder: Path) -> float:
    """Return the loss of the script under plain Python, without sleeps."""
    run_script([SCRIPT], folder, str(seed))
    return _held_out_loss(torch.load(folder / student.SAVED), seed)


def run_hosts(method: str, seed: int, home: Path, returns: bool) -> Outcome:
    """Make one run with all faults. The sleeper is woken only if it `returns`."""
    victim = seed
    with uplinks.emulate(HOSTS, Uplink(MBPS)) as bed:
        fleet = Fleet(bed, home, [SCRIPT], SAMPLE_S, LONGEST_RUN_S)
        for host in range(HOSTS):
            fleet.start(host, ["-n", str(HOSTS), *METHODS[method], SCRIPT.name, str(seed)])
        fleet.wait_until(lambda: min(fleet.steps()) >= SLEEP_STEP)
        fleet.halt(SLEEPER, signal.SIGSTOP)
        fleet.wait_for_step(WAKE_STEP)
        if returns:
            fleet.wake(SLEEPER)
        fleet.wait_for_step(SPLIT_STEP)
        fleet.split(SPLIT_OFF, SPLIT_S)
        healed_at_step = max(fleet.steps())
        if healed_at_step >= THROTTLE_STEP:
            raise RuntimeError(f"the training ended before the split healed: see {home}")
        fleet.wait_for_step(THROTTLE_STEP)
        run_tool(f"tc -n {bed.names[victim]} qdisc replace dev eth0 root {THROTTLE}")
        fleet.wait_until(lambda: min(fleet.steps()) >= student.STEPS)
        fleet.halt(victim, signal.SIGKILL)
        died_at = time.time()
        fleet.wait_until(lambda: None not in fleet.exit_codes())
        fleet.note("all have ended")
        command_s = fleet.elapsed_s()
    files = [fleet.folders[me] / student.SAVED for me in fleet.awake]
    files = [each for each in files if each.exists()]
    if not files:
        raise RuntimeError(f"survivors have saved no model: see {home}")
    models = [torch.load(each) for each in files]
    traces = home.glob("host-*/run/workers/*/trace.jsonl")
    return Outcome(
        loss=max(_held_out_loss(each, seed) for each in models),
        survivors=len(fleet.awake),
        saved=len(files),
        different_models=len({_as_bytes(each) for each in models}),
        healed_at_step=healed_at_step,
        death_to_save_s=min(each.stat().st_mtime for each in files) - died_at,
        has_merged_again=any("merging without" in each.read_text() for each in traces),
        command_s=command_s,
    )


def _held_out_loss(state: dict[str, torch.Tensor], seed: int) -> float:
    model = student.make_model()
    model.load_state_dict(state)
    return student.test(model, student.make_data(seed)[1])


def _as_bytes(state: dict[str, torch.Tensor]) -> bytes:
    return b"".join(tensor.numpy().tobytes() for tensor in state.values())
