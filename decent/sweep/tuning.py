"""Carry out a sweep: try each grid on the tuning seed, then run its best point on the others."""

import math
import re
import warnings
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path

import msgspec

from decent.errors import ConfigError, InputWarning, did_you_mean
from decent.files.outputs import check_folder
from decent.files.writing import folder_lock, write_stored
from decent.observe.report.groups import (
    SWEEP_FILE,
    MeasuredRun,
    Selection,
    SweepRecord,
    is_sweep,
    read_sweep,
)
from decent.sweep.code import changed_files
from decent.sweep.differences import warn_of_equal_lines
from decent.sweep.file import Candidate, MethodInCase, Sweep
from decent.sweep.pool import Pool
from decent.sweep.trials import FINISHED, Trial, check_trial, run_trial
from decent.system.resources import cores

LOWEST = re.compile(r"(^|_)(loss|distance|consensus)$")
"""the measures of decent that are best when they are low"""


class SweepRun:
    """A sweep in the folder `out`, whose finished runs it reuses. `tell` shows the progress."""

    def __init__(
        self, sweep: Sweep, out: Path, jobs: int | None, tell: Callable[[str], None]
    ) -> None:
        self._sweep = sweep
        self._out = out
        self._tell = tell
        self._candidates = [each for cell in sweep.cells for each in cell.candidates]
        plans = [each.tuning.plan for each in self._candidates]
        needs_machine = any(e.has_processes or e.config.simulation.device != "cpu" for e in plans)
        self._best = sweep.tune.best
        self._pool = Pool(jobs or (1 if needs_machine else cores()), sweep.home, out, tell)
        self._metric = sweep.tune.metric
        self._notices: set[str] = set()

    def run(self) -> None:
        """Make all missing runs, and write sweep.json. Notices are issued as InputWarning."""
        cells = self._sweep.cells
        check_folder(self._out, replace=is_sweep(self._out))
        with closing(self._pool):
            self._check()
            self._out.mkdir(parents=True, exist_ok=True)
            with folder_lock(self._out):
                self._write(SweepRecord())
                self._forget_runs_of_changed_code()
                tuned = [cell for cell in cells if len(cell.candidates) > 1]
                trials = [each.tuning for cell in tuned for each in cell.candidates]
                self._run("tuning", trials)
                if self._best == "auto":
                    self._best = "highest" if self._is_higher_better(trials) else "lowest"
                best = [self._select(cell) for cell in cells]
                self._run("reported seeds", [run for each in best if each for run in each.reported])
                selections = [*map(self._describe, cells, best)]
                self._write(SweepRecord(self._metric, selections))
        for warning in warn_of_equal_lines(read_sweep(self._out)[0]):
            _warn(warning)

    def _forget_runs_of_changed_code(self) -> None:
        changed: set[str] = set()
        trials = [trial for each in self._candidates for trial in (each.tuning, *each.reported)]
        for trial in trials:
            if (finished := trial.finished(self._out)) and (files := changed_files(finished.code)):
                changed.update(files)
                (self._out / trial.folder / FINISHED).unlink()
        if changed:
            self._tell(f"runs are made again, because of changes in {', '.join(sorted(changed))}")

    def _is_higher_better(self, trials: Sequence[Trial]) -> bool:
        """Return whether the metric rises in the run whose training loss ends lowest."""
        metric = self._metric
        scored = [each for each in trials if self._score(each) is not None]
        if not scored or metric.endswith("accuracy") or LOWEST.search(metric):
            return metric.endswith("accuracy")
        runs = [MeasuredRun(self._out / each.folder) for each in scored]
        run = min(runs, key=lambda each: each.final.get("loss", math.inf))
        rises = metric in run.curves and run.final[metric] > run.curves[metric].values[0]
        is_higher = "accuracy" in metric or (rises and metric not in ("gradients", "exchanges"))
        chosen, other = ("highest", "lowest") if is_higher else ("lowest", "highest")
        _warn(
            f"the {chosen} {metric} counts as the best, judged by how training has changed it. If "
            f'that is wrong, set tune.best = "{other}"'
        )
        return is_higher

    def _write(self, record: SweepRecord) -> None:
        write_stored(self._out / SWEEP_FILE, msgspec.to_builtins(record))

    def _check(self) -> None:
        """Start each configuration that has never run, so that mistakes show before any run."""
        new = [
            each.reported[0]
            for each in self._candidates
            if not (each.tuning.finished(self._out) or each.reported[0].finished(self._out))
            and not each.tuning.plan.has_processes  # a script would take as long to start again
        ]
        if new:
            self._tell(f"checking {len(new)} of {len(self._candidates)} configurations")
        for _ in self._pool.carry_out(check_trial, new):
            pass

    def _run(self, stage: str, trials: Sequence[Trial]) -> None:
        """Make those of these runs that have not finished before."""
        distinct = {trial.folder: trial for trial in trials}.values()
        missing = []
        for trial in distinct:
            if trial.finished(self._out):
                self._pass_on_notices(trial)
                self._score(trial)  # a wrong metric shows now
            else:
                missing.append(trial)
        reused = len(distinct) - len(missing)
        if distinct:
            self._tell(f"{stage}: {len(missing)} to run, {reused} finished before")
        for count, trial in enumerate(self._pool.carry_out(run_trial, missing), reused + 1):
            score = self._score(trial)
            result = "diverged" if score is None else f"{self._metric} {score:.4g}"
            self._tell(f"{stage} {count}/{len(distinct)}: {trial}: {result}")
            self._pass_on_notices(trial)

    def _pass_on_notices(self, trial: Trial) -> None:
        """Warn of a run's notices, except those that have come before, also with other numbers."""
        finished = trial.finished(self._out)
        assert finished is not None
        for notice in (*trial.notices, *finished.notices):
            kind = trial.plan.config.method.name + re.sub(r"\d[\d.,]*", "#", notice)
            if kind not in self._notices:
                self._notices.add(kind)
                _warn(f"{trial}: {notice}")

    def _score(self, trial: Trial) -> float | None:
        """Return the metric at the end of a finished run, or None if the run has diverged."""
        finished = trial.finished(self._out)
        if finished is None or finished.fault:
            return None
        run = MeasuredRun(self._out / trial.folder)
        final = run.final
        if any(f"merged_{name}" not in final for name in run.merged):
            return None  # a metric is not finite
        if not self._metric:
            self._metric = next(iter(run.usual_metrics), "loss")
        if self._metric not in final:
            remedy = did_you_mean(self._metric, final, f"choose one of {', '.join(sorted(final))}")
            raise ConfigError(f"tune.metric: {trial} has no {self._metric}", remedy=remedy)
        return final[self._metric]

    def _select(self, cell: MethodInCase) -> Candidate | None:
        """Return the best point on the tuning seed, or None if all have diverged."""
        if len(cell.candidates) == 1:
            return cell.candidates[0]
        scores = [self._score(each.tuning) for each in cell.candidates]
        finite = [score for score in scores if score is not None]
        if not finite:
            _warn(f"{cell}: every point of the grid has diverged, so no seed is reported")
            return None
        best = cell.candidates[
            scores.index(max(finite) if self._best == "highest" else min(finite))
        ]
        for key, value in best.values.items():
            tried = cell.grid[key]
            is_ordered = len(tried) > 1 and all(type(each) in (int, float) for each in tried)
            if is_ordered and value in (min(tried), max(tried)) and value != 0:
                side = "larger" if value == max(tried) else "smaller"
                _warn(
                    f"{cell}: the best {key}, {value}, is at the edge of the grid. Add {side} ones"
                )
        return best

    def _describe(self, cell: MethodInCase, best: Candidate | None) -> Selection:
        """Return what sweep.json says about a cell, and warn of reported seeds that diverged."""
        selection = Selection(cell.case, cell.method)
        if len(cell.candidates) > 1:
            selection.tuning = [
                {
                    "values": one.values,
                    "folder": one.tuning.folder,
                    "score": self._score(one.tuning),
                }
                for one in cell.candidates
            ]
        if best is None:
            selection.diverged = [*self._sweep.seeds]
            return selection
        selection.values = best.values
        for seed, trial in zip(self._sweep.seeds, best.reported, strict=True):
            if self._score(trial) is not None:
                selection.runs[str(seed)] = trial.folder
                continue
            selection.diverged.append(seed)
            finished = trial.finished(self._out)
            why = (finished and finished.fault) or "a metric is not finite"
            _warn(f"{trial} has diverged, and is left out of the means: {why}")
        return selection


def _warn(message: str) -> None:
    warnings.warn(message, InputWarning, stacklevel=2)
