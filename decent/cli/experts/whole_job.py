"""The parts of `decent experts run` that no other command has."""

import signal
from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from decent.errors import ConfigError
from decent.experts.folder import manifest
from decent.experts.folder.partition import digest_of_files
from decent.experts.launch.live import TrainingsView
from decent.experts.launch.on_hosts import JobOnHosts
from decent.experts.model import settings as reading
from decent.files.text_files import make_printable
from decent.files.writing import folder_lock
from decent.inputs.host_list import Host, parse_hosts
from decent.launcher import hosts as ssh
from decent.launcher.rendezvous import RendezvousAddress
from decent.launcher.resume import flatten_settings
from decent.model.devices import find_devices
from decent.observe.console import make_console

GROW = "To teach it new pictures, put them in a folder of their own, and use `decent experts add`"


def check_machines(hosts: str | None, device: str, rendezvous: str | None) -> list[Host]:
    """Return the hosts, if any. Raises ConfigError for what is wrong before anything is done."""
    if rendezvous and hosts is None:
        raise ConfigError("--rendezvous is where hosts meet", remedy="add --hosts, or leave it out")
    if rendezvous:
        RendezvousAddress.parse(rendezvous)
    if hosts is None:
        find_devices(device)
        return []
    ssh.check_system()
    found = parse_hosts(hosts)
    ssh.host_address(found[0].name)  # which needs an ssh client
    return found


def check_same_job(folder: Path, source: str, overrides: Sequence[str]) -> None:
    """Raise ConfigError unless the ensemble in `folder` has the settings and data asked for.

    It takes over new settings for drawing samples.
    """
    stored, asked = reading.read_settings(folder), reading.load(source, overrides)
    stored, asked = (reading.with_original_start(each, folder) for each in (stored, asked))
    if asked.sampling.shift == 1:  # the default, which a pretrained model replaces by its own
        asked = replace(asked, sampling=replace(asked.sampling, shift=stored.sampling.shift))
    old, new = (dict(flatten_settings(msgspec.to_builtins(each))) for each in (stored, asked))
    changed = [key for key in sorted({*old, *new}) if old.get(key) != new.get(key)]
    for key in changed:
        if not key.startswith("sampling."):
            raise ConfigError(
                f"{folder} has an ensemble with {key} = {old.get(key)!r}, not {new.get(key)!r}",
                remedy=f"give its own settings to continue it, or another folder with -o. {GROW}",
            )
    before = manifest.read(folder).files
    if before and digest_of_files(stored.data.source, folder) not in ("", before):
        raise ConfigError(
            f"the data in {stored.data.source} have changed since {folder} was partitioned",
            remedy="train on them in another folder, with -o. To continue with the old data, "
            f"restore or rename them. {GROW}",
        )
    if changed:
        reading.write(replace(stored, sampling=asked.sampling), folder)
        (folder / "samples.png").unlink(missing_ok=True)


def train_on_hosts(
    folder: Path, hosts: Sequence[Host], device: str, rendezvous: str | None
) -> None:
    console = make_console(stderr=True)

    def tell(line: str) -> None:
        console.print(make_printable(line), markup=False, soft_wrap=True)

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with folder_lock(folder), TrainingsView(console, f"experts of {folder}") as view:
        JobOnHosts(folder, device, view, tell, rendezvous).run(hosts)


def file_of_samples(folder: Path) -> Path | None:
    """Return where the grid of samples goes; None if they are no images, or need a prompt."""
    divided = manifest.read(folder)
    is_image = len(divided.shape) == 3 and divided.shape[0] in (1, 3)
    return folder / "samples.png" if is_image and not divided.text else None
