"""Start a rival's training on one host. Its arguments are TASK SETTINGS ME HOSTS ADDRESS FIRST."""

from __future__ import annotations

import json
import sys
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from job import Task, Training

STORE_PORT = 29400
PATIENCE = timedelta(minutes=20)


class HostTraining(Training):
    """The training on one of several hosts, which begin together, and stay until all have ended."""

    def __init__(self) -> None:
        task, settings, me, hosts, self.address, self.first_address = sys.argv[1:]
        super().__init__(Task(**json.loads(task)))
        self.settings: dict[str, Any] = json.loads(settings)
        self.me = int(me)
        self.hosts = int(hosts)
        self.store = dist.TCPStore(
            self.first_address, STORE_PORT, self.hosts, is_master=self.me == 0, timeout=PATIENCE
        )

    def run_share(self) -> None:
        self._wait_for_all("ready")
        self.run(slice(self.me, None, self.hosts))
        self._wait_for_all("ended")

    def _wait_for_all(self, event: str) -> None:
        """Host 0 returns last, because the store ends with it."""
        self.store.set(f"{event} {self.me}", "")
        self.store.wait([f"{event} {host}" for host in range(self.hosts)])
        self.store.set(f"{event} seen by {self.me}", "")
        if self.me == 0:
            self.store.wait([f"{event} seen by {host}" for host in range(self.hosts)])
