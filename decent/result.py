"""What `decent.run` returns: a run's summary, its curves and its merged model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal, overload

from decent import config as configs
from decent.errors import ConfigError, ModelError, UntrustedCode
from decent.files.records import Outcome, Summary
from decent.files.run_folder import RunFolder
from decent.launcher.resume import check_trusted
from decent.observe.curves import MetricCurve
from decent.observe.formatting import format_metric
from decent.observe.method import describe_method
from decent.observe.summary import has_failed, read_summary
from decent.observe.traces import check_run_folder

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from torch import nn


def has_succeeded(summary: Summary, config: configs.Config) -> bool:
    return not (summary["interrupted"] or has_failed(summary, config.runtime.min_workers))


@dataclass(init=False, repr=False)
class Result:
    """A run that has ended, also if it has failed or was interrupted.

    `Result(folder)` opens an earlier run. It raises InputError unless `folder` has an ended run.
    """

    folder: Path
    summary: Summary
    """the content of summary.json"""
    ok: bool
    """whether the run has succeeded; if not, `summary["faults"]` says why"""
    outcome: Outcome
    """what the engine has returned: more details, such as the curves of an ideal simulation.
    It is empty for a run that was opened from its folder"""

    def __init__(
        self,
        folder: str | Path,
        *,
        summary: Summary | None = None,
        ok: bool = False,
        outcome: Outcome | None = None,
    ) -> None:
        self.folder = Path(folder)
        if summary is None:
            check_run_folder(self.folder)
            files = RunFolder(self.folder)
            if not files.summary.is_file():
                message = f"the run in {folder} has not ended, so it has no {files.summary.name}"
                raise ConfigError(message, remedy="wait for its end, or resume it")
            summary = read_summary(files.summary)
            ok = has_succeeded(summary, configs.load(files.config))
        self.summary = summary
        self.ok = ok
        self.outcome = outcome or {}

    def __repr__(self) -> str:
        metrics = [*self.summary["merged"].items()][:3]
        parts = [str(self.folder), "ok" if self.ok else "failed"]
        parts += [f"{name} {format_metric(name, value)}" for name, value in metrics]
        return f"<Result {', '.join(parts)}>"

    @property
    def merged(self) -> Path | None:
        """The file of the merged model, or None if there is none."""
        path = RunFolder(self.folder).merged
        return path if path.exists() else None

    @property
    def curves(self) -> dict[str, MetricCurve]:
        """The run's curves, by metric name. A curve has `steps`, `values` and `costs`."""
        from decent.observe.report.groups import MeasuredRun  # late: it imports the audit

        return MeasuredRun(self.folder).curves

    @property
    def history(self) -> list[dict[str, float]]:
        """The curves with a row for each step, as `pandas.DataFrame` takes them."""
        rows: dict[float, dict[str, float]] = {}
        for name, curve in self.curves.items():
            for step, value, costs in zip(curve.steps, curve.values, curve.costs, strict=True):
                known = {key: each for key, each in costs._asdict().items() if each is not None}
                rows.setdefault(step, {"step": step}).update(known | {name: value})
        return [rows[step] for step in sorted(rows)]

    def plot(
        self,
        *others: Result,
        x: Literal["steps", "seconds", "bytes"] = "steps",
        y: str | Sequence[str] = (),
    ) -> Figure:
        """Return a figure of the curves `y` of this run and of `others`. A notebook shows it.

        By default, that is the quality of the merged model, or else the training loss.
        """
        from decent.observe.report.figure import draw_figure
        from decent.observe.report.groups import MeasuredRun, RunGroup

        results = self, *others
        names = [describe_method(each.summary) for each in results]
        if len({*names}) < len(names):
            names = [str(each.folder) for each in results]
        runs = [MeasuredRun(each.folder) for each in results]
        groups = [RunGroup("", name, [run]) for name, run in zip(names, runs, strict=True)]
        return draw_figure(groups, [x], [y] if isinstance(y, str) else y)

    @overload
    def load_model[Module: nn.Module](self, model: Module) -> Module: ...

    @overload
    def load_model(self, model: None = None) -> nn.Module: ...

    def load_model(self, model: nn.Module | None = None) -> nn.Module:
        """Load the merged weights into `model`, and return it in evaluation mode.

        A task makes its own model. Raises ModelError if the weights are missing or do not fit.
        """
        from decent.learning import task  # late, because these need torch
        from decent.model.model_file import load_into

        if self.merged is None:
            message = f"the run in {self.folder} has no merged model"
            raise ModelError(message, remedy='summary["faults"] and ["how_to_merge"] say why')
        if model is None:
            config = configs.load(RunFolder(self.folder).config)
            if config.script.is_set:
                message = "decent cannot build the model of a script"
                raise ModelError(message, remedy="give a new one: result.load_model(MyModel())")
            if not self.outcome:  # the folder may be somebody else's
                try:
                    check_trusted(self.folder, config)
                except UntrustedCode as error:
                    remedy = "give a new model: result.load_model(MyTask().model())"
                    raise UntrustedCode(error.message, remedy=remedy) from None
            model = task.load(config.task.name, config.seed, **config.task.options).model()
        load_into(model, self.merged)
        return model.eval()
