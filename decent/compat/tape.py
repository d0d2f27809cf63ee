"""Describe the protocols of earlier releases, so that their recordings can be replayed.

A recording cannot be upgraded. It says when a worker has read the clock and which messages it has
sent, so a replay has to follow the protocol of the release that wrote it. `PROTOCOLS` describes
these for each earlier format whose workers sent other messages.

If a change of the protocol alters which messages are sent or when, give it a value in
`worker.Limits` that restores the earlier behaviour, and set that value here. A recording says its
format and not its protocol, so raise `FORMAT` with `frames.VERSION`, unless it was raised since the
last release, and describe the former format here.

Add no such value for old recordings of a fault. Recordings of healthy runs keep replaying. One that
met a fault which is now mended may differ from that event on, and `replay` says so.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from decent.compat import KEY, check_format_number

WITHOUT_NUMBER = 2
"""the format of a recording that does not begin with its number"""


@dataclass(frozen=True)
class Protocol:
    """The protocol of an earlier release, as far as it differs from the present one."""

    version: int
    """the protocol version, which is part of every fingerprint"""
    limits: Mapping[str, Any]
    """values of `worker.Limits` with which a worker behaves as it did then"""
    fields: Mapping[str, tuple[str, ...]]
    """for each kind of message with a payload: its fields, in their order on the wire. Other
    messages are compared by kind, receiver and order only"""
    nested_fields: Mapping[str, tuple[str, ...]] = field(default_factory=lambda: _NESTED_FIELDS_8)
    """the same for the structs inside these messages, by the name of their class"""
    dynamics: Callable[[Any], Any] = lambda dynamics: dynamics
    """returns a dynamics as workers used it then"""
    has_earlier_step_sizes: bool = False
    """whether continuous means followed the rules in `runtime.replay.earlier_rules`"""


class _Format2Dynamics:
    """Wraps an update rule and hides its newer attributes, to replay recordings of format 2.

    They computed new constants after each change of pace, and locked the parameters for that, also
    if the constants do not depend on it (`uses_chi`). DiLoCo made its outer steps by local time,
    also next to means over all workers.
    """

    def __init__(self, dynamics: Any) -> None:
        self.name = dynamics.name
        self.system = dynamics.system
        self.initial = dynamics.initial


_EXCHANGE = "src", "dst", "epoch", "to_epoch", "seq", "chunk", "asked_s"
_MERGE = "src", "dst", "epoch", "round", "dead", "chunk", "asked_s"
_FIELDS_2 = {
    "request": (*_EXCHANGE, "settled", "mix", "cut"),
    "reply": (*_EXCHANGE, "cut"),
    "shown": ("src", "dst", "epoch", "chunk", "asked_s", "steps", "cut"),
    "partial": (*_MERGE, "weight", "cut"),
    "result": (*_MERGE, "of", "weight", "cut"),
}
_FIELDS_3 = _FIELDS_2 | {kind: (*_FIELDS_2[kind], "reference") for kind in ("partial", "result")}
_FIELDS_4 = _FIELDS_3 | {
    **{kind: (*_FIELDS_3[kind], "verdict") for kind in ("partial", "result")},
    "update": ("src", "dst", "epoch", "content", "timing", "cut"),
    "values": ("src", "dst", "epoch", "chunk", "asked_s", "mark", "cut"),
}
_FIELDS_5 = _FIELDS_4 | {
    "proposal": ("src", "dst", "epoch", "root", "seq", "block", "layers", "cut"),
}
_MIX = "generation", "chunk", "terms", "asks", "sent_s", "delay_s", "busy_s", "cut"
_FIELDS_7 = _FIELDS_5 | {"mix": ("src", "dst", "epoch", "to_epoch", "seq", *_MIX)}
_FIELDS_8 = _FIELDS_7 | {
    "rounded": _FIELDS_7["shown"],
    "parcel": ("src", "dst", "epoch", "chunk", "asked_s", "label", "rest", "cut"),
    "memo": ("src", "dst", "epoch", "name", "ends", "hops", "cut"),
}
_NESTED_FIELDS_8: dict[str, tuple[str, ...]] = {
    "Content": ("root", "origin", "number", "previous", "piece", "layers"),
    "Layer": ("count", "magnitude"),
    "Mark": ("root", "generation", "counts", "checks"),
    "Terms": ("layers", "weight", "mixes", "check"),
    "Timing": ("sent_s", "planned_s", "rate"),
    "Verdict": ("held", "dropped", "suspect", "outdated", "plain", "slow"),
}

_LIMITS_8: dict[str, Any] = {
    "asks_once": False,
    "merges_in_order": False,
    "sends_factors": False,
    "shortens_ends": False,
}
_LIMITS_7 = _LIMITS_8 | {
    "probes": False,
    "overlaps_means": True,
    "keeps_ratio": False,
    "informs_schedule": False,
    "rounds_lone_merge": False,
    "finds_slow_edges": False,
    "lists_members": False,
    "settles_in_turns": False,
    "screens_gossip": False,
}
_LIMITS_5 = _LIMITS_7 | {
    "dense_from": math.inf,
    "holds_own_part": False,
    "overtime": 0.0,
    "prompt_statuses": 0,
}
_LIMITS_4 = _LIMITS_5 | {
    "allows_for_delays": False,
    "corrects_drift": False,
    "has_collectors": False,
}
_LIMITS_3 = _LIMITS_7 | {"screens": False, "skips_silent": False}
_LIMITS_2 = _LIMITS_3 | {"beats_per_answer": 1, "trees": 1, "calls_to_means": False}

PROTOCOLS = {
    2: Protocol(version=9, limits=_LIMITS_2, fields=_FIELDS_2, dynamics=_Format2Dynamics),
    3: Protocol(version=10, limits=_LIMITS_3, fields=_FIELDS_3),
    4: Protocol(version=11, limits=_LIMITS_4, fields=_FIELDS_4, has_earlier_step_sizes=True),
    5: Protocol(version=14, limits=_LIMITS_5, fields=_FIELDS_5, has_earlier_step_sizes=True),
    6: Protocol(version=15, limits=_LIMITS_7, fields=_FIELDS_5),
    7: Protocol(version=18, limits=_LIMITS_7, fields=_FIELDS_7),
    8: Protocol(version=19, limits=_LIMITS_8, fields=_FIELDS_8),
}
"""the earlier protocols, by format version"""


def is_header(line: list[Any]) -> bool:
    """Return whether the first `line` of a recording is its format number, and not an event."""
    return line[:1] == [KEY]


def earlier_protocol(first_line: list[Any], where: object) -> Protocol | None:
    """Return the old wire protocol that a recording uses; None if it uses the current one.

    Raises NewerFormat or DamagedFile, which name the file as `where`.
    """
    if not is_header(first_line):
        return PROTOCOLS[WITHOUT_NUMBER]
    return PROTOCOLS.get(check_format_number(first_line[-1], where))
