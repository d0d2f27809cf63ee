"""Repeat the experiments of papers: `python -m experiments reproduce NAME`.

An experiment is a folder in `experiments/`. It is loaded by its path.

    README.md       what the paper says, what was measured, and the plots
    run.toml        title, claim, and the settings of a full and of a fast run
    expect.toml     the figures that are expected
    experiment.py   measure(settings, progress) returns figures; plot(figures, folder) draws them
    results/        figures.json and the plots of a full run, which the README shows

`decent.observe.style` is the style of all plots, and `experiments/plots.py` draws their lines.
"""

from experiments.tools.reproduce.experiment import (
    CheckResult,
    Experiment,
    experiments,
    find_experiment,
)
from experiments.tools.reproduce.run import ExperimentResult, Progress, reproduce

__all__ = [
    "CheckResult",
    "Experiment",
    "ExperimentResult",
    "Progress",
    "experiments",
    "find_experiment",
    "reproduce",
]
