"""Replay DADAO with the data and events of a file, and compare with the trajectory in it.

The file is a NumPy archive. It has the ridge regression of n workers,
f_i(x) = (1/m)·‖design_i x − target_i‖² (`design` [n, m, d], `target` [n, m], `x0` [n, d],
`x_star` [d], `mu`, `L`), `chi_1` and `chi_2` of the rates, and the events (`event_time`, `event_i`,
`event_j` [E]; event_j = −1 is a gradient). The expected results are `error` at the times
`error_time`, which is the mean over workers of ‖x_i − x*‖² with each x_i as of that worker's latest
event, and `final_state` [n, 6, d] with each worker as of its `final_time`.
"""

import zipfile
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from decent.dynamics import Dadao
from decent.errors import ConfigError
from decent.simulation.ideal.engine import Engine
from decent.simulation.ideal.events import Recorded
from decent.tasks.ridge import RidgeObjective

EVENTS = ("event_time", "event_i", "event_j")
AXES = {
    "design": "nmd",
    "target": "nm",
    "x0": "nd",
    "x_star": "d",
    "mu": "",
    "L": "",
    "chi_1": "",
    "chi_2": "",
    "final_state": "nsd",
    "final_time": "n",
    "error_time": "t",
    "error": "t",
}
"""The axes of each array, a letter each: the same letter stands for the same length."""
KEYS = (*AXES, *EVENTS)
CHECKED_ELSEWHERE = ("design", "target", *EVENTS)
"""Arrays with values that are checked where they are used, with better error messages."""
Arrays = dict[str, NDArray[Any]]


def replay(path: Path) -> dict[str, Any]:
    """Replay a recorded DADAO run; return how far its error curve and final state deviate.

    Raises ConfigError for a file that is not of this kind, TaskError for data that are not finite,
    and ScheduleError for invalid events.
    """
    file = _read_event_file(path)
    n, m, d = file["design"].shape
    objective = RidgeObjective(file["design"], file["target"])
    dynamics = Dadao(float(file["mu"]), float(file["L"]))
    events = Recorded(n, file["event_time"], file["event_i"], file["event_j"])
    state = torch.zeros(6, n, d, dtype=torch.float64)
    state[0] = torch.from_numpy(file["x0"])
    system = dynamics.system(float(file["chi_1"]), float(file["chi_2"]))
    engine = Engine(objective, system, events, state)
    errors = [
        _mean_squared_distance(engine, float(time), file["x_star"]) for time in file["error_time"]
    ]
    engine.run(np.inf)
    final = engine.state(file["final_time"]).transpose(0, 1).numpy()
    scale = np.abs(file["final_state"]).max(axis=(0, 2))[:, np.newaxis]
    return {
        "file": str(path),
        "workers": n,
        "samples": m,
        "features": d,
        "gradients": engine.gradients,
        "exchanges": engine.exchanges,
        "error_deviation": float(np.abs(np.array(errors) / file["error"] - 1).max()),
        "state_deviation": float(np.abs((final - file["final_state"]) / scale).max()),
        "error_first": errors[0],
        "error_last": errors[-1],
    }


def _mean_squared_distance(engine: Engine, time: float, optimum: NDArray[np.float64]) -> float:
    """Return the mean over workers of ‖x_i − x*‖² after all events up to and including `time`."""
    if time > 0:
        engine.run(float(np.nextafter(time, np.inf)))
    points = engine.state()[0]  # as of each worker's latest event
    return float((points - torch.from_numpy(optimum)).square().sum(1).mean())


def _read_event_file(path: Path) -> Arrays:
    """Read the arrays of the file; raises ConfigError if any is missing or invalid."""
    try:
        with np.load(path, allow_pickle=False) as archive:
            file = dict(archive)
    except (OSError, EOFError, TypeError, ValueError, zlib.error, zipfile.BadZipFile) as error:
        cause = getattr(error, "strerror", None) or "it is not a NumPy archive (.npz)"
        raise ConfigError(f"--events {path}: {cause}", remedy="check the path") from None
    missing = [key for key in KEYS if key not in file]
    if missing:
        raise ConfigError(
            f"--events {path}: {', '.join(missing)} missing",
            remedy=f"write an archive with the arrays {', '.join(KEYS)}",
        )
    sizes = {"s": 6}
    for key, axes in AXES.items():
        shape = file[key].shape
        fits = len(shape) == len(axes)
        for axis, size in zip(axes, shape, strict=False):
            fits = sizes.setdefault(axis, size) == size and fits
        if not fits:
            expected = ", ".join(str(sizes.get(axis, axis)) for axis in axes)
            raise ConfigError(
                f"--events {path}: {key} has the shape {shape} instead of ({expected})",
                remedy="correct the archive",
            )
    for key in KEYS:
        is_number = file[key].dtype.kind in "fiu"
        if not is_number or not (key in CHECKED_ELSEWHERE or np.isfinite(file[key]).all()):
            raise ConfigError(
                f"--events {path}: {key} has values that are not finite numbers",
                remedy="correct the archive",
            )
    return file
