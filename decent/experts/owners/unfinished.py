"""The checkpoint from which an interrupted `decent experts learn` resumes."""

import json
import time
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from safetensors.torch import load_file, save

from decent.errors import ConfigError, ModelError
from decent.files.writing import write_atomic

UNFINISHED = "unfinished.state"
EVERY_S = 60.0


class TrainingCheckpoint:
    """Saves and restores a checkpoint of an `optimizer` and its parameters in `folder`.

    `facts` are the settings that must be unchanged to resume.
    """

    def __init__(
        self, folder: Path, optimizer: torch.optim.Optimizer, facts: dict[str, Any]
    ) -> None:
        self._file = folder / UNFINISHED
        self._optimizer = optimizer
        self._parameters = optimizer.param_groups[0]["params"]
        self._facts = {name: json.dumps(value) for name, value in facts.items()}
        self._saved_s = time.perf_counter()

    def restore(self) -> int:
        """Load the state, if there is one, and return the number of steps that are done.

        Raises ConfigError if it is that of another training, and ModelError if it is damaged.
        """
        if not self._file.is_file():
            return 0
        remedy = f"remove {self._file} to start from scratch"
        with ModelError.about(self._file, remedy=remedy):
            with safe_open(self._file, "pt") as opened:
                facts = opened.metadata() or {}
            for name, value in self._facts.items():
                if facts.get(name) != value:
                    raise ConfigError(
                        f"{self._file.parent} was begun with {name} {facts.get(name)}, not {value}",
                        remedy=f"repeat the original command, or {remedy}",
                    )
            tensors = load_file(self._file)
            state = self._optimizer.state_dict()
            for number, parameter in enumerate(self._parameters):
                parameter.data.copy_(tensors[f"{number}.value"])
                names = ("step", "exp_avg", "exp_avg_sq")
                state["state"][number] = {name: tensors[f"{number}.{name}"] for name in names}
            self._optimizer.load_state_dict(state)
            torch.set_rng_state(tensors["random"])
            return int(tensors["steps"])

    def save_if_due(self, steps: int) -> None:
        """Save a checkpoint at step `steps`, unless one was saved a short time ago."""
        if time.perf_counter() - self._saved_s < EVERY_S:
            return
        tensors = {"steps": torch.tensor(steps), "random": torch.get_rng_state()}
        for number, parameter in enumerate(self._parameters):
            for name, each in {"value": parameter, **self._optimizer.state[parameter]}.items():
                tensors[f"{number}.{name}"] = each.detach().cpu().contiguous()
        write_atomic(self._file, save(tensors, self._facts))
        self._saved_s = time.perf_counter()
