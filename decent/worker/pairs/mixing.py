"""One worker's part in the exchange of single chunks: encode, decode and mix the values.

`exchanges` handles the order of messages, repeats and the state of peers.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from decent.errors import ProtocolError, RuntimeFault
from decent.worker.codes.codecs import Codec, EncodedChunk, as_values
from decent.worker.context import Context
from decent.worker.pace import RateMeter
from decent.worker.slots import MAX_SPAN, Array, Slots
from decent.worker.stored_fields import Checkpointed
from decent.worker.wire import messages as m

Mix = Sequence[float]
Compute = Callable[[slice, Array], None]
"""takes a tile of a chunk, and writes that tile of a difference to an array"""
ROUNDING = 1.001
"""tolerance of the clipping bound, so that a clipped difference is not clipped again"""
MEASURED = 8
"""the codec's error is measured for one message in this many"""
NOT_FINITE = "the difference is not finite"


class PayloadOverwritten(Exception):
    """A payload in shared memory was overwritten before it was read. It has to be sent again."""


class ChunkMixer(Checkpointed):
    """Encodes chunks of a worker's state for pairwise averaging, and applies those of its peers.

    If the codec needs it, this remembers the values that both ends agreed on, by peer and chunk. It
    measures the codec's error for `stats.codec_error`.
    """

    stored_fields = "_agreed", "_lost", "_norm"

    def __init__(self, context: Context, slots: Slots, meter: RateMeter, codec: Codec) -> None:
        self.context = context
        self.slots = slots
        self.meter = meter
        self.codec = codec
        self._dtype = slots.array.dtype
        self.is_exact = codec.mixed_share == 1 and codec.sends_unchanged(self._dtype)
        """whether values are sent unchanged"""
        self._agreed: dict[int, dict[int, Array]] = {}  # peer → chunk → values
        self._difference = np.empty(min(slots.chunk, slots.values), self._dtype)
        self._lost = 0.0
        self._norm = 0.0
        self._encoded = 0

    def shares_memory_with(self, peer: int) -> bool:
        """Return whether `peer` can read our parameters in shared memory, so that none are sent."""
        return self.is_exact and self.slots.sends_parameters and self.context.local_peers.sees(peer)

    def encode_request(self, peer: int, chunk: int) -> EncodedChunk:
        """Return our encoded values of `chunk`, to start an exchange with `peer`."""
        self.context.before_use(chunk, False)
        values = self._values_to_send(peer, chunk)
        agreed = self._agreed.get(peer, {}).get(chunk)
        encoded = self.codec.encode_request(values, agreed)
        self._measure_error(values, encoded, agreed)
        self.context.stats.models_sent += encoded.size / self.slots.values
        return encoded

    def refresh_shared_chunk(self, chunk: int) -> None:
        """Bring `chunk` up to date for a peer that reads it in shared memory."""
        self.context.before_use(chunk, False)
        self.slots.drift(chunk, self.context.time)
        self.context.stats.bytes_sent += self.slots.size(chunk) * self._dtype.itemsize
        self.context.stats.models_sent += self.slots.size(chunk) / self.slots.values

    def mix_and_reply(self, packet: m.Packet) -> Array:
        """Average our chunk with the one in a peer's request, and return the reply's payload.

        The payload is the difference that was mixed, or our own encoded values if the codec is
        lossy. Raise ProtocolError if the chunk cannot be mixed, and PayloadOverwritten if its
        payload is gone. Then nothing has changed.
        """
        request = packet.message
        payload = packet.payload
        assert isinstance(request, m.ChunkRequest)
        assert payload is not None
        peer = request.src
        chunk = request.chunk
        size = self.slots.size(chunk)
        self.context.before_use(chunk, True)
        if isinstance(request, m.Look) and not (self.is_exact and self.slots.sends_parameters):
            raise ProtocolError(
                "the peer wants its parameters to be read in shared memory, "
                "but this exchange does not send parameters"
            )
        theirs = self.codec.decode_message(payload, size, self._dtype)
        if self.is_exact:
            live = EncodedChunk(self.slots.message(chunk, self.context.time))
            difference = self._payload_buffer(peer, chunk, answer=True)
            self._mix_chunk(packet, difference, partial(_subtract, theirs, live), request.mix, None)
            self.context.stats.models_sent += size / self.slots.values
            return difference.view(np.uint8)
        values = self._values_to_send(peer, chunk)
        ours = self.codec.encode_reply(values, theirs)
        self._measure_error(values, ours, None)
        self._mix_encoded(packet, ours, theirs, request.mix)
        self.context.stats.models_sent += ours.size / self.slots.values
        return ours.payload

    def apply(self, packet: m.Packet, ours: EncodedChunk | None, mix: Mix) -> float:
        """Apply the peer's reply to our chunk, and return the squared distance between the two.

        `ours` is what we sent. Raises ProtocolError for an invalid payload, and PayloadOverwritten
        if the payload is gone.
        """
        reply = packet.message
        payload = packet.payload
        assert isinstance(reply, m.Reply)
        assert payload is not None
        size = self.slots.size(reply.chunk)
        if self.is_exact:  # the payload is the difference that the peer has mixed
            sent = as_values(payload, size, self._dtype)
            if packet.check is not None and not self.codec.clip:  # nothing will change it
                return self._mix_chunk(packet, sent, lambda tile, out: None, mix, ours, sign=-1.0)
            difference = self._difference[:size]
            return self._mix_chunk(packet, difference, partial(_copy, sent), mix, ours, sign=-1.0)
        assert ours is not None
        theirs = self.codec.decode_message(payload, size, self._dtype, ours)
        return self._mix_encoded(packet, ours, theirs, mix)

    def _mix_encoded(
        self, packet: m.Packet, ours: EncodedChunk, theirs: EncodedChunk, mix: Mix
    ) -> float:
        """Average a chunk using both sides' decoded values, and update the codec's reference
        values. Return the squared distance between the two sides."""
        chunk: int = packet.message.chunk  # type: ignore[attr-defined]
        known = self._agreed.setdefault(packet.message.src, {})
        where = slice(None) if ours.where is None else ours.where
        difference = self._difference[: self.slots.size(chunk)]
        if ours.where is None:
            compute = partial(_subtract, theirs, ours)
        else:
            dense = np.zeros_like(difference)
            with np.errstate(over="ignore", invalid="ignore"):
                dense[where] = theirs.values - ours.values
            compute = partial(_copy, dense)
        squared = self._mix_chunk(packet, difference, compute, mix, ours)
        if self.codec.mixed_share < 1 and (ours.where is None or chunk in known):
            agreed = known.setdefault(chunk, np.empty_like(difference))
            agreed[where] = (ours.values + theirs.values) / 2
        return squared

    def _unclipped_share(self, difference: Array) -> float:
        """Return the fraction of a chunk's difference that the codec's `clip` allows to mix
        (ClippedGossip: He, Karimireddy & Jaggi, 2022). Both ends compute the same."""
        most = self.codec.clip * math.sqrt(difference.size / self.slots.values)
        size = float(np.linalg.norm(difference))
        return most / size if size > ROUNDING * most else 1.0

    def _mix_chunk(
        self,
        packet: m.Packet,
        difference: Array,
        compute: Compute,
        mix: Mix,
        ours: EncodedChunk | None,
        sign: float = 1.0,
    ) -> float:
        """Apply the clipped difference between a peer's chunk and ours to the state.

        `compute` fills `difference` from the packet's payload. Return its squared norm.
        """

        def read(tile: slice) -> None:
            compute(tile, difference[tile])
            if not packet.intact():
                raise PayloadOverwritten

        chunk: int = packet.message.chunk  # type: ignore[attr-defined]
        time = self.context.time
        if self.codec.clip:  # which depends on the whole difference
            with np.errstate(over="ignore", invalid="ignore"):
                read(slice(None))
                difference *= self._unclipped_share(difference)
            squared = self.slots.add(chunk, time, difference, np.array(mix), sign)
        else:
            squared = self.slots.add(chunk, time, difference, np.array(mix), sign, read)
        if squared is None:
            self.fail_if_not_finite(chunk, ours)
            raise ProtocolError(NOT_FINITE)
        if self.context.history:
            self.context.history.on_mixed(packet.message.src, chunk, float(squared))
        self.context.stats.values_mixed += difference.size
        values = difference.size if ours is None else ours.size
        self.meter.count(values / self.slots.values, time)
        return squared

    def _measure_error(self, values: Array, encoded: EncodedChunk, agreed: Array | None) -> None:
        """Measure the codec's error: ‖values − what the peer decodes‖²."""
        unchanged = encoded.coded is None and encoded.where is None
        if unchanged or (encoded.where is not None and agreed is None):
            return
        self._encoded += 1
        if self._encoded % MEASURED != 1:
            return
        with np.errstate(over="ignore", invalid="ignore"):
            error = values - (encoded.values if agreed is None else agreed)
            if encoded.where is not None:
                error[encoded.where] = 0
            squared = float(np.dot(error, error))
            norm = float(np.dot(values, values))
        if math.isfinite(squared + norm) and norm:
            self._lost += squared
            self._norm += norm
            self.context.stats.codec_error = math.sqrt(self._lost / self._norm)

    def _values_to_send(self, peer: int, chunk: int) -> Array:
        """Return a chunk's values for sending. They are copied unless the codec will copy them."""
        if not self.codec.sends_unchanged(self._dtype, self.slots.size(chunk)):
            return self.slots.message(chunk, self.context.time)
        out = self._payload_buffer(peer, chunk, answer=False) if self.is_exact else None
        return self.slots.snapshot(chunk, self.context.time, out)

    def _payload_buffer(self, peer: int, chunk: int, answer: bool) -> Array:
        nbytes = self.slots.size(chunk) * self._dtype.itemsize
        return self.context.local_peers.memory(peer, answer, chunk, nbytes).view(self._dtype)

    def check(self, values: Array) -> None:
        """Stop this worker if its own `values` are not finite."""
        for start in range(0, values.size, MAX_SPAN):
            self.context.keep_alive()
            if not np.isfinite(values[start : start + MAX_SPAN]).all():
                self.context.fail_diverged()
                return

    def fail_if_not_finite(self, chunk: int, sent: EncodedChunk | None) -> None:
        """Stop this worker with an error if its chunk is not finite, or overflows the codec."""
        values = self.slots.snapshot(chunk, self.context.time)
        self.check(values)
        if sent is None or np.isfinite(sent.values).all() or not np.isfinite(values).all():
            return
        largest = np.abs(values).max()
        problem = f"codec {self.codec.title!r} cannot encode values up to {largest:.3g}"
        message = f"worker {self.context.me}: {problem}. Choose another codec"
        self.context.fail(RuntimeFault(message))

    def forget(self, peer: int) -> None:
        """Drop the codec's reference values for `peer`, because it has restarted."""
        self._agreed.pop(peer, None)


def _subtract(theirs: EncodedChunk, ours: EncodedChunk, tile: slice, out: Array) -> None:
    np.subtract(theirs.values_in(tile), ours.values_in(tile), out=out)


def _copy(values: Array, tile: slice, out: Array) -> None:
    out[:] = values[tile]
