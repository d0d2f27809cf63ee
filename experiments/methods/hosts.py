"""Fine-tune with an unchanged Trainer script: alone, and on four emulated hosts. This needs root.

    python experiments/methods/hosts.py            about 11 minutes; writes hosts.json
    python experiments/methods/hosts.py --trial    a few steps, to see that it works

Each host is a network namespace with a limited uplink and a folder of its own. All share the cores
of this machine, and no step sleeps. So the times show what the methods cost, and not what four
machines would gain.
"""

import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory

import click
import torch
from huggingface_hub import snapshot_download
from transformers import AutoModelForCausalLM
from transformers.utils.logging import disable_progress_bar

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import uplinks
from methods import trainer_script
from uplinks import Uplink

from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from decent.observe.traces import read_events
from experiments.tools.reproduce.provenance import describe_commit
from experiments.tools.testbed.hosts import run_tool

SCRIPT = Path(trainer_script.__file__)
STORED = SCRIPT.with_name("hosts.json")
HOSTS = 4
STEPS, TRIAL_STEPS = 64, 12
POLL_S = 0.5
START_S, STEP_S = 300, 10
"""A run fails after the first time, plus the second for each step."""
RUNS = {
    "alone": "the script alone",
    "default": "the default",
    "gossip": "gossip",
    "killed": "gossip, one host killed halfway",
}


@dataclass(frozen=True)
class Result:
    """A row of the table. The times of training are those of the first host."""

    loss: float
    command_s: float
    training_s: float
    """of `trainer.train()`, which also waits for the other hosts to start, and for the merge"""
    step_s: float
    merge_s: float = 0.0
    """from the last step to the merged model"""
    sent_bytes: Sequence[int] = ()
    """by each host, with all headers"""
    exchanges_per_step: float = 0.0
    """of a survivor: each is with one neighbour in gossip, and with all peers in the default"""
    same_model_on: Sequence[int] = ()


@dataclass(frozen=True)
class Job:
    """The script with its `steps`, on hosts that send at most `mbps`. Runs are kept in `home`."""

    steps: int
    mbps: float
    home: Path

    def alone(self) -> Result:
        """Run the script with Python, on all cores."""
        folder = self._make_folder("alone")
        start_s = time.monotonic()
        with (folder / "output.txt").open("w") as log:
            command = [sys.executable, SCRIPT.name, str(self.steps)]
            options = {"cwd": folder, "env": _environment(), "stdout": log, "stderr": log}
            process = subprocess.Popen(command, text=True, **options)
        self._wait({folder: process}, start_s)
        command_s = time.monotonic() - start_s
        training_s = _training_s(folder)
        loss = held_out_loss(folder / "tuned")
        return Result(loss, command_s, training_s, step_s=training_s / self.steps)

    def on_hosts(self, name: str) -> Result:
        """Make the run with this `name`. Fail unless all surviving hosts save the same model."""
        folders = [self._make_folder(f"{name}/host-{me}") for me in range(HOSTS)]
        command = [sys.executable, "-m", "decent", "worker", "--place", "{me}", "-n", "{n}"]
        command += ["--rendezvous", f"{{first}}:{uplinks.RENDEZVOUS_PORT}"]
        command += ["--name", "host-{me}", "-o", "run"]
        command += ["--averaging", "all" if name == "default" else "gossip"]
        command += [SCRIPT.name, str(self.steps)]
        environment = _environment() | {"OMP_NUM_THREADS": "1"}
        with uplinks.emulate(HOSTS, Uplink(self.mbps)) as bed:
            start_s = time.monotonic()
            living = {}
            for me, folder in enumerate(folders):
                with (folder / "output.txt").open("w") as log:
                    options = {"cwd": folder, "env": environment, "stdout": log, "stderr": log}
                    living[folder] = bed.start(me, command, **options)
            if name == "killed":
                self._wait(living, start_s, until_step=self.steps // 2)
                run_tool(f"ip -n {bed.names[-1]} link set eth0 down")  # as in a loss of power
                os.killpg(living.pop(folders[-1]).pid, signal.SIGKILL)
            self._wait(living, start_s, code=1 if name == "killed" else 0)  # for the lost host
            command_s = time.monotonic() - start_s
            sent = [uplinks.sent_bytes(host) for host in bed.names]
        if len({(folder / "tuned/model.safetensors").read_bytes() for folder in living}) > 1:
            raise click.ClickException(f"{RUNS[name]}: the hosts have saved different models")
        survivors = [*range(len(living))]
        if read_json(RunFolder(folders[0] / "run").summary)["merged_among"] != survivors:
            raise click.ClickException(f"{RUNS[name]}: the merge has left out a surviving host")
        events = [*read_events(folders[0] / "run", 0)]
        steps_s = [each.s for each in events if each.event == "gradient"]
        merged_s = next(each.s for each in events if each.event == "merge")
        return Result(
            loss=held_out_loss(folders[0] / "tuned"),
            command_s=command_s,
            training_s=_training_s(folders[0]),
            step_s=(steps_s[-1] - steps_s[0]) / (self.steps - 1),
            merge_s=merged_s - steps_s[-1],
            sent_bytes=sent,
            exchanges_per_step=mean(_exchanges_per_step(folders[me], me) for me in survivors),
            same_model_on=survivors,
        )

    def _make_folder(self, name: str) -> Path:
        folder = self.home / name
        folder.mkdir(parents=True)
        shutil.copy(SCRIPT, folder)
        return folder

    def _wait(
        self,
        processes: dict[Path, subprocess.Popen[str]],
        start_s: float,
        code: int = 0,
        until_step: int = 0,
    ) -> None:
        """Wait until the processes in these folders exit with `code`, or the last is at a step."""
        while time.monotonic() < start_s + START_S + STEP_S * self.steps:
            codes = {process.poll() for process in processes.values()}
            if codes - {None, code}:
                break
            if codes == {code} or 0 < until_step <= _steps_done([*processes][-1], HOSTS - 1):
                return
            time.sleep(POLL_S)
        ends = [f"{each}:\n{(each / 'output.txt').read_text()[-1500:]}" for each in processes]
        for process in processes.values():
            process.kill()
        raise click.ClickException("\n".join(["a run has failed or taken too long", *ends]))


def _environment() -> dict[str, str]:
    return os.environ | {
        "HF_HUB_OFFLINE": "1",
        "DECENT_NO_DISCOVERY": "1",
        "DECENT_TOKEN": secrets.token_hex(16),
    }


def _steps_done(folder: Path, me: int) -> int:
    return sum(event.event == "gradient" for event in read_events(folder / "run", me))


def _training_s(folder: Path) -> float:
    """Return the time of `trainer.train()`."""
    state = json.loads((folder / "tuned/trainer_state.json").read_text())
    return state["log_history"][-1]["train_runtime"]


def _exchanges_per_step(folder: Path, me: int) -> float:
    worker = read_json(RunFolder(folder / "run").summary)["workers"][me]
    return (worker["exchanges"]["completed"] + worker["exchanges"]["means"]) / worker["steps"]


@torch.no_grad()
def held_out_loss(saved: Path | str) -> float:
    """Return the loss of the model with this folder or name."""
    model = AutoModelForCausalLM.from_pretrained(saved).float()
    batches = trainer_script.read_text()[1].split(trainer_script.BATCH_SIZE)
    return mean(model(rows, labels=rows).loss.item() for rows in batches)


def table(results: dict[str, Result], job: Job, parameters: int) -> str:
    """Return the results in Markdown."""
    lines = [
        "| run | held-out loss | command | training | a step | merge | MB sent by each host "
        "| uplink, bits per parameter and step | exchanges per step | same model on |",
        "|---|" + "--:|" * 9,
    ]
    for name, each in results.items():
        cells = [RUNS[name], f"{each.loss:.3f}", f"{each.command_s:.0f} s"]
        cells += [f"{each.training_s:.0f} s", f"{each.step_s:.2f} s"]
        if each.sent_bytes:
            cells.append(f"{each.merge_s:.1f} s")
            cells.append(", ".join(f"{sent / 1e6:.0f}" for sent in each.sent_bytes))
            cells.append(f"{1e6 * job.mbps * each.step_s / parameters:.1f}")
            cells.append(f"{each.exchanges_per_step:.2f}")
            cells.append(f"{len(each.same_model_on)} hosts")
        else:
            cells += ["–"] * 5
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


@click.command(help=__doc__.partition("\n")[0])
@click.option("--trial", is_flag=True, help=f"Make {TRIAL_STEPS} steps, and store nothing.")
@click.option("--run", "names", type=click.Choice(RUNS), multiple=True, help="Make only these.")
@click.option("--mbps", default=12.0, show_default=True, help="The uplink of each host, in Mbit/s.")
@click.option("--logs", type=click.Path(path_type=Path), help="Keep the runs in this new folder.")
def main(trial: bool, names: Sequence[str], mbps: float, logs: Path | None) -> None:
    disable_progress_bar()
    snapshot_download(trainer_script.MODEL, allow_patterns=["*.json", "*.safetensors"])
    parameters = AutoModelForCausalLM.from_pretrained(trainer_script.MODEL).num_parameters()
    commit = describe_commit()
    results = {}
    with TemporaryDirectory() as temporary:
        job = Job(TRIAL_STEPS if trial else STEPS, mbps, logs or Path(temporary))
        for name in names or RUNS:
            click.echo(f"{RUNS[name]} …", err=True)
            results[name] = job.alone() if name == "alone" else job.on_hosts(name)
    before = held_out_loss(trainer_script.MODEL)
    cores = len(os.sched_getaffinity(0))
    click.echo(
        f"{trainer_script.MODEL} ({parameters / 1e6:.1f} million parameters, held-out loss "
        f"{before:.3f}) makes {job.steps} steps. {HOSTS} hosts with uplinks of {mbps:g} Mbit/s "
        f"share {cores} cores, which the script alone has for itself.\n"
    )
    click.echo(table(results, job, parameters))
    if not trial and results.keys() == RUNS.keys():
        stored = {
            "commit": commit,
            "model": trainer_script.MODEL,
            "parameters": parameters,
            "loss_before": before,
            "steps": job.steps,
            "mbps": mbps,
            "cores": cores,
            "runs": {name: asdict(each) for name, each in results.items()},
        }
        STORED.write_text(json.dumps(stored, indent=2) + "\n")


if __name__ == "__main__":
    main()
