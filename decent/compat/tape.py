"""Describe the protocols of earlier releases, so that their recordings can be replayed.

A recording cannot be upgraded. It says when a worker has read the clock and which messages it has
sent, so a replay has to follow the protocol of the release that wrote it. `PROTOCOLS` describes
these for each earlier format whose workers sent other messages.

If a change of the protocol alters which messages are sent or when, give it a switch in
`Rules` that restores the earlier behaviour, and set that switch here. A recording says its
format and not its protocol, so raise `FORMAT` with `frames.VERSION`, unless it was raised since the
last release, and describe the former format here.

Add no such value for old recordings of a fault. Recordings of healthy runs keep replaying. One that
met a fault which is now mended may differ from that event on, and `replay` says so.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from decent.compat import KEY, check_format_number

WITHOUT_NUMBER = 2
"""the format of a recording that does not begin with its number"""


class Rules(NamedTuple):
    """The rules that earlier releases lacked, under the format that first had each.

    The defaults are today's protocol. Only the replay of an old recording has other values.
    """

    # format 3
    calls_to_means: bool = True
    """the first worker that begins a mean calls the others (see `uncalled_means`)"""

    # format 4
    screens: bool = True
    """workers report their changes before a mean, so that some may be left out"""
    skips_silent: bool = True
    """means during the run continue without a peer that is silent, and not yet dead"""

    # format 5
    waits_before_training: bool = True
    """a worker that is ready may wait for others, so its first step is not timed"""
    allows_for_delays: bool = True
    """continuous means allow for changes that a busy worker measures or judges late"""
    corrects_drift: bool = True
    """continuous means correct drift, if their schedule asks for it"""
    has_collectors: bool = True
    """a large run with continuous means may send its changes through collectors"""

    # format 6
    holds_own_part: bool = True
    """a worker keeps what it has sent until its peers' updates arrive (see `held`)"""
    overtime: float = 1.0
    """the share of the training's time for which the end may send changes, until `shortens_ends`"""

    # format 8
    probes: bool = True
    """a chunk is sent again only after a probe has shown it to be lost (see `flow`)"""
    overlaps_means: bool = False
    """two means of a model with one chunk could be open at once"""
    informs_schedule: bool = True
    """a user's schedule can read distances, changes and losses"""
    rounds_lone_merge: bool = True
    """the merge has 16 bits if it comes before the first of the periodic means"""
    finds_slow_edges: bool = True
    """the trees of a mean avoid edges with long round trips"""
    lists_members: bool = True
    """workers that are not all connected keep a list of the members"""
    settles_in_turns: bool = True
    """only one end of a new edge sends in each of its first exchanges"""
    screens_gossip: bool = True
    """a gossiping worker has the weight 0 while its steps are far too large"""

    # format 9
    merges_in_order: bool = True
    """a merge sends its lowest chunks first, so that few are under way at a time"""
    sends_factors: bool = True
    """gossip sends low-rank factors on slow links (see `gossip.choice`)"""
    shortens_ends: bool = True
    """means on slow links are coarse, and take the place of the `overtime`"""
    asks_once: bool = True
    """one end of an edge starts all of DADAO's exchanges, and a peer's mean always takes the place
    of the next own one"""
    dates_reports: bool = True
    """the step of a status's outlier report is at most `LAG` after the values that were measured"""
    keeps_early_halves: bool = True
    """gossip keeps the peer's half of the next exchange while it waits for one that was lost"""

    asks_about_missed: bool = True
    """has no effect, and stays for programs that give it"""


@dataclass(frozen=True)
class Protocol:
    """The protocol of an earlier release, as far as it differs from the present one."""

    version: int
    """the protocol version, which is part of every fingerprint"""
    rules: Rules
    fields: Mapping[str, tuple[str, ...]]
    """for each kind of message with a payload: its fields, in their order on the wire. Other
    messages are compared by kind, receiver and order only"""
    limits: Mapping[str, Any] = field(default_factory=dict)
    """the values of `worker.Limits` that were different"""
    nested_fields: Mapping[str, tuple[str, ...]] = field(default_factory=lambda: _NESTED_FIELDS_8)
    """the `fields` of the structs inside messages, by the name of their class"""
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

_RULES_8 = Rules(
    merges_in_order=False,
    sends_factors=False,
    shortens_ends=False,
    asks_once=False,
    dates_reports=False,
    keeps_early_halves=False,
)
_RULES_7 = _RULES_8._replace(
    probes=False,
    overlaps_means=True,
    informs_schedule=False,
    rounds_lone_merge=False,
    finds_slow_edges=False,
    lists_members=False,
    settles_in_turns=False,
    screens_gossip=False,
)
_RULES_5 = _RULES_7._replace(holds_own_part=False, overtime=0.0)
_RULES_4 = _RULES_5._replace(allows_for_delays=False, corrects_drift=False, has_collectors=False)
_RULES_3 = _RULES_7._replace(screens=False, skips_silent=False)
_RULES_2 = _RULES_3._replace(calls_to_means=False)

_LIMITS_7: dict[str, Any] = {"keeps_ratio": False}
_LIMITS_5 = _LIMITS_7 | {"dense_from": math.inf, "prompt_statuses": 0}
_LIMITS_2 = _LIMITS_7 | {"beats_per_answer": 1, "trees": 1}

PROTOCOLS = {
    2: Protocol(9, _RULES_2, _FIELDS_2, _LIMITS_2, dynamics=_Format2Dynamics),
    3: Protocol(10, _RULES_3, _FIELDS_3, _LIMITS_7),
    4: Protocol(11, _RULES_4, _FIELDS_4, _LIMITS_5, has_earlier_step_sizes=True),
    5: Protocol(14, _RULES_5, _FIELDS_5, _LIMITS_5, has_earlier_step_sizes=True),
    6: Protocol(15, _RULES_7, _FIELDS_5, _LIMITS_7),
    7: Protocol(18, _RULES_7, _FIELDS_7, _LIMITS_7),
    8: Protocol(19, _RULES_8, _FIELDS_8),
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
