"""Two machines as commands of their own, which train an unchanged script."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import psutil
import torch

from decent.launcher.rendezvous import RendezvousAddress
from launcher.jobs import PATIENCE_S

METHODS = {"default": "", "gossip": "--averaging gossip"}
STEPS = 40
TRAINED = 0.05
"""a loss that only a model with most of the training has; an untrained one has 1.3"""
SCRIPT = f"""
import os, time, torch
from torch.utils.data import DataLoader

def reach(moment):
    print("reached", moment, flush=True)
    if os.environ.get("AT") == moment:
        os.system(os.environ["DO"])

reach("start")
torch.manual_seed(0)
teacher = torch.randn(64, 256) / 8
model = torch.nn.Linear(64, 256, bias=False)
optimizer = torch.optim.SGD(model.parameters(), 20.0)
for step, batch in enumerate(DataLoader(torch.randn({STEPS} * 32, 64), 32), 1):
    loss = (model(batch) - batch @ teacher).square().mean()
    optimizer.zero_grad()
    loss.backward()
    time.sleep(0.003 * len(batch))
    optimizer.step()
    reach(f"step {{step}}")
    if step == 30 and "SAVES" in os.environ:
        torch.save(model.state_dict(), "milestone.pt")
if "SAVES_NOTHING" not in os.environ:
    torch.save(model.state_dict(), "final.pt")
reach("end")
"""
"""It runs the shell command $DO when it reaches the moment $AT."""


def until(condition: Callable[[], object]) -> None:
    end_s = time.perf_counter() + PATIENCE_S
    while not condition():
        assert time.perf_counter() < end_s, "waited in vain"
        time.sleep(0.02)


class Machine:
    """Runs worker `me` of two in the project `home`, with the run folder `home`/run."""

    def __init__(self, home: Path, me: int, place: RendezvousAddress) -> None:
        self.home = home
        self.run = home / "run"
        self._words = f"worker --place {me} -n 2 --rendezvous {place} -o run"
        self._process: subprocess.Popen[bytes] | None = None
        home.mkdir()
        (home / "train.py").write_text(SCRIPT)

    def start(self, options: str, around: Sequence[str] = (), **variables: str) -> None:
        """Start the command, as the last words of the command `around`."""
        decent = [sys.executable, "-c", "from decent.cli import main; main()"]
        words = f"{self._words} --set runtime.shared_memory=false {options} train.py".split()
        with (self.home / "output.txt").open("w") as output:
            self._process = subprocess.Popen(
                [*around, *decent, *words],
                cwd=self.home,
                env=os.environ | {"COLUMNS": "200"} | variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    @property
    def said(self) -> str:
        return (self.home / "output.txt").read_text()

    def count(self, step: int) -> int:
        """Return how often the script has reached `step`."""
        log = "".join(each.read_text() for each in self.run.glob("workers/*/log.txt"))
        return log.count(f"reached step {step}\n")

    def wait(self) -> int:
        """Return the exit code."""
        assert self._process is not None
        return self._process.wait(PATIENCE_S)

    def kill(self) -> None:
        if self._process is not None and self._process.poll() is None:
            root = psutil.Process(self._process.pid)
            for each in [root, *root.children(recursive=True)]:
                with suppress(psutil.NoSuchProcess):
                    each.kill()
            self._process.wait()

    def saved(self, name: str = "final.pt") -> torch.Tensor:
        weight: torch.Tensor = torch.load(self.home / name)["weight"]
        return weight

    @property
    def loss(self) -> float:
        """The expected loss of the model that the script has saved."""
        teacher = torch.randn(64, 256, generator=torch.Generator().manual_seed(0)) / 8
        return float((self.saved().T - teacher).square().sum(0).mean())
