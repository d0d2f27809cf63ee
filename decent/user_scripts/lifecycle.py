"""Begin and end the trainings of a script, one after the other."""

import gc
import os
import threading
import time
from dataclasses import replace
from operator import length_hint
from weakref import ref

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import IterableDataset

from decent.files.records import SpeedupEstimate
from decent.model.changes import Snapshot
from decent.runtime.world import World, here
from decent.user_scripts import limits, main_process
from decent.user_scripts.calls import Calls
from decent.user_scripts.choice import FrameworkInfo
from decent.user_scripts.fast_forward import earlier
from decent.user_scripts.fast_forward.replay import Replay
from decent.user_scripts.fast_forward.writes import Hidden
from decent.user_scripts.loaders.passes import LoaderTracker
from decent.user_scripts.main_process import LocalBarriers
from decent.user_scripts.model import ScriptModel
from decent.user_scripts.optimizers import ScriptOptimizers
from decent.user_scripts.random_numbers import RandomNumbers
from decent.user_scripts.training.averaging import SAVED_BEFORE
from decent.user_scripts.training.steps import ScriptTraining
from decent.worker.parts.speedup import Gain


class TrainingLifecycle:
    """Holds a script's present `training`, and what the launcher is told of the latest one."""

    def __init__(
        self,
        loaders: LoaderTracker,
        turns: LocalBarriers,
        calls: Calls,
        replay: Replay,
        optimizers: ScriptOptimizers,
    ) -> None:
        self.training: ScriptTraining | None = None
        """from its first step until the script ends it"""
        self.still_connected: ScriptTraining | None = None
        """after its merge"""
        self.modules: list[ref[nn.Module]] = []
        """of the latest training, until they are freed"""
        self.saved_in_evaluations_s = 0.0
        """by dividing those of the latest training"""
        self._loaders = loaders
        self._turns = turns
        self._calls = calls
        self._replay = replay
        self._optimizers = optimizers
        self._merged_values: Snapshot | None = None  # of the latest training
        self._gain: Gain | None = None  # likewise
        self._start_s: float | None = None  # see `SpeedupEstimate`

    def begin(self, stepping: Optimizer, framework: FrameworkInfo) -> None:
        """Start distributed training with all optimizers that the script currently uses."""
        world = here()
        if world.has_privacy and world.config.work.data == "auto":
            world = replace(world, config=world.config.with_private_data())
        loaders = self._loaders
        replay = self._replay
        is_first = self._calls.thread is None
        has_failed = world.limits.keys() - {"variables"}
        is_new_run = is_first and world.span is None and not (world.rejoins or has_failed)
        self._start_s = time.perf_counter() - world.origin_s if is_new_run else None
        is_in_pass = self.training is not None and not loaders.has_begun_pass
        goes_on = stepping in self._optimizers.used or (is_in_pass and loaders.is_in_pass)
        replay.record.past.end_step(is_last=True)
        if self.training is not None:
            if replay.has_done_this_before(self.training):
                self.training.fast_forward.states.place_tensors()
            self.training.averaging.merge_without_loading()
        self.release()
        self.disconnect()
        replay.end_training(world)
        self.saved_in_evaluations_s = 0.0
        gc.collect()
        optimizers, learnable = self._optimizers.choose(with_used=goes_on)
        if _wait_for_machine(world, loaders, self._turns, is_first, is_new_run):
            world = replace(world, rejoins=True)
        loaders.numbers.begin_training()
        model = ScriptModel(learnable, framework.models)
        framework.models.clear()
        self.modules = model.references
        first_step = framework.first_step
        if first_step is None:
            first_step = _restored_steps(optimizers) if is_first else 0
        self._calls.pid = os.getpid()
        self._calls.thread = threading.current_thread()
        world = replace(world, training_data=lambda: [e.source.dataset for e in loaders.in_use])
        last = None
        replay.is_in_earlier_training = len(world.phases) + 1 < world.first_phase
        if replay.is_in_earlier_training:
            with self._calls.in_decent_code():
                last = earlier.restore(world, model.outline)
            world = earlier.without_peers(world)
        self.training = ScriptTraining(
            world, model, optimizers, loaders, framework, first_step, replay.record, last
        )
        loaders.steps = self.training
        if is_first and "needs_rank_zero" in world.limits:
            self.training.gossip.warn(main_process.AS_FIRST)
        world.report({"changed_after_merge": 0.0})
        if is_first:
            replay.writes.on_first_step(self.training.fast_forward.is_active)

    def merge(self, stays_connected: bool = False) -> None:
        """End the training, and give the script the merged model.

        A worker that `stays_connected` can divide evaluations until the next call or `disconnect`.
        """
        self.disconnect()
        if self.training is not None:
            with self._calls.in_decent_code():
                self.training.averaging.merge(stays_connected)
            if stays_connected:
                self.still_connected = self.training
            if not self._replay.is_in_earlier_training:
                self._replay.writes.hide(Hidden.NONE)
            if not self.training.is_over:
                self.release()

    def disconnect(self) -> None:
        """End the communicator of a training that has stayed connected after its merge."""
        if self.still_connected is not None:
            self.still_connected.gossip.close()
            self.still_connected = None

    def release(self) -> None:
        """Drop all references to the model and the optimizers of a training that has merged."""
        if self.training is not None:
            self._merged_values = self.training.averaging.merged_values
            self._gain = self.training.timer.gain
            self._replay.last_state = self.training.division.reports.stored.state
            self.training.repeated.end()
        self.training = None
        self._loaders.steps = None
        self._loaders.forget_training_loaders()
        self._optimizers.release()

    @property
    def is_model_deleted(self) -> bool:
        """True if the script has deleted the model of its latest training."""
        return bool(self.modules) and all(each() is None for each in self.modules)

    def free_model(self) -> None:
        """End the training of a deleted model, so that its memory is freed."""
        self.modules = []
        with self._calls.in_decent_code():
            if self.training is not None:
                self.training.averaging.merge_without_loading()
            self.release()
            gc.collect()

    def end_script(self) -> None:
        """Merge because the script has ended, and tell the launcher what it has saved."""
        self._replay.fail_in_earlier_training()
        self._replay.record.past.end_step(is_last=True)
        self._turns.announce_script_ended()
        training = self.training
        if training is not None:
            try:
                with self._calls.in_decent_code():
                    training.averaging.merge_without_loading()
            except KeyboardInterrupt:  # the run was stopped, and atexit would print a traceback
                return
        self.compare_with_merged()
        self._report_gain()
        self._replay.end_script(training)
        if training is not None and training.averaging.has_lost_mean and main_process.is_main():
            limits.fail(here(), SAVED_BEFORE)

    def compare_with_merged(self) -> None:
        """Tell the launcher how far the script has changed its weights since they were merged."""
        training = self.training
        values = self._merged_values if training is None else training.averaging.merged_values
        distance = values.distance() if values and self._calls.is_own_process else None
        if distance is not None:
            here().report({"changed_after_merge": distance})

    def _report_gain(self) -> None:
        """Tell the launcher the gain, with all that the script has done after its last step."""
        gain = self._gain if self.training is None else self.training.timer.gain
        if gain is not None:
            took_s = round(time.perf_counter() - gain.began_s, 2)
            alone_s = round(took_s + gain.saved_s + self.saved_in_evaluations_s, 2)
            sooner: SpeedupEstimate = {"took_s": took_s, "alone_s": alone_s}
            if self._start_s is not None:
                sooner["start_s"] = round(self._start_s, 2)
            here().report({"sooner": sooner})


def _wait_for_machine(
    world: World, loaders: LoaderTracker, turns: LocalBarriers, is_first: bool, is_new_run: bool
) -> bool:
    """Wait for the first step of this machine's workers. Return whether they have begun before."""
    arrived_s = time.perf_counter()
    choose_seed(loaders.numbers)
    if is_first and world.config.work.data != "private" and not world.config.apart:
        sets = [each.source.dataset for each in loaders.in_use]
        sizes = [length_hint(each) for each in sets if not isinstance(each, IterableDataset)]
        main_process.compare_with_main([loaders.numbers.seed, *sizes])
    beginning = loaders.beginning
    own_step_s = arrived_s - (beginning.first_batch_s or arrived_s)
    is_left_out = turns.wait_for_all(own_step_s if is_new_run and _may_lack_workers() else None)
    if beginning.first_batch_s is not None:  # the time of the first step is the worker's own
        beginning.first_batch_s += time.perf_counter() - arrived_s
    return is_left_out


def _may_lack_workers() -> bool:
    """Return whether the run is on one machine, and any worker can do the work of another."""
    world = here()
    config = world.config
    has_own_data = world.has_privacy or world.asked_for_rank or config.work.data == "private"
    has_own_graph = "topology.name" not in config.defaulted  # which one worker may cut in two
    return config.shares_progress and not (world.here or has_own_data or has_own_graph)


def choose_seed(numbers: RandomNumbers) -> None:
    """Find a seed that all workers share, even if the script seeds itself by rank.

    A single worker needs none. With differential privacy, the numbers stay secret.
    """
    world = here()
    numbers.is_seeded_by_rank = bool(world.asked_for_rank)
    if world.has_privacy or world.n == 1:
        numbers.seed = None
    elif numbers.seed is None and numbers.is_seeded_by_rank:
        numbers.seed = world.config.seed
    elif numbers.seed is None:
        copy = torch.Generator().set_state(torch.get_rng_state())
        numbers.seed = int(torch.randint(2**32, (), device="cpu", generator=copy))


def _restored_steps(optimizers: list[Optimizer]) -> int | None:
    """Return the step of a checkpoint that the script has loaded into its optimizers.

    That is 0 without a checkpoint, and None if the optimizers do not count their steps.
    """
    states = [state for each in optimizers for state in each.state.values() if state]
    counts = [int(state["step"]) for state in states if "step" in state]
    return max(counts) if counts else (None if states else 0)
