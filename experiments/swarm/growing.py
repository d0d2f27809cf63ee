"""An unchanged Trainer script begins on two emulated hosts, grows to eight, and loses three."""

import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import uplinks
from huggingface_hub import snapshot_download
from methods import trainer_script
from methods.hosts import held_out_loss
from uplinks import Uplink

from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from experiments.tools.testbed.hosts import run_tool

HOSTS = 8
SLOW = 4
"""the host that takes four times as long for a sample"""
SAMPLE_S = 0.2
SCRIPT = Path(__file__).with_name("trainer.py")
DEATHS = {0: 0.6, 3: 0.7, 6: 0.8}
"""host → the share of the steps after which it dies"""
ONE_THREAD = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
MBPS = 200.0
LONGEST_STEP_S = 20.0


def grow_and_shrink(steps: int, home: Path) -> list[dict[str, Any]]:
    """Return a row for the script alone, and one for the hosts."""
    snapshot_download(trainer_script.MODEL, allow_patterns=["*.json", "*.safetensors"])
    began_s = time.monotonic()
    folders = _run_hosts(steps, home)
    command_s = time.monotonic() - began_s
    account = read_json(RunFolder(folders[0] / "run").summary)["account"]
    counts = [count for _, _, count in account["members"]]
    _copy_script(home)
    began_s = time.monotonic()
    subprocess.run(
        [sys.executable, SCRIPT.name, str(steps)],
        cwd=home,
        env=os.environ | ONE_THREAD,
        check=True,
        capture_output=True,
    )
    alone_s = time.monotonic() - began_s + steps * 2 * trainer_script.BATCH_SIZE * SAMPLE_S
    return [
        {"run": "untrained", "held-out loss": held_out_loss(trainer_script.MODEL)},
        {
            "run": "the script alone",
            "held-out loss": held_out_loss(home / "tuned"),
            "command, s": round(alone_s),
        },
        {
            "run": f"{counts[0]} hosts, then {max(counts)}, then {len(folders)}",
            "held-out loss": held_out_loss(folders[0] / "tuned"),
            "command, s": round(command_s),
            "samples left out, %": 100 * account["samples_left_out"]["share"],
            "different saved models": len(
                {(each / "tuned/model.safetensors").read_bytes() for each in folders}
            ),
        },
    ]


def _run_hosts(steps: int, home: Path) -> list[Path]:
    """Give every host the same command, and return the folders of the survivors."""
    folders = [home / f"host-{me}" for me in range(HOSTS)]
    command = [sys.executable, "-m", "decent", "worker", "-n", "2", "--averaging", "gossip"]
    command += ["--rendezvous", f"{{first}}:{uplinks.RENDEZVOUS_PORT}", "--name", "host-{me}"]
    command += ["-o", "run", SCRIPT.name, str(steps)]
    environment = os.environ | ONE_THREAD | {"DECENT_TOKEN": secrets.token_hex(16)}
    started: dict[int, subprocess.Popen[str]] = {}
    dead: set[int] = set()
    until_s = time.monotonic() + LONGEST_STEP_S * steps
    with uplinks.emulate(HOSTS, Uplink(MBPS)) as bed:
        while not started or any(each.poll() is None for each in started.values()):
            step = _status(folders[1]).get("step", 0)
            for me in range(len(started), HOSTS if step > 2 else 2):
                _copy_script(folders[me])
                environment["SAMPLE_S"] = str(4 * SAMPLE_S if me == SLOW else SAMPLE_S)
                with (folders[me] / "output.txt").open("w") as log:
                    started[me] = bed.start(
                        me, command, cwd=folders[me], env=environment, stdout=log, stderr=log
                    )
            for me in {me for me, share in DEATHS.items() if step >= share * steps} - dead:
                dead.add(me)
                run_tool(f"ip -n {bed.names[me]} link set eth0 down")  # as in a loss of power
                os.killpg(started[me].pid, signal.SIGKILL)
            failed = [me for me, each in started.items() if each.poll() and me not in dead]
            if failed or time.monotonic() > until_s:
                raise RuntimeError(f"hosts {failed} have failed, or the run hangs: see {home}")
            time.sleep(0.5)
    return [folder for me, folder in enumerate(folders) if me not in dead]


def _copy_script(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    shutil.copy(SCRIPT, folder)
    shutil.copy(trainer_script.__file__, folder)


def _status(folder: Path) -> dict[str, Any]:
    with suppress(FileNotFoundError):
        return json.loads(RunFolder(folder / "run").status.read_text())["workers"][0]
    return {}
