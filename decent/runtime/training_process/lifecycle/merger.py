"""Merge the workers' models at the end of a training, and take further means over them."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import numpy as np
from torch import nn

from decent.errors import ModelError
from decent.model.buffers import WeightedModel
from decent.model.changes import Snapshot
from decent.model.modules import unfrozen
from decent.model.vector import Vector
from decent.runtime.training_process import phases
from decent.runtime.training_process.lifecycle.reporter import Reporter
from decent.runtime.training_process.lifecycle.state import WorkerState


class Merger:
    """Averages the workers' models at the end of training, and any further vectors after that."""

    def __init__(self, state: WorkerState, reporter: Reporter) -> None:
        self._state = state
        self._reporter = reporter
        self._merged_on_exit = False
        """whether the end of the `with` block has merged"""

    def merge_on_exit(self, merge: Callable[[], object]) -> None:
        """Call `merge` at the end of a `with` block, so that the script may still merge again."""
        self._state.session.remember_model()
        merge()
        self._merged_on_exit = True

    def merge(
        self,
        samples: int | None,
        batches: Iterable[Any] | None,
        forward: Callable[[nn.Module, Any], object] | None,
    ) -> None:
        """Replace the model by the weighted mean over all workers (see `Gossip.merge`)."""
        state = self._state
        if self._merged_on_exit:
            if samples is None and batches is None:
                return
            state.session.restore_model()
            state.result.ended = "training"
            self._merged_on_exit = False
        state.world.readers.end()
        state.release_optimizers()
        if not state.group.is_first:
            state.group.serve_rank_zero()
            state.result.set_merged(state.group.broadcast(), state.settings.apart)
            return

        weight = state.merge_weight(samples)
        state.result.add_fields(weight=weight)
        state.progress.end()
        state.result.add_fields(**state.session.end_training())
        state.result.check_included_in_merge()
        with unfrozen(state.learnable):
            weight = self._merge_parameters(weight)
            state.result.add_fields(
                **state.progress.samples.seen(), **state.progress.samples.identity()
            )
            if not state.settings.apart:
                if state.world.ranks > 1 or state.world.has_privacy:
                    batches = None
                base = state.inventory.stored_once.unchanged().keys()
                replica = WeightedModel(state.whole_model, weight, batches, forward, base)
                state.result.finish_merge(
                    [replica],
                    state.world.config.merge,
                    self._mean_over_workers,
                    state.session.factors_off,
                )
        state.recorder.on_merge(Snapshot(state.learnable, is_weak=True))
        state.group.release_other_ranks()
        state.group.broadcast(list(state.result.among))
        self._reporter.write_result()  # not only in close(): some scripts end with os._exit()
        phases.start_heartbeats(state.world)

    def _merge_parameters(self, weight: float) -> float:
        """Average the learnable parameters. Return the weight that this worker had in the mean."""
        state = self._state
        model = state.whole_model
        saves = state.session.saves_own_model and state.session.has_model
        state.result.begin_merge(model, state.progress.step, saves)
        if state.session.joined:
            self._reporter.send_status(state="merging")
        keep_own = partial(state.result.save_own_model, model, state.progress.step)
        among, weight = state.session.merge(weight, keep_own if saves else lambda: None)
        state.result.set_merged(among, state.settings.apart)
        state.result.add_fields(weight=weight)
        return weight

    def mean(self, vector: Vector, weight: float) -> Vector:
        """Return the weighted mean of `vector` over all merged workers (see `Gossip.mean`)."""
        state = self._state
        if state.world.is_baseline:
            return np.asarray(vector)
        if state.result.ended == "apart":
            raise ModelError(
                "mean() has no workers to average over: in this run they are kept apart, and "
                "never merged"
            )
        if state.result.ended != "merged":
            raise ModelError("mean() was called before merge()", remedy="call merge() first")
        mean = None
        if state.group.is_first:
            mean = state.session.mean(vector, weight)
            state.session.check_complete_mean()
        return np.asarray(state.group.broadcast(mean))

    def _mean_over_workers(self, vectors: Iterable[Vector], weights: Sequence[float]) -> Any:
        [vector] = vectors
        [weight] = weights
        return self._state.session.mean(vector, weight)
