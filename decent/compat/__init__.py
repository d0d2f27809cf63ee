"""Open the files that earlier releases have stored: format numbers and migrations.

Every file written for later use says its `format`, one number for all kinds of files. It increases
when a reader of the release before could not read what is written now.

    1    what the release 4103461 wrote, without a number
    2    what the release 3ad193f wrote, without a number
    3    what the release 2bbe3a4 wrote, the first with its number
    4    what the release 04b5e068 wrote: configurations and summaries say how workers average
    5    what the release efc0e2ed wrote: recordings have lines about limits and about connections
    6    what the release b8c14e86 wrote: recordings and checkpoints may have dense updates
    7    what the release 6cb29501 wrote: further names; checkpoints of gossip hold each edge
    8    what the release 9c0dae53 wrote: recordings have another protocol
    9    what the release ef54d4cb wrote: recordings have another protocol
    10   what the release 0f713df5 wrote: recordings name the version that made them

Readers call `upgrade_data`, and know nothing of older formats. A kind of file that has changed has
a module here with its upgrade steps: `from_1` takes what a file of format 1 holds and returns it as
format 2 has it, and so on. A file without a number takes all steps, so a step leaves alone what is
newer already.
"""

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any

from decent.errors import DamagedFile, NewerFormat

FORMAT = 11
"""the format version of all files that this release writes"""
KEY = "format"
"""the key of the format version in a table, a JSON object or a checkpoint"""
TEXT = "decent.format"
"""the key of the format version in safetensors metadata, where other libraries use `format`"""
METADATA = {TEXT: str(FORMAT)}
"""the metadata of every safetensors file that this release writes"""
UNCHANGED = (
    *("curve", "hosts", "images", "keys", "machines", "metrics", "owners"),
    *("rows", "samples", "settings", "sweep", "trace", "training_settings"),
)
"""the kinds of files that need no upgrade steps"""


def add_format_number(data: Mapping[str, Any]) -> dict[str, Any]:
    """Return `data` with the current format version as its first key."""
    return {KEY: FORMAT, **data}


def upgrade_data(kind: str, data: Any, where: object = "") -> Any:
    """Upgrade the content of a stored file to the current format, and remove its version key.

    `kind` is in `UNCHANGED`, or names a module of this package. Errors name the file as `where`.
    Raises NewerFormat for a file of a newer decent, and DamagedFile if its number is invalid or a
    step fails.
    """
    number = 1
    if isinstance(data, dict) and KEY in data:
        data = dict(data)
        number = check_format_number(data.pop(KEY), where)
    with DamagedFile.about(where or kind, "a file that decent has written"):
        for upgrade in upgrade_steps(kind, number):
            data = upgrade(data)
    return data


def upgrade_tensors(
    kind: str, tensors: dict[str, Any], metadata: Mapping[str, str], where: object
) -> dict[str, Any]:
    """Return the `tensors` of a safetensors file with this `metadata` in the present format.

    Raises as `upgrade_data` does.
    """
    number = check_format_number(metadata.get(TEXT, 1), where)
    with DamagedFile.about(where, "a file that decent has written"):
        for upgrade in upgrade_steps(kind, number):
            tensors = upgrade(tensors)
    return tensors


def upgrade_steps(kind: str, number: int) -> list[Callable[[Any], Any]]:
    """Return the steps that bring a file of this `kind` from format `number` to the present one."""
    if kind in UNCHANGED:
        return []
    module = import_module(f"decent.compat.{kind}")
    steps = (getattr(module, f"from_{each}", None) for each in range(number, FORMAT))
    return [step for step in steps if step is not None]


def check_format_number(number: Any, where: object = "") -> int:
    """Validate and return a file's format version. Raises NewerFormat if it is too new to read."""
    if isinstance(number, str) and number.isdecimal():
        number = int(number)
    place = f"{where}: " if where else ""
    if not isinstance(number, int) or isinstance(number, bool) or number < 1:
        raise DamagedFile(f"{place}format = {number!r}", "a whole number from 1 on")
    if number > FORMAT:
        raise NewerFormat(
            f"{place}written by a newer decent (format {number}; this version reads up to "
            f"{FORMAT})",
            remedy="install the newer version to open it",
        )
    return number
