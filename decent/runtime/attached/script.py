"""Observe what a script does with torch, and begin a `ScriptTraining` at its first step.

Nothing here depends on a framework. `decent.integrations.attached` adds what those know.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from multiprocessing import util
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from decent.errors import DecentError
from decent.files.records import PartLimits
from decent.runtime.attached import limits, losses
from decent.runtime.attached.choice import FrameworkInfo, SplitMode
from decent.runtime.attached.files import OwnFiles
from decent.runtime.attached.loaders import LoaderTracker
from decent.runtime.attached.main_process import LocalBarriers
from decent.runtime.attached.model import ScriptModel, optimized_parameters
from decent.runtime.attached.random_numbers import RandomNumbers
from decent.runtime.attached.training import ScriptTraining
from decent.runtime.world import here

PERSISTENT = 20
"""steps after which a further optimizer counts as part of the training"""


class ScriptObserver:
    """Observes the user's script; the patches in `hooks` call its `on_…` methods."""

    def __init__(self) -> None:
        self.is_observed = True
        """false once the script has created a Gossip, and while a framework makes trial steps"""
        self.has_own_gossip = False
        self.has_privacy = False
        """whether its steps are differentially private (see `integrations.attached.opacus`)"""
        self.steps_made = 0
        """by any optimizer of the training"""
        self.framework = FrameworkInfo()
        self.training: ScriptTraining | None = None
        """from its first step until the script ends it"""
        self.loaders = LoaderTracker(DataLoader.__iter__, self._on_pass_end)
        self.turns = LocalBarriers()
        self.files = OwnFiles(self.turns.wait_until_prepared)
        self.loss: Tensor | None = None
        """of the present step"""
        self._pid = os.getpid()
        self._learnable = WeakKeyDictionary[Optimizer, set[int]]()  # when they were created
        self._further = WeakKeyDictionary[Optimizer, int]()  # steps of those outside the training
        self._past = WeakSet[Optimizer]()  # those that have been part of a training
        self._stepped: list[Optimizer] = []  # since a step was counted
        self._kinds: list[tuple[torch.dtype, torch.device]] = []
        self._frozen: list[Tensor] = []
        self._counts: dict[Optimizer, int] = {}  # of their parameters
        self._factor_of_sum = 1.0  # for the latest loss
        self._stepping = False  # whether an optimizer of the training makes a step now
        self._hurries = False  # in that step
        self._compared: set[int] = set()
        self._is_scaled = False  # whether `loss` was taken before a GradScaler multiplied it
        self._depth = 0  # of calls into decent, which are not the script's
        self._thread: threading.Thread | None = None  # that trains; None before the first step
        self._modules: list[ref[nn.Module]] = []  # of the latest training, until they are freed

    # optimizers

    def on_new_optimizer(self, optimizer: Optimizer) -> None:
        """Record a new optimizer's trainable parameters, before the script can freeze any."""
        learnable = {id(each) for each in optimized_parameters([optimizer]) if each.requires_grad}
        self._learnable[optimizer] = learnable

    def on_step(self, optimizer: Optimizer, step: Callable[[], Any], closure: Any) -> Any:
        """Run the optimizer's `step`, or skip it while this worker catches up with the run."""
        if not self._before_step(optimizer):
            return step()
        try:
            if not self._hurries:
                result = step()
            else:
                with torch.enable_grad():
                    result = closure() if callable(closure) else None
        finally:
            self._stepping = False
        self.after_step(optimizer)
        return result

    def on_skipped_step(self, optimizer: Optimizer) -> None:
        """Count a step that a GradScaler has left out after an overflow, at this worker only."""
        self.on_step(optimizer, lambda: None, None)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_step(self, optimizer: Optimizer) -> bool:
        """Prepare an optimizer step, and return whether it is part of the distributed training.

        Starts that training if this is its first step.
        """
        if not self._observes_process or self._stepping or optimizer not in self._learnable:
            return False
        with self._in_decent_code():
            if self._begins_training(optimizer):
                self._begin_training(optimizer)
            training = self.training
            if training is None or optimizer not in training.optimizers:
                return False
            training.before_step()
            self._hurries = training.skips_current_step
        self._stepping = True
        return True

    def _begins_training(self, optimizer: Optimizer) -> bool:
        training = self.training
        if training is None:
            return any(each.requires_grad for each in optimized_parameters([optimizer]))
        if optimizer in training.optimizers:
            count = sum(len(group["params"]) for group in optimizer.param_groups)
            has_grown = count != self._counts[optimizer]
            has_thawed = any(each.requires_grad for each in self._frozen)
            return not training.is_over and (has_grown or has_thawed)
        if not all(isinstance(each, nn.Parameter) for each in optimized_parameters([optimizer])):
            return False  # it optimises inputs, such as for a test
        self._further[optimizer] = self._further.get(optimizer, 0) + 1
        return self.loaders.has_begun_pass or self._further[optimizer] > PERSISTENT

    def _begin_training(self, stepping: Optimizer) -> None:
        """Start distributed training with all optimizers that the script currently uses."""
        world = here()
        is_first = self._thread is None
        is_in_pass = self.current_training is not None and not self.loaders.has_begun_pass
        goes_on = stepping in self._past or (is_in_pass and self.loaders.is_in_pass)
        if self.training is not None:
            self.training.merge_without_loading(self._kinds)
        self._release_training()
        gc.collect()
        optimizers = [each for each in self._learnable if goes_on or each not in self._past]
        self._past.update(optimizers)
        ever = set[int]().union(*self._learnable.values())
        tensors = optimized_parameters(optimizers)
        learnable = [each for each in tensors if each.requires_grad or id(each) in ever]
        ids = {*map(id, learnable)}
        optimizers = [each for each in optimizers if ids & {*map(id, optimized_parameters([each]))}]
        for each in optimizers:
            self._learnable[each] |= ids & {*map(id, optimized_parameters([each]))}
            self._counts[each] = sum(len(group["params"]) for group in each.param_groups)
        self._frozen = [each for each in optimized_parameters(optimizers) if id(each) not in ids]
        self._kinds = [(each.dtype, each.device) for each in learnable]

        self.turns.wait_for_all()
        numbers = RandomNumbers(world.me, self._common_seed())
        model = ScriptModel(learnable, self.framework.models)
        self.framework.models.clear()
        self._modules = model.references
        first_step = self.framework.first_step
        if first_step is None:
            first_step = _restored_steps(optimizers) if is_first else 0
        self._pid = os.getpid()
        self._thread = threading.current_thread()
        self.training = ScriptTraining(
            world, model, optimizers, self.loaders, self.framework, numbers, first_step
        )
        self.training.division.has_privacy = self.has_privacy
        self.training.division.compared = self._compared
        self._compared = set()
        self.loaders.steps = self.training
        self.loaders.numbers = numbers.for_sampler
        self.files.hide_writes(self.training.is_replaying)
        atexit.register(self.on_exit)  # which so runs before `Gossip.close`
        util.Finalize(None, self.on_exit, exitpriority=0)  # if multiprocessing has started this

    def _release_training(self) -> None:
        """Drop all references to the model and the optimizers of a training that has merged."""
        self.training = None
        self.loaders.steps = None
        self.loaders.forget_training_loaders()
        self._stepped = []
        self._counts = {}
        self._frozen = []

    def free_deleted_model(self) -> None:
        """If the script has deleted its model, end the training, so that the memory is freed."""
        is_deleted = self._modules and all(each() is None for each in self._modules)
        if is_deleted and self._is_call_from_script:
            self._modules = []
            with self._in_decent_code():
                if self.training is not None:
                    self.training.merge_without_loading(self._kinds)
                self._release_training()
                gc.collect()

    def _common_seed(self) -> int:
        """Return the seed that all workers share, even if the script seeds itself by rank.

        With differential privacy, the seed is this worker's secret.
        """
        if here().asked_for_rank and not self.has_privacy:
            return here().config.seed
        return int(torch.randint(2**32, (), device="cpu", generator=_copy_of_generator()))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def after_step(self, optimizer: Optimizer) -> None:
        """Count a training step. Several optimizers that step once each count as one step."""
        training = self.current_training
        if training is None or optimizer not in training.optimizers:
            return
        self.steps_made += 1
        with self._in_decent_code():
            if self._stepped and optimizer not in self._stepped:
                self._stepped.append(optimizer)
                training.on_other_optimizer_step()
                return
            self._stepped = [optimizer]
            loss = None if self.has_privacy else self.loss
            self.loss = None
            training.after_step(loss)
            self.files.hide_writes(training.is_replaying)

    # losses

    def on_loss_scaling(self, loss: Any) -> None:
        """Note a loss before a GradScaler multiplies it."""
        if isinstance(loss, Tensor):
            self._note_loss(loss)
            self._is_scaled = True

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def on_backward(self, loss: Tensor) -> float:
        """Record `loss` before its backward pass, and return the factor to scale gradients by."""
        training = self.current_training
        if not self.is_observed or loss.numel() != 1:
            return 1.0
        if not self._is_scaled:
            self._note_loss(loss)
        self._is_scaled = False
        if training is None or training.split_mode is None:
            compared = self._compared if training is None else training.division.compared
            compared |= losses.pairwise_matrix_sizes(loss)
            return 1.0
        return training.gradient_factor * self._factor_of_sum

    def _note_loss(self, loss: Tensor) -> None:
        training = self.current_training
        self._factor_of_sum = 1.0
        factor = 1.0
        if training is not None:
            if training.split_mode is SplitMode.BATCH and losses.is_summed_loss(loss):
                for each in self.loaders.in_use[:1]:
                    self._factor_of_sum = each.cut.whole / each.cut.size
            factor = training.gradient_factor * self._factor_of_sum
        value = loss.detach().reshape(()) * factor
        self.loss = value if self.loss is None else self.loss + value.to(self.loss.device)

    # loaders and models

    def on_loader_pass(self, loader: DataLoader[Any]) -> Iterator[Any]:
        """Return the iterator for a pass over `loader`."""
        is_own = self._observes_process
        if is_own:
            self.turns.announce_data_prepared()
            if here().asked_for_rank and self.loaders.numbers is None:
                self.loaders.numbers = RandomNumbers(0, self._common_seed()).for_sampler
        if is_own and self.loaders.is_watched(loader):
            return self.loaders.begin_pass(loader)
        batches: Iterator[Any] = self.loaders.iterate(loader)
        return batches

    def _on_pass_end(self, may_wait: bool) -> None:
        if self.training is not None and self._is_call_from_script:
            # A script that drops its iterator cannot be given an error. Its next step raises it.
            with self._in_decent_code(), nullcontext() if may_wait else suppress(DecentError):
                self.training.on_pass_end(may_wait)

    def before_eval_or_save(self, module: nn.Module | None, saves: bool) -> None:
        """Synchronise the model before the script evaluates or `saves` a `module` (None: all)."""
        training = self.training
        if training is None or not self._is_call_from_script:
            return
        if module is None or training.model.is_most_of_model(module):
            with self._in_decent_code():
                training.load_averaged_model(saves)

    @property
    def _observes_process(self) -> bool:
        """Whether this process is observed; not if it was forked during a training."""
        return self.is_observed and (self.current_training is None or os.getpid() == self._pid)

    @property
    def _is_call_from_script(self) -> bool:
        is_own = os.getpid() == self._pid and threading.current_thread() is self._thread
        return is_own and self.is_observed and not (self._depth or self._stepping)

    @contextmanager
    def _in_decent_code(self) -> Iterator[None]:
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1

    # for frameworks

    def expect_new_training(self, framework: FrameworkInfo) -> None:
        """End the current training, and store the `framework`'s settings for the next one."""
        self.merge()
        self.framework = framework
        if self.training is not None:
            self._release_training()

    @property
    def current_training(self) -> ScriptTraining | None:
        """The training in progress; None before its first step and after the script ends it."""
        return self.training if self.is_observed else None

    def merge(self) -> None:
        """End the training, and give the script the merged model."""
        if self.training is not None:
            with self._in_decent_code():
                self.training.merge()
            self.files.hide_writes(False)
            if not self.training.is_over:
                self._release_training()

    def wait_for_main(self, name: str) -> None:
        """Wait until the machine's main process has reached the barrier `name`."""
        training = self.training
        if training is None or training.is_merged:
            self.turns.wait_for_main(name, lambda worker: True)
        else:
            with self._in_decent_code():
                training.flush()
                self.turns.wait_for_main(name, training.may_wait_for)

    @contextmanager
    def ignoring_steps(self) -> Iterator[None]:
        """Ignore optimizer steps during the block, such as those of a learning-rate finder."""
        before = self.is_observed
        self.is_observed = False
        try:
            yield
        finally:
            self.is_observed = before

    # the end

    def on_own_gossip(self) -> None:
        """Stop observing the script, because it creates a `Gossip` of its own."""
        if not self.has_own_gossip:
            self.has_own_gossip = True
            self.merge()
            self.is_observed = False
            self.loaders.steps = None
            self.turns.announce_data_prepared()
            self.files.end(here().me)

    def prepare_restart(self, error: BaseException) -> tuple[PartLimits, str] | None:
        """If other parts may avoid `error`, write a checkpoint; return their limits, and why."""
        world = here()
        training = self.training
        passes = self.loaders.in_use
        if training is None:  # only the first training can be resumed
            can_restart = not world.phases
        else:
            can_restart = len(world.phases) == 1 and not training.is_merged
            can_restart &= training.split_mode is not SplitMode.NOTHING
        if not (can_restart and passes and world.n > 1 and self.is_observed):
            return None
        size, whole, *_ = passes[-1].cut
        source = passes[-1].source
        found = None
        if limits.is_out_of_memory(error):
            first_pass = self.loaders.first_trained or passes[0].ordinal
            found = limits.after_lack_of_memory(size, first_pass)
        elif size < whole and training is not None:
            borne = {*source.borne}
            if size in borne:  # so it may be an error of the script's own
                traceback.print_exception(error)
            if training.skips_current_step:  # only the smallest batch may be to blame
                borne.add(source.size // 2)
            found = limits.after_error(error, size, source.size, borne)
        if found is None or found.items() <= world.limits.items():
            return None
        if training is not None and not training.is_replaying:
            with self._in_decent_code(), suppress(DecentError, RuntimeError):
                training.gossip.take_checkpoint()
        return found, limits.describe(found, size)

    def on_exit(self) -> None:
        """Merge because the script has ended, unless it has failed."""
        error = sys.exception()
        has_failed = bool(error.code) if isinstance(error, SystemExit) else error is not None
        if self._thread is None or has_failed or here().stop.asked or os.getpid() != self._pid:
            return
        self.turns.announce_script_ended()
        if self.training is not None:
            with self._in_decent_code():
                self.training.merge_without_loading(self._kinds)
        self.files.end(here().me if here().asked_for_rank else None)


def _copy_of_generator() -> torch.Generator:
    return torch.Generator().set_state(torch.get_rng_state())


def _restored_steps(optimizers: list[Optimizer]) -> int | None:
    """Return the step of a checkpoint that the script has loaded into its optimizers.

    That is 0 without a checkpoint, and None if the optimizers do not count their steps.
    """
    states = [state for each in optimizers for state in each.state.values() if state]
    counts = [int(state["step"]) for state in states if "step" in state]
    return max(counts) if counts else (None if states else 0)
