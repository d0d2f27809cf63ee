"""A compressor of one's own: decent simulate --set compressor=examples/compressor.py:Ternary"""

import zlib
from dataclasses import dataclass

import numpy as np


@dataclass
class Ternary:
    """Sends the signs of the largest `share` of the values, and their mean magnitude."""

    share: float = 0.1

    def encode(self, values):
        sizes = np.abs(values)
        is_large = sizes >= np.quantile(sizes, 1 - self.share)
        signs = (np.sign(values) * is_large).astype(np.int8)
        return np.float32(sizes[is_large].mean()).tobytes() + zlib.compress(signs.tobytes())

    def decode(self, data, size):
        signs = np.frombuffer(zlib.decompress(data[4:]), np.int8)
        return np.frombuffer(data[:4], np.float32) * signs
