"""Divide the batches of an evaluation among the workers, without waiting for any of them.

Before the script's own pass, a worker computes its part of the batches, and sends the results to
its peers. The script's pass then computes only the results that are still missing. A result is
named by a digest of the model and the batch, so one of another model or of other data is not used.
It is sent only to peers that have announced the same model and first batch.
"""

import hashlib
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from statistics import fmean
from typing import Any

from torch import Tensor

from decent.model.memory import digest_tensors, has_storage
from decent.runtime.training_process.first_batch import batch_digest
from decent.runtime.training_process.session import PeerSession
from decent.user_scripts.fast_forward.handover import decode, encode
from decent.user_scripts.random_numbers import GENERATORS, random_digests
from decent.worker import memos
from decent.worker.parts.bounds import PartBounds

Batch = Mapping[str, Any]
Compute = Callable[[Batch], Any]
"""returns tensors and plain values, in tuples and lists"""
ANNOUNCEMENT = b"\0"


class DividedEvaluation:
    """One evaluation of the `model` with these tensors. `label` tells it from other evaluations."""

    def __init__(
        self, session: PeerSession, peers: list[int], model: list[Tensor], label: str
    ) -> None:
        start_s = time.perf_counter()
        self._prefix = f"{label} {digest_tensors(*filter(has_storage, model)).hex()}"
        self.saved_s = start_s - time.perf_counter()
        """an estimate of the time that this has saved; negative if it has cost time"""
        self._session = session
        self._peers = peers
        self._device = model[0].device
        self._results: dict[int, bytes] = {}
        self._own: list[int] = []  # the names of those that were computed here
        self._own_bytes = 0
        self._own_s: list[float] = []
        self._announcers = defaultdict[int, list[int]](list)  # by the name of their first batch
        self._first_name = 0
        self._sent: dict[int, int] = {}  # how many of the own results each peer was sent
        self._position = 0  # in the script's pass

    def compute_part(self, batches: Collection[Batch], part: PartBounds, compute: Compute) -> None:
        """Compute this worker's `part` of the `batches`, as long as the results can be shared."""
        start_s = time.perf_counter()
        own = range(len(batches))[part.to_indices(len(batches))]
        can_share = True
        with _keeping_random_numbers():
            for position, batch in enumerate(batches):  # to the end, which a loader may need
                can_share &= _has_only_tensors(batch)
                if position == 0:
                    numbers = random_digests()
                    self._first_name = self._name(position, batch)
                    self._session.send_memo(self._peers, self._first_name, ANNOUNCEMENT)
                if can_share and position in own:
                    can_share = self._compute_own(position, batch, compute, numbers)
                    self._exchange()
        self.saved_s -= time.perf_counter() - start_s

    def next_result(self, batch: Batch, compute: Compute) -> Any:
        """Return the result of the next batch of the script's pass."""
        position = self._position
        self._position += 1
        if not (self._own and _has_only_tensors(batch)):
            return compute(batch)
        name = self._name(position, batch)
        if name not in self._results:
            self._exchange()
        if name in self._results:
            with suppress(ValueError):  # a peer's is malformed
                result = decode(self._results[name], self._device)
                self.saved_s += fmean(self._own_s)
                return result
        return compute(batch)

    def _compute_own(
        self, position: int, batch: Batch, compute: Compute, numbers: list[int]
    ) -> bool:
        """Keep a result and return True, unless it is random, too large, or of an unknown type."""
        name = self._name(position, batch)
        start_s = time.perf_counter()
        result = compute(batch)
        try:
            content = encode(result)
        except TypeError:
            return False
        self._own_bytes += len(content) + memos.OVERHEAD
        has_room = len(content) <= memos.MOST_BYTES and self._own_bytes <= memos.ROOM
        if not has_room or random_digests() != numbers:
            return False
        self._own_s.append(time.perf_counter() - start_s)
        self._own.append(name)
        self._results[name] = content
        return True

    def _exchange(self) -> None:
        for sender, name, content in self._session.take_memos():
            if content == ANNOUNCEMENT:
                self._announcers[name].append(sender)
            else:
                self._results.setdefault(name, content)
        for peer in self._announcers[self._first_name]:
            for name in self._own[self._sent.get(peer, 0) :]:
                self._session.send_memo([peer], name, self._results[name])
            self._sent[peer] = len(self._own)

    def _name(self, position: int, batch: Batch) -> int:
        text = f"{self._prefix} {position} {batch_digest(batch, at_most=2**62)}"
        return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest())


def _has_only_tensors(batch: object) -> bool:
    return isinstance(batch, Mapping) and all(isinstance(each, Tensor) for each in batch.values())


@contextmanager
def _keeping_random_numbers() -> Iterator[None]:
    states = {each: each.get_state() for each in GENERATORS}
    try:
        yield
    finally:
        for each, state in states.items():
            each.set_state(state)
