"""How the chunks of one mean over all workers are sent: unchanged, rounded, or as rounded
differences to an earlier mean."""

import math
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from decent.errors import ProtocolError
from decent.worker.codes.codecs import Codec, DType, EncodedChunk
from decent.worker.slots import Array
from decent.worker.wire import messages as m


@dataclass(frozen=True, eq=False)
class MeanEncoding:
    """How the values of one all-reduce are compressed. By default, they are sent unchanged.

    `reference` is an earlier mean of the same values. If all workers have it, which its `checksum`
    shows, the codec `for_differences` encodes differences to it. These are small, so little is
    lost. Otherwise the codec `for_values` encodes the values.
    """

    for_differences: Codec = field(default_factory=Codec)
    for_values: Codec = field(default_factory=Codec)
    reference: Array | None = None
    max_error: float = math.inf
    """a chunk is sent unchanged if rounding would change it by more than this share of its norm"""
    unchanged: bool = False
    """send all chunks unchanged, because no peer is on another machine"""
    is_result: bool = False
    """the reference is this worker's contribution, so nothing is sent if all workers have it"""

    @cached_property
    def checksum(self) -> int:
        """The checksum of the earlier mean that deltas refer to, or 0 without one."""
        return 0 if self.reference is None else m.checksum(self.reference)

    def read_references(self) -> None:
        """Queue the jobs that bring the integers to the host which this encoding refers to."""

    def slow_edges(self) -> list[m.Pair]:
        """Return the edges of this worker that the chunks should avoid."""
        return []

    def encode(self, values: Array, span: slice, agreed: int) -> EncodedChunk | None:
        """Compress the chunk `span` of an all-reduce. Return None if it must be sent raw.

        `agreed` is the checksum of the reference that all workers have, or 0.
        """
        codec = self.for_differences if agreed else self.for_values
        if self.unchanged or codec.sends_unchanged(values.dtype, values.size):
            return None
        if agreed:
            assert self.reference is not None
            reference = self.reference[span]
            encoded = codec.encode_request(values - reference)
            rounded = reference + encoded.values
        else:
            encoded = codec.encode_request(values)
            rounded = encoded.values
        if not self._is_within_error_limit(rounded, values):
            return None
        return EncodedChunk(rounded, coded=encoded.coded)

    def _is_within_error_limit(self, rounded: Array, values: Array) -> bool:
        if self.max_error == math.inf:
            return bool(np.isfinite(np.dot(rounded, rounded)))
        return bool(np.linalg.norm(rounded - values) <= self.max_error * np.linalg.norm(values))

    def payload_for(
        self, peer: int, values: Array, span: slice, coded: Array, agreed: int
    ) -> Array:
        """Return what `peer` is sent for `values` that were rounded and `coded`."""
        return coded

    def coded_in(self, payload: Array, size: int) -> Array:
        """Return what is needed to pass on the `size` values of a compressed `payload`."""
        return payload

    def decode(
        self, payload: Array, span: slice, size: int, dtype: DType, agreed: int, peer: int = -1
    ) -> Array | None:
        """Return the `size` values that a payload stands for, or None if it cannot be decoded."""
        if payload.nbytes == size * dtype.itemsize:
            return payload.view(dtype)
        if agreed not in (0, self.checksum):
            return None
        try:
            if not agreed:
                return self.for_values.decode_message(payload, size, dtype).values
            assert self.reference is not None
            difference = self.for_differences.decode_message(payload, size, dtype).values
            values: Array = self.reference[span] + difference
            return values
        except ProtocolError:
            return None
