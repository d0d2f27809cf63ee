"""Says in which settings the lines of a sweep differ, and which lines do not differ at all."""

from collections.abc import Iterator, Sequence
from itertools import combinations, groupby
from typing import Any

from decent import config as configs
from decent.files.run_folder import RunFolder
from decent.observe.report.groups import RunGroup
from decent.observe.report.table import format_setting
from decent.simulation import round_names, unused

HIDDEN = "seed", "defaulted", "runtime.trace", "runtime.ledger", "topology.name", "method.rounds"
"""They do not change a line, or the table shows them as its graph."""


def describe_differences(groups: Sequence[RunGroup]) -> list[str]:
    """Return a text for each method, with the settings that not all methods of its case have."""
    texts: dict[tuple[str, str], list[str]] = {}  # method and settings → cases
    for case, lines in groupby([each for each in groups if each.runs], lambda each: each.case):
        settings = {line.method: _settings_of(line) for line in lines}
        for method, (every, used) in settings.items():
            keys = [
                k for k in used if any(other.get(k) != every[k] for other, _ in settings.values())
            ]
            if keys:
                words = " ".join(
                    f"{key.removesuffix('.name')}={format_setting(every[key])}" for key in keys
                )
                texts.setdefault((method, words), []).append(case)
    methods = [method for method, _ in texts]
    return [
        f"{method} ({'; '.join(cases)}): {words}"
        if methods.count(method) > 1
        else f"{method}: {words}"
        for (method, words), cases in texts.items()
    ]


def _settings_of(line: RunGroup) -> tuple[dict[str, Any], list[str]]:
    """Return all settings of a line, and the keys that have an effect and are not in the table."""
    config = configs.load(RunFolder(line.runs[0].folder).config)
    every = unused.dotted_keys(config) | {"work.shared": config.shares_progress}
    graph = config.make_topology()
    every["topology.rate"] = float(f"{graph.models_per_worker():.3g}")
    keys = every.keys() - {"merge.of", "simulation.momentum"}  # for which it would load code
    hidden = {*HIDDEN, *line.values, *unused.unused_keys(config, graph, keys, is_real=False)}
    if any(key.startswith("-") for key in line.values):
        hidden.add("script.arguments")
    hidden.add("averaging" if round_names.is_round_based(config) else "method.name")
    return every, [key for key, value in every.items() if key not in hidden and value is not None]


def warn_of_equal_lines(groups: Sequence[RunGroup]) -> Iterator[str]:
    """Yield a warning for two methods of a case, or two cases of a method, with equal results."""
    for one, other in combinations([each for each in groups if each.runs], 2):
        are_compared = one.case == other.case or one.method == other.method
        if are_compared and _results(one) == _results(other):
            names = [", ".join(filter(None, (each.method, each.case))) for each in (one, other)]
            yield (
                f'"{names[0]}" and "{names[1]}" have the same results: the settings in which they '
                "differ have no effect, or the method overrides them"
            )


def _results(line: RunGroup) -> list[object]:
    return [(run.final, run.total) for run in line.runs]
