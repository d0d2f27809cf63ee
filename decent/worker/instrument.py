"""The events that a worker reports about its state, so that they can be measured."""

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np

from decent.worker.wire.messages import Content

Array = np.ndarray[Any, Any]


class Instrument:
    """Receives every change of one worker's state. All methods do nothing here; override some of
    them to measure something, as `Ledger` does."""

    def measured_step(self, span: slice = slice(None)) -> AbstractContextManager[object]:
        """Return a context in which steps or jobs may change this `span` of the parameters."""
        return nullcontext()

    def on_steps(self, steps: int) -> None:
        """Handle the end of a local step; `steps` are complete in total."""

    def on_restart(self) -> None:
        """Handle a restart of this worker, with a new epoch or with a neighbour's parameters."""

    def before_drift(self, chunk: int, change: Array) -> None:
        """Observe a momentum or outer step just before it adds `change @ rows` to `chunk`.

        `change` is [S, S]. The slots' `systems[chunk]` is still the previous system.
        """

    def on_mix(
        self, chunk: int, difference: Array, size: float, mix: Array, sign: float = 1.0
    ) -> None:
        """Observe an averaging step: state vector s of `chunk` gains `mix[s]·sign·difference`.

        `size` is the norm of the difference, and `mix` refers to the original basis.
        """

    def on_overwrite(self, chunk: int, slot: int, difference: Array) -> None:
        """Observe a local write that changes state vector `slot` of `chunk` by `difference`."""

    def on_update(self, content: Content, check: int, positions: Array, values: Array) -> None:
        """Observe that an update adds `values` to the common model. They may be only a sample."""

    def on_exchange(
        self, peer: int, peer_epoch: int, initiator: bool, seq: int, chunks: list[int]
    ) -> None:
        """Observe that this worker has averaged `chunks` with `peer` in exchange `seq`.

        `initiator` tells whether this worker started the exchange.
        """

    def on_abandoned(
        self, peer: int, peer_epoch: int, seq: int, chunks: list[int], reason: str
    ) -> None:
        """Observe that this worker gives up `chunks`, which are in flight in exchange `seq`."""

    def on_mean(
        self, number: int, among: tuple[int, ...], weight: float, chunks: Iterable[int]
    ) -> None:
        """Observe that all-reduce `number`, over the workers `among`, was applied to `chunks`."""

    def sums_of(self, chunk: int, values: Array) -> Array:
        """Return a few linear projections of a chunk's values, for the audit; by default none."""
        return values[:0]

    def on_merge(
        self,
        own: Array,
        rounded: Array | None,
        result: Array,
        weight: float,
        among: tuple[int, ...],
    ) -> None:
        """Observe the final model average, before `result` replaces the parameters.

        This worker has contributed `own` with `weight`. `rounded` are the sums of what rounding has
        added to it.
        """

    def close(self) -> None:
        """Handle the end of this worker."""
