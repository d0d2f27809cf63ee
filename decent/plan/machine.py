"""Check whether this machine is ready for a run: its software, hardware, limits and network."""

import platform
import shutil
import subprocess
import sys
import warnings
from collections import Counter
from collections.abc import Iterator, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

import torch

from decent import __version__
from decent.config import Config
from decent.errors import ConfigError, InputError, InputWarning, RuntimeFault, TaskError
from decent.files.outputs import check_folder
from decent.launcher import capacity
from decent.launcher.rendezvous import OTHER_MACHINE, own_address, own_address_towards
from decent.model.devices import AUTO, best_device, describe_accelerators, find_devices
from decent.observe.formatting import format_count
from decent.plan.device_trial import PROBE, TrialResult, try_devices
from decent.plan.forecast import forecast
from decent.system import FAST_PATHS, resources, torch_build
from decent.topology import Topology
from decent.transport import configured, curve
from decent.transport.shared import Arena
from decent.transport.zeromq import ZeroMQ

CHECKPOINTS = 3
"""checkpoints of a worker that exist at the same time, with the one being written"""
ANSWER_S = 45.0
"""time limit of the process that reads shared memory"""
READ_MEMORY = """
import sys
from decent.system.memory import machine_id, map_memory
map_memory(machine_id(), *map(int, sys.argv[1:]))
"""


class MachineFinding(NamedTuple):
    """The result of one check of this machine. If it is bad, `remedy` says what to do, and `fails`
    is true if a run would fail."""

    about: str
    found: str
    remedy: str = ""
    fails: bool = False


def check_machine(
    config: Config, topology: Topology, workers: Sequence[int] = (), host: str | None = None
) -> Iterator[MachineFinding]:
    """Check this machine's software, hardware, limits and network; yield each check's result.

    `workers` are those that will run on this machine; by default all. `topology` must have links.
    `host` is an address or a network interface of this machine.
    """
    workers = workers or range(topology.n)
    if max(workers) >= topology.n:
        message = f"there is no worker {max(workers)} in a run of {topology.n}"
        raise ConfigError(message, remedy=f"give numbers from 0 to {topology.n - 1}")
    host = host and own_address(host)
    distributed = len(workers) < topology.n or not configured.on_one_machine(config, topology)
    yield _check_software((config.runtime.encrypt or distributed) and not config.runtime.insecure)
    yield _check_processor(config, len(workers))
    devices = _check_devices(config)
    yield devices
    if not devices.fails and best_device() != "cpu":
        yield _check_averaging(config)
    sizes = {"training_bytes": 0, "gossip_bytes": 0}
    if not config.script.is_set and not devices.fails:
        try:
            with TaskError.about("a few steps of the task"):
                sizes = forecast(config, topology)
        except InputError as error:
            yield MachineFinding("task", str(error), "correct the configuration", True)
    worker_bytes = sizes["training_bytes"] + sizes["gossip_bytes"]
    memory_bytes = len(workers) * worker_bytes
    memory_bytes += capacity.memory_mb(len(workers), config.apart) << 20
    yield _check_memory(memory_bytes, config.script.is_set)
    disk_bytes = len(workers) * sizes["gossip_bytes"]
    if config.runtime.checkpoint_every:
        disk_bytes += len(workers) * CHECKPOINTS * worker_bytes
    yield _check_disk(disk_bytes)
    yield _check_open_files(max(len(topology.neighbours(me)) for me in workers), len(workers))
    yield _check_shared_memory()
    yield _check_address(config, topology, workers, host, distributed)


def _check_software(encrypts: bool) -> MachineFinding:
    """Check that ZeroMQ can encrypt, which a run needs if `encrypts` is true."""
    versions = {
        "decent": __version__,
        platform.system(): platform.release(),
        "Python": platform.python_version(),
        "torch": torch.__version__,
        "ZeroMQ": curve.zeromq_version(),
    }
    found = ", ".join(f"{name} {version}" for name, version in versions.items())
    try:
        curve.new_keys()
    except ConfigError as error:
        return MachineFinding("software", f"{found} without encryption", error.remedy, encrypts)
    return MachineFinding("software", f"{found} with CURVE encryption")


def _check_processor(config: Config, workers: int) -> MachineFinding:
    cores = resources.cores()
    threads = config.runtime.fixed_threads * workers
    is_divided = config.runtime.threads == "auto" and config.script.is_set
    if is_divided:
        threads = max(1, resources.physical_cores() // workers) * workers
    remedy = ""
    if threads > cores:
        slowdown = f"{threads / cores:.2g} times as long as with one worker"
        remedy = f"steps will take {slowdown}: start fewer workers"
    elif cores >= 2 * threads and config.runtime.device == "cpu" and not is_divided:
        remedy = f"to use all cores, add --set runtime.threads={cores // workers}"
    found = f"{format_count(cores, 'core')}, {format_count(threads, 'thread')} for training"
    return MachineFinding("processor", found, remedy)


def _check_devices(config: Config) -> MachineFinding:
    names = Counter(describe_accelerators())
    found = ", ".join(f"{number} × {name}" for name, number in names.items()) or "none"
    try:
        find_devices(config.runtime.device)
    except ConfigError as error:
        return MachineFinding("GPUs", found, str(error), True)
    remedy = ""
    if problem := torch_build.try_gpus().problem:
        remedy = problem
    elif resources.has_nvidia_device() and not names:
        remedy = "torch cannot use the GPU: install torch for CUDA, or the driver of the GPU"
    elif names and config.runtime.device == "cpu" and not config.script.is_set:
        remedy = "to train on the GPU, add --set runtime.device=auto"
    return MachineFinding("GPUs", found, remedy)


def _check_averaging(config: Config) -> MachineFinding:
    """Check that averaging works on each accelerator, by a short training with two workers.

    If the run uses the CPU, all of this machine's accelerators are checked.
    """
    devices = find_devices(AUTO if config.runtime.device == "cpu" else config.runtime.device)
    remedy = "please report this, with all that this command has printed"
    try:
        with warnings.catch_warnings(action="ignore", category=InputWarning):  # they share GPUs
            trials = try_devices(devices)
    except RuntimeFault as error:
        return MachineFinding("averaging", f"fails on {', '.join(devices)}: {error}", remedy, True)
    trials.sort(key=lambda each: (not each.is_right, each.added_s))
    worst = {each.device: each for each in trials}
    found = "\n".join(_describe_trial(worst[device]) for device in devices)
    if all(each.is_right for each in trials):
        return MachineFinding("averaging", found)
    return MachineFinding("averaging", found, remedy, True)


def _describe_trial(trial: TrialResult) -> str:
    return (
        f"{'right' if trial.is_right else 'wrong'} on {trial.device}, with two workers\n"
        f"loss {trial.loss:.4f}, on the CPU {trial.cpu_loss:.4f}\n"
        f"known values off by {trial.lag:.1%} in training, {trial.error:.2%} at the end\n"
        f"decent adds {1e3 * trial.added_s:.1f} ms to a step with {PROBE / 1e6:.0f}M parameters"
    )


def _check_memory(needed: int, is_script: bool) -> MachineFinding:
    free = resources.free_mb() * 2**20
    found = f"{_format_bytes(free)} free, {_format_bytes(needed)} needed"
    if is_script:
        found += " in addition to the script's model and data"
    if needed <= free:
        return MachineFinding("memory", found)
    remedy = "start fewer workers on this machine, or use a smaller batch_size"
    return MachineFinding("memory", found, remedy, True)


def _check_disk(needed: int) -> MachineFinding:
    runs = Path("runs").absolute()
    try:
        check_folder(runs, replace=True)
    except ConfigError as error:
        remedy = "start the run in a folder in which you can write"
        return MachineFinding("disk", error.message, remedy, True)
    free = shutil.disk_usage(runs if runs.exists() else runs.parent).free
    found = f"{_format_bytes(free)} free"
    if needed:
        found += f", {_format_bytes(needed)} needed"
    if needed <= free:
        return MachineFinding("disk", found)
    return MachineFinding("disk", found, "remove old runs, or give -o on another disk", True)


def _check_open_files(neighbours: int, workers: int) -> MachineFinding:
    allowed, most = resources.open_file_limits()
    needed = capacity.open_files(workers, neighbours)
    found = f"{allowed} allowed, {needed} needed"
    if allowed < 0 or allowed >= needed:  # -1: no limit
        return MachineFinding("open files", found)
    remedy = f"run `ulimit -n {needed}`"
    if 0 <= most < needed:
        remedy += " as root"
    return MachineFinding("open files", found, remedy, True)


def _check_shared_memory() -> MachineFinding:
    """Check that another process can read memory of this one, as workers do on one machine."""
    if not FAST_PATHS:
        return MachineFinding("shared memory", "not used: workers on this machine use TCP")
    try:
        location = Arena(1, 1).location
    except OSError as error:
        found = f"cannot be created: {error.strerror}"
        remedy = "allow memfd_create in this container"
        return MachineFinding("shared memory", found, remedy, True)
    arguments = [str(location.pid), str(location.fd), "1"] if location else []
    command = [sys.executable, "-c", READ_MEMORY, *arguments]
    try:
        done = subprocess.run(command, capture_output=True, timeout=ANSWER_S)
    except subprocess.TimeoutExpired:
        found = f"not checked: a new Python process has not answered in {ANSWER_S:g} s"
        remedy = "check whether this machine or its file system is overloaded"
        return MachineFinding("shared memory", found, remedy)
    if done.returncode == 0:
        return MachineFinding("shared memory", "workers on this machine can use it")
    found = "a process cannot read the memory of another one"
    remedy = (
        "exchanges on this machine will use TCP, at twice the cost: check that /proc is mounted, "
        "and that this user can read it"
    )
    return MachineFinding("shared memory", found, remedy)


def _check_address(
    config: Config,
    topology: Topology,
    workers: Sequence[int],
    host: str | None,
    distributed: bool,
) -> MachineFinding:
    try:
        address = host or own_address_towards(OTHER_MACHINE)
    except OSError as error:
        found = f"this machine has no address for others: {error.strerror}"
        return MachineFinding("address", found, "give --interface", distributed)
    config = config.with_runtime(host=address)
    try:
        for each in {configured.listening_address(config, topology, me) for me in workers}:
            ZeroMQ("machine check", each, 1).close(0)
    except ConfigError as error:
        return MachineFinding("address", error.message, error.remedy, True)
    if not host and not ip_address(address).is_global:
        return MachineFinding("address", f"{address}, for machines in the same network")
    return MachineFinding("address", address)


def _format_bytes(nbytes: float) -> str:
    return f"{nbytes / 1e9:.1f} GB" if nbytes > 1e9 else f"{nbytes / 1e6:.0f} MB"
