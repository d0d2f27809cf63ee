"""Let sites share statistics of their training, such as the means of their norm layers.

A site tells its latest values of a topic, and reads those that it has heard from the others. Nobody
waits. The values travel in memos (see `worker.memos`): if one is lost, the sender's earlier values
stay until its next ones have arrived in full.
"""

import math
import struct
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from decent.worker import memos

HEADER = struct.Struct("<IIIId?")
"""begins each memo: the topic, the sender's count of tellings, the part and their number, the
weight, and whether the values are bytes"""
MAX_TOPICS = 16
"""that are kept of each site"""
MAX_BYTES = 2 * memos.ROOM
"""of one topic's values. Of more than `memos.ROOM` between two readings, some are lost anyway"""


class Told(NamedTuple):
    """One site's latest statistics, as a flat tensor on the CPU. Readers must not change it."""

    values: Tensor
    weight: float


class SiteStatistics:
    """The latest statistics of all sites, as site `me` knows them.

    `send(content)` sends a memo of at most `memo_bytes` to all other sites. `take()` returns the
    memos that have come since its last call.
    """

    def __init__(
        self,
        me: int,
        send: Callable[[bytes], object],
        take: Callable[[], Iterable[memos.ReceivedMemo]],
        memo_bytes: int,
    ) -> None:
        self.me = me
        self._send = send
        self._take = take
        self._part_bytes = max(1, min(memo_bytes, memos.MOST_BYTES) - HEADER.size)
        self._tellings = Counter[int]()  # of this site, by topic
        self._heard_at: dict[tuple[int, int], int] = {}  # that count, by topic and site
        self._told = defaultdict[int, dict[int, Told]](dict)  # by topic and site
        self._parts = defaultdict[int, dict[int, tuple[int, dict[int, bytes]]]](dict)
        """by site and topic, the number of the telling that is arriving, and its parts"""

    def tell(self, topic: str, values: Tensor | np.ndarray, weight: float) -> None:
        """Send this site's `values` to the others, unless some are not finite. Bytes stay bytes."""
        are_bytes = torch.as_tensor(values).dtype == torch.uint8
        flat = torch.as_tensor(values).detach().to("cpu", torch.float32, copy=True).flatten()
        key = zlib.crc32(topic.encode())
        if not self._keep(key, self.me, Told(flat, weight)):
            return
        self._tellings[key] += 1
        content = flat.numpy().astype("u1" if are_bytes else "<f4").tobytes()
        starts = range(0, len(content), self._part_bytes)
        for part, start in enumerate(starts):
            header = HEADER.pack(key, self._tellings[key], part, len(starts), weight, are_bytes)
            self._send(header + content[start : start + self._part_bytes])

    def latest(self, topic: str, max_age: float = math.inf) -> dict[int, Told]:
        """Return the latest values of each site, this one included, in the order of the sites.

        Only those count that have the size of this site's, so there are none before it has told.
        A site is left out if this one has told more than `max_age` times since it was heard.
        """
        for memo in self._take():
            if memo.sender != self.me and len(memo.content) > HEADER.size:
                self._receive(memo.sender, memo.content)
        key = zlib.crc32(topic.encode())
        told = self._told[key]
        if self.me not in told:
            return {}
        size = len(told[self.me].values)
        oldest = self._tellings[key] - max_age
        recent = [site for site in sorted(told) if self._heard_at[key, site] >= oldest]
        return {site: told[site] for site in recent if len(told[site].values) == size}

    def _receive(self, site: int, content: bytes) -> None:
        key, telling, part, count, weight, are_bytes = HEADER.unpack_from(content)
        topics = self._parts[site]
        is_known = key in topics or len(topics) < MAX_TOPICS
        if not is_known or part >= count or count * len(content) > MAX_BYTES:
            return
        if key not in topics or topics[key][0] != telling:
            topics[key] = (telling, {})
        parts = topics[key][1]
        parts[part] = content[HEADER.size :]
        if len(parts) == count:
            whole = b"".join(parts[each] for each in sorted(parts))
            parts.clear()
            if are_bytes or len(whole) % 4 == 0:
                values = np.frombuffer(whole, "u1" if are_bytes else "<f4").astype(np.float32)
                self._keep(key, site, Told(torch.from_numpy(values), weight))

    def _keep(self, key: int, site: int, told: Told) -> bool:
        is_valid = 0 < told.weight < math.inf and bool(told.values.isfinite().all())
        if is_valid:
            self._told[key][site] = told
            self._heard_at[key, site] = self._tellings[key]
        return is_valid
