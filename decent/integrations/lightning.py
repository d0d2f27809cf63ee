"""Exchange and merge models in the training loop of Lightning.

    from decent.integrations.lightning import Gossip

    loader = decent.shard(DataLoader(dataset, batch_size=8, shuffle=True))
    trainer = Trainer(max_steps=1000, callbacks=[Gossip()])
    trainer.fit(module, loader)
    trainer.save_checkpoint("final.ckpt")

A local step is a step of the optimizers, also if gradients are accumulated over several batches. At
the end of training the module has the parameters of the merged model. What the module logs in
validations and tests is in the run's summary: before the end of training for each worker's own
model, and later for the merged model. `decent launch --resume` continues from the checkpoints of
decent, with the states of optimizers, schedulers and Lightning's loops. A loader of `decent.shard`
then continues at the batch where training stopped. A slow worker skips steps, so that all end
together: its schedulers follow, and `trainer.global_step` counts its own steps only.
"""

import math
from typing import Any

from decent.errors import ConfigError, MissingExtra
from decent.extras import install_hint
from decent.integrations.lightning_callbacks import (
    ValidationRecorder,
    move_behind_averaging,
    replace_averages,
)
from decent.runtime.training_process import gossip

try:
    from lightning.pytorch import Callback, LightningModule, Trainer
except ImportError:
    remedy = install_hint("lightning")
    raise MissingExtra("lightning is not installed", remedy=remedy) from None


class Gossip(ValidationRecorder, Callback):
    """A Lightning callback that averages the model with peers; takes `decent.Gossip`'s options.

    `gossip` is the `decent.Gossip` of this worker, and None before training begins.
    """

    def __init__(self, **options: Any) -> None:
        self._options = options
        self._steps = 0
        self._before = 0
        """the steps that the Trainer had done before this call of `fit`"""
        self._planned: float = math.inf
        """the steps after which training stops"""
        self._loops_restored = True
        self.gossip: gossip.Gossip | None = None

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        move_behind_averaging(self, trainer)
        self._before = trainer.global_step
        planned = trainer.max_steps - self._before if trainer.max_steps > 0 else None
        options = {"steps": planned, **self._options}
        self.gossip = gossip.Gossip(pl_module, trainer.optimizers, **options)
        schedulers = [each.scheduler for each in trainer.lr_scheduler_configs]
        self.gossip.keep(**{f"scheduler_{k}": each for k, each in enumerate(schedulers)})
        self._loops_restored = self.gossip.resumed or not self.gossip.steps
        try:
            self.gossip.keep(loops=trainer.fit_loop)
        except ConfigError:  # a checkpoint of an earlier version does not have them
            self._loops_restored = False

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        assert self.gossip is not None
        planned = trainer.estimated_stepping_batches - self._before
        self._planned = planned if planned > 0 else math.inf
        if "steps" not in self._options:  # otherwise the plan is not the Trainer's
            if self._planned < math.inf:
                self.gossip.plan(int(planned))
            self.gossip.catch_up()
        if not self._loops_restored:
            self._set_loop_counters(trainer)
        self._steps = trainer.global_step

    def _set_loop_counters(self, trainer: Trainer) -> None:
        """Set Lightning's step and epoch counters to the run's step, when no checkpoint does."""
        assert self.gossip is not None
        steps = self.gossip.steps
        loop = trainer.fit_loop.epoch_loop
        loop.automatic_optimization.optim_progress.optimizer.step.total.completed = steps
        loop.manual_optimization.optim_step_progress.total.completed = steps
        if self._planned < math.inf and trainer.num_training_batches < math.inf:
            in_epoch = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
            trainer.fit_loop.epoch_progress.increment_by(steps // in_epoch)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: Any
    ) -> None:
        if trainer.global_step == self._steps:  # this batch was only accumulated
            return
        assert self.gossip is not None
        self._steps = trainer.global_step
        loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
        self.gossip.step(loss=loss)
        is_over = False
        if "steps" not in self._options:
            self.gossip.catch_up()
            is_over = self.gossip.done and self.gossip.steps < self._planned
        has_skipped = not self._loops_restored or self.gossip.steps > self._steps - self._before
        if is_over or (has_skipped and self.gossip.steps >= self._planned):
            trainer.should_stop = True

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        assert self.gossip is not None
        self.gossip.merge()
        self.gossip.close()
        replace_averages(trainer, pl_module)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Merge if nothing was left to train after a restart: on_train_end is not called then."""
        if self.gossip is not None and not self.gossip.merged_among:
            self.on_train_end(trainer, pl_module)
