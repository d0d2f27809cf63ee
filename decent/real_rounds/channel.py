"""The channel of a real process, which has one worker and reaches the others by parcels."""

import zlib
from collections.abc import Callable, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from decent.simulation.rounds.channel import (
    EncodingChannel,
    Ints,
    Matrix,
    span_sizes,
    weighted_mean,
)
from decent.simulation.rounds.encoding import RowEncoding, numpy_dtype
from decent.worker.codes.codecs import Array, Codec
from decent.worker.codes.tensors import Shapes
from decent.worker.parcels import LAST_LABEL

Exchange = Callable[[Mapping[int, bytes], Sequence[int], int], dict[int, bytes]]
"""(a parcel for each receiver, senders, label) → the parcel of each sender"""


class RealChannel(EncodingChannel):
    """The channel of worker `me` of `n`, whose messages are carried by `exchange`.

    Each message has a label that follows from its round and its purpose. So workers that do not
    run the same rounds end with an error.
    """

    def __init__(
        self, me: int, n: int, codec: Codec, exchange: Exchange, shapes: Shapes = ()
    ) -> None:
        super().__init__(n, codec, shapes)
        self.me = me
        self.workers = np.array([me])
        self._others = [worker for worker in range(n) if worker != me]
        self._exchange = exchange
        self._round = 0

    def begin_round(self) -> None:
        super().begin_round()
        self._round += 1

    def ends(self, edges: Ints) -> Ints:
        return np.zeros(np.count_nonzero(edges == self.me), dtype=np.int64)

    def swap(self, edges: Ints, messages: Tensor) -> tuple[Tensor, Tensor]:
        # The base class counts all `edges`, but a method may leave out those of other processes.
        # So estimate the run's exchanges: n workers have as many ends as this one, and an edge two.
        estimated = self.n * len(messages) / 2
        self.exchanges += estimated - len(edges)
        return super().swap(edges, messages)

    def gather(self, value: float) -> list[float]:
        """Return the `value` of every worker. This does not count as traffic of the method."""
        own = np.array([value], np.float64)
        received = self._trade(dict.fromkeys(self._others, own), self._others, self._label("all"))
        received[self.me] = own
        return [float(received[worker].view(np.float64)[0]) for worker in range(self.n)]

    def end(self) -> None:
        """Wait until all workers have ended their rounds."""
        self._trade(dict.fromkeys(self._others, np.empty(0)), self._others, LAST_LABEL)

    def _multiply(self, matrix: Matrix, rows: Tensor) -> tuple[Tensor, Tensor]:
        payload = self.encoding.encode(rows[0])
        receivers = matrix.receivers[matrix.senders == self.me].tolist()
        senders = matrix.senders[matrix.receivers == self.me].tolist()
        label = self._label("multiply", rows.shape, matrix.senders, matrix.receivers)
        payloads = self._send(dict.fromkeys(receivers, payload), senders, label)
        sent = self.encoding.decode(payload, rows)
        product = torch.zeros_like(rows)
        entries = matrix.entries
        for place in np.flatnonzero(entries.row == self.me):
            sender = int(entries.col[place])
            row = sent if sender == self.me else self.encoding.decode(payloads[sender], rows)
            product.add_(row, alpha=float(entries.data[place]))
        return sent[None], product

    def _swap(self, edges: Ints, messages: Tensor, encoding: RowEncoding) -> tuple[Tensor, Tensor]:
        sides, places = np.nonzero((edges == self.me).T)  # in the order of `ends`
        partners = edges[places, 1 - sides].tolist()
        label = self._label("swap", messages.shape[1])
        sent = torch.empty_like(messages)
        received = torch.empty_like(messages)
        waiting = np.argsort(places).tolist()
        while waiting:  # several edges to one partner take turns, in their order
            ends = {partners[end]: end for end in reversed(waiting)}
            waiting = [end for end in waiting if ends[partners[end]] != end]
            own = {partner: encoding.encode(messages[end]) for partner, end in ends.items()}
            theirs = self._send(own, [*ends], label)
            for partner, end in ends.items():
                sent[end] = encoding.decode(own[partner], messages)
                received[end] = encoding.decode(theirs[partner], messages)
        return sent, received

    def _mean(self, rows: Tensor, shares: Tensor | None, codec: Codec) -> Tensor:
        sizes = span_sizes(rows.shape[1], self.n).tolist()
        label = self._label("mean", rows.shape)

        def encode(span: Tensor) -> Array:
            return codec.encode_request(span.contiguous().numpy(force=True)).payload

        def send_to_all(payloads: Sequence[Array], sizes: Sequence[int]) -> list[Tensor]:
            """Send each worker its payload, and return the values that each has sent."""
            outgoing = {worker: payloads[worker] for worker in self._others}
            received = self._send(outgoing, self._others, label) | {self.me: payloads[self.me]}
            return [
                rows.new_tensor(codec.decode_message(received[j], size, numpy_dtype(rows)).values)
                for j, size in enumerate(sizes)
            ]

        spans = [encode(span) for span in torch.split(rows[0], sizes)]
        collected = torch.stack(send_to_all(spans, [sizes[self.me]] * self.n))
        own_mean = encode(weighted_mean(collected, shares)[0])
        return torch.cat(send_to_all([own_mean] * self.n, sizes))[None]

    def _label(self, *purpose: object) -> int:
        words = [each.tobytes() if isinstance(each, np.ndarray) else each for each in purpose]
        return LAST_LABEL + 1 + zlib.crc32(repr([self._round, *words]).encode())

    def _send(
        self, payloads: Mapping[int, Array], senders: Sequence[int], label: int
    ) -> dict[int, Array]:
        """Trade `payloads`, and count their bytes."""
        self.bytes[self.me] += sum(payload.nbytes for payload in payloads.values())
        return self._trade(payloads, senders, label)

    def _trade(
        self, payloads: Mapping[int, Array], senders: Sequence[int], label: int
    ) -> dict[int, Array]:
        """Send each receiver its payload, and return those of the `senders`."""
        if not (payloads or senders):
            return {}
        outgoing = {worker: payload.tobytes() for worker, payload in payloads.items()}
        received = self._exchange(outgoing, senders, label)
        return {worker: np.frombuffer(parcel, np.uint8) for worker, parcel in received.items()}
