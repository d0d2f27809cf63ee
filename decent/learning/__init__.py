"""The training of one worker on a task: its trainer, optimizer, data and results."""

from __future__ import annotations

from decent.learning.task import Task
from decent.learning.trainer import Trainer

__all__ = ["Task", "Trainer"]
