"""Fetch the models that a script would have saved, had its worker been in the run.

The script itself names them, by the files that it writes while it fast-forwards. So no peer
chooses a path. A file is sent, and put in place, only if it holds plain data, which runs no code
when it is loaded.
"""

import operator
import re
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import torch
from safetensors import safe_open

from decent.files.hidden import written_files
from decent.runtime.training_process.storable import CONTAINERS, FACTORIES
from decent.user_scripts.fast_forward.transfers import REQUESTS, Download
from decent.user_scripts.fast_forward.writes import ScriptWrites
from decent.worker.wire.messages import MAX_ITEM_LENGTH

NAMED_PARTS = 4
"""A request has so many of the last parts of a path. Its beginning may differ between machines."""
NUMBERS: list[Any] = [np.float64().__reduce__()[0], np.dtype, *(type(np.dtype(e)) for e in "?ilfd")]
"""what the scalars of NumPy are pickled with"""


class SavedModels:
    """Fetches the models that `writes` has hidden, one at a time. `download` asks a peer."""

    def __init__(
        self, writes: ScriptWrites, download: Callable[[str, BinaryIO], Download | None]
    ) -> None:
        self._writes = writes
        self._download = download
        self._wanted: list[Path] = []
        self._requests = Counter[Path]()
        self._under_way: tuple[Download, BinaryIO] | None = None
        self._given_up: list[Path] = []

    @property
    def missing(self) -> list[Path]:
        """The files that have not come, and that the script has not saved since."""
        paths = latest_of_each_series([*self._given_up, *self._wanted, *self._writes.unsaved])
        return [*filter(self._writes.is_outdated, paths)]

    def pause(self) -> None:
        """Drop the present download, because the worker asks for something else."""
        if self._under_way is not None:
            self._under_way[1].close()
            self._under_way = None

    def poll(self) -> None:
        """Go on between two steps, without waiting."""
        if self._writes.unsaved:
            self.pause()
            self._wanted = latest_of_each_series([*self._wanted, *self._writes.unsaved])
            self._writes.unsaved.clear()
            self._requests.clear()
        try:
            if self._wanted:
                self._fetch(self._wanted[0])
        except OSError:  # the disk is full
            self._given_up.append(self._wanted.pop(0))
            with suppress(OSError):
                self.pause()
            self._under_way = None

    def _fetch(self, path: Path) -> None:
        draft = self._writes.draft
        if not self._writes.is_outdated(path):
            self.pause()
            self._wanted.pop(0)
        elif self._under_way is None:
            file = draft.open("wb")
            self._requests[path] += 1
            name = "/".join(path.parts[1:][-NAMED_PARTS:])[-MAX_ITEM_LENGTH:]
            if self._requests[path] <= REQUESTS and (download := self._download(name, file)):
                self._under_way = download, file
            else:
                file.close()
                draft.unlink()
                self._given_up.append(self._wanted.pop(0))
        elif not (download := self._under_way[0]).poll():
            self.pause()
            if download.is_complete and is_plain_data(draft, path.suffix):
                self._writes.put_in_place(self._wanted.pop(0))
            elif download.is_complete or download.is_refused:
                self._given_up.append(self._wanted.pop(0))
            draft.unlink(missing_ok=True)


def is_plain_data(path: Path, suffix: str) -> bool:
    """Return whether a model file that belongs to this `suffix` is whole, and holds only data."""
    try:
        if suffix == ".safetensors":
            safe_open(path, "pt")
        else:
            with torch.serialization.safe_globals([Namespace, *NUMBERS, *CONTAINERS, *FACTORIES]):
                torch.load(path, map_location="meta", weights_only=True, mmap=True)
    except Exception:  # torch raises many kinds
        return False
    return True


def latest_of_each_series(paths: Iterable[Path]) -> list[Path]:
    """Return the last of the `paths` that differ only in numbers, such as those of each epoch."""
    return [*{re.sub(r"[\d.]+", "", str(each)): each for each in paths}.values()]


def open_saved_model(run: Path, name: str) -> BinaryIO | None:
    """Open the model that this machine's script has saved under the path most like `name`."""
    wanted = name.split("/")[::-1]
    paths = [path for path in written_files(run) if path.name == wanted[0]]
    scores = {path: sum(map(operator.eq, wanted, path.parts[::-1])) for path in paths}
    best = [path for path, score in scores.items() if score == max(scores.values())]
    if len(best) != 1 or not is_plain_data(best[0], best[0].suffix):
        return None
    try:
        return best[0].open("rb")
    except OSError:
        return None
