"""An experiment is a folder: find it, read it, and compare its figures with those expected.

Experiments on one question share a folder and its README. Each is then a *part*: a program
NAME.py, and a file NAME.toml with what run.toml and expect.toml would have.

`expect.toml` is a list of checks:

    [[check]]
    figure = "ring.dadao.slope"     # a path into the figures: keys of tables, positions in lists
    at_most = -0.02                 # or at_least, or both; or about and within
    says = "DADAO is as fast as its theorem"
    fast = { at_most = -0.01 }      # other bounds for a fast run; with false it has no such check

A check fails if its figure is missing or not a number. True counts as 1.
"""

import math
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from decent.config import Strict
from decent.errors import ConfigError, InputError, did_you_mean
from decent.inputs import finder, toml

Settings = dict[str, Any]
HOME = Path(__file__).resolve().parents[2]
"""the folder `experiments` of the clone"""


class AcceptedRange(Strict, frozen=True):
    """The accepted range of a measurement: `at_least` to `at_most`, or `about` ± `within`."""

    at_least: float | None = None
    at_most: float | None = None
    about: float | None = None
    within: float | None = None

    def __post_init__(self) -> None:
        names = ("at_least", "at_most", "about", "within")
        given = [name for name in names if getattr(self, name) is not None]
        if given not in (["at_least"], ["at_most"], ["at_least", "at_most"], ["about", "within"]):
            message = "a check has no bounds"
            if given:
                message = f"a check cannot be bounded by {' and '.join(given)}"
            raise ConfigError(message, remedy="use at_least, at_most or both; or about with within")

    def contain(self, value: float) -> bool:
        """Return whether `value` is within the bounds."""
        if self.about is not None and self.within is not None:
            return self.about - self.within <= value <= self.about + self.within
        low = -math.inf if self.at_least is None else self.at_least
        high = math.inf if self.at_most is None else self.at_most
        return low <= value <= high

    def __str__(self) -> str:
        if self.about is not None:
            return f"{self.about:.4g} ± {self.within:.2g}"
        ends = (("≥", self.at_least), ("≤", self.at_most))
        return " and ".join(f"{sign} {end:.4g}" for sign, end in ends if end is not None)


class ExpectedResult(AcceptedRange, frozen=True, kw_only=True):
    """The accepted range of one named measurement, and the claim (`says`) that it supports."""

    figure: str
    says: str
    fast: AcceptedRange | bool = True


class ExpectedResults(Strict, frozen=True):
    """The expected results of an experiment, as listed in its `expect.toml`."""

    check: list[ExpectedResult]


class ExperimentDescription(Strict, frozen=True):
    """An experiment's `run.toml`: title, claim, full settings, and overrides for a fast run."""

    title: str
    claim: str
    full: Settings
    fast: Settings
    plot_only: tuple[str, ...] = ()
    """figures that are drawn, and then left out of the experiment's own results/"""
    check: tuple[ExpectedResult, ...] = ()
    """a part has all its checks here"""


class CheckResult(msgspec.Struct, frozen=True):
    """The result of checking a measurement against its range; `value` is None if it is missing."""

    figure: str
    says: str
    expected: str
    value: float | None
    ok: bool


@dataclass(frozen=True)
class Experiment:
    """A folder with run.toml, expect.toml, experiment.py and README.md, or a `part` of one."""

    folder: Path
    part: str = ""

    @property
    def name(self) -> str:
        return self.part.replace("_", "-") or self.folder.name

    @property
    def readme(self) -> Path:
        return self.folder / "README.md"

    @property
    def results(self) -> Path:
        """The folder with the figures and plots that the README shows."""
        return self.folder / "results" / (self.name if self.part else "")

    @property
    def marker(self) -> str:
        """The name in the comments of the README between which the table is."""
        return self.name if self.part else "measured"

    def describe(self) -> ExperimentDescription:
        """Return the content of run.toml."""
        return toml.load(self.folder / f"{self.part or 'run'}.toml", ExperimentDescription)

    def settings(self, fast: bool) -> Settings:
        """Return the settings of a full or a fast run."""
        description = self.describe()
        if fast:
            return {**description.full, **description.fast}
        return description.full

    def checks(self) -> list[ExpectedResult]:
        """Return the checks in expect.toml, and those next to the settings."""
        if self.part:
            return list(self.describe().check)
        expected = toml.load(self.folder / "expect.toml", ExpectedResults).check
        if (self.folder / "run.toml").exists():
            expected += self.describe().check
        return expected

    def function(self, name: str) -> Any:
        """Return the function `measure` or `plot` of experiment.py.

        That file may import modules in its folder, and those in the folder above, which several
        experiments share.
        """
        sys.path += [str(self.folder), str(self.folder.parent)]
        path = self.folder / f"{self.part or 'experiment'}.py"
        return finder.load_object(f"{path}:{name}", InputError, f"experiment {self.name!r}:")


def experiments() -> list[Experiment]:
    """Return all experiments of the clone, sorted by name."""
    found = [Experiment(path.parent) for path in HOME.glob("*/run.toml")]
    for path in HOME.glob("*/*.toml"):
        if path.with_suffix(".py").is_file():
            found.append(Experiment(path.parent, path.stem))
    return sorted(found, key=lambda each: each.name)


def find_experiment(name: str) -> Experiment:
    """Return the experiment with this name, or the one in this folder."""
    known = {each.name: each for each in experiments()}
    if name in known:
        return known[name]
    if Path(name).is_dir():
        return Experiment(Path(name).resolve())
    remedy = did_you_mean(name, known, f"choose one of {', '.join(known)}, or a folder")
    raise InputError(f"there is no experiment {name!r}", remedy=remedy)


def check_figures(
    checks: list[ExpectedResult], figures: Mapping[str, Any], fast: bool
) -> list[CheckResult]:
    """Check an experiment's measurements against their accepted ranges, for a full or fast run."""
    results = []
    for check in checks:
        bounds: AcceptedRange | bool = check
        if fast and check.fast is not True:
            bounds = check.fast
        if isinstance(bounds, AcceptedRange):
            value = find_figure(figures, check.figure)
            number = None
            if isinstance(value, (int, float)) and not math.isnan(value):
                number = float(value)
            ok = number is not None and bounds.contain(number)
            results.append(CheckResult(check.figure, check.says, str(bounds), number, ok))
    return results


def find_figure(figures: Any, path: str) -> Any:
    """Look up a measurement by a dotted path such as "ring.0.slope"; None if it is missing."""
    for key in path.split("."):
        if isinstance(figures, Mapping):
            figures = figures.get(key)
        elif isinstance(figures, list) and key.isdigit() and int(key) < len(figures):
            figures = figures[int(key)]
        else:
            return None
    return figures
