"""Tune a whole pretrained encoder on four emulated hosts with uplinks of 0.03 bits. Needs root.

    python experiments/methods/slow_hosts.py      about 25 minutes

The script is unchanged, and its steps sleep. It runs alone, with gossip of the release 0.8.0, and
with gossip of this commit. The rows replace the table in the README.

`exchange.bandwidth` limits the payloads. A limit in the kernel would not scale: heartbeats and
statuses would take half of so thin a link, and next to nothing of a real one.
"""

import json
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory

import click

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

import uplinks  # noqa: E402
from methods.encoder_script import BATCH  # noqa: E402
from stored_tables import Row, store_rows  # noqa: E402
from uplinks import Uplink  # noqa: E402

SCRIPT = HERE / "encoder_script.py"
PROJECT = HERE.parents[1]
RELEASE = "9c0dae53"
HOSTS, STEPS, STEP_S = 4, 100, 2.5
VALUES, BITS = 22.7e6, 0.03
SAMPLE_S = STEP_S * HOSTS / BATCH
LONGEST_S = 1800


def alone(steps: int, folder: Path) -> Row:
    """Run the script without its pauses. The row has the time that it would take with them."""
    subprocess.run([sys.executable, SCRIPT, str(steps), "0"], cwd=folder, check=True)
    loss = json.loads((folder / "result.json").read_text())["loss"]
    return {"run": f"alone, {steps} steps", "loss": loss, "steps, s": steps * BATCH * SAMPLE_S}


def on_hosts(name: str, source: Path, home: Path) -> Row:
    """Run the decent in the folder `source`. The row has the worst loss of the hosts."""
    folders = [home / f"host-{me}" for me in range(HOSTS)]
    command = [sys.executable, "-m", "decent", "worker", "--place", "{me}", "-n", "{n}"]
    command += ["--rendezvous", f"{{first}}:{uplinks.RENDEZVOUS_PORT}", "--averaging", "gossip"]
    command += ["--set", f"exchange.bandwidth={BITS * VALUES / STEP_S / 1e3:.0f}kbit"]
    command += ["-o", "run", str(SCRIPT), str(STEPS), str(SAMPLE_S)]
    environment = os.environ | {
        "PYTHONPATH": str(source),
        "OMP_NUM_THREADS": "1",
        "HF_HUB_OFFLINE": "1",
        "DECENT_NO_DISCOVERY": "1",
        "DECENT_TOKEN": secrets.token_hex(16),
    }
    with uplinks.emulate(HOSTS, Uplink(1000)) as bed:
        start_s = time.monotonic()
        processes = []
        for me, folder in enumerate(folders):
            folder.mkdir(parents=True)
            with (folder / "output.txt").open("w") as log:
                options = {"cwd": folder, "env": environment, "stdout": log, "stderr": log}
                processes.append(bed.start(me, command, **options))
        codes = [each.wait(LONGEST_S) for each in processes]
        command_s = time.monotonic() - start_s
        sent = mean(map(uplinks.sent_bytes, bed.names))
    if any(codes):
        raise click.ClickException(f"{name} has failed:\n{(folders[0] / 'output.txt').read_text()}")
    models = {(each / "tuned/model.safetensors").read_bytes() for each in folders}
    results = [json.loads((each / "result.json").read_text()) for each in folders]
    return {
        "run": name,
        "loss": max(each["loss"] for each in results),
        "steps, s": round(results[0]["steps_s"]),
        "end, s": round(results[0]["end_s"]),
        "command, s": round(command_s),
        "MB sent by a host": sent / 1e6,
        "saved models": len(models),
    }


def measure(home: Path) -> Iterator[Row]:
    release = home / RELEASE
    subprocess.run(["git", "clone", "-q", "--no-checkout", PROJECT, release], check=True)
    subprocess.run(["git", "checkout", "-q", RELEASE], cwd=release, check=True)
    for steps in STEPS, 3 * STEPS // 4, STEPS // 2:
        yield alone(steps, home)
    yield on_hosts("gossip", PROJECT, home / "now")
    yield on_hosts("gossip of 0.8.0", release, home / "before")


@click.command(help=__doc__.partition("\n")[0])
@click.option("--logs", type=click.Path(path_type=Path), help="Keep the runs in this new folder.")
def main(logs: Path | None) -> None:
    with TemporaryDirectory() as temporary:
        store_rows(HERE, "encoder", measure((logs or Path(temporary)).resolve()))


if __name__ == "__main__":
    main()
