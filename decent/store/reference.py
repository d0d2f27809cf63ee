"""A model in integers: 32 bits for each value, or 64 in a piece with a value beyond ±8.

The host bounds each piece's magnitudes by adding up those of the updates. It measures them again
long before that bound would overflow, and uses the result when it has arrived.
"""

from collections.abc import Sequence
from typing import NamedTuple, SupportsInt

import torch
from torch import Tensor

from decent.store.feedback import Feedback
from decent.store.workspace import Download, Workspace, workspace_on
from decent.worker.jobs import Term

INT32 = 2**31 - 1
"""The largest value of that type."""


class OwnCodes(NamedTuple):
    """The dense codes that the job `made_by` has computed. They need no upload to be applied."""

    made_by: int
    codes: Tensor


class Reference:
    """The integers of one reference, which is divided into `spans`, with all that is kept by piece.

    It begins as zeros.
    """

    def __init__(self, spans: Sequence[slice], device: torch.device) -> None:
        self.spans = spans
        self.held: dict[int, Sequence[Term]] = {}
        self.feedback: dict[int, Feedback] = {}
        self.own_codes: dict[int, OwnCodes] = {}
        self._narrow = torch.zeros(spans[-1].stop, dtype=torch.int32, device=device)
        self._wide: dict[int, Tensor] = {}
        self._bounds = [0] * len(spans)
        self._measured = [0] * len(spans)  # the latest bounds that were measured
        self._measuring: dict[int, tuple[Download, int]] = {}  # with the bound at that time

    @property
    def workspace(self) -> Workspace:
        return workspace_on(self._narrow.device)

    @property
    def nbytes(self) -> int:
        return self._narrow.nbytes + sum(each.nbytes for each in self._wide.values())

    def move_to(self, device: torch.device) -> None:
        wide = {piece: each.to(device) for piece, each in self._wide.items()}
        self._narrow = self._narrow.to(device)
        self._wide = wide
        self.own_codes.clear()
        for each in self.feedback.values():
            each.move_to(device)

    def span_of(self, pieces: range) -> slice:
        return slice(self.spans[pieces[0]].start, self.spans[pieces[-1]].stop)

    def size_of(self, piece: int) -> int:
        return int(self.spans[piece].stop - self.spans[piece].start)

    def is_wide(self, piece: int) -> bool:
        return piece in self._wide

    def integers(self, pieces: range) -> Tensor:
        """Return a view of neighbouring pieces. A wide piece has no neighbours."""
        if pieces[0] in self._wide:
            return self._wide[pieces[0]]
        return self._narrow[self.span_of(pieces)]

    def make_room(self, piece: int, largest: int) -> None:
        """Let a piece hold its sums with values up to `largest`, which are added next."""
        if piece in self._wide:
            return
        integers = self._narrow[self.spans[piece]]
        if piece in self._measuring and self._measuring[piece][0].has_arrived():
            download, then = self._measuring.pop(piece)
            self._measured[piece] = _magnitude(*download.arrays())
            self._bounds[piece] += self._measured[piece] - then
        if self._bounds[piece] + largest > INT32:  # so the step has to wait for the device
            self._measuring.pop(piece, None)
            self._bounds[piece] = self._measured[piece] = _magnitude(*torch.aminmax(integers))
        if self._bounds[piece] + largest > INT32:
            self._wide[piece] = integers.long()
            return
        is_half_used = 2 * self._bounds[piece] > INT32 + self._measured[piece]
        if is_half_used and piece not in self._measuring:
            download = self.workspace.download(torch.aminmax(integers))
            self._measuring[piece] = download, self._bounds[piece]
        self._bounds[piece] += largest


def _magnitude(*extremes: SupportsInt) -> int:
    return max(abs(int(each)) for each in extremes)
