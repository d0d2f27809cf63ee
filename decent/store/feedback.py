"""The error feedback of one piece: unsent changes that are kept out of the parameters.

`decent.worker.continuous.drift` says why. With it, the parameters are the common model minus
`offset`, and the unsent changes are x − a + `unsent` + `offset`.
"""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from decent.worker.continuous import drift
from decent.worker.jobs import SetAside


@dataclass
class Feedback:
    """The changes up to `step` that were set aside."""

    step: int
    unsent: Tensor
    offset: Tensor
    """Minus the look-ahead."""
    usual: Tensor
    """The running average of a step's norm. It stays on the device."""
    rounds: int = 0
    look_ahead: float = drift.LOOK_AHEAD
    is_offset_used: bool = False
    """Whether a step has had its gradient with this look-ahead. The next one gets a new one."""

    @classmethod
    def zeros(cls, like: Tensor) -> Feedback:
        return cls(-1, torch.zeros_like(like), torch.zeros_like(like), like.new_zeros(()))

    @classmethod
    def restored(cls, fields: Any, device: torch.device) -> Feedback:
        step, unsent, offset, *others = fields
        usual, *others = others or [0.0]
        tensors = [torch.tensor(each, device=device) for each in (unsent, offset)]
        return cls(step, tensors[0], tensors[1], tensors[0].new_tensor(usual), *others)

    def state(self) -> list[Any]:
        arrays = (each.to("cpu", copy=True).numpy() for each in (self.unsent, self.offset))
        return [self.step, *arrays, float(self.usual), self.rounds, self.look_ahead]

    def move_to(self, device: torch.device) -> None:
        self.unsent = self.unsent.to(device)
        self.offset = self.offset.to(device)
        self.usual = self.usual.to(device)

    def set_aside(self, difference: Tensor, step: int, request: SetAside) -> Tensor:
        """Take up the `difference` x − a, and return what the parameters have to get for that."""
        change = difference + self.offset  # since the last call
        if step > self.step:
            self.rounds += 1
            self.look_ahead = request.look_ahead
            self._shorten(change, step - self.step, request.pace)
            self.step = step
            if self.is_offset_used:
                self.offset.zero_()
            self.is_offset_used = True
        self.unsent += change
        return torch.add(difference, self.offset).neg_()

    def _shorten(self, change: Tensor, steps: int, pace: float) -> None:
        """Cut the `change` of so many `steps` to the usual length, and adapt that."""
        if self.rounds <= drift.LOST_ROUNDS:
            change.zero_()
            return
        length = torch.linalg.vector_norm(change) / steps
        usual = self.usual
        if self.rounds <= drift.LOST_ROUNDS + drift.FIRST_ROUNDS / pace:
            usual = torch.maximum(usual, length)
        longest = drift.LONGEST * usual
        change *= torch.where((length > longest) & (usual > 0), longest / length, 1.0)
        adapted = torch.lerp(usual, length, drift.ADAPTATION)
        adapted = torch.minimum(drift.MOST_GROWTH * usual, adapted)
        self.usual = torch.where(length > drift.IDLE * usual, adapted, usual)
