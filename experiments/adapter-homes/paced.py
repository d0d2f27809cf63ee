"""The task finetune on hosts that share the cores of this machine: a step takes at least PACE_S."""

from __future__ import annotations

import os
import time
from typing import Any

from decent.tasks.finetune.task import Finetune


class Paced(Finetune):
    """Each step waits until its time has come, as if another device computed it."""

    _next_s = 0.0

    def loss(self, model: Any, batch: Any) -> Any:
        now_s = time.monotonic()
        time.sleep(max(0.0, self._next_s - now_s))
        self._next_s = max(now_s, self._next_s) + float(os.environ["PACE_S"])
        return super().loss(model, batch)
