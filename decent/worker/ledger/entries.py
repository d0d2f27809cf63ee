"""The entries of a ledger, one JSON object per line of the file.

Sums are arrays by slot and probe, [S, PROBES], unless another shape is given. A number that is not
finite is null in JSON, and NaN here: it means that the run has diverged, not that the file is
damaged.
"""

from collections.abc import Callable
from typing import Annotated, Any

import msgspec
import numpy as np

Sums = np.ndarray[Any, Any]
Number = np.float64
Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Size = Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]


class Entry(msgspec.Struct, tag_field="event", tag=str.lower):
    """Base class of the entries in a worker's audit log."""


class Opened(Entry, omit_defaults=True):
    """The first entry of an audit log, with random projections of the initial state.

    `kept` lists the chunks whose local steps are measured. `chunk` is the size of a chunk, if it is
    known. `seed` and `dense` belong to the probes; without `seed`, it is the run's. `late` means
    that the worker has made steps which no ledger has.
    """

    worker: Count
    epoch: Count
    slots: tuple[str, ...]
    eps: Annotated[float, msgspec.Meta(gt=0)]
    kept: list[Count]
    held: Sums
    step: Count
    values: Size
    chunk: Size | None = None
    seed: Count | None = None
    dense: Count = 0
    s: float = 0.0
    late: bool = False


class Chunks(Entry):
    """Base class of audit entries about the chunks of one pairwise exchange, number `seq`.

    `epochs` is (initiator's, responder's).
    """

    s: float
    peer: Count
    epochs: tuple[Count, Count]
    seq: Count
    chunks: list[Count]


class ExchangeEntry(Chunks, tag="exchange"):
    """An audit entry for the chunks that this worker has averaged with a peer.

    For each, `moved` has ⟨p, m_peer − m_own⟩, and slot s moved by b[s] of it, where b is `mix`. For
    a chunk that is not measured, `moved` is ±‖m_peer − m_own‖ and zeros, with + at the initiator.
    `mine` means that this worker is the initiator.
    """

    mine: bool
    mix: Sums  # [S]; empty if the slots have not seen the exchange
    size: Number
    moved: list[Sums]  # of each chunk [PROBES]


class InFlight(Chunks, tag="in flight"):
    """An audit entry for chunks that perhaps only one end of an exchange has recorded.

    If `mine`, they were given up without a reply, and count as not mixed here. Otherwise they were
    mixed here before this ledger began.
    """

    reason: str
    mine: bool = True


class Worst(msgspec.Struct):
    """The chunk whose actual state differs most from what the audit expects."""

    chunk: Count
    off: Sums
    size: Number
    events: Count


class Balance(Entry):
    """An audit entry that compares `expected` with actual (`held`) projections of the state.

    `steps` has the local steps since the last balance. All are sums over the measured chunks, in
    the original basis. `conserved` [S, S] projects onto what drift does not change.
    """

    s: float
    step: Count
    steps: Sums
    expected: Sums
    held: Sums
    size: Number
    events: Count
    worst: Worst
    conserved: Sums


class MeanEntry(Entry, tag="mean"):
    """An audit entry for a fragment of the model that was averaged over all workers during the run.

    `moved` is ⟨p, m̄ − m_own⟩ [PROBES] over its measured chunks, and `mix` is b, as of an exchange.
    `size` is the norm of its chunks, which determines the rounding error.
    """

    s: float
    number: Count
    weight: Annotated[float, msgspec.Meta(ge=0)]
    among: Annotated[list[Count], msgspec.Meta(min_length=1)]
    mix: Sums  # [S]
    size: Number
    moved: Sums


class Updates(Entry):
    """An audit entry for the sparse updates of worker `origin` numbered `first` to `last`.

    They have `added` this [PROBES] to the measured chunks of the common model that began as `root`.
    `check` identifies the last update, and `size` is the sum of their norms.
    """

    s: float
    root: Count
    origin: Count
    first: Count
    last: Count
    check: Count
    size: Number
    added: Sums


class MergeEntry(Entry, tag="merge", omit_defaults=True):
    """An audit entry for the final merge: projections of this worker's model `before` and `after`
    it, and of the rounding error in its contribution."""

    s: float
    weight: Annotated[float, msgspec.Meta(ge=0)]
    among: Annotated[list[Count], msgspec.Meta(min_length=1)]
    size: Number
    before: Sums  # [PROBES]
    after: Sums
    rounded: Sums | None = None

    @property
    def contributed(self) -> Sums:
        """The projections of this worker's contribution to the merge, with its rounding error."""
        return self.before if self.rounded is None else self.before + self.rounded


class Closed(Entry):
    """The last entry of a complete ledger."""

    s: float


class Gap(Entry):
    """Entries are missing here, because they could not be written."""


def decode_array(kind: Any, value: Any) -> Any:
    """Decode a field whose type is numpy's. msgspec calls this."""
    return np.array(value, np.float64)[()]


ANY = Opened | ExchangeEntry | InFlight | Balance | MeanEntry | Updates | MergeEntry | Closed | Gap
decoded: Callable[[bytes], Entry] = msgspec.json.Decoder(ANY, dec_hook=decode_array).decode
"""decodes one line of a file. Invalid lines raise ValueError, RecursionError or OverflowError"""
