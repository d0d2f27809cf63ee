"""Tune the rivals for each cell, and compare all contenders with one machine."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from statistics import fmean

from race.cells import RIVALS, Cell, Settings
from race.entrant import Entrant
from race.ledger import Ledger, Result
from race.losses import TUNING_MACHINES, Losses, share_of_steps
from race.ranks import Ranks
from race.times import StepTime, Times


@dataclass(frozen=True)
class Score:
    """A contender's result in a cell, as a mean over `seeds` seeds.

    `time` is relative to one machine. `sooner` is the time that one machine needs for the same
    loss, divided by the contender's time.
    """

    time: float
    loss: float
    sooner: float
    seeds: int
    setting: int
    is_calculated: bool

    def __str__(self) -> str:
        return f"time {self.time:.3f}, loss {self.loss:.3f}, {self.sooner:.2f} times as soon"


class Contest:
    """All contenders. It measures what the ledger lacks and allows, or raises NotMeasured."""

    def __init__(self, settings: Settings, ledger: Ledger, ranks: Ranks) -> None:
        self.settings = settings
        self.losses = Losses(settings, ledger, ranks)
        self.times = Times(self.losses)

    def time_rivals(self, cell: Cell, rivals: Sequence[str] = RIVALS) -> None:
        """Time all settings of the rivals, with one start of their processes."""
        self.times.alone(cell)
        for rival in rivals:  # first everything that needs only one process
            for setting in (1,) if rival == "local" else cell.model.grid(rival):
                self.times.reduced_bytes(cell, rival, setting)
        for rival in rivals:
            for setting in cell.model.grid(rival):
                self.times.of_rival(cell, rival, setting)
        if "fp16" in rivals and cell.is_duel:
            self.times.of_whole_run(cell, "fp16")

    def tune(self, cell: Cell, rival: str) -> int:
        """Return the setting with which a rival is soonest in this cell, on the tuning seed."""
        model = cell.model
        grid = model.grid(rival)
        if len(grid) == 1:
            return grid[0]
        seed = self.settings.tuning_seed
        curve = self.losses.curve(model, [seed])
        seconds = {setting: self.times.of_rival(cell, rival, setting).seconds for setting in grid}
        speeds: dict[int, float] = {}
        for setting in sorted(grid, key=seconds.__getitem__):
            if 1 / seconds[setting] < max(speeds.values(), default=0):
                break  # too slow even with the loss of one machine
            loss = self.losses.of_rival(model, rival, setting, TUNING_MACHINES, seed)
            speeds[setting] = share_of_steps(curve, loss) / seconds[setting]
        return max(speeds, key=speeds.__getitem__)

    def score_rival(self, cell: Cell, rival: str) -> Score:
        """Return the score of a tuned rival."""
        setting = self.tune(cell, rival)
        losses = {
            seed: self.losses.of_rival(
                cell.model, rival, setting, cell.machines, seed, cell.job.length
            )
            for seed in cell.seeds
        }
        return self.score(cell, losses, self.times.of_rival(cell, rival, setting), setting)

    def run_decent(self, cell: Cell, entrant: Entrant, seeds: Sequence[int]) -> dict[int, Result]:
        """Return decent's results by seed. It has the learning rate that is best alone."""
        lr = self.losses.lr(cell.model)
        if cell.job.original:
            entrant.costs()  # before any worker keeps the processor busy
        with ThreadPoolExecutor(self.settings.together) as pool:
            results = pool.map(lambda seed: entrant.result(cell, lr, seed), seeds)
            try:
                return dict(zip(seeds, results, strict=True))
            except KeyboardInterrupt:
                entrant.stopped.set()
                raise

    def score_decent(self, cell: Cell, results: dict[int, Result]) -> Score:
        """Return the score of decent's results, which are given by seed."""
        losses = {seed: result["loss"] for seed, result in results.items()}
        step = StepTime(fmean(result["step_s"] for result in results.values()))
        return self.score(cell, losses, step)

    def score(
        self, cell: Cell, losses: dict[int, float], step: StepTime, setting: int = 0
    ) -> Score:
        """Compare losses, given by seed, with one machine that has the same seeds."""
        curve = self.losses.curve(cell.model, list(losses), cell.job.length)
        loss = fmean(losses.values())
        time = step.seconds / self.times.alone(cell)
        sooner = share_of_steps(curve, loss) / time
        return Score(time, loss, sooner, len(losses), setting, step.is_calculated)
