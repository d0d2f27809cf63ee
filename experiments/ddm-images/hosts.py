"""Run `decent experts run --hosts` on four emulated hosts, and count their bytes. This needs root.

    python experiments/ddm-images/hosts.py
    python experiments/ddm-images/hosts.py --slow    with slow links, and with a firewall

Each host is a network namespace with an ssh server and a home folder of its own, and lacks the
data. The command runs in a fifth. In the second run, one host loses power in each phase.
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import chdir, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import click
import numpy as np
from sklearn.datasets import load_digits

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

import uplinks  # noqa: E402
from stored_tables import Row, print_rows  # noqa: E402
from uplinks import Uplink  # noqa: E402

from decent.experts.training.evaluation import evaluate  # noqa: E402
from experiments.tools.testbed import Testbed  # noqa: E402
from experiments.tools.testbed.hosts import run_tool  # noqa: E402

HOSTS = "abcd"
SETTINGS = """
data = { source = "digits.npz", latent = "none", conditional = true, options.range = [0, 16] }
partition.experts = 5
common.steps = 3000
expert.steps = 2000
router.steps = 300
sampling.preview_every = 0
"""
SLOW_SETTINGS = "common.steps=300", "partition.experts=3", "expert.steps=8000"
SLOW_MBPS = 0.28
PORT = 29_400
CHECKPOINT = "workers/0/checkpoints/*.pt.xxh3"


def start_servers(bed: Testbed, folder: Path) -> None:
    """Start each host's ssh server, and write the client's configuration to `folder`."""
    Path("/run/sshd").mkdir(exist_ok=True)
    subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", folder / "key"], check=True)
    client = [f"IdentityFile {folder}/key", f"UserKnownHostsFile {folder}/known"]
    client += ["StrictHostKeyChecking no", "LogLevel ERROR"]
    for me, name in enumerate(HOSTS):
        (folder / name).mkdir()
        (folder / name / "server").write_text(
            f"HostKey {folder}/key\nAuthorizedKeysFile {folder}/key.pub\nStrictModes no\n"
            f"PidFile none\nSetEnv HOME={folder / name} OMP_NUM_THREADS=1\n"
        )
        bed.start(me, ["/usr/sbin/sshd", "-D", "-f", str(folder / name / "server")])
        client += [f"Host {name}", f"HostName {bed.addresses[me]}"]
    (folder / "client").write_text("\n".join(client))


def start_counting(bed: Testbed) -> None:
    launcher = bed.addresses[-1]
    rules = [
        "add table ip traffic",
        "add counter ip traffic peers",
        "add chain ip traffic arrivals { type filter hook input priority 0; }",
        f"add rule ip traffic arrivals iifname eth0 ip saddr != {launcher} counter name peers",
    ]
    for name in bed.names[:-1]:
        run_tool(f"ip netns exec {name} nft -f -", rules)


def bytes_between_hosts(bed: Testbed) -> int:
    lists = [run_tool(f"ip netns exec {name} nft -j list counters") for name in bed.names[:-1]]
    return sum(json.loads(each)["nftables"][-1]["counter"]["bytes"] for each in lists)


def switch_off(bed: Testbed, host: str) -> None:
    namespace = bed.names[HOSTS.index(host)]
    run_tool(f"ip -n {namespace} link set eth0 down")
    for pid in run_tool(f"ip netns pids {namespace}").split():
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


def start_command(bed: Testbed, folder: Path, *words: str) -> subprocess.Popen[str]:
    digits = load_digits()
    np.savez(folder / "digits.npz", x=digits.images[:, None], labels=digits.target)
    (folder / "job.toml").write_text(SETTINGS)
    command = [sys.executable, "-m", "decent", "experts", "run", "job.toml", "-o", "ensemble"]
    environment = os.environ | {"DECENT_SSH": f"ssh -F {folder}/client"}
    with (folder / "log").open("w") as log:
        options = {"cwd": folder, "env": environment, "stdout": log, "stderr": log}
        return bed.start(len(HOSTS), [*command, *words, "--hosts", ",".join(HOSTS)], **options)


def wait_during(process: subprocess.Popen[str], log: Path, happened: Callable[[], object]) -> None:
    while not happened():
        if process.poll() is not None:
            raise click.ClickException(f"the command has ended early:\n{log.read_text()}")
        time.sleep(0.1)


def run_job(bed: Testbed, folder: Path, loses_hosts: bool) -> Row:
    log = folder / "log"
    start_servers(bed, folder)
    start_counting(bed)
    begun_s = time.monotonic()
    process = start_command(bed, folder)

    wait_until = partial(wait_during, process, log)
    if loses_hosts:
        wait_until(lambda: any(folder.glob(f"a/.decent/experts/*/common-*/{CHECKPOINT}")))
        switch_off(bed, "a")
    wait_until(lambda: "trains expert_0" in log.read_text())
    in_common = bytes_between_hosts(bed)
    if loses_hosts:
        wait_until(lambda: any(folder.glob(f"ensemble/training/expert_0/{CHECKPOINT}")))
        switch_off(bed, re.findall(r"(\w) trains expert_0", log.read_text())[0])
    if process.wait():
        raise click.ClickException(f"the command has failed:\n{log.read_text()}")
    seconds = round(time.monotonic() - begun_s)
    click.echo(log.read_text(), err=True)
    with chdir(folder):
        [scores] = evaluate(Path("ensemble"), ["nucleus:0.9"])["rows"]
    return {
        "lost hosts": log.read_text().count("is left out"),
        "loss": scores["mean"],
        "whole command, s": seconds,
        "MB between hosts, common model": round(in_common / 1e6),
        "bytes between hosts, experts": bytes_between_hosts(bed) - in_common,
    }


def measure(loses_hosts: bool) -> Row:
    with TemporaryDirectory() as folder, uplinks.emulate(len(HOSTS) + 1, Uplink(1000)) as bed:
        return run_job(bed, Path(folder), loses_hosts)


def run_on_slow_links(bed: Testbed, folder: Path) -> Row:
    """Fail at a firewall, then use its open port, and lose the host of an expert."""
    log = folder / "log"
    start_servers(bed, folder)
    rules = [
        "add table ip firewall",
        "add chain ip firewall arrivals { type filter hook input priority 0; }",
        f"add rule ip firewall arrivals iifname eth0 tcp dport {PORT + 1}-29999 drop",
    ]
    run_tool(f"ip netns exec {bed.names[0]} nft -f -", rules)
    words = [word for each in SLOW_SETTINGS for word in ("--set", each)]
    code = start_command(bed, folder, *words).wait()
    refusal = " ".join(log.read_text().partition("error: ")[2].split())

    process = start_command(bed, folder, *words, "--rendezvous", f"{bed.addresses[0]}:{PORT}")
    arrived = partial(folder.glob, f"ensemble/training/expert_0/{CHECKPOINT}")
    wait_during(process, log, lambda: any(arrived()))
    host = re.findall(r"(\w) trains expert_0", log.read_text())[0]
    switch_off(bed, host)
    theirs = sorted(
        folder.glob(f"{host}/.decent/experts/*/ensemble/training/expert_0/{CHECKPOINT}")
    )
    interval_s = theirs[-1].stat().st_mtime - theirs[-2].stat().st_mtime
    checkpoint = max(arrived()).with_suffix("")
    copy_s = 8e-6 * checkpoint.stat().st_size / SLOW_MBPS
    if process.wait():
        raise click.ClickException(f"the command has failed:\n{log.read_text()}")
    click.echo(f"{refusal}\n{log.read_text()}", err=True)
    with chdir(folder):
        [scores] = evaluate(Path("ensemble"), ["nucleus:0.9"])["rows"]
    return {
        "firewall is named": code == 1 and "--rendezvous" in refusal,
        "intervals for a copy": round(copy_s / interval_s, 1),
        "continued from a checkpoint": "continues expert_0" in log.read_text(),
        "fragments left": len([*folder.glob("ensemble/**/*.arriving")]),
        "loss": scores["mean"],
    }


@click.command(help=__doc__.partition("\n")[0])
@click.option("--slow", is_flag=True, help="Use slow links and a firewall.")
def main(slow: bool) -> None:
    if not slow:
        print_rows(map(measure, (False, True)))
        return
    with TemporaryDirectory() as folder, uplinks.emulate(len(HOSTS) + 1, Uplink(SLOW_MBPS)) as bed:
        print_rows([run_on_slow_links(bed, Path(folder))])


if __name__ == "__main__":
    main()
