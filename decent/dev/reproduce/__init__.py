"""Repeat the experiments of papers: `decent dev reproduce NAME`.

An experiment is a folder in `experiments/`. It imports decent, and decent loads it by its path.

    README.md       what the paper says, what was measured, and the plots
    run.toml        title, claim, and the settings of a full and of a fast run
    expect.toml     the figures that are expected
    experiment.py   measure(settings, progress) returns figures; plot(figures, folder) draws them
    results/        figures.json and the plots of a full run, which the README shows

`style`, which experiments import, is the style of all plots.
"""

from decent.dev.reproduce.experiment import CheckResult, Experiment, experiments, find_experiment
from decent.dev.reproduce.run import ExperimentResult, Progress, reproduce
from decent.observe import style

__all__ = [
    "CheckResult",
    "Experiment",
    "ExperimentResult",
    "Progress",
    "experiments",
    "find_experiment",
    "reproduce",
]
__all__ += ["style"]
