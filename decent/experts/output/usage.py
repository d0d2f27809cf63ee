"""Records which expert had the most weight at each time, while an ensemble draws samples."""

import torch
from torch import Tensor

from decent.experts.model.ensemble import Ensemble
from decent.experts.model.strategy import Trajectories
from decent.experts.output import picture_grid

INTERVALS = 20
"""intervals of equal length into which the time from noise to data is divided"""
COLUMNS = 12
"""columns of a grid of images"""


class ExpertUsage:
    """Records which expert had the most weight, for the next `count` samples of `ensemble`.

    `leaders` [count, INTERVALS] has the expert with the most weight in each interval, noise
    first. An interval without a call of the router repeats the expert of the interval before.
    """

    def __init__(self, ensemble: Ensemble, count: int) -> None:
        self.leaders = torch.zeros(count, INTERVALS, dtype=torch.int64)
        ensemble.on_weights = self._record_leading_expert

    def _record_leading_expert(
        self, t: Tensor, weights: Tensor, trajectories: Trajectories
    ) -> None:
        """Record each sample's highest-weighted expert, for the current and all later time bins."""
        samples = torch.tensor(trajectories.numbers)[trajectories.rows]
        leaders = weights.argmax(1, keepdim=True).cpu()
        interval = ((1 - t) * INTERVALS).long().cpu()
        is_later = torch.arange(INTERVALS) >= interval[:, None]
        self.leaders[samples] = torch.where(is_later, leaders, self.leaders[samples])

    def drawn(self, x: Tensor) -> dict[int, tuple[int, bytes]]:
        """Group the samples `x` [N, *S] by the expert that led for the longest time.

        Returns for each expert the number of its samples, and a PNG of them, which is empty if the
        samples are not images.
        """
        main_expert = self.leaders.mode(1).values
        is_image = picture_grid.are_images(x.shape[1:])
        groups = {}
        for k in sorted({*main_expert.tolist()}):
            own = x[main_expert.to(x.device) == k]
            groups[k] = (len(own), picture_grid.grid_as_png(own, COLUMNS) if is_image else b"")
        return groups
