"""Observe what a script does with torch, and begin a `ScriptTraining` at its first step.

Nothing here depends on a framework. `decent.user_scripts.frameworks` adds what those know.
"""

import atexit
import gc
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from multiprocessing import util
from operator import length_hint
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

import torch
from msgspec import structs
from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer
from torch.utils.data import DataLoader, IterableDataset

from decent.errors import DecentError
from decent.files.records import PartLimits, SpeedupEstimate
from decent.files.worker_log import say
from decent.model.changes import Snapshot
from decent.model.kept_weights import curvature_error
from decent.runtime.training_process.first_batch import (
    is_capturing_cuda_graph,
    refuse_step_in_cuda_graph,
)
from decent.runtime.training_process.lifecycle import recorder
from decent.runtime.training_process.preparing import has_worker_ended
from decent.runtime.world import World, here
from decent.user_scripts import limits, main_process
from decent.user_scripts.choice import FrameworkInfo, SplitMode
from decent.user_scripts.fast_forward import earlier
from decent.user_scripts.fast_forward.handover import State
from decent.user_scripts.fast_forward.held_tensors import HeldTensors
from decent.user_scripts.fast_forward.past import Past
from decent.user_scripts.fast_forward.stages import ScriptRecord
from decent.user_scripts.fast_forward.writes import Hidden, ScriptWrites
from decent.user_scripts.files import OwnFiles
from decent.user_scripts.loaders import LoaderTracker, Start
from decent.user_scripts.losses import graph
from decent.user_scripts.losses.terms import LossTerms
from decent.user_scripts.main_process import LocalBarriers, first_local_worker, is_main
from decent.user_scripts.model import ScriptModel, optimized_parameters
from decent.user_scripts.own_steps import OwnSteps
from decent.user_scripts.random_numbers import RandomNumbers
from decent.user_scripts.training import SAVED_BEFORE, ScriptTraining
from decent.worker.parts.speedup import Gain

PERSISTENT = 20
"""steps after which a further optimizer counts as part of the training"""
WRITES_DATABASE = "the script writes to a large database, so it starts again with a copy of it"
SAVED_MEANWHILE = (
    "{names} was saved while worker {worker} was not in the run, and could not be fetched. So its "
    "machine has another model under that name. The true one is on the machines that trained then"
)


class ScriptObserver:
    """Observes the user's script; the patches in `hooks` call its `on_…` methods."""

    def __init__(self, world: World) -> None:
        self.is_observed = True
        """false once the script has created a Gossip, and while a framework makes trial steps"""
        self.has_own_gossip = False
        self.steps_made = 0
        """by any optimizer of the training"""
        self.framework = FrameworkInfo()
        self.training: ScriptTraining | None = None
        """from its first step until the script ends it"""
        self.numbers = RandomNumbers(
            0 if world.is_baseline else world.me, world.is_site, world.secret
        )
        self.past = Past(on_miss=self._follow_writes)
        self.past.replays_only_floats = "repeats_fully" in world.limits
        work = world.config.work
        self.loaders = LoaderTracker(
            self.numbers,
            world.config.work.loss,
            self._count_own_step,
            self._on_pass_end,
            watches_sums=work.batches == "auto" and work.data != "private",
            past=self.past,
        )
        self.turns = LocalBarriers()
        self.files = OwnFiles(self.turns.wait_until_prepared, self._is_main_behind)
        if "copies_databases" not in world.limits:
            copies: PartLimits = {"copies_databases": True}
            self.files.on_large_write = partial(limits.restart, world, copies, WRITES_DATABASE)
        self.loss: Tensor | None = None
        """of the present step"""
        self.saved_in_evaluations_s = 0.0
        """by dividing those of the latest training"""
        self._still_connected: ScriptTraining | None = None  # after its merge
        self._writes = ScriptWrites(world, self.files)
        self._record = ScriptRecord(self.past, HeldTensors(), self._writes)
        self._last_state: State | None = None  # of the latest training
        self._is_in_earlier_training = False  # or after it, until the one that the run is in
        self._is_unsecured = False  # whether a later training has yet to take its first checkpoint
        self._stepped_ns = 0  # the time of the latest step
        self._merged_values: Snapshot | None = None  # of the latest training
        self._gain: Gain | None = None  # likewise
        self._start_s: float | None = None  # see `SpeedupEstimate`
        self._pid = os.getpid()
        self._learnable = WeakKeyDictionary[Optimizer, set[int]]()  # when they were created
        self._further = WeakKeyDictionary[Optimizer, int]()  # steps of those outside the training
        self._past = WeakSet[Optimizer]()  # those that have been part of a training
        self._stepped: list[Optimizer] = []  # since a step was counted
        self._kinds: list[tuple[torch.dtype, torch.device]] = []
        self._frozen: list[Tensor] = []
        self._counts: dict[Optimizer, int] = {}  # of their parameters
        self._own_steps = OwnSteps(self._learnable.keys)
        self._has_missed_step = False  # and has said so
        self._stepping = False  # whether an optimizer of the training makes a step now
        self._hurries = False  # in that step
        self._unscaled: Tensor | None = None  # the loss that a GradScaler has multiplied
        self._is_in_backward = False
        self._is_after_test = False  # from the model's `eval()` until the script trains again
        self._depth = 0  # of calls into decent, which are not the script's
        self._thread: threading.Thread | None = None  # that trains; None before the first step
        self._modules: list[ref[nn.Module]] = []  # of the latest training, until they are freed

    # optimizers

    def on_new_optimizer(self, optimizer: Optimizer) -> None:
        """Record a new optimizer's trainable parameters, before the script can freeze any."""
        learnable = {id(each) for each in optimized_parameters([optimizer]) if each.requires_grad}
        if here().n == 1 or not isinstance(optimizer, LBFGS):
            self._learnable[optimizer] = learnable
        if any(isinstance(each, nn.Parameter) for each in optimized_parameters([optimizer])):
            self.loaders.begin_next_passes_whole()

    def on_step(self, optimizer: Optimizer, step: Callable[[], Any], closure: Any) -> Any:
        """Run the optimizer's `step`, or skip it while this worker catches up with the run."""
        if isinstance(optimizer, LBFGS) and self._observes_process and here().n > 1:
            self._leave_to_each_worker(optimizer)
            with self.ignoring_steps():
                return step()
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

    def _leave_to_each_worker(self, optimizer: LBFGS) -> None:
        """Let all workers make the steps of L-BFGS alone, from the model that they have trained."""
        if self._thread is None:
            raise curvature_error(optimizer)
        ids = {*map(id, optimized_parameters([optimizer]))}
        if self.training and ids & {*map(id, self.training.model.learnable)}:
            self.merge()
            if here().config.has_sites:  # each would fit the model to its own data
                raise curvature_error(optimizer)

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
        refuse_step_in_cuda_graph()
        with self._in_decent_code():
            if self._begins_training(optimizer):
                self._begin_training(optimizer)
            training = self.training
            if training is None or optimizer not in training.optimizers:
                return False
            training.before_step()
            self._own_steps.stop_watching()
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
        if self._further[optimizer] == 1:  # so that all workers go on from the same model
            training.load_averaged_model(saves=True)
        return self.loaders.has_begun_pass or self._further[optimizer] > PERSISTENT

    def _begin_training(self, stepping: Optimizer) -> None:
        """Start distributed training with all optimizers that the script currently uses."""
        world = here()
        if world.has_privacy and world.config.work.data == "auto":
            world = replace(world, config=world.config.with_private_data())
        is_first = self._thread is None
        has_failed = world.limits.keys() - {"variables"}
        is_new_run = is_first and world.span is None and not (world.rejoins or has_failed)
        self._start_s = time.perf_counter() - world.origin_s if is_new_run else None
        is_in_pass = self.current_training is not None and not self.loaders.has_begun_pass
        goes_on = stepping in self._past or (is_in_pass and self.loaders.is_in_pass)
        self.past.end_step(is_last=True)
        if self.training is not None:
            if self._has_done_this_before:
                self.training.states.place_tensors()
            self.training.merge_without_loading(self._kinds)
        self._release_training()
        self.disconnect()
        self._end_past(world)
        self.saved_in_evaluations_s = 0.0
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

        arrived_s = time.perf_counter()
        self._choose_seed()
        if is_first and world.config.work.data != "private" and not world.config.apart:
            sets = [each.source.dataset for each in self.loaders.in_use]
            sizes = [length_hint(each) for each in sets if not isinstance(each, IterableDataset)]
            main_process.compare_with_main([self.numbers.seed, *sizes])
        own_step_s = arrived_s - (self.loaders.first_batch_s or arrived_s)
        if self.turns.wait_for_all(own_step_s if is_new_run and self._may_lack_workers else None):
            world = replace(world, rejoins=True)
        if self.loaders.first_batch_s is not None:  # the time of the first step is the worker's own
            self.loaders.first_batch_s += time.perf_counter() - arrived_s
        self.numbers.begin_training()
        model = ScriptModel(learnable, self.framework.models)
        self.framework.models.clear()
        self._modules = model.references
        first_step = self.framework.first_step
        if first_step is None:
            first_step = _restored_steps(optimizers) if is_first else 0
        self._pid = os.getpid()
        self._thread = threading.current_thread()
        loaders = self.loaders
        world = replace(world, training_data=lambda: [e.source.dataset for e in loaders.in_use])
        last = None
        self._is_in_earlier_training = len(world.phases) + 1 < world.first_phase
        if self._is_in_earlier_training:
            with self._in_decent_code():
                last = earlier.restore(world, model.outline)
            world = earlier.without_peers(world)
        self.training = ScriptTraining(
            world, model, optimizers, self.loaders, self.framework, first_step, self._record, last
        )
        self.training.division.has_privacy = world.has_privacy
        self.loaders.steps = self.training
        if is_first and "needs_rank_zero" in world.limits:
            self.training.gossip.warn(main_process.AS_FIRST)
        world.report({"changed_after_merge": 0.0})
        self._is_unsecured = len(world.phases) > world.first_phase
        if is_first:
            self._writes.on_first_step(self.training.is_catching_up)
        atexit.register(self.on_exit)  # which so runs before `Gossip.close`
        util.Finalize(None, self.on_exit, exitpriority=0)  # if multiprocessing has started this

    @property
    def _may_lack_workers(self) -> bool:
        """True if the run is on one machine, and any worker can do the work of another."""
        world = here()
        config = world.config
        has_own_data = world.has_privacy or world.asked_for_rank or config.work.data == "private"
        has_own_graph = "topology.name" not in config.defaulted  # which one worker may cut in two
        return config.shares_progress and not (world.here or has_own_data or has_own_graph)

    def _end_past(self, world: World) -> None:
        """Store the past of the training that has ended, for a resume in the next one."""
        if self._last_state is not None and not self._is_in_earlier_training:
            earlier.store_state(world, structs.replace(self._last_state, past=self.past.rows))
        self.past.forget()

    def _check_earlier_training(self, has_ended: bool) -> None:
        """Fail if the script makes more steps than in an earlier training, or `has_ended` there."""
        is_beyond = self.training is not None and self.training.step >= self.past.known
        if self._is_in_earlier_training and (has_ended or is_beyond):
            limits.fail(here(), earlier.LEFT_PAST.format(number=len(here().phases)))

    @property
    def _has_done_this_before(self) -> bool:
        """True in an earlier training, and after the last step of one that was stopped merging."""
        training = self.training
        is_last = training is not None and training.step == training.gossip.checkpoint_step
        return self._is_in_earlier_training or (is_last and self.loaders.step in self.past.rows)

    def _follow_writes(self) -> None:
        """Hide the script's writes as far as its present step needs."""
        training = self.training
        if training is None or self._is_in_earlier_training:
            return
        if self._has_done_this_before and not self.is_catching_up:
            self._writes.hide(Hidden.NONE)  # so that it reads the real files again
            self._writes.hide(Hidden.ALL)
            return
        is_behind = training.is_catching_up and not (training.is_over and self.framework.can_skip)
        self._writes.follow(self.past, training.step, is_behind)

    @property
    def is_catching_up(self) -> bool:
        """True while the script passes through steps that the run has made without it."""
        training = self.current_training
        return training is not None and training.is_catching_up and not training.is_over

    @property
    def repeats_quickly(self) -> bool:
        """True if these steps are not really computed (see `repeats`)."""
        training = self.current_training
        return training is not None and training.repeated.is_quick and os.getpid() == self._pid

    def skip_backward(self) -> bool:
        """Take the place of a backward pass if it has no effect, and return whether that is so."""
        if self.training is None or not self.repeats_quickly:
            return False
        self.loaders.backward_calls += 1
        self._unscaled = None
        if not self.framework.can_skip:
            self.training.repeated.give_gradients()
        return True

    def _release_training(self) -> None:
        """Drop all references to the model and the optimizers of a training that has merged."""
        if self.training is not None:
            self._merged_values = self.training.merged_values
            self._gain = self.training.gain
            self._last_state = self.training.division.stored.state
            self.training.repeated.end()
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

    def _choose_seed(self) -> None:
        """Find a seed that all workers share, even if the script seeds itself by rank.

        A single worker needs none. With differential privacy, the numbers stay secret.
        """
        world = here()
        numbers = self.numbers
        numbers.is_seeded_by_rank = bool(world.asked_for_rank)
        if world.has_privacy or world.n == 1:
            numbers.seed = None
        elif numbers.seed is None and numbers.is_seeded_by_rank:
            numbers.seed = world.config.seed
        elif numbers.seed is None:
            copy = torch.Generator().set_state(torch.get_rng_state())
            numbers.seed = int(torch.randint(2**32, (), device="cpu", generator=copy))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def after_step(self, optimizer: Optimizer) -> None:
        """Count a training step. Several optimizers that step once each count as one step."""
        training = self.current_training
        if training is None or optimizer not in training.optimizers:
            return
        self.steps_made += 1
        self._is_after_test = False
        with self._in_decent_code():
            if self._stepped and optimizer not in self._stepped:
                self._stepped.append(optimizer)
                training.on_other_optimizer_step()
                return
            self._stepped = [optimizer]
            loss = self.loss
            self.loss = None
            self._stepped_ns = time.time_ns()
            self.past.end_step()
            self._record.held.on_step()
            training.after_step(loss)
            if self._is_unsecured:
                self._is_unsecured = False
                training.secure_later_training()
            self._check_earlier_training(has_ended=False)
            if not self.framework.named:  # a framework that names its states skips its tests
                is_replaying = self.is_catching_up or self._has_done_this_before
                self.past.begin_step(training.step, is_replaying)
            was_hidden = self._writes.hidden is not Hidden.NONE
            self._follow_writes()
            if was_hidden and not training.is_catching_up and is_main():
                self._writes.unsaved += self.framework.best_models()
                training.catch_up.models.poll()

    def _count_own_step(self) -> None:
        """Count a step that the script has made without an optimizer of torch."""
        if self._observes_process and not (self._depth or self._is_in_backward or self._stepping):
            self._own_steps.count_step(is_training_pass=bool(self.loaders.in_use))

    # losses

    def on_loss_scaling(self, scaler: Any, loss: Any) -> None:
        """Note a loss before a GradScaler multiplies it."""
        self.framework.scaler = scaler
        if isinstance(loss, Tensor) and loss.numel() == 1 and self.is_observed:
            self._unscaled = loss

    @property
    def backward_calls_on_batch(self) -> int | None:
        """The backward passes on the present batch so far; None if no loader has given it."""
        current = self.loaders.current
        return None if current is None else self.loaders.backward_calls - current.calls_before

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def on_backward(self, loss: Tensor, backward: Callable[[float], Any]) -> Any:
        """Measure `loss`, and call `backward` with the factor for its gradients."""
        if self._is_in_backward or not self._observes_process or is_capturing_cuda_graph():
            return backward(1.0)
        self._is_after_test = False
        training = self.training
        has_no_optimizer = training is None or self._own_steps.optimizer in training.optimizers
        factor = self._measure_loss(loss if self._unscaled is None else self._unscaled)
        self._unscaled = None
        if has_no_optimizer:
            self._watch_for_step(loss)
        self._is_in_backward = True
        try:
            result = backward(factor)
        finally:
            self._is_in_backward = False
        if training is not None and result is None:
            training.after_backward()
        if has_no_optimizer:
            self._own_steps.after_backward(has_new_batch=self.backward_calls_on_batch == 1)
        return result

    def _measure_loss(self, loss: Tensor) -> float:
        """Weight the terms of `loss`, and return the factor for batches that were left out."""
        training = self.training
        current = self.loaders.current
        call = self.backward_calls_on_batch or 0
        self.loaders.backward_calls += 1
        factor = 1.0
        of_sum = 1.0
        if training is not None:
            training.on_loss(loss)
            factor = training.gradient_factor
            if factor > 1 and not (LossTerms(loss).have_samples or _has_parameters(loss)):
                factor = 1.0  # it only hands on cached gradients, which have the factor already
        if _may_divide(here()) and current is not None and current.is_cut_known:
            losses = current.source.losses
            of_sum = losses.before_backward(loss, call, current.cut.size, current.cut.whole)
            if losses.needs_other_size:
                current.ask_for_other_size()
        if current is not None and current.source.sums:
            current.source.sums.on_loss(loss, is_sum=of_sum > 1)
            self.loaders.unsummed = current
        value = loss.detach().as_subclass(Tensor).reshape(()) * factor * of_sum
        self.loss = value if self.loss is None else self.loss + value.to(self.loss.device)
        return factor

    def _watch_for_step(self, loss: Tensor) -> None:
        training = self.training
        self._own_steps.before_backward(loss, training is not None and training.skips_current_step)
        text = self._own_steps.describe_missing_step(self.framework.accumulated)
        if text and not self._has_missed_step:
            self._has_missed_step = True
            say(f"worker {here().me}: {text}")

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def norm_factor(self, for_limit: bool = True) -> float:
        """Return how much larger the present gradient's norm is than that of the whole batch."""
        training = self.current_training
        return 1.0 if training is None else training.norm_factor(for_limit)

    # loaders and models

    def on_loader_pass(self, start: Start, loader: DataLoader[Any]) -> Any:
        """Return the iterator for a pass over `loader`, which torch creates by `start(loader)`."""
        if not self._observes_process:
            return start(loader)
        self.turns.announce_data_prepared()
        if here().asked_for_rank:
            self._choose_seed()
        begin = partial(self.loaders.iterate, start, loader)
        if self.training is not None and self.repeats_quickly and self.loaders.is_for_tests(loader):
            return self.training.repeated.test_batches(loader, begin)
        return begin()

    def _on_pass_end(self, may_wait: bool) -> None:
        if self.training is not None and self._is_call_from_script:
            # A script that drops its iterator cannot be given an error. Its next step raises it.
            with self._in_decent_code(), nullcontext() if may_wait else suppress(DecentError):
                self.training.on_pass_end(may_wait)

    @property
    def size_that_may_shrink(self) -> int | None:
        """The samples of the present batch, if later steps are likely to get only a part."""
        current = self.loaders.current
        may_divide = _may_divide(here())
        is_first_step = self.is_observed and self.training is None and torch.is_grad_enabled()
        if current is None or not (may_divide and is_first_step) or self.framework.accumulated > 1:
            return None
        return current.cut.size if current.cut.size > 1 else None

    def before_eval_or_save(self, module: nn.Module | None, saves: bool) -> None:
        """Synchronise the model before the script evaluates or `saves` a `module` (None: all)."""
        self._count_own_step()
        training = self.training
        if saves and any(each() is module for each in self._modules):
            self.compare_with_merged()
        if training is None and not (saves or self._depth):
            self._is_after_test = True
        if training is None or not self._is_call_from_script:
            return
        is_first_save = saves and not training.is_saved and training.model.has_part(module)
        if module is None or is_first_save or training.model.is_most_of_model(module):
            if saves:
                self.past.on_save()
            else:
                self._record.on_test()
                self._is_after_test = True
            with self._in_decent_code():
                training.load_averaged_model(saves)

    def on_log(self, metrics: Mapping[str, Any]) -> None:
        """Record what the script gives to `decent.log`, unless it only passes through this step."""
        training = self.training
        if self.has_own_gossip:
            recorder.receive(metrics)
            return
        is_on_batch = self.past.is_on_batch if self.steps_made else bool(self.loaders.in_use)
        is_test = self._is_after_test and not is_on_batch
        if training is not None:
            if self.is_catching_up or (training.is_over and not is_test):
                return
            if any(training.mode) and any(map(training.gossip.recorder.is_due, metrics)):
                is_test = False  # a loop without a loader logs its loss before the step
        numbers = self.past.numbers
        self.past.numbers = None  # decent's own reads say nothing about the script's sums
        try:
            is_common = is_test and (training is None or training.has_common_model())
            recorder.receive(metrics, is_test, is_common)
        finally:
            self.past.numbers = numbers

    def compare_with_merged(self) -> None:
        """Tell the launcher how far the script has changed its weights since they were merged."""
        values = self._merged_values if self.training is None else self.training.merged_values
        distance = values.distance() if values and os.getpid() == self._pid else None
        if distance is not None:
            here().report({"changed_after_merge": distance})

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
        self.past.is_paused = True
        try:
            yield
        finally:
            self._depth -= 1
            self.past.is_paused = bool(self._depth)

    # for frameworks

    def expect_new_training(self, framework: FrameworkInfo) -> None:
        """End the current training, and store the `framework`'s settings for the next one."""
        self.merge()
        self.framework = framework
        if self.training is not None:
            self._release_training()
        if self.steps_made:
            gc.collect()  # the training's buffers are in cycles

    @property
    def current_training(self) -> ScriptTraining | None:
        """The training in progress; None before its first step and after the script ends it."""
        return self.training if self.is_observed else None

    @property
    def connected_training(self) -> ScriptTraining | None:
        """The training whose peers can be reached, even if it has merged."""
        training = self.current_training or self._still_connected
        return None if training is None or training.gossip.has_ended else training

    def disconnect(self) -> None:
        """End the communicator of a training that has stayed connected after its merge."""
        if self._still_connected is not None:
            self._still_connected.gossip.close()
            self._still_connected = None

    def merge(self, stays_connected: bool = False) -> None:
        """End the training, and give the script the merged model.

        A worker that `stays_connected` can divide evaluations until the next call or `disconnect`.
        """
        self.disconnect()
        if self.training is not None:
            with self._in_decent_code():
                self.training.merge(stays_connected)
            if stays_connected:
                self._still_connected = self.training
            if not self._is_in_earlier_training:
                self._writes.hide(Hidden.NONE)
            if not self.training.is_over:
                self._release_training()

    def mean_over_workers(self, value: float) -> float:
        """Return the workers' mean of a `value` from which the script decides something."""
        if self.training is None or not self._is_call_from_script:
            return value
        with self._in_decent_code():
            return self.training.mean_over_workers(value)

    def wait_for_main(self, name: str) -> None:
        """Wait until the machine's main process has reached the barrier `name`."""
        training = self.training
        if training is None or training.is_merged:
            self.turns.wait_for_main(name, lambda worker: True)
        else:
            with self._in_decent_code():
                training.flush()
                self.turns.wait_for_main(name, training.may_wait_for)

    def _is_main_behind(self) -> bool:
        """Return whether the machine's main process may have yet to reach this line."""
        if not self._is_call_from_script or has_worker_ended(first_local_worker()):
            return False
        if self.training is None or self.training.is_merged:
            return True
        with self._in_decent_code():
            self.training.flush()
            return self.training.may_wait_for(first_local_worker())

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

    def on_error(self, error: BaseException | None) -> None:
        """Start again if a training step lacks memory, before the script can change its job."""
        training = self.training
        if error is None or training is None or not limits.is_out_of_memory(error):
            return
        world = here()
        is_own = os.getpid() == self._pid and threading.current_thread() is self._thread
        if not is_own or self._depth or world.stop.asked:
            return
        if restart := self.prepare_restart(error):
            limits.restart(world, *restart)
        if world.n > 1 and self.loaders.in_use and not training.is_merged:
            training.gossip.warn(limits.NO_SMALLER_PART.format(worker=world.me))

    def prepare_restart(self, error: BaseException) -> tuple[PartLimits, str] | None:
        """If other parts may avoid `error`, write a checkpoint; return their limits, and why."""
        world = here()
        training = self.training
        passes = self.loaders.in_use
        size, whole, *_ = passes[-1].cut if passes else (0, 0)
        if self.repeats_quickly:
            traceback.print_exception(error)
            cheaper = limits.after_error_in_repeat(size, whole, world.limits)
            return cheaper, limits.describe(cheaper, size)
        if training is None:
            can_restart = not world.phases
        else:
            can_restart = len(world.phases) == 1 and not training.is_merged
            can_restart &= training.split_mode is not SplitMode.NOTHING
        if not (can_restart and passes and world.n > 1 and self.is_observed):
            return None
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
        if training is not None and not training.is_catching_up:
            with self._in_decent_code(), suppress(DecentError, RuntimeError):
                training.gossip.take_checkpoint()
        return found, limits.describe(found, size)

    def on_exit(self) -> None:
        """Merge because the script has ended, unless it has failed."""
        error = sys.exception()
        has_failed = bool(error.code) if isinstance(error, SystemExit) else error is not None
        if not (has_failed or here().stop.asked):
            self._count_own_step()
        if self._thread is None or has_failed or here().stop.asked or os.getpid() != self._pid:
            return
        self._check_earlier_training(has_ended=True)
        self.past.end_step(is_last=True)
        self.turns.announce_script_ended()
        if self.training is not None:
            try:
                with self._in_decent_code():
                    self.training.merge_without_loading(self._kinds)
            except KeyboardInterrupt:  # the run was stopped, and atexit would print a traceback
                return
        self.compare_with_merged()
        self._report_gain()
        if self._writes.hidden is not Hidden.NONE:  # the run has ended first
            self.files.reveal_since(self._stepped_ns)
        if self.training is not None:
            paths = self.training.catch_up.models.missing + self.files.unchanged_since_catching_up()
            if names := ", ".join(dict.fromkeys(each.name for each in paths)):
                self.training.gossip.warn(SAVED_MEANWHILE.format(worker=here().me, names=names))
        self.files.end(here().me if here().asked_for_rank else None)
        if self.training is not None and self.training.has_lost_mean and is_main():
            limits.fail(here(), SAVED_BEFORE)

    def _report_gain(self) -> None:
        """Tell the launcher the gain, with all that the script has done after its last step."""
        gain = self._gain if self.training is None else self.training.gain
        if gain is not None:
            took_s = round(time.perf_counter() - gain.began_s, 2)
            alone_s = round(took_s + gain.saved_s + self.saved_in_evaluations_s, 2)
            sooner: SpeedupEstimate = {"took_s": took_s, "alone_s": alone_s}
            if self._start_s is not None:
                sooner["start_s"] = round(self._start_s, 2)
            here().report({"sooner": sooner})


def _may_divide(world: World) -> bool:
    work = world.config.work
    return world.n > 1 and work.batches != "whole" and work.data != "private"


def _has_parameters(loss: Tensor) -> bool:
    return any(isinstance(each, nn.Parameter) for each in graph.leaves(loss))


def _restored_steps(optimizers: list[Optimizer]) -> int | None:
    """Return the step of a checkpoint that the script has loaded into its optimizers.

    That is 0 without a checkpoint, and None if the optimizers do not count their steps.
    """
    states = [state for each in optimizers for state in each.state.values() if state]
    counts = [int(state["step"]) for state in states if "step" in state]
    return max(counts) if counts else (None if states else 0)
