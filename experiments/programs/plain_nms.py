"""Give torchvision its `nms` in Python, if its compiled operators do not load.

PyPI's torchvision for Linux is linked to CUDA, so it cannot be imported next to a CPU build of
torch. In such an environment, this file replaces `torchvision/_meta_registrations.py`, which only
`torch.compile` needs. The programs use no other compiled operator, and this one only to evaluate.
"""

import torch
from torch import Tensor


def nms(boxes: Tensor, scores: Tensor, threshold: float) -> Tensor:
    """Return the indices of the boxes that no better, kept box overlaps, the best first."""
    order = scores.argsort(descending=True, stable=True)
    low, high = boxes[order].chunk(2, dim=1)
    areas = (high - low).prod(1)
    shared = (high.minimum(high[:, None]) - low.maximum(low[:, None])).clamp(min=0).prod(2)
    hides = (shared / (areas + areas[:, None] - shared) > threshold).triu(1).numpy()
    kept = torch.ones(len(order), dtype=torch.bool).numpy()
    for index, hidden in enumerate(hides):
        if kept[index]:
            kept &= ~hidden
    return order[torch.from_numpy(kept)]


if __package__ == "torchvision":
    from torchvision import extension  # type: ignore[import-not-found]

    torch.library.define("torchvision::nms", "(Tensor boxes, Tensor scores, float iou) -> Tensor")
    torch.library.impl("torchvision::nms", "cpu", nms)
    extension._assert_has_ops = lambda: None  # other operators still fail, by their name
