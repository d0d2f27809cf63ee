"""A run on two emulated hosts outlives all of them.

Each is replaced twice, beginning with the first. Then both die at once, and a new host continues
from a copy of one folder, at another path and address. One more joins it. No host gets a notice.
"""

import json
import re
import shutil
import signal
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import plateau
import student
import torch
import uplinks
from fleet import Fleet, run_script
from huggingface_hub import snapshot_download
from methods import trainer_script
from methods.hosts import held_out_loss
from stored_tables import Row
from uplinks import Uplink

from decent.files.run_folder import RunFolder
from decent.runtime.shared.checkpoint_files import Checkpoints

REPLACED_AT = 0.1, 0.25, 0.4, 0.55
"""the shares of the steps after which the oldest host dies, if the other one trains by then"""
ALL_DIE_AT = 0.7
HOSTS = 2 + len(REPLACED_AT) + 2
FIRST_STEPS = 5
"""after which a newcomer counts as training"""
TUNED = "tuned"
"""the folder in which the Trainer saves"""
MBPS = 200.0
LONGEST_RUN_S = 3600.0
BEST_ELSEWHERE = re.compile(r"The best is (\S+) on the machines")


@dataclass(frozen=True)
class Job:
    """A script with the `files` that it needs, and how to judge the model that it has `saved`."""

    name: str
    files: Sequence[Path]
    steps: int
    """about as many as it makes"""
    sample_s: float
    saved: str
    judge: Callable[[Path, str], Row]
    """describes the result, given a host's folder and output"""


def compare_all(home: Path) -> Iterator[Row]:
    """Yield three rows for each script."""
    snapshot_download(trainer_script.MODEL, allow_patterns=["*.json", "*.safetensors"])
    for job in JOBS:
        yield from compare(job, home / job.files[0].stem)


def compare(job: Job, home: Path) -> list[Row]:
    """Return rows for the script alone, and for hosts without and with faults.

    The runs mostly sleep, so they are made at the same time.
    """
    with ThreadPoolExecutor() as pool:
        runs = {
            "without faults": pool.submit(run_hosts, job, home / "calm", has_faults=False),
            "with faults": pool.submit(run_hosts, job, home / "faults", has_faults=True),
        }
        output = run_script(job.files, home / "alone")
    rows = [{"run": "alone", **job.judge(home / "alone", output)}]
    for name, run in runs.items():
        folder, row = run.result()
        rows.append({"run": name, **job.judge(folder, (folder / "output.txt").read_text()), **row})
    rows[2]["ratio"] = rows[2]["held-out loss"] / rows[1]["held-out loss"]
    return [{"script": job.name, **row} for row in rows]


def run_hosts(job: Job, home: Path, has_faults: bool) -> tuple[Path, Row]:
    """Make one run. Return the folder of the host that has joined last, and the run's figures."""
    arguments = ["--averaging", "gossip", job.files[0].name]
    row: Row = {}
    with uplinks.emulate(HOSTS, Uplink(MBPS)) as bed:
        fleet = Fleet(bed, home, job.files, job.sample_s, LONGEST_RUN_S)
        fleet.start(0, arguments)
        fleet.start(1, arguments)
        if has_faults:
            _replace_hosts(fleet, job, arguments, bed.addresses)
            row["steps made again"] = _continue_from_copy(fleet, job, arguments, bed.addresses)
        fleet.wait_until(lambda: None not in fleet.exit_codes())
        fleet.note("all have ended")
    folders = [fleet.folders[me] for me in sorted(fleet.awake)]
    return folders[-1], {
        "different saved models": len({(each / job.saved).read_bytes() for each in folders}),
        "exit codes": ", ".join(map(str, fleet.exit_codes())),
        "command, s": round(fleet.elapsed_s()),
        **row,
    }


def _replace_hosts(fleet: Fleet, job: Job, arguments: list[str], addresses: Sequence[str]) -> None:
    for oldest, share in enumerate(REPLACED_AT):
        survivor = oldest + 1
        _wait_until_trains(fleet, survivor)
        fleet.wait_for_step(round(share * job.steps))
        fleet.halt(oldest, signal.SIGKILL)
        relays = json.loads(RunFolder(fleet.folders[survivor] / "run").relays.read_text())
        port = dict(relays["places"])[addresses[survivor]]
        fleet.start(survivor + 1, arguments, f"{addresses[survivor]}:{port}")


def _continue_from_copy(
    fleet: Fleet, job: Job, arguments: list[str], addresses: Sequence[str]
) -> int:
    """Kill both hosts, and start two others. Return the number of steps that were lost."""
    older, younger = sorted(fleet.awake)
    _wait_until_trains(fleet, younger)
    fleet.wait_for_step(round(ALL_DIE_AT * job.steps))
    checkpoints = Checkpoints(fleet.folders[older] / "run", fleet.status(older)["worker"], 2)
    fleet.wait_until(lambda: bool(checkpoints.spans()))
    reached = max(fleet.steps())
    fleet.halt(older, signal.SIGKILL)
    fleet.halt(younger, signal.SIGKILL)

    heir = younger + 1
    shutil.copytree(fleet.folders[older], fleet.folders[heir], copy_function=shutil.copyfile)
    RunFolder(fleet.folders[heir] / "run").status.unlink()  # or it would count as the heir's
    rendezvous = f"{addresses[heir]}:{uplinks.RENDEZVOUS_PORT}"
    fleet.start(heir, arguments, rendezvous)
    fleet.start(heir + 1, arguments, rendezvous)
    _wait_until_trains(fleet, heir + 1)
    output = (fleet.folders[heir] / "output.txt").read_text()
    [step] = re.findall(r"the run continues from step (\d+)", output)
    return reached - int(step)


def _wait_until_trains(fleet: Fleet, host: int) -> None:
    def trains() -> bool:
        status = fleet.status(host)
        steps = status.get("own_steps", 0) - status.get("steps_before", 0)
        return steps >= FIRST_STEPS and not status.get("catching_up")

    fleet.wait_until(trains)
    fleet.note(f"host {host} trains")


def _judge_loop(folder: Path, output: str) -> Row:
    def loss(name: str) -> float:
        model = plateau.make_model()
        model.load_state_dict(torch.load(folder / name))
        return student.test(model, student.make_data(seed=0)[1])

    has_best = (folder / plateau.BEST).exists()
    return {
        "held-out loss": loss(plateau.LAST),
        "its best model": loss(plateau.BEST) if has_best else "none",
        "end": "rate " + re.findall(r"rate (\S+)$", output, re.MULTILINE)[-1],
    }


def _judge_trainer(folder: Path, output: str) -> Row:
    """Judge the saved model. If the output names a better one, look for it on all hosts."""
    state = json.loads((folder / TUNED / "trainer_state.json").read_text())
    best = f"loaded, of step {state['best_global_step']}"
    if named := BEST_ELSEWHERE.search(" ".join(output.split())):
        found = sorted(folder.parent.glob(f"host-*/{named[1]}"))
        best = f"names {named[1]}, which no host has"
        if found:
            best = f"names {named[1]}, with {held_out_loss(found[0]):.4g}"
    elif not state["best_model_checkpoint"]:
        best = "none"
    return {
        "held-out loss": held_out_loss(folder / TUNED),
        "its best model": best,
        "end": f"step {state['global_step']}",
    }


JOBS = (
    Job(
        "Trainer",
        [Path(__file__).with_name("stopping.py"), Path(trainer_script.__file__)],
        steps=180,
        sample_s=0.25,
        saved=f"{TUNED}/model.safetensors",
        judge=_judge_trainer,
    ),
    Job(
        "plain loop",
        [Path(plateau.__file__), Path(student.__file__)],
        steps=plateau.EPOCHS * student.EPOCH_STEPS,
        sample_s=0.002,
        saved=plateau.LAST,
        judge=_judge_loop,
    ),
)
