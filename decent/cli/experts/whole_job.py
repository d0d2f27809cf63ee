"""The parts of `decent experts run` that no other command has."""

from __future__ import annotations

import signal
from collections.abc import Sequence
from pathlib import Path

import msgspec

from decent.errors import ConfigError
from decent.experts.folder import manifest
from decent.experts.launch.live import TrainingsView
from decent.experts.launch.on_hosts import JobOnHosts
from decent.experts.model import settings as reading
from decent.files.text_files import make_printable
from decent.files.writing import folder_lock
from decent.inputs.host_list import Host, parse_hosts
from decent.launcher import hosts as ssh
from decent.launcher.resume import flatten_settings
from decent.model.devices import find_devices
from decent.observe.console import make_console

COMPLETED = "sampling.shift", "expert.start"
"""Partitioning may store other values for these."""


def check_machines(hosts: str | None, device: str) -> list[Host]:
    """Return the hosts, if any. Raises ConfigError for what is wrong before anything is done."""
    if hosts is None:
        find_devices(device)
        return []
    ssh.check_system()
    found = parse_hosts(hosts)
    ssh.host_address(found[0].name)  # which needs an ssh client
    return found


def check_same_settings(folder: Path, source: str, overrides: Sequence[str]) -> None:
    """Raise ConfigError unless the ensemble in `folder` has the settings that are asked for."""
    both = reading.read_settings(folder), reading.load(source, overrides)
    old, new = (dict(flatten_settings(msgspec.to_builtins(each))) for each in both)
    for key in sorted({*old, *new} - {*COMPLETED}):
        if old.get(key) != new.get(key):
            raise ConfigError(
                f"{folder} has an ensemble with {key} = {old.get(key)!r}, not {new.get(key)!r}",
                remedy="give its own settings to continue it, or another folder with -o",
            )


def train_on_hosts(folder: Path, hosts: Sequence[Host], device: str) -> None:
    console = make_console(stderr=True)

    def tell(line: str) -> None:
        console.print(make_printable(line), markup=False, soft_wrap=True)

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with folder_lock(folder), TrainingsView(console, f"experts of {folder}") as view:
        JobOnHosts(folder, device, view, tell).run(hosts)


def file_of_samples(folder: Path) -> Path | None:
    """Return where the grid of samples goes; None if they are no images, or need a prompt."""
    divided = manifest.read(folder)
    is_image = len(divided.shape) == 3 and divided.shape[0] in (1, 3)
    return folder / "samples.png" if is_image and not divided.text else None
