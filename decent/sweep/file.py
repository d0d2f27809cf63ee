"""Read the file of a sweep, and check the configuration of each run that it may need."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import chdir
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any, Literal

import msgspec

from decent.errors import ConfigError
from decent.inputs import toml, validation
from decent.inputs.numbers import Whole
from decent.sweep.trials import Trial, plan_trial

Settings = dict[str, Any]


class Tune(msgspec.Struct, frozen=True):
    """The keys of [tune] that are not part of the grid."""

    seed: Whole = 0
    metric: str = ""
    best: Literal["auto", "highest", "lowest"] = "auto"


class SweepFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The keys of a sweep's file; docs/sweeps.md explains them."""

    base: str | None = None
    arguments: tuple[str, ...] = ()
    seeds: tuple[Whole, ...] = (1, 2, 3)
    graphs: tuple[str, ...] = ()
    settings: Settings = {}
    tune: Settings = {}
    methods: dict[str, Any] = {}
    cases: dict[str, Any] = {}


@dataclass(frozen=True)
class Candidate:
    """One point of a grid, with its run on the tuning seed and those on the reported seeds."""

    values: Settings
    tuning: Trial
    reported: list[Trial]


@dataclass(frozen=True)
class MethodInCase:
    """One method in one case."""

    case: str
    method: str
    grid: dict[str, list[Any]]
    candidates: list[Candidate]

    def __str__(self) -> str:
        return ", ".join(filter(None, (self.method, self.case)))


@dataclass(frozen=True)
class Sweep:
    """A sweep whose configurations are valid. Their paths are relative to `home`."""

    home: Path
    tune: Tune
    seeds: tuple[int, ...]
    cells: list[MethodInCase]


def read_sweep_file(path: Path, script: Sequence[str] = ()) -> Sweep:
    """Read and check a sweep. Raises ConfigError, which names the file and the run.

    A `script` and its arguments replace those of the file, and run in the current folder.
    """
    tables = toml.read(path)
    home = path.resolve().parent
    if script:
        tables |= {"base": script[0], "arguments": script[1:]}
        home = Path.cwd()
    try:
        return plan_sweep(tables, home)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def plan_sweep(tables: Settings, home: Path) -> Sweep:
    """Check the `tables` of a sweep, whose paths are relative to `home`. Raises ConfigError."""
    file = validation.convert(tables, SweepFile)
    own = {key: value for key, value in file.tune.items() if key in Tune.__struct_fields__}
    tune = validation.convert(own, Tune)
    _check_file(file, tune)
    with chdir(home):
        cells = [
            _make_cell(file, tune, case, settings, method)
            for (case, settings), method in product(_cases(file), file.methods)
        ]
    return Sweep(home, tune, file.seeds, cells)


def _check_file(file: SweepFile, tune: Tune) -> None:
    if not file.methods:
        raise ConfigError("there is no method", remedy="add a table such as [methods.D-PSGD]")
    for kind, tables in (("methods", file.methods), ("cases", file.cases)):
        for name, table in tables.items():
            if not isinstance(table, dict):
                remedy = f"write its settings below [{kind}.NAME]"
                raise ConfigError(f"{kind}.{name} is not a table", remedy=remedy)
            for key, inner in table.items():
                if isinstance(inner, dict) and not key.partition(".")[0].isidentifier():
                    remedy = f'put a name with a dot in quotes: [{kind}."{name}.{key}"]'
                    raise ConfigError(f"{kind}.{name} has no setting {key}", remedy=remedy)
    if not file.seeds or len({*file.seeds}) < len(file.seeds):
        raise ConfigError(f"seeds = {[*file.seeds]}", "one or more different seeds")
    is_tuned = file.tune.keys() - Tune.__struct_fields__ or any(
        table.get("tune") for table in file.methods.values()
    )
    if is_tuned and tune.seed in file.seeds:
        raise ConfigError(
            f"the tuning seed {tune.seed} is also reported, which would flatter the results",
            remedy="remove it from seeds, or set another seed in [tune]",
        )


def _cases(file: SweepFile) -> Iterator[tuple[str, Settings]]:
    stems = [Path(each).stem for each in dict.fromkeys(file.graphs)]
    for graph, case in product(dict.fromkeys(file.graphs or [""]), file.cases or [""]):
        settings = _flatten(file.cases.get(case, {}))
        if graph and {"topology", "topology.name"} & settings.keys():
            message = f"the case {case} sets a graph, but there is also a list of graphs"
            raise ConfigError(message, remedy="remove one of them")
        if graph:
            settings["topology.name"] = graph
        name = Path(graph).stem
        if stems.count(name) > 1:
            name += f" {file.graphs.index(graph) + 1}"
        yield ", ".join(filter(None, (name, case))), settings


def _make_cell(
    file: SweepFile, tune: Tune, case: str, of_case: Settings, method: str
) -> MethodInCase:
    """Plan all runs of a method in a case. What these two set themselves is not tuned."""
    of_method = dict(file.methods[method])
    common = {key: value for key, value in file.tune.items() if key not in Tune.__struct_fields__}
    own_grid = of_method.pop("tune", None)
    if not isinstance(own_grid, dict | None):
        raise ConfigError(f"methods.{method}.tune is not a table", remedy="write tune.KEY = [1, 2]")
    fixed = of_case | _flatten(of_method)
    wanted, kept = (common, fixed) if own_grid is None else (own_grid, of_case)
    set_keys = {key.removesuffix(".name") for key in kept}
    grid = {k: v for k, v in _flatten(wanted).items() if k.removesuffix(".name") not in set_keys}
    for key, values in grid.items():
        if not isinstance(values, list) or not values:
            remedy = "[tune] also has the keys seed, metric and best"
            raise ConfigError(f"tune.{key} = {values!r}", "a list of values to try", remedy)
    cell = MethodInCase(case, method, grid, [])
    for point in product(*grid.values()):
        values = dict(zip(grid, point, strict=True))
        label = ", ".join(filter(None, (str(cell), describe_values(values))))
        layers = [_flatten(file.settings), fixed, values]
        seeds = tune.seed, *file.seeds
        trials = [plan_trial(label, file.base, file.arguments, layers, seed) for seed in seeds]
        cell.candidates.append(Candidate(values, trials[0], trials[1:]))
    return cell


def _flatten(tables: Mapping[str, Any]) -> Settings:
    """Return the values in nested `tables` by their dotted keys."""
    flat: Settings = {}
    for key, value in tables.items():
        if isinstance(value, dict):
            flat |= _flatten({f"{key}.{inner}": each for inner, each in value.items()})
        else:
            flat[key] = value
    return flat


def describe_values(values: Settings) -> str:
    """Return a point of a grid as "optimizer.lr=0.1 batch_size=16"."""
    return " ".join(f"{key}={value}" for key, value in values.items())
