"""Four real processes run an unchanged script whose steps sleep.

    python experiments/methods/processes.py wait      loss and time, with and without the wait
    python experiments/methods/processes.py shared    the bytes on one slow link for all; needs root
    python experiments/methods/processes.py uplinks   the same with a slow uplink for each

Each part stores its rows in results/, and replaces its table in the README.
"""

import json
import os
import re
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import click

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

import uplinks  # noqa: E402
from stored_tables import Row, store_rows  # noqa: E402
from uplinks import Uplink  # noqa: E402

from decent.config.averaging import DEFAULTS  # noqa: E402
from decent.files.run_folder import RunFolder  # noqa: E402
from decent.files.writing import read_json  # noqa: E402
from experiments.tools.testbed.hosts import run_tool  # noqa: E402

SCRIPT = str(HERE / "gpt_script.py")
DECENT = sys.executable, "-m", "decent"
WORKERS = 4
SEEDS = 1, 2, 3
LINKS_MBPS = 2, 20
LIMIT_S = 600


def script(width: int, steps: int, seed: int, part_s: float) -> list[str]:
    return [SCRIPT, *map(str, (width, 2, steps, 0.006, seed, WORKERS * part_s))]


def _launch(averaging: str, *settings: str) -> list[str]:
    options = [f"--set={each}" for each in ("runtime.shared_memory=false", *settings)]
    return [*DECENT, "launch", "-n", str(WORKERS), "--averaging", averaging, *options]


def _loss_in(output: str) -> float:
    return json.loads(re.findall(r"RESULT (\{.*\})", output)[0])["loss"]


def compare_waits(home: Path, steps: int = 200, part_s: float = 0.3) -> Iterator[Row]:
    """Yield a row for the script alone, and for each method with and without the wait."""
    alone = [[sys.executable, *script(80, steps, seed, 0)] for seed in SEEDS]
    losses = [_loss_in(subprocess.check_output(each, text=True)) for each in alone]
    yield {"method": "alone", "wait": "", "losses": _listed(losses), "mean": fmean(losses)}
    for averaging in ("all", "gossip"):
        runs: dict[str, list[tuple[float, float, float]]] = {"0": [], "0.15": []}
        for seed, wait in product(SEEDS, runs):
            out = RunFolder(home / f"{averaging}-{wait}-{seed}")
            command = [*_launch(averaging, f"exchange.wait={wait}"), "-o", str(out.summary.parent)]
            began_s = time.monotonic()
            output = subprocess.check_output(
                [*command, *script(80, steps, seed, part_s)], text=True
            )
            took_s = time.monotonic() - began_s
            output += next(iter(out.existing_workers())).log.read_text()
            prompt = read_json(out.summary)["account"].get("waits", {}).get("steps", 0.0)
            runs[wait].append((_loss_in(output), took_s, prompt))
        for wait, results in runs.items():
            losses, times_s, prompts = map(list, zip(*results, strict=True))
            yield {
                "method": averaging,
                "wait": wait,
                "losses": _listed(losses),
                "mean": fmean(losses),
                "relative time of the command": round(
                    sum(times_s) / sum(each[1] for each in runs["0"]), 2
                ),
                "steps that waited, %": round(100 * fmean(prompts)),
            }


def _listed(losses: list[float]) -> str:
    return ", ".join(f"{each:.3f}" for each in losses)


def count_bytes(averaging: str, mbps: int, is_shared: bool, home: Path) -> tuple[float, int]:
    """Return the kernel's count of bytes divided by the payloads, and the repeated chunks."""
    environment = os.environ | {"DECENT_TOKEN": secrets.token_hex(16), "OMP_NUM_THREADS": "1"}
    uplink_bps = mbps * 10**6 // (WORKERS if is_shared else 1)
    values = uplink_bps // (WORKERS - 1)  # so that one bit for each peer and step fills the link
    with uplinks.emulate(WORKERS, Uplink(mbps)) as bed:
        hosts = bed.names[:1] if is_shared else bed.names
        if is_shared:
            run_tool(f"ip -n {hosts[0]} link set lo mtu 1500")
            bucket = f"tbf rate {mbps}mbit burst 16k latency 200ms"
            run_tool(f"tc -n {hosts[0]} qdisc add dev lo root {bucket}")
            command = _launch(averaging, "runtime.host={address}")
        else:
            command = [*DECENT, "worker", "--place", "{me}", "-n", "{n}", "--averaging", averaging]
            command += ["--rendezvous", f"{{first}}:{uplinks.RENDEZVOUS_PORT}"]
        command += ["-o", str(home / "{me}"), str(HERE / "wide_script.py"), str(values)]
        options = {"env": environment, "stdout": subprocess.DEVNULL}
        processes = [bed.start(me, command, **options) for me in range(len(hosts))]
        if any(each.wait(LIMIT_S) for each in processes):
            raise click.ClickException(f"{averaging} has failed at {mbps} Mbit/s")
        counted = sum(_queued_bytes(host, "lo" if is_shared else "eth0") for host in hosts)
    workers = [
        read_json(RunFolder(home / str(0 if is_shared else me)).summary)["workers"][me]
        for me in range(WORKERS)
    ]
    payloads = sum(each["bytes"]["sent"] for each in workers)
    return counted / payloads, sum(each["exchanges"]["repeated"] for each in workers)


def _queued_bytes(host: str, device: str) -> int:
    return json.loads(run_tool(f"tc -n {host} -s -j qdisc show dev {device}"))[0]["bytes"]


def compare_bytes(link: str, home: Path) -> Iterator[Row]:
    for averaging in DEFAULTS:
        row: Row = {"method": averaging}
        repeated = 0
        for mbps in LINKS_MBPS:
            folder = home / f"{averaging}-{mbps}-{link}"
            ratio, chunks = count_bytes(averaging, mbps, link == "shared", folder)
            row[f"{mbps} Mbit/s"] = f"{ratio:.2f}"
            repeated += chunks
        yield row | {"repeated chunks": repeated}


@click.command(help=__doc__.partition("\n")[0])
@click.argument("part", type=click.Choice(["wait", "shared", "uplinks"]))
def main(part: str) -> None:
    with TemporaryDirectory() as home:
        rows = compare_waits(Path(home)) if part == "wait" else compare_bytes(part, Path(home))
        store_rows(HERE, part, rows)


if __name__ == "__main__":
    main()
