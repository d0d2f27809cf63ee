"""Decide which runs the comparison needs, and make those that are not stored."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from jobs.runs import MACHINES, Job, Result, Run, execute
from msgspec import to_builtins
from msgspec.structs import replace
from searches import descend

from experiments.tools.reproduce.provenance import (
    KeptResults,
    describe_commit,
    digest_code,
    digest_experiment,
)

HERE = Path(__file__).resolve().parent
STORED = HERE / "results/runs.jsonl"
OUTER_LRS = {0.9: 0.7, 0.5: 0.7, 0.0: 1.0}
"""where the search begins, by momentum: from the published DiLoCo to plain local SGD"""


@dataclass
class Contest:
    kept: KeptResults
    tuning_seed: int
    code: str = digest_experiment(HERE) + digest_code([HERE / "scripts"])
    """Only runs of this code count. That holds for the rivals too, because speeds drift."""

    def alone(self, jobs: list[Job], seeds: list[int]) -> dict[Job, list[Result]]:
        """Return each job's results on one machine. As many cores are busy as in the other runs."""
        runs = [Run(job, "alone", seed) for seed in seeds for job in jobs]

        def work_on(core: int) -> list[Result]:
            return [self._result(run, core) for run in runs[core::MACHINES]]

        with ThreadPoolExecutor(MACHINES) as pool:
            list(pool.map(work_on, range(MACHINES)))
        return {job: [self._result(run) for run in runs if run.job == job] for job in jobs}

    def together(self, run: Run) -> Result:
        """Return the result of a run on two machines."""
        return self._result(run)

    def tune_diloco(self, run: Run) -> Run:
        """Choose the outer momentum and then the rate, by the loss on half of the job's data."""
        job = run.job
        half = replace(job, samples=job.samples // 2, held_out=job.held_out // 2)

        def loss(momentum: float, lr: float) -> float:
            trial = Run(half, run.contender, self.tuning_seed, outer_lr=lr, outer_momentum=momentum)
            return self._result(trial)["loss"]

        momentum = min(OUTER_LRS, key=lambda each: loss(each, OUTER_LRS[each]))
        lr = descend(partial(loss, momentum), OUTER_LRS[momentum])
        return replace(run, outer_lr=lr, outer_momentum=momentum)

    def _result(self, run: Run, first_core: int = 0) -> Result:
        def measure() -> Result:
            with TemporaryDirectory() as home:
                return execute(run, Path(home), first_core) | {"commit": describe_commit()}

        return self.kept.get(self.code, [to_builtins(run)], measure)
