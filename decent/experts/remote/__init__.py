"""Experts on other machines: served there, called from here.

    with remote.connect(Path("hosts.toml"), K, pipeline.records) as experts:
        model = Ensemble(experts, pipeline.router, pipeline.pi)

The file of hosts says where the experts are:

    deadline_s = 30.0             # time that a host has for an answer
    hedge_s = 5.0                 # after this time the next host is asked too; default: never
    connect_s = 10.0              # time that all hosts have to connect, at the start
    key = "mine.key"              # the caller's key pair, of `decent keygen`; next to this file

    [[expert]]                    # entries with the same number are replicas, asked in order
    number = 0
    address = "tcp://10.0.0.1:5555"
    key = "…"                     # the public key of that host
    digest = "…"                  # of the weights; optional if the ensemble's folder has the
                                  # expert's config.json, which contains it
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import msgspec

from decent.config import Strict
from decent.errors import ConfigError
from decent.experts.model.records import CONFIG, NetworkRecord, expert_name
from decent.experts.remote import protocol
from decent.experts.remote.caller import ExpertHost, RemoteExpert, RemoteExperts
from decent.files import keys
from decent.inputs import toml
from decent.transport.configured import is_local
from decent.transport.curve import new_keys, read_key_pair
from decent.transport.requests import Connection

Seconds = Annotated[float, msgspec.Meta(gt=0, le=86_400)]


class ExpertAddress(Strict, frozen=True):
    """An [[expert]] table: one expert at one address."""

    number: int
    address: str
    key: str | None = None
    digest: str | None = None


class HostsFile(Strict, frozen=True):
    """The content of the hosts file: the addresses of the remote experts, and timeouts."""

    expert: tuple[ExpertAddress, ...]
    deadline_s: Seconds = 30.0
    hedge_s: Seconds | None = None
    connect_s: Seconds = 10.0
    key: str | None = None


def connect(
    path: Path,
    experts: int,
    records: Mapping[str, NetworkRecord] | None = None,
    insecure: bool = False,
) -> RemoteExperts:
    """Connect to the servers of all remote experts, as listed in the hosts file at `path`.

    The digest of each expert must be in the file, in `records` (by name, as in an opened pipeline),
    or in both.

    Raises ConfigError for an invalid file, for an expert without a digest, and for a host that
    serves other weights or refuses our key. A host that does not connect within `connect_s` is not
    waited for: its experts raise ExpertLost until it connects.
    """
    hosts: HostsFile = toml.load(path, HostsFile, "hosts")
    records = records or {}
    digests = {k: _expert_digest(path, hosts, k, records) for k in range(experts)}
    served: dict[tuple[str, str | None], dict[int, str]] = {}
    for replica in hosts.expert:
        _check_replica(path, replica, experts, insecure)
        at_address = served.setdefault((replica.address, replica.key), {})
        at_address[replica.number] = digests[replica.number]
    own = None if hosts.key is None else read_key_pair(path.parent / hosts.key)
    if own is None and any(replica.key for replica in hosts.expert):
        own = new_keys()
    shapes = {record.shape for record in records.values()}
    limit = max(map(protocol.frame_bytes, shapes), default=protocol.MAX_MESSAGE_BYTES)
    by_address = {
        (address, key): ExpertHost(
            address, Connection(address, key, own, limit), numbers, hosts.deadline_s
        )
        for (address, key), numbers in served.items()
    }
    remote = RemoteExperts(list(by_address.values()), hosts.hedge_s)
    for k, digest in digests.items():
        replicas = [by_address[each.address, each.key] for each in hosts.expert if each.number == k]
        remote.append(RemoteExpert(remote, k, digest, replicas))
    try:
        remote.wait_until_known(hosts.connect_s)
    except BaseException:
        remote.close()
        raise
    return remote


def _expert_digest(
    path: Path, hosts: HostsFile, k: int, records: Mapping[str, NetworkRecord]
) -> str:
    """Return the digest of expert k. Raises ConfigError if it is missing or ambiguous."""
    replicas = [replica for replica in hosts.expert if replica.number == k]
    if not replicas:
        raise ConfigError(
            f"{path} has no expert with number {k}", remedy="give at least one address for each"
        )
    digests = {replica.digest for replica in replicas if replica.digest}
    name = expert_name(k)
    if name in records:
        digests.add(records[name].digest)
    if not digests:
        raise ConfigError(
            f"{path}: the digest of expert {k} is missing",
            remedy=f"set digest to the one that `decent experts serve` prints, or keep {name}/"
            f"{CONFIG} in the ensemble's folder",
        )
    if len(digests) > 1:
        raise ConfigError(
            f"{path}: expert {k} has {len(digests)} digests, {', '.join(sorted(digests))}",
            remedy="keep only the digest that `decent experts serve` prints",
        )
    return digests.pop()


def _check_replica(path: Path, replica: ExpertAddress, experts: int, insecure: bool) -> None:
    """Check number, key and encryption of a replica. Raises ConfigError."""
    if not 0 <= replica.number < experts:
        raise ConfigError(
            f"{path}: expert.number = {replica.number}, but the ensemble has the experts 0 to "
            f"{experts - 1}"
        )
    if replica.key is not None and not keys.is_key(replica.key):
        raise ConfigError(
            f"{path}: the key of {replica.address} is not a valid public key",
            remedy="give the 40 characters that `decent experts serve` prints",
        )
    if replica.key is None and not is_local(replica.address) and not insecure:
        raise ConfigError(
            f"{path}: {replica.address} is on another machine, so it needs a key",
            remedy="set key to the public key that `decent experts serve` prints there, or give "
            "--insecure to send everything unencrypted",
        )
