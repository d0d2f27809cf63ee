"""Tasks: what the workers train. A task has a model, data for each worker, a loss and a test.

A task is any object with the methods of `Task`. It is chosen by the name of a built-in task, by
"package.module:attribute" or by "path/to/file.py:attribute". The attribute is a class or function
that makes a task from options, or a task itself. A batch is what torch's collation makes of items
of the worker's data set; only `loss` uses its content.
"""

from __future__ import annotations

import inspect
from dataclasses import dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, get_type_hints

import msgspec
import numpy as np

from decent.config import OWN_OPTIMIZER, Config, Optimizer, write_config
from decent.errors import TaskError
from decent.inputs import finder, trust, validation

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.utils.data import Dataset

BUILT_IN = {
    "digits": "decent.tasks.classification:Digits",
    "fashion-mnist": "decent.tasks.classification:FashionMNIST",
    "text": "decent.tasks.text:Text",
    "finetune": "decent.tasks.finetune.task:Finetune",
    "ridge": "decent.tasks.ridge:Ridge",
    "logistic": "decent.tasks.logistic:Logistic",
    "consensus": "decent.tasks.convex:Consensus",
}
REQUIRED = ("name", "model", "data", "loss", "evaluate")
"""attributes that every task needs"""


class Task(Protocol):
    """A training problem: a model, each worker's data, a loss and an evaluation.

    A task may also have these methods:

        optimizer(model)        returns a torch.optim.Optimizer; the default is plain SGD
        batches(data, size)     yields batches without end, drawn from torch's generator; by default
                                they are passes over the data, each in another random order
        around_update(trainer)  returns a context manager in which the optimizer makes its step
        keep(model, trainer)    saves the merged model; if models are not merged, every worker
                                calls it with its own
        expect_samples(count)   is told before `data` how many samples each worker will train on.
                                The attribute `planned_epochs` replaces the steps of a real run
        present_result(model, folder)    adds files for people to the folder of a real run; it is
                                called with the merged model, once on each machine
        alone(config, worker, workers, device)    returns the `Trainer` of a worker whose model is
                                not merged
        held_out_loss(model, worker, workers)    returns the summed loss of `model` on held-out data
                                of this worker, and the number of predictions. At the end of a run,
                                all workers' models are compared on the held-out data of all.
                                The attribute `loss_unit` names the unit, such as "nats per token"

    The attribute `least_step_s` slows the steps of a real run down to that time.
    """

    @property
    def name(self) -> str: ...

    def model(self) -> nn.Module:
        """Return a new model, initialised from torch's global generator, which the caller seeds."""

    def data(self, worker: int, workers: int) -> Dataset[Any]:
        """Return the map-style data set of one worker, 0 ≤ `worker` < `workers`."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        """Return the loss on one batch, a scalar, which training minimises."""

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Return metrics on the global test set, in evaluation mode. Must not change the model."""


@dataclass(eq=False)
class Options:
    """Base class of tasks whose options are the fields of a dataclass.

    A field may be a table of options, a struct. Raises TaskError if an option does not have the
    type of its field, or is out of its bounds.
    """

    def __post_init__(self) -> None:
        given = {field.name: _as_toml_value(getattr(self, field.name)) for field in fields(self)}
        kinds = get_type_hints(type(self), include_extras=True)
        table = msgspec.defstruct("Table", [(name, kinds[name]) for name in given])
        converted = validation.convert(given, table, TaskError)
        for name in given:
            value = getattr(converted, name)
            if isinstance(value, msgspec.Struct):
                setattr(self, name, value)


def _as_toml_value(value: Any) -> Any:
    """Convert a NumPy scalar or a struct to plain Python values, as a TOML parser returns them."""
    if isinstance(value, np.generic):
        return value.item()
    return msgspec.to_builtins(value) if isinstance(value, msgspec.Struct) else value


def check_worker(worker: int, workers: int) -> None:
    """Raise TaskError unless 0 ≤ `worker` < `workers`."""
    if not 0 <= worker < workers:
        raise TaskError(
            f"there is no worker {worker} among {workers} workers",
            remedy=f"choose one from 0 to {workers - 1}",
        )


@dataclass(frozen=True)
class TaskInfo:
    """The description of a built-in task, as `decent tasks` lists it."""

    name: str
    description: str
    options: dict[str, Any]
    status: str


def built_in_tasks() -> list[TaskInfo]:
    """Return the descriptions of all built-in tasks, without reading their data."""
    entries = []
    for name, target in BUILT_IN.items():
        maker = finder.load_object(target, TaskError)
        description = (inspect.getdoc(maker) or "").split("\n")[0]
        defaults: dict[str, Any] = {}
        for key, parameter in inspect.signature(maker).parameters.items():
            if isinstance(parameter.default, msgspec.Struct):  # a table of options
                table = msgspec.to_builtins(parameter.default)
                defaults |= {f"{key}.{inner}": value for inner, value in table.items()}
            else:
                defaults[key] = parameter.default
        status = maker.status() if hasattr(maker, "status") else "ready"
        entries.append(TaskInfo(name, description, defaults, status))
    return entries


def option_names(name: str) -> list[str]:
    """Return the names of the options of the task called `name`; none if there is no such task."""
    reference = BUILT_IN.get(name, name)
    if not trust.is_import_path(reference):
        return []
    maker = finder.load_object(reference, TaskError, "task")
    return [*inspect.signature(maker).parameters] if callable(maker) else []


def load(name: str, run_seed: int | None = None, /, **options: Any) -> Task:
    """Return the task called `name`, made with `options`.

    If the task has an option `seed` that is not given, it gets `run_seed`.
    """
    if run_seed is not None and "seed" not in options and "seed" in option_names(name):
        options["seed"] = run_seed
    found: Task = finder.make_by_name("task", name, BUILT_IN, options, TaskError, REQUIRED)
    return found


def complete_config(config: Config, workers: int, out: Path | None = None) -> Config:
    """Return `config` with the settings that follow from the task, and write it to folder `out`.

    Some dynamics need the curvature of the task, μ and L. With L, the default optimizer is plain
    SGD at 1/(4L), to whose gradients the worker adds DADAO's residual. Raises TaskError if the
    dynamics needs the curvature and the task does not know it.
    """
    given = config
    dynamics = config.make_dynamics()
    if getattr(dynamics, "needs_curvature", False):
        task = load(config.task.name, config.seed, **config.task.options)
        problem = task.objective(workers) if hasattr(task, "objective") else None
        mu = getattr(problem, "mu", None)
        L = getattr(problem, "L", None)
        if mu is None or L is None:
            raise TaskError(
                f"dynamics {dynamics.name!r} needs the curvature of the task, μ and L, which task "
                f"{task.name!r} does not know",
                remedy="set dynamics.mu and dynamics.L, use a convex task such as ridge or "
                "logistic, or use another dynamics",
            )
        known = {"mu": float(mu), "L": float(L)} | config.dynamics.options
        named = msgspec.structs.replace(config.dynamics, options=known)
        config = msgspec.structs.replace(config, dynamics=named)
    L = getattr(config.make_dynamics(), "L", None)
    optimizer = config.optimizer or Optimizer()
    if L is not None and optimizer.name == OWN_OPTIMIZER:
        step = Optimizer(name="SGD", options={"lr": 1 / (4 * L)} | optimizer.options)
        config = msgspec.structs.replace(config, optimizer=step)
    if out is not None and config is not given:
        write_config(config, out)
    return config
