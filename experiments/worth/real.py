"""Train with real processes on emulated hosts: `python real.py SETTINGS`, with JSON. Needs root.

Each host sends at most `mbps`, to all others together, and round trips take 80 ms. Sockets and
encryption are real. `train.py` describes the other settings.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from decent.dev.testbed import Testbed, hosts
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from decent.topology import Link, family

SCRIPT = Path(__file__).with_name("train.py")


def run_real(settings: dict[str, Any]) -> dict[str, float]:
    """Return the measures of worker 0. With `absent`, so many of the `workers` never start. With
    `killed`, so many die halfway."""
    workers = settings["workers"]
    command = [sys.executable, "-m", "decent", "worker", "--place", "{me}", "-n", str(workers)]
    command += ["--rendezvous", "{first}:29400", "-o", "{me}"]
    command += [word for each in settings.get("set", []) for word in ("--set", each)]
    command += [str(SCRIPT), json.dumps(settings)]
    bits_per_s = round(1e6 * settings["mbps"])
    burst = max(3000, bits_per_s // 8 // 100)
    with TemporaryDirectory() as home, Testbed(family("complete", workers), Link(0.04)) as bed:
        for host in bed.names:
            limit = f"tbf rate {bits_per_s}bit burst {burst} latency 500ms"
            hosts.run_tool(f"ip netns exec {host} tc qdisc add dev eth0 root {limit}")
        log = Path(home) / "log.txt"
        with log.open("w") as output:
            processes = []
            for me in range(workers - settings.get("absent", 0)):
                own = {"OMP_NUM_THREADS": "1", "DECENT_TOKEN": "worth", "WORTH_WORKER": str(me)}
                own["HF_HUB_OFFLINE"] = "1"  # the hosts reach only each other
                options = {"cwd": home, "stdout": output, "stderr": output, "env": os.environ | own}
                processes.append(bed.start(me, command, **options))
            codes = [each.wait() for each in processes]
        if any(codes[: workers - settings.get("killed", 0)]):
            raise RuntimeError(log.read_text()[-3000:])
        result = read_json(RunFolder(Path(home) / "0").worker(0).result)
        files = len([*(Path(home) / "0").rglob("*.safetensors")])
    measures = result["merged"]
    seconds = measures["train_s"] + measures["merge_s"]
    return measures | {
        "rounds_per_minute": 60 * result["stats"]["means"] / seconds,
        "sent_mb": result["stats"]["bytes_sent"] / 1e6,
        "proposals": result["stats"]["proposals"],
        "merged_workers": len(result["merged_among"]),
        "model_files": files,
    }


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    if given["problem"] == "gpt2":
        from train import Gpt2

        Gpt2()  # downloads it
    print(json.dumps(run_real(given), indent=1))
