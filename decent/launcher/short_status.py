"""Packs a machine's status into 26 bytes, if only its progress differs from an earlier one.

A server passes the status of each machine on to all others, so every byte counts many times.
The earlier status, the *base*, was sent whole to the same server.
"""

import math
import struct
import zlib
from collections.abc import Mapping

from msgspec.structs import replace

from decent.files.machines import MembershipRecord

KEY_BYTES = 4
PROGRESS = struct.Struct("<HIIIff")
"""the increases of `version`, `step`, `own_steps` and `trained`; then speed and loss"""


def key_of(base: MembershipRecord) -> bytes:
    """Return the bytes with which the short statuses of this base begin."""
    return zlib.crc32(f"{base.id} {base.version}".encode()).to_bytes(KEY_BYTES)


def pack(base: MembershipRecord, status: MembershipRecord) -> bytes | None:
    """Return the short form of `status`; None if `unpack` could not restore it exactly."""
    try:
        packed = key_of(base) + PROGRESS.pack(
            status.version - base.version,
            status.step - base.step,
            status.own_steps - base.own_steps,
            (status.trained or 0) - (base.trained or 0),
            math.nan if status.steps_per_s is None else status.steps_per_s,
            math.nan if status.loss is None else status.loss,
        )
    except struct.error, OverflowError:
        return None
    return packed if unpack({key_of(base): base}, packed) == status else None


def unpack(bases: Mapping[bytes, MembershipRecord], packed: bytes) -> MembershipRecord | None:
    """Restore a status from the `bases`, by key. Return None if it fits none of them."""
    base = bases.get(packed[:KEY_BYTES])
    if base is None or len(packed) != KEY_BYTES + PROGRESS.size:
        return None
    versions, steps, own_steps, trained, speed, loss = PROGRESS.unpack(packed[KEY_BYTES:])
    last_visit = [replace(each, last=each.last + steps) for each in base.visits[-1:]]
    return replace(
        base,
        version=base.version + versions,
        step=base.step + steps,
        own_steps=base.own_steps + own_steps,
        trained=None if base.trained is None else base.trained + trained,
        steps_per_s=_with_five_digits(speed),
        loss=_with_five_digits(loss),
        visits=[*base.visits[:-1], *last_visit],
    )


def _with_five_digits(value: float) -> float | None:
    """Undo the rounding to float32: `OwnMachine` reports five digits at most."""
    return float(f"{value:.5g}") if math.isfinite(value) else None
