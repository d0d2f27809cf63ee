"""Count the bytes of four real workers behind slow uplinks. This needs root.

    python experiments/methods/processes.py

Their script is unchanged, and its steps sleep. The rows are stored in results/, and replace their
table in the README.
"""

import json
import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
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

DECENT = sys.executable, "-m", "decent"
WORKERS = 4
LINKS_MBPS = 2, 20
LIMIT_S = 600


def count_bytes(averaging: str, mbps: int, home: Path) -> tuple[float, int]:
    """Return the kernel's count of bytes divided by the payloads, and the repeated chunks."""
    environment = os.environ | {"DECENT_TOKEN": secrets.token_hex(16), "OMP_NUM_THREADS": "1"}
    values = mbps * 10**6 // (WORKERS - 1)  # so that one bit for each peer and step fills the link
    with uplinks.emulate(WORKERS, Uplink(mbps)) as bed:
        command = [*DECENT, "worker", "--place", "{me}", "-n", "{n}", "--averaging", averaging]
        command += ["--rendezvous", f"{{first}}:{uplinks.RENDEZVOUS_PORT}"]
        command += ["-o", str(home / "{me}"), str(HERE / "wide_script.py"), str(values)]
        options = {"env": environment, "stdout": subprocess.DEVNULL}
        processes = [bed.start(me, command, **options) for me in range(WORKERS)]
        if any(each.wait(LIMIT_S) for each in processes):
            raise click.ClickException(f"{averaging} has failed at {mbps} Mbit/s")
        counted = sum(map(_queued_bytes, bed.names))
    workers = [read_json(RunFolder(home / str(me)).summary)["workers"][me] for me in range(WORKERS)]
    payloads = sum(each["bytes"]["sent"] for each in workers)
    return counted / payloads, sum(each["exchanges"]["repeated"] for each in workers)


def _queued_bytes(host: str) -> int:
    return json.loads(run_tool(f"tc -n {host} -s -j qdisc show dev eth0"))[0]["bytes"]


def compare_bytes(home: Path) -> Iterator[Row]:
    for averaging in DEFAULTS:
        row: Row = {"method": averaging}
        repeated = 0
        for mbps in LINKS_MBPS:
            folder = home / f"{averaging}-{mbps}"
            ratio, chunks = count_bytes(averaging, mbps, folder)
            row[f"{mbps} Mbit/s"] = f"{ratio:.2f}"
            repeated += chunks
        yield row | {"repeated chunks": repeated}


@click.command(help=__doc__.partition("\n")[0])
def main() -> None:
    with TemporaryDirectory() as home:
        store_rows(HERE, "uplinks", compare_bytes(Path(home)))


if __name__ == "__main__":
    main()
