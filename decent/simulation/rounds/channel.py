"""How the workers of a round-based method reach each other.

A method works on rows [k, d], one for each worker of its process: all n in a simulation, and one in
a real run. Only a channel moves values between workers, so the same method runs in both, and its
bytes are counted. There are three channels:

    Channel             all workers are in this process, and messages cost nothing
    SimulatedChannel    also encodes the messages, and times them on modelled links
    RealChannel         the other workers are other processes
"""

from abc import ABC, abstractmethod
from collections import defaultdict
from functools import cached_property
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from scipy import sparse
from torch import Tensor

from decent.errors import ConfigError
from decent.simulation.rounds.encoding import RowEncoding
from decent.worker.codes.codecs import Codec, Sign, TopK
from decent.worker.codes.tensors import Shapes

Ints = NDArray[np.int64]
DENSE_SHARE = 0.05
"""a matrix with more entries than this that are not 0 is multiplied as a dense one"""


class Matrix:
    """A matrix A [n, n] over the workers. `A @ rows` gives worker i the sum Σ_j A_ij row_j.

    For that, worker j sends its row to every other worker i with A_ij ≠ 0. What a codec rounds away
    stays with the sender, so the sum over all workers is that of exact messages.
    """

    def __init__(self, values: Any, channel: Channel) -> None:
        if isinstance(values, Tensor):
            values = values.numpy(force=True)
        self.entries = sparse.coo_array(values, dtype=np.float64, copy=True)
        if self.entries.shape != (channel.n, channel.n):
            raise ConfigError(
                f"the method has a matrix of shape {self.entries.shape} for {channel.n} workers",
                remedy="give it a row and a column for each worker, problem.n",
            )
        self.entries.sum_duplicates()
        self.entries.eliminate_zeros()
        between = self.entries.row != self.entries.col
        self.senders: Ints = self.entries.col[between].astype(np.int64)
        self.receivers: Ints = self.entries.row[between].astype(np.int64)
        self.weights = self.entries.data[between]
        self._channel = channel
        self._tensors: dict[tuple[Any, ...], Tensor] = {}

    def __matmul__(self, rows: Tensor) -> Tensor:
        return self.power(1, rows)

    def power(self, times: int, rows: Tensor) -> Tensor:
        """Multiply `rows` by this matrix several times in a row."""
        self._channel.check_rows(rows)
        return self._channel.multiply(self, rows, times)

    @cached_property
    def column_sums(self) -> NDArray[np.float64]:
        """Σ_i A_ij for each worker j, [n]."""
        return np.asarray(self.entries.sum(axis=0))

    @cached_property
    def is_symmetric(self) -> bool:
        return not (self.entries - self.entries.T).count_nonzero()

    def tensor(self, like: Tensor, power: int = 1) -> Tensor:
        """Return a power of the matrix, with the dtype and the device of `like`."""
        key = like.dtype, like.device, power
        if key not in self._tensors:
            entries = self.entries
            if power > 1 or not like.is_cpu or entries.nnz > DENSE_SHARE * self._channel.n**2:
                made = torch.from_numpy(np.linalg.matrix_power(entries.toarray(), power))
            else:
                places = torch.from_numpy(np.stack([entries.row, entries.col]))
                made = torch.sparse_coo_tensor(
                    places, torch.from_numpy(entries.data), entries.shape, check_invariants=True
                ).coalesce()
            self._tensors[key] = made.to(like)
        return self._tensors[key]


class Channel:
    """Moves rows between `n` workers that are all in this process, exactly and at no cost."""

    codec = Codec()

    def __init__(self, n: int) -> None:
        self.n = n
        self.workers: Ints = np.arange(n)
        """the workers of this process, in the order of their rows"""
        self.exchanges = 0.0
        """so far, of all workers; a vector that is sent one way counts ½"""

    def begin_round(self) -> None:
        """Note that the method begins its next round."""

    def count_steps(self, workers: Tensor) -> None:
        """Note that each of these workers has computed a gradient."""

    def check_rows(self, rows: Tensor) -> None:
        """Raise ConfigError unless `rows` has one row for each worker of this process."""
        _check_shape(rows, len(self.workers), "worker of this process, as problem.start has")

    def multiply(self, matrix: Matrix, rows: Tensor, times: int) -> Tensor:
        """Return `matrix` to the power `times`, multiplied by `rows`."""
        self.exchanges += times * len(matrix.senders) / 2
        return matrix.tensor(rows, times) @ rows

    def mix(self, matrix: Matrix, rows: Tensor) -> Tensor:
        """Multiply `rows` by a doubly stochastic matrix."""
        return self.multiply(matrix, rows, 1)

    def send(self, matrix: Matrix, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Return `rows` as they are sent, and the product of `matrix` with all such rows."""
        return rows, self.multiply(matrix, rows, 1)

    def ends(self, edges: Ints) -> Ints:
        """Return the rows of this process's workers at the ends of `edges` [m, 2].

        The first ends of all edges come before the second ones.
        """
        return edges.T.reshape(-1)

    def swap(self, edges: Ints, messages: Tensor) -> tuple[Tensor, Tensor]:
        """Send one message from each of the `ends`. Return them as sent, and those received."""
        self.exchanges += len(edges)
        return messages, messages.roll(len(edges), 0)

    def mean(self, rows: Tensor, shares: Tensor | None) -> Tensor:
        """Return the mean of all workers' rows, [1, d], with the weights `shares` [n] if given."""
        self.exchanges += self.n - 1
        return weighted_mean(rows, shares)


class EncodingChannel(Channel, ABC):
    """Base of the channels that encode their messages with `codec`, and count their bytes.

    A mean over all workers is cut into n spans. Each worker collects one from all others, and
    sends its mean back.

    The codecs topk and sign lose too much to be used on a model itself. So both ends of an edge
    keep a vector z, which is their mean after a first exact exchange, and compress the difference:

        q_i = Q(x_i − z)        x_i += W_ij (q_j − q_i)        z += (q_i + q_j)/2
    """

    def __init__(self, n: int, codec: Codec, shapes: Shapes = ()) -> None:
        super().__init__(n)
        self.bytes = np.zeros(n, dtype=np.int64)
        """sent by each worker of this process, without headers"""
        self.codec = codec
        self.encoding = RowEncoding.of(codec, shapes)
        self._mixes = 0  # in this round; each has its own z
        self._z: dict[int, dict[tuple[int, ...], Tensor]] = defaultdict(dict)

    def begin_round(self) -> None:
        self._mixes = 0

    def multiply(self, matrix: Matrix, rows: Tensor, times: int) -> Tensor:
        self._refuse_codecs(TopK, Sign)
        for _ in range(times):
            self.exchanges += len(matrix.senders) / 2
            sent, product = self._multiply(matrix, rows)
            if sent is not rows:
                product += rows.new_tensor(matrix.column_sums[self.workers, None]) * (rows - sent)
            rows = product
        return rows

    def send(self, matrix: Matrix, rows: Tensor) -> tuple[Tensor, Tensor]:
        self.exchanges += len(matrix.senders) / 2
        return self._multiply(matrix, rows)

    def mix(self, matrix: Matrix, rows: Tensor) -> Tensor:
        if not (isinstance(self.codec, TopK | Sign) and matrix.is_symmetric):
            return self.multiply(matrix, rows, 1)
        z = self._z[self._mixes]
        self._mixes += 1
        upper = matrix.senders < matrix.receivers
        edges = np.stack([matrix.senders[upper], matrix.receivers[upper]], axis=1)
        is_known = np.array([tuple(edge) in z for edge in edges.tolist()], dtype=bool)
        mixed = rows.clone()
        zeros = torch.zeros_like(rows[0])
        for chosen, encoding in ((~is_known, RowEncoding()), (is_known, self.encoding)):
            self.exchanges += int(chosen.sum())
            is_here = np.isin(edges[chosen].T.reshape(-1), self.workers)
            if not is_here.any():
                continue
            keys = [tuple(edge) for edge in np.tile(edges[chosen], (2, 1))[is_here].tolist()]
            weights = rows.new_tensor(np.tile(matrix.weights[upper][chosen], 2)[is_here, None])
            ends = torch.as_tensor(self.ends(edges[chosen]), device=rows.device)
            common = torch.stack([z.get(key, zeros) for key in keys])
            sent, received = self._swap(edges[chosen], rows[ends] - common, encoding)
            mixed.index_add_(0, ends, weights * (received - sent))
            z.update(zip(keys, map(torch.clone, common + (sent + received) / 2), strict=True))
        return mixed

    def swap(self, edges: Ints, messages: Tensor) -> tuple[Tensor, Tensor]:
        self._refuse_codecs(TopK, Sign)
        self.exchanges += len(edges)
        return self._swap(edges, messages, self.encoding)

    def mean(self, rows: Tensor, shares: Tensor | None) -> Tensor:
        self._refuse_codecs(Sign)
        self.exchanges += self.n - 1
        return self._mean(rows, shares, self.codec.for_means[1])

    @abstractmethod
    def _multiply(self, matrix: Matrix, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Return `rows` as they are sent, and the product of `matrix` with all such rows."""

    @abstractmethod
    def _swap(self, edges: Ints, messages: Tensor, encoding: RowEncoding) -> tuple[Tensor, Tensor]:
        """Carry out `swap` with this encoding."""

    @abstractmethod
    def _mean(self, rows: Tensor, shares: Tensor | None, codec: Codec) -> Tensor:
        """Carry out `mean`; `codec` rounds each value by itself."""

    def _refuse_codecs(self, *kinds: type[Codec]) -> None:
        if isinstance(self.codec, kinds):
            raise ConfigError(
                f'the codec "{self.codec.name}" compresses only averages with neighbours on an '
                "undirected graph, but this method sends other messages",
                remedy='use "int8", "fp16" or "bf16", or a method such as dpsgd or choco',
                key="exchange.codec",
                value=self.codec.name,
            )


def weighted_mean(rows: Tensor, shares: Tensor | None) -> Tensor:
    """Return the mean of `rows` as one row. `shares` add up to 1; by default they are equal."""
    return rows.mean(dim=0, keepdim=True) if shares is None else shares.to(rows)[None] @ rows


def span_sizes(size: int, n: int) -> Ints:
    """Return how many of `size` values each of `n` workers collects in a mean."""
    return np.diff(np.arange(n + 1) * size // n)


def check_messages(messages: Tensor, ends: Ints) -> None:
    """Raise ConfigError unless there is one message for each of the `ends`."""
    _check_shape(messages, len(ends), "of problem.ends(edges)")


def _check_shape(rows: Tensor, count: int, of_what: str) -> None:
    if rows.ndim != 2 or len(rows) != count:
        raise ConfigError(
            f"the method has passed a tensor of shape {tuple(rows.shape)}, not ({count}, d)",
            remedy=f"give one row for each {of_what}. A real process has only its own worker's row",
        )
