"""Training code that real and simulated runs share: the `Task` interface, its loop, optimizers."""

from decent.learning.task import Task
from decent.learning.trainer import Trainer

__all__ = ["Task", "Trainer"]
