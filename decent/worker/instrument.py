"""The events that a worker reports about its state, so that they can be measured."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np

from decent.worker.wire.messages import Content

Array = np.ndarray[Any, Any]


class Instrument:
    """Receives every change of one worker's state. All methods do nothing here; override some of
    them to measure something, as `Ledger` does."""

    def measured_step(self) -> AbstractContextManager[object]:
        """Return a context to be entered around a local step that runs in this process."""
        return nullcontext()

    def on_steps(self, steps: int) -> None:
        """Handle the end of a local step; `steps` are complete in total."""

    def on_restart(self) -> None:
        """Handle a restart of this worker, with a new epoch or with a neighbour's parameters."""

    def before_drift(self, chunk: int, change: Array) -> None:
        """Handle drift before it happens: the rows of `chunk` will change by `change @ rows`.

        `change` is [S, S]. The slots' `systems[chunk]` is still the previous system.
        """

    def on_mix(
        self, chunk: int, difference: Array, size: float, mix: Array, sign: float = 1.0
    ) -> None:
        """Handle a mix: slot s of `chunk` changes by `mix[s]·sign·difference`.

        `size` is the norm of the difference, and `mix` refers to the slots of the paper.
        """

    def on_overwrite(self, chunk: int, slot: int, difference: Array) -> None:
        """Handle that this worker changes one `slot` of `chunk` by `difference`, on its own."""

    def on_sparse(self, chunk: int, positions: Array, values: Array) -> None:
        """Handle that `values` are added to the parameters at `positions`, all in `chunk`."""

    def on_update(self, content: Content, check: int, positions: Array, values: Array) -> None:
        """Handle that an update of continuous means adds `values` to the common model."""

    def on_exchange(
        self, peer: int, peer_epoch: int, initiator: bool, seq: int, chunks: list[int]
    ) -> None:
        """Handle that this worker has mixed `chunks` of exchange `seq` with `peer`.

        `initiator` tells whether this worker started the exchange.
        """

    def on_abandoned(
        self, peer: int, peer_epoch: int, seq: int, chunks: list[int], reason: str
    ) -> None:
        """Handle that this worker gives up `chunks`, which are in flight in exchange `seq`."""

    def on_mean(
        self, number: int, among: tuple[int, ...], weight: float, chunks: Iterable[int]
    ) -> None:
        """Handle part `number` of the means during the run. It is over the workers `among`, and was
        applied in these chunks."""

    def sums_of(self, chunk: int, values: Array) -> Array:
        """Return what this instrument measures of the values of a chunk, as a few sums."""
        return values[:0]

    def on_merge(
        self,
        own: Array,
        rounded: Array | None,
        result: Array,
        weight: float,
        among: tuple[int, ...],
    ) -> None:
        """Handle the final merge, before `result` is written to the state. This worker has
        contributed `own` with `weight`. `rounded` are the sums of what rounding has added to it."""

    def close(self) -> None:
        """Handle the end of this worker."""
