"""Observe what a script does with torch, and begin a `ScriptTraining` at its first step.

Nothing here depends on a framework. `decent.user_scripts.frameworks` adds what those know.
"""

import atexit
import gc
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from multiprocessing import util
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer
from torch.utils.data import DataLoader

from decent.errors import DecentError
from decent.files.records import PartLimits
from decent.model.kept_weights import curvature_error
from decent.runtime.training_process.first_batch import (
    is_capturing_cuda_graph,
    refuse_step_in_cuda_graph,
)
from decent.runtime.training_process.lifecycle import recorder
from decent.runtime.training_process.preparing import has_worker_ended
from decent.runtime.world import World, here
from decent.user_scripts import limits
from decent.user_scripts.backward import BackwardPasses, may_divide
from decent.user_scripts.calls import Calls, Stepping
from decent.user_scripts.choice import FrameworkInfo, SplitMode
from decent.user_scripts.fast_forward.past import Past
from decent.user_scripts.fast_forward.replay import Replay
from decent.user_scripts.files import OwnFiles
from decent.user_scripts.lifecycle import TrainingLifecycle, choose_seed
from decent.user_scripts.loaders.passes import LoaderTracker, Start
from decent.user_scripts.main_process import LocalBarriers, first_local_worker
from decent.user_scripts.model import optimized_parameters
from decent.user_scripts.optimizers import ScriptOptimizers
from decent.user_scripts.own_steps import OwnSteps
from decent.user_scripts.random_numbers import RandomNumbers
from decent.user_scripts.training.steps import ScriptTraining

WRITES_DATABASE = "the script writes to a large database, so it starts again with a copy of it"


class ScriptObserver:
    """Observes the user's script; the patches in `hooks` call its `on_…` methods."""

    def __init__(self, world: World) -> None:
        self.is_observed = True
        """false once the script has created a Gossip, and while a framework makes trial steps"""
        self.has_own_gossip = False
        self.steps_made = 0
        """by any optimizer of the training"""
        self.framework = FrameworkInfo()
        self.past = Past(on_miss=self._on_missed_read)
        self.past.replays_only_floats = "repeats_fully" in world.limits
        work = world.config.work
        self.loaders = LoaderTracker(
            RandomNumbers(0 if world.is_baseline else world.me, world.is_site, world.secret),
            work.loss,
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
        self._replay = Replay(world, self.past, self.loaders, self.files)
        self._calls = Calls(self.past)
        self._optimizers = ScriptOptimizers()
        self._own_steps = OwnSteps(self._optimizers.learnable.keys)
        self.backward = BackwardPasses(self.loaders, self._own_steps)
        self.lifecycle = TrainingLifecycle(
            self.loaders, self.turns, self._calls, self._replay, self._optimizers
        )
        self._is_after_test = False  # from the model's `eval()` until the script trains again

    @property
    def current_training(self) -> ScriptTraining | None:
        """The training in progress; None before its first step and after the script ends it."""
        return self.lifecycle.training if self.is_observed else None

    @property
    def connected_training(self) -> ScriptTraining | None:
        """The training whose peers can be reached, even if it has merged."""
        training = self.current_training or self.lifecycle.still_connected
        return None if training is None or training.gossip.has_ended else training

    @property
    def is_fast_forwarding(self) -> bool:
        """True while the script passes through steps that the run has made without it."""
        training = self.current_training
        return training is not None and training.fast_forward.is_active and not training.is_over

    @property
    def repeats_quickly(self) -> bool:
        """True if these steps are not really computed (see `repeats`)."""
        training = self.current_training
        return training is not None and training.repeated.is_quick and self._calls.is_own_process

    @property
    def _observes_process(self) -> bool:
        """Whether this process is observed; not if it is a child of one that trains."""
        if self.current_training is None:
            return self.is_observed and here().may_train()
        return self.is_observed and self._calls.is_own_process

    @property
    def _is_call_from_script(self) -> bool:
        return self._calls.is_own_thread and self.is_observed and not self._calls.is_nested

    @contextmanager
    def ignoring_steps(self) -> Iterator[None]:
        """Ignore optimizer steps during the block, such as those of a learning-rate finder."""
        before = self.is_observed
        self.is_observed = False
        try:
            yield
        finally:
            self.is_observed = before

    # steps

    def on_new_optimizer(self, optimizer: Optimizer) -> None:
        """Record a new optimizer's trainable parameters, before the script can freeze any."""
        learnable = {id(each) for each in optimized_parameters([optimizer]) if each.requires_grad}
        if here().n == 1 or not isinstance(optimizer, LBFGS):
            self._optimizers.learnable[optimizer] = learnable
        if any(isinstance(each, nn.Parameter) for each in optimized_parameters([optimizer])):
            self.loaders.begin_next_passes_whole()

    def on_step(self, optimizer: Optimizer, step: Callable[[], Any], closure: Any) -> Any:
        """Run the optimizer's `step`, or skip it if this worker has no part in it."""
        if isinstance(optimizer, LBFGS) and self._observes_process and here().n > 1:
            self._leave_to_each_worker(optimizer)
            with self.ignoring_steps():
                return step()
        if not self._before_step(optimizer):
            return step()
        try:
            if self._calls.stepping is not Stepping.SKIPPING:
                result = step()
            else:
                with torch.enable_grad():
                    result = closure() if callable(closure) else None
        finally:
            self._calls.stepping = Stepping.NO
        self.after_step(optimizer)
        return result

    def _leave_to_each_worker(self, optimizer: LBFGS) -> None:
        """Let all workers make the steps of L-BFGS alone, from the model that they have trained."""
        if self._calls.thread is None:
            raise curvature_error(optimizer)
        ids = {*map(id, optimized_parameters([optimizer]))}
        if self.lifecycle.training and ids & {*map(id, self.lifecycle.training.model.learnable)}:
            self.lifecycle.merge()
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
        is_stepping = self._calls.stepping is not Stepping.NO
        if not self._observes_process or is_stepping or optimizer not in self._optimizers.learnable:
            return False
        refuse_step_in_cuda_graph()
        with self._calls.in_decent_code():
            if self._optimizers.begins_training(optimizer, self.lifecycle.training, self.loaders):
                self.lifecycle.begin(optimizer, self.framework)
                atexit.register(self.on_exit)  # which so runs before `Gossip.close`
                util.Finalize(None, self.on_exit, exitpriority=0)  # for multiprocessing's children
            training = self.lifecycle.training
            if training is None or optimizer not in training.optimizers:
                return False
            training.before_step()
            self._own_steps.stop_watching()
            is_skipped = training.division.skips_current_step
        self._calls.stepping = Stepping.SKIPPING if is_skipped else Stepping.TRAINING
        return True

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def after_step(self, optimizer: Optimizer) -> None:
        """Count a training step, unless a further optimizer has only completed the latest."""
        training = self.current_training
        if training is None or optimizer not in training.optimizers:
            return
        self.steps_made += 1
        self._is_after_test = False
        with self._calls.in_decent_code():
            if not self._optimizers.begins_step(optimizer):
                training.on_other_optimizer_step()
                return
            loss = self.backward.loss
            self.backward.loss = None
            self._replay.end_step()
            training.after_step(loss)
            training.secure_later_training()
            self._replay.begin_step(training, self.framework, self.is_fast_forwarding)

    def _count_own_step(self) -> None:
        """Count a step that the script has made without an optimizer of torch."""
        if self._observes_process and not (self._calls.is_nested or self.backward.is_running):
            self._own_steps.count_step(is_training_pass=bool(self.loaders.in_use))

    def _on_missed_read(self) -> None:
        training = self.lifecycle.training
        if training is not None:
            self._replay.follow_writes(training, self.framework, self.is_fast_forwarding)

    # losses

    def on_loss_scaling(self, scaler: Any, loss: Any) -> None:
        """Note a loss before a GradScaler multiplies it."""
        self.framework.scaler = scaler
        if isinstance(loss, Tensor) and loss.numel() == 1 and self.is_observed:
            self.backward.unscaled = loss

    def skip_backward(self) -> bool:
        """Take the place of a backward pass if it has no effect, and return whether that is so."""
        training = self.lifecycle.training
        if training is None or not self.repeats_quickly:
            return False
        self.loaders.backward_calls += 1
        self.backward.unscaled = None
        if not self.framework.can_skip:
            training.repeated.give_gradients()
        return True

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def on_backward(self, loss: Tensor, backward: Callable[[float], Any]) -> Any:
        """Call `backward` with the factor for the gradients of `loss`."""
        if self.backward.is_running or not self._observes_process or is_capturing_cuda_graph():
            return backward(1.0)
        self._is_after_test = False
        return self.backward.run(loss, backward, self.current_training, self.framework.accumulated)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def norm_factor(self, for_limit: bool = True) -> float:
        """Return how much larger the present gradient's norm is than that of the whole batch."""
        training = self.current_training
        return 1.0 if training is None else training.share.norm_factor(for_limit)

    # loaders and models

    def on_loader_pass(self, start: Start, loader: DataLoader[Any]) -> Any:
        """Return the iterator for a pass over `loader`, which torch creates by `start(loader)`."""
        if not self._observes_process:
            return start(loader)
        self.turns.announce_data_prepared()
        if here().asked_for_rank:
            choose_seed(self.loaders.numbers)
        begin = partial(self.loaders.iterate, start, loader)
        training = self.lifecycle.training
        if training is not None and self.repeats_quickly and self.loaders.is_for_tests(loader):
            return training.repeated.test_batches(loader, begin)
        return begin()

    def _on_pass_end(self, may_wait: bool) -> None:
        training = self.lifecycle.training
        if training is not None and self._is_call_from_script:
            # A script that drops its iterator cannot be given an error. Its next step raises it.
            with self._calls.in_decent_code(), nullcontext() if may_wait else suppress(DecentError):
                training.on_pass_end(may_wait)

    @property
    def size_that_may_shrink(self) -> int | None:
        """The samples of the present batch, if later steps are likely to get only a part."""
        current = self.loaders.current
        is_first_step = self.is_observed and self.lifecycle.training is None
        if current is None or not (is_first_step and torch.is_grad_enabled()):
            return None
        may_shrink = may_divide(here()) and self.framework.accumulated <= 1
        return current.cut.size if may_shrink and current.cut.size > 1 else None

    def before_eval_or_save(self, module: nn.Module | None, saves: bool) -> None:
        """Synchronise the model before the script evaluates or `saves` a `module` (None: all)."""
        self._count_own_step()
        training = self.lifecycle.training
        if saves and any(each() is module for each in self.lifecycle.modules):
            self.lifecycle.compare_with_merged()
        if training is None and not (saves or self._calls.depth):
            self._is_after_test = True
        if training is None or not self._is_call_from_script:
            return
        model = training.model
        is_first_save = saves and not training.averaging.is_saved and model.has_learnable(module)
        if module is None or is_first_save or model.is_most_of_model(module):
            if not saves:
                self._replay.record.on_test()
                self._is_after_test = True
            with self._calls.in_decent_code():
                training.averaging.load_averaged_model(saves)

    def on_log(self, metrics: Mapping[str, Any]) -> None:
        """Record what the script gives to `decent.log`, unless it only passes through this step."""
        training = self.lifecycle.training
        if self.has_own_gossip:
            recorder.receive(metrics)
            return
        is_on_batch = self.past.is_on_batch if self.steps_made else bool(self.loaders.in_use)
        is_test = self._is_after_test and not is_on_batch
        if training is not None:
            if self.is_fast_forwarding or (training.is_over and not is_test):
                return
            if any(training.mode) and any(map(training.gossip.recorder.is_due, metrics)):
                is_test = False  # a loop without a loader logs its loss before the step
        numbers = self.past.numbers
        self.past.numbers = None  # decent's own reads say nothing about the script's sums
        try:
            is_common = is_test and (training is None or training.averaging.has_common_model())
            recorder.receive(metrics, is_test, is_common)
        finally:
            self.past.numbers = numbers

    # the other workers

    def mean_over_workers(self, value: float) -> float:
        """Return the workers' mean of a `value` from which the script decides something."""
        training = self.lifecycle.training
        if training is None or not self._is_call_from_script:
            return value
        with self._calls.in_decent_code():
            return training.mean_over_workers(value)

    def wait_for_main(self, name: str) -> None:
        """Wait until the machine's main process has reached the barrier `name`."""
        training = self.lifecycle.training
        if training is None or training.averaging.is_merged:
            self.turns.wait_for_main(name, lambda worker: True)
        else:
            with self._calls.in_decent_code():
                training.averaging.flush()
                self.turns.wait_for_main(name, training.may_wait_for)

    def _is_main_behind(self) -> bool:
        """Return whether the machine's main process may have yet to reach this line."""
        if not self._is_call_from_script or has_worker_ended(first_local_worker()):
            return False
        training = self.lifecycle.training
        if training is None or training.averaging.is_merged:
            return True
        with self._calls.in_decent_code():
            training.averaging.flush()
            return training.may_wait_for(first_local_worker())

    # the end

    def expect_new_training(self, framework: FrameworkInfo) -> None:
        """End the current training, and store the `framework`'s settings for the next one."""
        self.lifecycle.merge()
        self.framework = framework
        if self.lifecycle.training is not None:
            self.lifecycle.release()
        if self.steps_made:
            gc.collect()  # the training's buffers are in cycles

    def free_deleted_model(self) -> None:
        """If the script has deleted its model, end the training, so that the memory is freed."""
        is_deleted = self.lifecycle.is_model_deleted
        if is_deleted and self._is_call_from_script:
            self.lifecycle.free_model()

    def on_own_gossip(self) -> None:
        """Stop observing the script, because it creates a `Gossip` of its own."""
        if not self.has_own_gossip:
            self.has_own_gossip = True
            self.lifecycle.merge()
            self.is_observed = False
            self.loaders.steps = None
            self.turns.announce_data_prepared()
            self.files.end(here().me)

    def on_error(self, error: BaseException | None) -> None:
        """Start again if a training step lacks memory, before the script can change its job."""
        training = self.lifecycle.training
        if error is None or training is None or not limits.is_out_of_memory(error):
            return
        world = here()
        if not self._calls.is_own_thread or self._calls.depth or world.stop.asked:
            return
        if restart := self.prepare_restart(error):
            limits.restart(world, *restart)
        if world.n > 1 and self.loaders.in_use and not training.averaging.is_merged:
            training.gossip.warn(limits.NO_SMALLER_PART.format(worker=world.me))

    def prepare_restart(self, error: BaseException) -> tuple[PartLimits, str] | None:
        """If other parts may avoid `error`, write a checkpoint; return their limits, and why."""
        world = here()
        training = self.lifecycle.training
        passes = self.loaders.in_use
        size, whole, *_ = passes[-1].cut if passes else (0, 0)
        if self.repeats_quickly:
            traceback.print_exception(error)
            cheaper = limits.after_error_in_repeat(size, whole, world.limits)
            return cheaper, limits.describe(cheaper, size)
        if training is None:
            can_restart = not world.phases
        else:
            can_restart = len(world.phases) == 1 and not training.averaging.is_merged
        if not (can_restart and world.n > 1 and self.is_observed):
            return None
        found = _limits_after(error, self.loaders, training)
        if found is None or found.items() <= world.limits.items():
            return None
        if training is not None and not training.fast_forward.is_active:
            with self._calls.in_decent_code(), suppress(DecentError, RuntimeError):
                training.gossip.take_checkpoint()
        return found, limits.describe(found, size)

    def on_exit(self) -> None:
        """Merge because the script has ended, unless it has failed."""
        error = sys.exception()
        has_failed = bool(error.code) if isinstance(error, SystemExit) else error is not None
        if not (has_failed or here().stop.asked):
            self._count_own_step()
        has_trained = self._calls.thread is not None and self._calls.is_own_process
        if has_trained and not (has_failed or here().stop.asked):
            self.lifecycle.end_script()


def _limits_after(
    error: BaseException, loaders: LoaderTracker, training: ScriptTraining | None
) -> PartLimits | None:
    """Return limits that may avoid an `error` on the latest batch."""
    session = training.gossip.peer_session if training else None
    if session and session.uses_card_memory and limits.is_out_of_memory(error):
        return {"needs_whole_card": True}
    passes = loaders.in_use
    if not passes or (training and training.division.way is SplitMode.NOTHING):
        return None
    size, whole, *_ = passes[-1].cut
    source = passes[-1].source
    if limits.is_out_of_memory(error):
        first_pass = loaders.beginning.first_trained or passes[0].ordinal
        return limits.after_lack_of_memory(size, first_pass)
    if size >= whole or training is None:
        return None
    borne = {*source.borne}
    if size in borne:  # so it may be an error of the script's own
        traceback.print_exception(error)
    if training.division.skips_current_step:  # only the smallest batch may be to blame
        borne.add(source.size // 2)
    return limits.after_error(error, size, source.size, borne)
