"""Observe the optimizers of the training process, through torch's hooks.

Some dynamics, such as DADAO, add a residual to the gradients before each optimizer step. All
optimizers that update parameters of the model are observed, including those that Gossip was not
given. Mistakes in a script become visible too: parameters without an optimizer, an optimizer that
Gossip does not know, or one that trains a copy of the model. `JobRunner` is told when optimizers
change the model, and when the last one of a local step has done so.
"""

from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)
from torch.utils.hooks import RemovableHandle

from decent.errors import ModelError
from decent.files.worker_log import say
from decent.model.inventory import ParameterInventory
from decent.runtime.training_process.jobs.runner import JobRunner

WARN_AFTER = 100
"""local steps without a change of the model, after which the user is warned"""
UNKNOWN_OPTIMIZER = (
    "{} updates parameters of the model but was not given to Gossip: checkpoints lack its state. "
    "Pass all optimizers: Gossip(model, [first, second])"
)
NO_OPTIMIZER = (
    "no optimizer given to Gossip updates {}: learnable, so exchanged and merged like the others. "
    "Pass all optimizers: Gossip(model, [first, second]), or freeze what is not trained"
)
OTHER_MODEL = (
    "{} updates parameters that are not in the model passed to Gossip; that model has not changed "
    "since"
)


class OptimizerHooks:
    """Observes all optimizers in this process, of which Gossip was given `optimizers`.

    `notes` are the warnings printed so far, each once, if it `warns`.
    """

    def __init__(
        self,
        inventory: ParameterInventory,
        optimizers: list[Optimizer],
        jobs: JobRunner,
        warns: bool = True,
    ) -> None:
        self._warns = warns
        self._optimizers = optimizers
        self._jobs = jobs
        self._model = jobs.model
        self._learnable = {*map(id, jobs.model.learnable.ordered)}
        self._frozen = [*inventory.frozen]
        self._running: dict[Optimizer, set[int]] = {}
        """optimizers whose step has begun and not ended: one may call the step of another"""
        self._stepped = set[Optimizer]()
        """optimizers that have changed the model in this local step"""
        self._steps = 0
        self._trains_model = False
        self._other_optimizer = ""
        """the type of an optimizer that updates none of the model's parameters"""
        self._handles: list[RemovableHandle] = []
        self.notes: list[str] = []
        self._check_optimizers()

    def register(self) -> None:
        """Observe all optimizer steps from now on."""
        never_compiled: Any = torch.compiler.disable  # a script may compile its optimizer's step
        self._before_change = never_compiled(self._jobs.before_optimizer)
        self._after_change = never_compiled(self._jobs.after_optimizer)
        self._handles = [
            register_optimizer_step_pre_hook(self._before_step),
            register_optimizer_step_post_hook(self._after_step),
        ]

    def close(self) -> None:
        """Stop observing."""
        while self._handles:
            self._handles.pop().remove()

    def count_step(self) -> None:
        """Count a local step; warn if the model has not changed in the first ones."""
        self._running.clear()
        self._stepped.clear()
        self._steps += 1
        if self._steps == WARN_AFTER and self._trains_other_model:
            self._warn(OTHER_MODEL.format(self._other_optimizer))

    def check_trained(self) -> None:
        """Raise ModelError if the script has trained another model: this one must not be merged."""
        if self._trains_other_model:
            raise ModelError(
                OTHER_MODEL.format(self._other_optimizer),
                remedy="create Gossip after the model was copied (copy.deepcopy, torch.load)",
            )

    @property
    def _trains_other_model(self) -> bool:
        return bool(self._other_optimizer) and not (self._trains_model or self._model.has_changed())

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        self._running.pop(optimizer, None)  # still there if its last step has raised
        if any(each.requires_grad for each in self._frozen):
            self._model.learnable.check()
        updated = self._updated_by(optimizer)
        if not updated:
            self._other_optimizer = type(optimizer).__name__
        if updated.difference(*self._running.values()):
            self._trains_model = True
            if optimizer not in self._optimizers:
                self._warn(UNKNOWN_OPTIMIZER.format(type(optimizer).__name__))
            if self._model.store.residual is not None:
                self._model.add_residual(updated, _gradient_scale(optimizer))
        if updated and not any(self._running.values()):
            self._before_change()
        self._running[optimizer] = updated

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        if not self._running.pop(optimizer, None):
            return
        self._stepped.add(optimizer)
        if not any(self._running.values()):
            self._after_change(self._stepped.issuperset(self._optimizers))

    def _updated_by(self, optimizer: Optimizer) -> set[int]:
        ids = {id(each) for group in optimizer.param_groups for each in group["params"]}
        return ids & self._learnable

    def _check_optimizers(self) -> None:
        """Raise ModelError for an optimizer of another model; warn of parameters without one."""
        updated = set[int]()
        for optimizer in self._optimizers:
            own = self._updated_by(optimizer)
            if not own:
                raise ModelError(
                    f"{type(optimizer).__name__} updates none of the model's learnable parameters",
                    remedy="create the optimizer after the model is complete",
                )
            updated |= own
        named = self._model.learnable.named.items()
        names = [name for name, each in named if id(each) not in updated]
        if names:
            text = ", ".join(names[:3])
            if len(names) > 3:
                text += f" and {len(names) - 3} more"
            self._warn(NO_OPTIMIZER.format(text))

    def _warn(self, text: str) -> None:
        if self._warns and text not in self.notes:
            self.notes.append(text)
            say(text)


def _gradient_scale(optimizer: Optimizer) -> float:
    """Return the loss scale that has not been removed from the optimizer's gradients yet.

    A GradScaler leaves it to fused optimizers to divide by it.
    """
    scale = getattr(optimizer, "grad_scale", None)
    return 1.0 if scale is None else float(scale)
