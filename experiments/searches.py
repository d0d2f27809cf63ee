"""Search for a setting, such as a learning rate, that gives the lowest loss."""

from collections.abc import Callable


def descend(loss: Callable[[float], float], lr: float) -> float:
    """Double or halve a learning rate until neither lowers the loss."""
    for factor in (2, 0.5):
        while loss(factor * lr) < loss(lr):
            lr *= factor
    return lr
