"""Runs workers on several hosts by ssh, started from one of them or from any other machine.

On each host `decent worker` runs that host's workers, in the same folder and with the same Python
as here. Its messages are printed here after the host's name; the summary is that of the first host.
The run's token is sent over the standard input of ssh, and after it one line for each Ctrl-C. If
the connection breaks, the run continues.
"""

import os
import queue
import secrets
import shlex
import subprocess
import sys
import threading
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import count, takewhile
from pathlib import Path
from typing import IO

from decent.errors import ConfigError, RuntimeFault
from decent.files.reminders import reminding
from decent.files.run_folder import RunFolder
from decent.files.writing import folder_lock, write_secret
from decent.inputs.host_list import Host
from decent.inputs.trust import TRUSTED
from decent.runtime.shared.processes import FAILED, MISUSED
from decent.system import WINDOWS
from decent.system.signals import interrupt_self, kill_self

GRACE_S = 60.0
"""how long hosts may be silent after Ctrl-C before they are asked to stop again"""
PORTS = 29_400, 29_900
"""range of ports for the rendezvous server"""
SSH_FAILED = 255
"""exit code of ssh if it cannot connect"""
BEGINNING = "output-of-decent"
"""a line on the standard output of ssh, before which the host's login shell may print others"""
RESULTS_S = 10.0
"""how long to wait for the rest of a host's output when its ssh has ended"""
CONFIGURATION_S = 30.0
"""time limit of `ssh -G`, which may run commands of the user's configuration"""
OPTIONS = ("-o", "BatchMode=yes", "-o", "ServerAliveInterval=15")


def launch(
    hosts: Sequence[Host],
    arguments: Sequence[str],
    print_line: Callable[[str], None],
    summary: IO[str] | None = None,
    rendezvous: str | None = None,
) -> int:
    """Run `decent worker` with `arguments` on each host, and return the highest exit code. The
    summary is written to a file, or to our standard output."""
    check_system()
    token = token_for(rendezvous)
    running: dict[str, subprocess.Popen[str]] = {}
    readers = []
    has_begun: dict[str, threading.Event] = {}
    for name, command in ssh_commands(hosts, arguments, rendezvous).items():
        ours, theirs = os.pipe()
        process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=theirs,
            stderr=subprocess.PIPE,
            start_new_session=True,
            text=True,
            errors="replace",
        )
        os.close(theirs)
        results = None if running else summary or sys.stdout  # only the first one's are shown
        has_begun[name] = threading.Event()
        words = name, ours, results, print_line, has_begun[name]
        reader = threading.Thread(target=_copy_results, args=words, daemon=True)
        reader.start()
        readers.append(reader)
        running[name] = process
        send_line(process, token)

    def connecting() -> list[str]:
        return [k for k in running if running[k].poll() is None and not has_begun[k].is_set()]

    def stop(again: bool) -> None:
        for process in running.values():
            send_line(process, "stop")
        if again:
            for name in connecting():  # nothing reads that line there
                running[name].kill()

    with reminding(lambda: _describe_wait(connecting()), print_line):
        code, _ = relay_output(running, print_line, stop, fatal=(MISUSED, SSH_FAILED))
    for reader in readers:
        reader.join(RESULTS_S)
    if any(process.returncode < 0 for process in running.values()):  # ended by a signal
        return max(code, FAILED)
    return code


def _describe_wait(connecting: Sequence[str]) -> str:
    """Name the hosts at which decent has yet to start. The others print their progress."""
    if not connecting:
        return ""
    hosts = [name.rpartition(":")[0] for name in connecting]
    return (
        f"waiting for ssh to start decent at {', '.join(hosts)}. Check that `ssh {hosts[0]} true` "
        "returns, or stop by pressing Ctrl-C twice"
    )


def _copy_results(
    host: str,
    source: int,
    results: IO[str] | None,
    print_line: Callable[[str], None],
    has_begun: threading.Event,
) -> None:
    """Copy a remote worker's stdout from the descriptor `source` to `results`, if that is given.
    Earlier output, from the login shell, goes to `print_line`."""
    with open(source, encoding="utf-8", errors="replace") as lines:
        for line in lines:
            if line.strip() == BEGINNING:
                has_begun.set()
                break
            print_line(f"{host} │ {line.rstrip()}")
        for line in lines:
            if results is not None:
                results.write(line)
                results.flush()


def ssh_commands(
    hosts: Sequence[Host], arguments: Sequence[str], rendezvous: str | None = None
) -> dict[str, list[str]]:
    """Return the command that starts the workers of each host, by the host's name and its first
    worker."""
    found: dict[str, list[str]] = {}
    first = 0
    total = sum(host.workers for host in hosts)
    rendezvous = rendezvous or (new_rendezvous(hosts[0].name) if hosts else "")
    for host in hosts:
        last = first + host.workers - 1
        own = ["--place", f"{first}-{last}", "-n", str(total), "--rendezvous", rendezvous]
        own += ["--hosts", ",".join(f"{each.name}:{each.workers}" for each in hosts)]
        words = ["decent", "worker", *own, "--attached", "ssh", *arguments]
        found[f"{host.name}:{first}"] = ssh_command(host.name, words, os.getcwd())
        first = last + 1
    return found


def new_rendezvous(host: str) -> str:
    """Return the address of a host with a random port, as HOST:PORT."""
    return f"{host_address(host)}:{secrets.choice(range(*PORTS))}"


def token_for(rendezvous: str | None) -> str:
    """Return a run's secret: a new one, unless the user's `rendezvous` may be a relay with one."""
    return (rendezvous and os.environ.get("DECENT_TOKEN")) or secrets.token_urlsafe(24)


def token_of_user() -> str:
    """Return the token of this user's runs on this machine, which keeps its other users out."""
    file = Path.home() / ".decent/token"
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        with folder_lock(file.parent, wait=True):
            if not file.exists():
                write_secret(file, secrets.token_urlsafe(24).encode())
            return file.read_text("ascii")
    except OSError as error:
        remedy = "set DECENT_TOKEN for all workers to what `decent keygen --token` prints"
        raise ConfigError(
            f"cannot keep a token in {file}: {error.strerror}", remedy=remedy
        ) from None


def ssh_command(host: str, module: Sequence[str], folder: str = ".") -> list[str]:
    """Return the command that prints `BEGINNING` at `host`, and runs a `module` with arguments."""
    variables = [f"{key}={os.environ.get(key, '')}" for key in ("PYTHONPATH", TRUSTED)]
    command = shlex.join(["env", *variables, sys.executable, "-m", *module])
    remote_command = f"cd {shlex.quote(folder)} && echo {BEGINNING} && exec {command}"
    return [*_ssh_client(), *OPTIONS, host, remote_command]


def check_system() -> None:
    """Raise ConfigError if this machine cannot start decent at others."""
    if WINDOWS:
        raise ConfigError(
            "--hosts runs this machine's Python on the hosts, so it does not work on Windows",
            remedy="use --invite, or run decent worker on each machine",
        )


def _ssh_client() -> list[str]:
    """Return the command of the ssh client, which DECENT_SSH may replace."""
    return shlex.split(os.environ.get("DECENT_SSH", "ssh"))


def send_line(process: subprocess.Popen[str], text: str) -> None:
    """Send a line to a `decent worker --attached`; see `read_token`."""
    assert process.stdin is not None
    with suppress(OSError):  # it has ended
        process.stdin.write(f"{text}\n")
        process.stdin.flush()


def host_address(host: str) -> str:
    """Return the address of a host, whose name may be an alias in the user's ssh configuration."""
    command = [*_ssh_client(), "-G", host]
    try:
        told = subprocess.run(
            command, capture_output=True, text=True, check=True, timeout=CONFIGURATION_S
        )
    except subprocess.TimeoutExpired:
        raise ConfigError(
            f"ssh -G {host} has not answered in {CONFIGURATION_S:g} s",
            remedy="check the lines with Match or CanonicalizeHostname in your ssh configuration",
        ) from None
    except FileNotFoundError:
        raise ConfigError(
            "--hosts needs an ssh client, and none was found", remedy="install OpenSSH"
        ) from None
    except subprocess.CalledProcessError as error:
        raise RuntimeFault(f"ssh -G {host}: {error.stderr.strip()}") from None
    settings = dict(line.partition(" ")[::2] for line in told.stdout.splitlines())
    return settings.get("hostname", host)


def read_token(die_with_parent: bool) -> str:
    """Read the run's secret token from the first line of standard input.

    Each further line acts as Ctrl-C. With `die_with_parent` this process is killed when its
    standard input ends, as another process will run its workers.
    """

    def listen() -> None:
        for _ in sys.stdin:
            interrupt_self()
        if die_with_parent:
            kill_self()

    token = sys.stdin.readline().strip()
    threading.Thread(target=listen, daemon=True).start()
    return token


@contextmanager
def reserve_run_folder(out: Path, worker: int, launch: str) -> Iterator[Path]:
    """Reserve a run folder for this host during a `with` block, and yield its path.

    It is `out`, or `out-2` and so on if several hosts have this folder in common, as on a shared
    home folder. `worker` is one of this host's, and `launch` identifies the command that has
    started all hosts. A host that continues a run finds the folder that it had before.
    """
    for folder in takewhile(Path.exists, _numbered_folders(out)):
        if RunFolder(folder).worker(worker).log.exists():
            yield folder
            return
    for folder in _numbered_folders(out):
        taken = folder.with_name(f".{folder.name}.{launch}")
        try:
            taken.mkdir(parents=True)  # only one host succeeds, also on a network file system
        except FileExistsError:
            continue
        try:
            yield folder
        finally:
            taken.rmdir()
        return


def _numbered_folders(folder: Path) -> Iterator[Path]:
    yield folder
    for number in count(2):
        yield folder.with_name(f"{folder.name}-{number}")


def relay_output(
    running: Mapping[str, subprocess.Popen[str]],
    print_line: Callable[[str], None],
    stop: Callable[[bool], object],
    grace_s: float = GRACE_S,
    fatal: Container[int] = (),
) -> tuple[int, bool]:
    """Print the output of several processes, each line after the name of its process, until all
    have ended. Return the highest exit code, and whether they were asked to stop.

    `stop(again)` is called at Ctrl-C, and when a process ends with a `fatal` exit code. It is
    called again, with True, at each further Ctrl-C and whenever all are silent for `grace_s`.
    """
    lines: queue.SimpleQueue[str | None] = queue.SimpleQueue()  # None: a process has ended
    width = max(map(len, running))

    def listen(name: str, process: subprocess.Popen[str]) -> None:
        for line in process.stdout or process.stderr or ():
            lines.put(f"{name:>{width}} │ {line.rstrip()}")
        process.wait()
        lines.put(None)

    for name, process in running.items():
        threading.Thread(target=listen, args=(name, process), daemon=True).start()
    left = len(running)
    stopping = False
    while left:
        try:
            line = lines.get(timeout=grace_s if stopping else None)
            if line is not None:
                print_line(line)
                continue
            left -= 1
            if not stopping and any(process.poll() in fatal for process in running.values()):
                stop(False)
                stopping = True
        except KeyboardInterrupt, queue.Empty:
            stop(stopping)
            stopping = True
    return max(process.wait() for process in running.values()), stopping
