"""Create and remove hosts: network namespaces of this machine, which the `ip` command manages.

The hosts of testbed N are called decent-N-0, decent-N-1, … The process of a testbed holds a lock on
its first host. A host without a lock was left behind by a process that was killed, and the next
testbed removes it.
"""

import fcntl
import os
import shutil
import signal
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from ipaddress import IPv4Address
from itertools import count
from pathlib import Path

from decent.errors import ConfigError, RuntimeFault

FIRST_ADDRESS = IPv4Address("10.77.0.1")
"""the address of worker 0; the others follow"""
CONTAINER = "if this is a container, start it with --privileged"
NAMESPACES = Path("/run/netns")
"""the folder in which `ip netns` has a file for each namespace"""
OWN_PROCESSES = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
"""gives a host its own process IDs. Otherwise workers on two hosts would find that they are on one
machine, and exchange through shared memory."""
SHELL = ("sh", "-c", '"$@"; exit $?', "sh")
"""runs a command as a child of a shell: the first process of a host ignores signals"""


def run_tool(command: str, batch: Iterable[str] = ()) -> str:
    """Run `ip` or `tc`, and return its output. `batch` has the lines for its option -batch.

    Ctrl-C does not interrupt it. Raises RuntimeFault if it fails.
    """
    done = subprocess.run(
        command.split(),
        input="\n".join(batch),
        capture_output=True,
        text=True,
        start_new_session=True,
    )
    if done.returncode:
        reason = done.stderr.strip() or f"exit code {done.returncode}"
        raise RuntimeFault(f"`{command}` failed: {reason}")
    return done.stdout


def command_on_host(name: str, command: Sequence[str]) -> list[str]:
    """Return the command that runs `command` on a host."""
    return ["ip", "netns", "exec", name, *OWN_PROCESSES, *SHELL, *command]


def set_address(worker: int, host: str) -> None:
    """Give the network device eth0 of a host the address of its worker, and turn it on."""
    address = f"address add {FIRST_ADDRESS + worker}/16 dev eth0"
    run_tool(f"ip -n {host} -batch -", [address, "link set eth0 up", "link set lo up"])


def join_by_bridge(hosts: Sequence[str], bridge: str) -> None:
    """Connect the hosts to a new bridge in the namespace `bridge`, and give them addresses."""
    run_tool(f"ip -n {bridge} link add bridge up type bridge")
    for worker, host in enumerate(hosts):
        port = f"host{worker}"
        run_tool(f"ip link add eth0 netns {host} type veth peer name {port} netns {bridge}")
        run_tool(f"ip -n {bridge} link set {port} master bridge up")
        set_address(worker, host)


def create_testbed() -> tuple[int, int]:
    """Create the first network namespace of a new testbed; return the testbed's id and lock.

    Hosts of killed testbeds are removed. Raises ConfigError if hosts cannot be created here.
    """
    if os.geteuid() != 0:
        raise ConfigError("a testbed needs root", remedy="run this command with sudo")
    for command in ("ip", "unshare"):
        if not shutil.which(command):
            message = f"a testbed needs the command {command}, which is not installed"
            raise ConfigError(message, remedy="install iproute2 and util-linux")
    with _lock_all_testbeds():
        taken = {int(path.name.split("-")[1]) for path in NAMESPACES.glob("decent-*-0")}
        for number in sorted(taken):
            lock = _try_lock_testbed(number)
            if lock is not None:
                _remove_hosts(number, lock)
                taken.remove(number)
        number = next(each for each in count() if each not in taken)
        try:
            run_tool(f"ip netns add decent-{number}-0")
        except RuntimeFault as error:
            message = f"network namespaces cannot be created here: {error}"
            raise ConfigError(message, remedy=CONTAINER) from None
        lock = _try_lock_testbed(number)
    assert lock is not None
    return number, lock


def remove_testbed(number: int, lock: int) -> None:
    """Remove the hosts of a testbed, and kill the processes on them."""
    with _lock_all_testbeds():
        _remove_hosts(number, lock)


@contextmanager
def _lock_all_testbeds() -> Iterator[None]:
    """Let only one process at a time create and remove hosts."""
    handle = os.open(NAMESPACES.parent, os.O_RDONLY)
    try:
        fcntl.flock(handle, fcntl.LOCK_EX)
        yield
    finally:
        os.close(handle)


def _try_lock_testbed(number: int) -> int | None:
    """Return the lock on a testbed, or None if another process has it."""
    handle = os.open(NAMESPACES / f"decent-{number}-0", os.O_RDONLY)
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(handle)
        return None
    return handle


def _remove_hosts(number: int, lock: int) -> None:
    """Remove the hosts of a testbed; the first one last, since the others are found through it."""
    for path in sorted(NAMESPACES.glob(f"decent-{number}-*"), reverse=True):
        with suppress(RuntimeFault):  # a name without a namespace, if its creation was interrupted
            for process in run_tool(f"ip netns pids {path.name}").split():
                with suppress(ProcessLookupError):
                    os.kill(int(process), signal.SIGKILL)
        with suppress(RuntimeFault):
            run_tool(f"ip netns delete {path.name}")
    os.close(lock)
