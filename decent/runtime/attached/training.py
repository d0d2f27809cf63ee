"""One training of a script that has no `Gossip`: its steps, this worker's part, and the merge.

A worker cannot skip steps of the script's loop. So if it resumes from a checkpoint, or is far
behind, it *hurries*: the script gets the smallest batches, and its optimizers do nothing.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence, Sized
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decent.learning.fingerprint import fingerprint, private_fingerprint
from decent.model.modules import unfrozen
from decent.runtime.attached import choice
from decent.runtime.attached.choice import SplitMode, StepSplit
from decent.runtime.attached.gossip import KEPT, AttachedGossip
from decent.runtime.attached.loaders import LoaderTracker
from decent.runtime.attached.meetings import ModelSyncPoints, pin_schedule_free_weights
from decent.runtime.attached.model import ScriptModel
from decent.runtime.attached.parts import NOTHING, WHOLE, BatchSlice, BatchSplitter, PeerProgress
from decent.runtime.attached.random_numbers import RandomNumbers
from decent.runtime.attached.step_size import StepSize
from decent.runtime.attached.timing import StepTimer
from decent.runtime.world import World
from decent.system.resources import time_without_core_s
from decent.worker.wire.messages import Claim, Part

TELL_S = 0.1
"""between two reports to the peers"""
POLL_S = 0.02
WAIT_SHARE = 0.5
"""A worker waits for slower ones for at most this share of the time that a step has saved."""
ROUGH, FINE = 0.25, 0.08
"""by how much a worker's weight may be off, at first and once the speeds are well known"""
SAVED_BEFORE = (
    "the script has saved each worker's own model, because only the default averaging "
    "synchronises the models before a save. The merged model is in the run folder"
)
ENDED_IN_REPLAY = (
    "the script has ended while it repeated the steps before its checkpoint, perhaps by early "
    "stopping. It has not trained, and its files are as they were"
)


@dataclass
class FrameworkInfo:
    """The models and step counts that a framework, such as Lightning, reports before training."""

    name: str = "the script's optimizer"
    models: list[nn.Module] = field(default_factory=list)
    planned: int | None = None
    first_step: int | None = None
    """that of a checkpoint which it has loaded"""
    accumulated: int = 1
    """the batches of a step, if it can leave some out (see `ScriptTraining.own_batches`)"""
    prefers_batch: bool = False
    """whether the script can notice that"""
    can_skip: bool = False
    """whether it can leave all of them out, and can stop the training"""
    kept: dict[str, Any] = field(default_factory=dict)
    """objects for decent's checkpoints"""


@dataclass
class SavedTrainingState:
    """The learning rates, and the reason for undivided batches, as stored in a checkpoint."""

    rates: list[float] = field(default_factory=list)
    whole_because: str = ""

    def state_dict(self) -> dict[str, Any]:
        return dict(vars(self))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state)


class ScriptTraining:
    """Trains `model` with the other workers, from the script's step `first_step` on.

    It is created in the first step of its `optimizers`, and returns when all workers can begin.
    """

    def __init__(
        self,
        world: World,
        model: ScriptModel,
        optimizers: Sequence[Optimizer],
        loaders: LoaderTracker,
        framework: FrameworkInfo,
        numbers: RandomNumbers,
        first_step: int | None,
    ) -> None:
        self.model = model
        self.optimizers = [*optimizers]
        self.framework = framework
        self.choice: StepSplit | None = None
        """None until the first step has shown what can be divided"""
        self.is_merged = False
        self.is_over = False
        """whether it was merged before the script's last step; later steps do nothing"""
        self.has_privacy = False
        """see `ScriptObserver.has_privacy`"""
        self.divided_steps = 0
        self.compared: set[int] = set()
        """see `losses.pairwise_matrix_sizes`"""
        self.gradient_factor = 1.0
        """makes up for accumulated batches that were left out"""
        self._world = world
        self._loaders = loaders
        self._numbers = numbers
        self._stored = SavedTrainingState()
        self._is_saved = False  # since the latest step
        self._trial: int | None = None  # the step that this worker makes whole, to time it
        self._without_core_s = 0.0  # before that step
        self._told_s = -math.inf
        self._begin(first_step)

    def _begin(self, first_step: int | None) -> None:
        world = self._world
        arrived_s = time.perf_counter()
        first_s = arrived_s - (self._loaders.first_batch_s or arrived_s)
        is_late = world.rejoins and not world.phases
        claims = [Claim(0, 0.0) if is_late else Claim(first_step or 0, 1.0)]
        with _keeping_hyperparameters(self.optimizers), unfrozen(self.model.learnable):
            self.gossip = gossip = AttachedGossip(
                self.model.outline,
                self.optimizers,
                world,
                self.framework.planned,
                first_step or 0,
                Part(claims[0].weight, tuple(claims)),
            )
        gossip.keep_if_stored(**{KEPT: self._stored}, **self.framework.kept)
        self.step = gossip.checkpoint_step if first_step is None else first_step
        """the steps that the script has made"""
        self._first_step = self.step
        self._resumes_at = gossip.checkpoint_step
        self._skips_to = self._resumes_at
        self._parts = BatchSplitter(world.me, claims)
        self._parts.step = self.step
        if gossip.peer_session is not None and not gossip.knows_all:  # the parts are fixed
            others = {*range(world.n)} - {world.me}
            self._parts.claims = (Claim(0, 1.0),)
            self._parts.peers = dict.fromkeys(
                others, PeerProgress(2**52, 0.0, Part(1.0, (Claim(0, 1.0),)))
            )
        elif gossip.knows_all:
            self._parts.peers = dict(gossip.peers(wait_s=None))
            if not is_late:  # the script of a peer may have loaded a later checkpoint
                self._skips_to = max(self._skips_to, self._parts.latest_join_step)
        self._step_size = StepSize(self.optimizers) if gossip.scales_rates else None
        self._meetings = None
        session = gossip.peer_session
        if session is not None and session.can_sync_mid_training:
            self._meetings = ModelSyncPoints(
                session, self.model, self.optimizers, self._poll_lagging_peers
            )
        self._stepped_s = time.perf_counter() - first_s
        self._timing = StepTimer(first_s, self._stepped_s)
        self._numbers.seed_per_worker(self.step)

    # this worker's part

    @property
    def is_replaying(self) -> bool:
        """True while the script repeats the steps before decent's checkpoint."""
        return self.step < self._resumes_at

    @property
    def skips_current_step(self) -> bool:
        """True if this worker skips the current step, because it has no share of the batch."""
        return not self._batch_slice(self.step).share

    @property
    def split_mode(self) -> SplitMode | None:
        """How workers divide a step: by samples, by batches or not at all; None if undecided."""
        return None if self.choice is None else self.choice.way

    def _batch_slice(self, step: int) -> BatchSlice:
        if step < self._skips_to or self.is_over:
            return NOTHING
        bounds = self._parts.own_slice(step)
        is_whole = self.split_mode in (None, SplitMode.NOTHING) or step == self._trial
        return WHOLE if is_whole and bounds.share else bounds

    @property
    def batch_fraction(self) -> float:
        """This worker's share of the samples of the present batch."""
        return self._batch_slice(self.step).share if self.split_mode is SplitMode.BATCH else 1.0

    def own_batches(self, count: int) -> range:
        """Return which of the `count` batches that the present step accumulates are this worker's.

        The framework leaves out the others. Gradients of these are scaled as if it had not.
        """
        own = range(count)
        if self.skips_current_step:
            own = own[-1:] if not self.framework.can_skip else own[:0]
        elif self.split_mode is SplitMode.ACCUMULATION:
            own = own[self._batch_slice(self.step).to_indices(count)]
        self.gradient_factor = count / max(1, len(own))
        return own

    # what the loaders ask (see `loaders.TrainingPosition`)

    @property
    def least(self) -> int:
        return self.choice.least if self.choice else 1

    @property
    def mode(self) -> object:
        return self.model.training_flags

    @property
    def place(self) -> tuple[int, int]:
        """(rank, workers) if each worker reads different whole batches; otherwise (0, 1)."""
        takes_other_samples = self.split_mode is SplitMode.NOTHING and not self.has_privacy
        return (self._world.me, self._world.n) if takes_other_samples else (0, 1)

    def bounds_of_batch(self, step: int) -> BatchSlice:
        return self._batch_slice(step) if self.split_mode is SplitMode.BATCH else WHOLE

    def on_batch(self) -> None:
        self._numbers.seed_per_worker(self.step)

    def on_pass_end(self, may_wait: bool) -> None:
        if not self._loaders.is_in_pass:
            self._numbers.seed_alike_everywhere(self.step)
            self.flush()
            if may_wait:
                self.load_averaged_model(saves=False, is_likely=False)

    # the steps

    def before_step(self) -> None:
        """Prepare the model for a step of an optimizer."""
        if self._meetings is not None and not self.is_merged:
            self._meetings.before_step()

    def after_step(self, loss: Any) -> None:
        """Count a step of the script."""
        if self.is_merged:
            self._loaders.on_step()
            return
        now_s = time.perf_counter()
        share = self._batch_slice(self.step).share
        self._time_step(share, now_s - self._stepped_s)
        self.step += 1
        self._parts.step = self.step
        self.divided_steps += self.split_mode is SplitMode.BATCH and share < 1
        self.gradient_factor = 1.0
        self._is_saved = False
        has_pass_ended = self._loaders.on_step()
        self._choose_division()
        if self.step == self._resumes_at:
            self._restore_rates()
        if share:
            self._stored.rates = [float(group["lr"]) for group in _param_groups(self.optimizers)]
            self.gossip.count_step(self.step, loss, self._lr_factor(share))
        else:
            self.gossip.advance_without_training(
                max(self.step, self._resumes_at, self._leading_peer_step())
            )
        self._stepped_s = time.perf_counter()
        self._follow_peers()  # a checkpoint during this wait adds the peers' changes to the model
        if self._meetings is not None:
            self._meetings.after_step(self.step)
        if self.gossip.is_stopped or self._is_too_late_to_finish():
            self._end_early()
        elif has_pass_ended:
            self.on_pass_end(may_wait=True)

    def on_other_optimizer_step(self) -> None:
        """Note a step of a further optimizer, which belongs to the step that was counted last."""
        if self._meetings is not None and not self.is_merged:
            self._meetings.after_step(self.step)

    def _time_step(self, share: float, took_s: float) -> None:
        timing = self._timing
        now_s = time.perf_counter()
        is_divided = self.split_mode in (SplitMode.BATCH, SplitMode.ACCUMULATION)
        if self.step == self._first_step:
            self._timing = StepTimer(took_s, now_s)
        elif self.step == self._trial and share:
            timing.on_trial(took_s, time_without_core_s() - self._without_core_s)
        elif self.is_replaying:
            self._timing = StepTimer(timing.alone_s, now_s)
        elif timing.on_step(share, took_s, now_s) and is_divided:
            self.gossip.show_speedup(timing.speedup_estimate(now_s))
            if self.gossip.knows_all and len(self._parts.peers):
                self._parts.adapt_share_to_speed(
                    timing.speed, FINE if timing.is_warmed_up(now_s) else ROUGH
                )
        self._parts.step_s = self._timing.step_s
        is_first_here = self._world.me == min(self._world.here, default=0)
        if is_divided and is_first_here and share < 1 and timing.should_time_whole_batch(now_s):
            self._trial = self.step + self._parts.ahead + 2
        if self.step + 1 == self._trial:
            self._without_core_s = time_without_core_s()

    def _restore_rates(self) -> None:
        """Restore the checkpoint's learning rates, which may depend on earlier evaluations."""
        for group, rate in zip(_param_groups(self.optimizers), self._stored.rates, strict=False):
            if isinstance(group["lr"], float):
                group["lr"] = rate

    def _choose_division(self) -> None:
        """Decide how the workers divide each step, or fall back to whole batches if that fails."""
        sources = self._loaders.training
        if sources:
            per_step = max(1, sources[0].per_step or sources[0].first_step)
            self._parts.ahead = (
                1 + (sources[0].prefetched + sources[0].prefetched_batches) // per_step
            )
        may_show_loader = not sources and self.step < self._first_step + 3
        if self.choice is None and not (may_show_loader and self.framework.accumulated < 2):
            if self.has_privacy:
                self.gossip.set_data(private_fingerprint(self._world.me))
            elif sources and isinstance(sources[0].dataset, Sized):
                self.gossip.set_data(fingerprint(sources[0].dataset))
            self._set_step_split(self._initial_step_split())
        elif self.split_mode is SplitMode.BATCH and self._loaders.has_skipped_parts:
            self._set_step_split(choice.whole_batches("the script skips smaller batches"))
        elif self._world.n > 1 and self.split_mode in (SplitMode.BATCH, SplitMode.ACCUMULATION):
            if any(each.part.is_whole for each in self._parts.peers.values()):
                self._set_step_split(choice.whole_batches("another worker cannot divide them"))
            elif not self._parts.peers and self.gossip.peers_with_other_data():
                self._set_step_split(
                    choice.whole_batches("the workers have different data", choice.SMALLER)
                )

    def _initial_step_split(self) -> StepSplit:
        world = self._world
        if self._stored.whole_because:
            return choice.whole_batches(self._stored.whole_because)
        if world.whole_because or world.config.work.batches == "whole":
            return choice.whole_batches(world.whole_because or 'work.batches is "whole"')
        if world.config.apart and world.n > 1:
            return choice.whole_batches("the workers are kept apart")
        if self.has_privacy:
            return choice.whole_batches(
                "the noise of differential privacy is made for a whole batch"
            )
        return choice.choose_step_split(
            self._loaders.training,
            self.framework.accumulated,
            self.compared,
            self.model.has_batch_norm,
            world.n,
            self.framework.prefers_batch,
        )

    def _set_step_split(self, chosen: StepSplit) -> None:
        world = self._world
        text = chosen.describe(world.n) if world.n > 1 else "it is the only worker"
        if self.choice is None:
            text = f"attached to {self.framework.name}; {text}"
        print(f"worker {world.me}: {text}", flush=True)
        self.choice = chosen
        self._parts.least = chosen.least / chosen.items
        if chosen.way is SplitMode.NOTHING and world.n > 1:
            self._stored.whole_because = chosen.because
            if world.config.work.batches == "auto" and not (world.config.apart or self.has_privacy):
                self.gossip.note(whole_because=chosen.because)
        if self._loaders.training or chosen.way is not SplitMode.NOTHING or self.has_privacy:
            self.gossip.ignore_first_batch()
        self._told_s = -math.inf

    # the other workers

    def _leading_peer_step(self) -> int:
        lead = self._parts.leading_peer
        return lead.step if lead is not None and self.gossip.knows_all else 0

    def _lr_factor(self, share: float) -> float:
        """Return the next learning-rate multiplier, after a step on `share` of the batch."""
        if self._step_size is None:
            return self._lr_ratio()
        if (
            self.split_mode is SplitMode.NOTHING
        ):  # as under torchrun, the batch is that of all workers
            share /= 1 + sum(each.trains for each in self._parts.peers.values())
        self._step_size.on_step(share)
        return self._step_size.factor * self._lr_ratio()

    def _lr_ratio(self) -> float:
        """Return the factor that lowers a lagging worker's learning rate to the leading peer's."""
        lead = self._parts.leading_peer
        own = self._stored.rates[0]
        if (
            self.split_mode is SplitMode.NOTHING
            and lead is not None
            and self._leading_peer_step()
            and self._parts.steps_behind
        ):
            return min(1.0, lead.part.rate / own) if own else 1.0
        return 1.0

    def _exchange_progress(self, at_once: bool = False) -> None:
        """Send this worker's step and batch share to the peers, and fetch theirs."""
        now_s = time.perf_counter()
        if not self.gossip.peer_session or not (at_once or now_s > self._told_s + TELL_S):
            return
        self._told_s = now_s
        parts = self._parts
        if self.gossip.knows_all:
            parts.peers = dict(self.gossip.peers(None if at_once else 0.01 * parts.step_s))
            if not self.is_replaying and self.choice is not None:
                self._update_batch_share()
        share = parts.own_slice(self.step).share if self.step >= self._skips_to else 0.0
        rate = next(iter(self._stored.rates), 0.0)
        is_whole = self.split_mode is SplitMode.NOTHING
        samples = sum(each.size * max(1, each.per_step) for each in self._loaders.training)
        own = Part(share, parts.claims, self._timing.speed, max(0.0, rate), is_whole)
        self.gossip.send_progress(own, samples if is_whole else math.ceil(share * samples))

    def _update_batch_share(self) -> None:
        parts = self._parts
        if self.split_mode is not SplitMode.NOTHING:
            parts.drop_or_regain_share(self._timing.speed)
        elif not parts.claims[-1].weight:  # with whole batches, hurrying is no faster
            parts.announce_share(1.0, self.step)
            if self.framework.can_skip:
                self._skips_to = max(self._skips_to, self._leading_peer_step())

    def _follow_peers(self) -> None:
        """Exchange progress with the peers, and wait or skip ahead to stay at their step."""
        self._exchange_progress()
        has_deadline = self._world.config.work.until is not None
        if self.framework.can_skip and (self.split_mode is SplitMode.NOTHING or has_deadline):
            self._skips_to = max(self._skips_to, self.gossip.catch_up_step)
        if (
            self.split_mode in (None, SplitMode.NOTHING)
            or self.is_replaying
            or not self.gossip.knows_all
        ):
            return
        saved_s = self._timing.alone_s - self._timing.step_s
        until_s = time.perf_counter() + WAIT_SHARE * saved_s
        with self._timing_peer_wait():
            while not self.gossip.is_stopped and self._has_to_wait(time.perf_counter() < until_s):
                time.sleep(min(POLL_S, max(0.001, self._timing.step_s / 4)))
                self.gossip.poll_while_waiting()
                self._exchange_progress()

    def _has_to_wait(self, has_time: bool) -> bool:
        """Return whether this worker is so far ahead of its peers that it has to wait.

        It always waits for the first worker of its machine if that is not slower: that one also
        does the work of the main process.
        """
        parts = self._parts
        laggards = parts.laggards()
        first = min(self._world.here, default=0)
        waits_for_main = first in laggards and parts.peers[first].step_s < self._timing.alone_s
        return parts.is_early or waits_for_main or (has_time and bool(laggards))

    def may_wait_for(self, worker: int) -> bool:
        """Poll the peers, and return whether `worker` can still reach this point of the script."""
        self.gossip.poll_while_waiting()
        self._exchange_progress()
        return not (self.gossip.knows_all and self.gossip.is_peer_past(worker, self.step))

    @contextmanager
    def _timing_peer_wait(self) -> Iterator[None]:
        """Count the duration of the block as waiting for peers, and not as step time."""
        start_s = time.perf_counter()
        yield
        waited_s = time.perf_counter() - start_s
        self._timing.on_wait(waited_s)
        self._stepped_s += waited_s

    def _poll_lagging_peers(self) -> bool:
        self._exchange_progress()
        self.gossip.poll_while_waiting()
        return bool(self._parts.laggards(0)) and not self.gossip.is_stopped

    # meetings, and the end

    @property
    def _may_sync_model(self) -> bool:
        is_behind = self.skips_current_step and self.step < max(
            self._skips_to, self._leading_peer_step()
        )
        return not (self.gossip.has_ended or is_behind or self._world.stop.asked)

    def flush(self) -> None:
        """Send the peers this worker's unsent changes, so that all can load the same model."""
        if self._meetings is not None and self._may_sync_model:
            with self._timing_peer_wait():
                self._exchange_progress(at_once=not self._has_just_reported)
                self._meetings.flush()

    @property
    def _has_just_reported(self) -> bool:
        """True if progress was sent to the peers a moment ago; never while catching up."""
        return time.perf_counter() < self._told_s + POLL_S and not self.skips_current_step

    def load_averaged_model(self, saves: bool, is_likely: bool = True) -> None:
        """Load the workers' averaged parameters before the script evaluates or saves the model."""
        self._is_saved |= saves
        if self._meetings is not None and self._may_sync_model:
            with self._timing_peer_wait():
                self._exchange_progress(at_once=not self._has_just_reported)
                self._meetings.sync_with_peers(saves, is_likely)

    def _is_too_late_to_finish(self) -> bool:
        return self.gossip.knows_all and self._parts.is_too_late

    def _end_early(self) -> None:
        """Do the final model merge before the script's last step, because the run is over.

        Raises SystemExit, for exit code 0, if the script's loop cannot be shortened.
        """
        self.is_over = True
        print(f"worker {self._world.me}: the run ends at step {self.gossip.steps}", flush=True)
        self.gossip.advance_without_training(max(self.step, self._leading_peer_step()))
        self.merge()
        if not (self._loaders.training or self.framework.can_skip):
            print(f"worker {self._world.me}: the rest of the script is skipped", flush=True)
            raise SystemExit(0)

    def merge(self) -> None:
        """Give the script the merged model, because its training has ended."""
        if not self.is_merged:
            if self._meetings is not None and self._meetings.has_common_model:
                self._meetings.end()  # so the script keeps what it has tested and saved
            self._merge()
            pin_schedule_free_weights(self.optimizers)
            print(f"worker {self._world.me}: the script has the merged model from here on")

    def merge_without_loading(self, kinds: Sequence[tuple[torch.dtype, torch.device]]) -> None:
        """Take part in the merge, but leave the script's model unchanged.

        `kinds` are the dtypes and devices that its parameters had during training.
        """
        if self.is_merged or self.gossip.has_ended:
            return
        if self.is_replaying:
            self.gossip.warn(ENDED_IN_REPLAY)
        learnable = self.model.learnable
        own = [each.data for each in learnable]
        if self._meetings is not None:
            self._exchange_progress(at_once=True)
            self._meetings.end()
        elif self._is_saved and self.gossip.peer_session is not None:
            self.gossip.warn(SAVED_BEFORE)
        for parameter, (dtype, device) in zip(learnable, kinds, strict=True):
            parameter.data = parameter.data.to(device, dtype, copy=True)
        self._merge()
        for parameter, values in zip(learnable, own, strict=True):
            parameter.data = values

    def _merge(self) -> None:
        self.is_merged = True
        self._numbers.seed_alike_everywhere(self.step)
        if self.split_mode in (SplitMode.BATCH, SplitMode.ACCUMULATION) and self._world.n > 1:
            self.gossip.show_speedup(self._timing.speedup_estimate(self._stepped_s))
        self.gossip.merge()
        self.gossip.close()


def _param_groups(optimizers: Sequence[Optimizer]) -> list[dict[str, Any]]:
    return [group for optimizer in optimizers for group in optimizer.param_groups]


@contextmanager
def _keeping_hyperparameters(optimizers: Sequence[Optimizer]) -> Iterator[None]:
    """Preserve the optimizers' `lr`, `momentum` and `betas` while a checkpoint is restored.

    The script's schedulers start again at its first step.
    """
    before = [dict(group) for group in _param_groups(optimizers)]
    yield
    for group, settings in zip(_param_groups(optimizers), before, strict=True):
        for name in settings.keys() & {"lr", "momentum", "betas"}:
            if not isinstance(settings[name], Tensor):
                group[name] = settings[name]
