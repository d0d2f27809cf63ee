"""Derives a worker's settings, address and keys from the configuration of a run.

Connections are encrypted, unless `runtime.insecure` is set. Those on one machine are too, because
its other users can reach a loopback port. The public keys are those in the topology. If it lists
none, each worker makes a new pair when it starts, and publishes only the public key.
"""

import math
from collections.abc import Sequence
from functools import cache
from ipaddress import ip_address
from pathlib import Path

import msgspec

from decent.config import Config
from decent.errors import ConfigError
from decent.files import keys
from decent.inputs import finder, numbers, trust
from decent.system import WINDOWS
from decent.topology import Topology
from decent.topology.capacity import CHUNK
from decent.worker import Limits, RunSettings
from decent.worker.codes import codecs
from decent.worker.codes.compressor import Compressed
from decent.worker.context import SiteLimits

REMOTE_KIB = CHUNK * 4 // 1024
"""size of a chunk between machines. Other messages, heartbeats among them, wait while one is
sent: 10 ms at 100 Mbit/s"""
LOCAL_KIB = 512, 4096
"""least and largest size of a chunk on one machine. Larger chunks need fewer messages, but each
takes longer; what a worker stores of chunks for each neighbour stays small compared to them"""
LOCAL_CHUNKS = 20
"""number of chunks of a model on one machine, unless `LOCAL_KIB` limits their size"""
WINDOW = {False: 4, True: 64}
"""the most chunks in flight, on one machine and between machines. On one machine, few chunks stay
in the cache and in shared memory; between machines, flow control finds the best number below
this"""
WHOLE_MERGE_BYTES = {False: 1 << 26, True: 1 << 16}
"""the largest model that the final merge of the default method sends whole, on one machine and
between machines or with a limited bandwidth"""
RETRY_LEAST_S = {False: 0.25, True: 0.4}
"""the shortest time before a message is repeated. TCP itself may pause for 0.2 s and a round trip
to measure an empty link (BBR)"""


def choose_chunk_kib(config: Config, remote: bool, nbytes: int) -> int:
    """Return the size of a chunk, in KiB, for a model of `nbytes`."""
    kib = config.runtime.chunk_kib
    if kib != "auto":
        return kib
    if remote:
        return REMOTE_KIB
    least, most = LOCAL_KIB
    return min(most, max(least, nbytes // (1024 * LOCAL_CHUNKS)))


def run_settings(config: Config, values: int, itemsize: int, remote: bool) -> RunSettings:
    """Build a worker's settings from `config`, for `values` parameters of `itemsize` bytes.

    `remote` says whether the workers are on several machines.
    """
    return RunSettings(
        seed=config.seed,
        steps=config.steps,
        limits=limits(config, values, itemsize, remote),
        codec=make_codec(config),
        merges_at_rest=config.merge.of == "rest",
        detects_drift=config.has_sites,
        heals=config.heals,
        shares_progress=config.shares_progress and config.method.name == "network",
        leaves_out_stale=config.method.name == "network",
    )


def make_codec(config: Config) -> codecs.Codec:
    """Return the codec of a run, which may be the user's compressor."""
    own = config.compressor
    if own is None:
        return codecs.get(**msgspec.structs.asdict(config.exchange))
    if not trust.is_import_path(own.name):
        remedy = "name your own as file.py:name. The included ones are values of exchange.codec"
        raise ConfigError(f"there is no compressor {own.name!r}", remedy=remedy)
    needed = "encode", "decode"
    return Compressed(
        compressor=finder.make_by_name("compressor", own.name, {}, own.options, ConfigError, needed)
    )


def limits(config: Config, values: int, itemsize: int, remote: bool) -> Limits:
    """Return the timeouts and size limits for a model of `values` parameters of `itemsize` bytes.
    `remote` says whether the workers are on several machines."""
    runtime = config.runtime
    exchange = config.exchange
    bandwidth = math.inf
    if exchange.bandwidth is not None:
        bandwidth = numbers.parse_rate("exchange.bandwidth", exchange.bandwidth)
    chunk = max(1, choose_chunk_kib(config, remote, values * itemsize) * 1024 // itemsize)
    sites = SiteLimits(config.work.min_sites, config.work.missing_s)
    return Limits(
        chunk,
        bandwidth=bandwidth,
        max_open=exchange.max_open,
        weighs_by_speed=config.shares_progress_with("all"),
        merges_whole=values * itemsize <= WHOLE_MERGE_BYTES[remote or bandwidth < math.inf],
        alone=config.merge.alone or config.simulation.churn is not None,
        start_s=runtime.start_s,
        silent_s=runtime.silent_s,
        dead_s=runtime.dead_s,
        wait=config.wait,
        keeps_ratio=config.keeps_ratio,
        sites=sites if config.has_sites else None,
        window=WINDOW[remote],
        retry_least_s=RETRY_LEAST_S[remote],
    )


def listening_address(config: Config, topology: Topology, worker: int, announced: str = "") -> str:
    """Return the address at which a worker listens. If the public address `announced` has a port,
    the worker listens on the same port, unless runtime.port is set."""
    runtime = config.runtime
    own = topology.addresses[worker] if topology.addresses else None
    if own:
        return own
    if runtime.transport == "ipc":
        if WINDOWS:
            raise ConfigError(
                'runtime.transport = "ipc" does not work on Windows', remedy='use "tcp"'
            )
        return "ipc://*"
    port = runtime.port + worker if runtime.port else split_announced(announced)[1]
    return f"tcp://{runtime.host}:{port or '*'}"


def announced_address(config: Config, worker: int, here: Sequence[int]) -> str:
    """Return a worker's public HOST or HOST:PORT, or "" if none is configured. `here` lists the
    workers of this machine, which get consecutive ports."""
    host, port = split_announced(config.runtime.announce)
    return host if port is None else f"{host}:{port + here.index(worker)}"


def split_announced(announced: str) -> tuple[str, int | None]:
    """Return the host of HOST or HOST:PORT, and its port if it has one."""
    host, colon, port = announced.rpartition(":")
    return (host, int(port)) if colon and port.isdecimal() else (announced, None)


@cache
def is_local(address: str) -> bool:
    """Return whether messages to an address stay on this machine."""
    scheme, _, endpoint = address.partition("://")
    host = endpoint.rpartition(":")[0].strip("[]")
    if scheme == "ipc" or host == "localhost":
        return True
    try:
        return ip_address(host.removeprefix("::ffff:")).is_loopback
    except ValueError:
        return False


def on_one_machine(config: Config, topology: Topology) -> bool:
    """Return whether all messages between the workers stay on this machine."""
    # without addresses in the topology, all workers have the same host
    workers = range(topology.n if topology.addresses else 1)
    return all(is_local(listening_address(config, topology, worker)) for worker in workers)


def uses_encryption(config: Config, topology: Topology) -> bool:
    """Return whether the workers of this run encrypt: either all do, or none."""
    if config.runtime.insecure:
        return False
    return config.runtime.encrypt or not on_one_machine(config, topology)


def find_key_file(config: Config, topology: Topology, worker: int) -> str | None:
    """Return the file of a worker's secret key; None if it needs no key or makes its own. Raises
    ConfigError if the keys in the topology and in runtime.keys do not match."""
    folder = config.runtime.keys
    if not uses_encryption(config, topology) or (topology.keys is None and folder is None):
        return None
    if topology.keys is None:
        raise ConfigError(
            f"runtime.keys = {folder!r} has secret keys, but the topology lists no public keys",
            remedy="add the `key` of each worker to the topology's file, or remove runtime.keys: "
            "then each run makes new keys",
        )
    if folder is None:
        raise ConfigError(
            f"the topology has a public key for worker {topology.name(worker)}, but runtime.keys, "
            "the file or folder of the secret keys, is not set",
            remedy="set it, or remove all keys from the topology: then each run makes new keys",
        )
    return str(keys.find_secret_key(Path(folder), topology.keys[worker]))
