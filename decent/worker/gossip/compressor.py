"""A user's compressor, which takes the place of the signs in gossip and in round-based methods."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol

import numpy as np
from numpy.typing import ArrayLike

from decent.errors import ConfigError, describe_exception
from decent.worker.codecs import Array, Sign


class Compressor(Protocol):
    """Turns a vector into bytes and back. Decoding must give every worker the same values."""

    def encode(self, values: Array) -> bytes: ...

    def decode(self, data: bytes, size: int) -> ArrayLike: ...


@dataclass(frozen=True)
class Compressed(Sign):
    """The codec of a run with a `compressor`. It raises ConfigError for that object's mistakes."""

    compressor: Compressor = field(kw_only=True)

    @property
    def title(self) -> str:
        return type(self.compressor).__name__

    def compress(self, values: Array) -> Array:
        """Return the bytes for `values`."""
        try:
            data = memoryview(self.compressor.encode(values.copy())).tobytes()
        except Exception as error:
            raise self._mistake(f"cannot encode ({describe_exception(error)})") from error
        return np.frombuffer(data, np.uint8)

    def expand(self, payload: Array, size: int) -> Array:
        """Return the `size` values that `payload` stands for."""
        try:
            values = np.array(self.compressor.decode(payload.tobytes(), size), np.float64)
        except Exception as error:
            raise self._mistake(f"cannot decode ({describe_exception(error)})") from error
        if values.shape != (size,):
            raise self._mistake(f"has decoded the shape {values.shape} in place of ({size},)")
        return values

    def _mistake(self, what: str) -> ConfigError:
        return ConfigError(
            f"the compressor {self.title} {what}",
            remedy="encode(values) has to turn a NumPy vector into bytes, and decode(data, size) "
            "those into a vector",
        )
