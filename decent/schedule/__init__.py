"""Schedules: when each worker communicates, and with whom. This package imports no torch."""

from __future__ import annotations

from decent.schedule.base import (
    EVERYONE,
    SCHEDULES,
    Agenda,
    Clock,
    Contact,
    Moment,
    Schedule,
    View,
    get,
    in_blocks,
    stream,
    takes_means,
)
from decent.schedule.intensity import Modulated, Window
from decent.schedule.kinds import (
    Continuous,
    Everyone,
    Never,
    OnePeer,
    Periodic,
    Poisson,
    averages_all,
)

__all__ = [
    "EVERYONE",
    "SCHEDULES",
    "Agenda",
    "Clock",
    "Contact",
    "Continuous",
    "Everyone",
    "Modulated",
    "Moment",
    "Never",
    "OnePeer",
    "Periodic",
    "Poisson",
    "Schedule",
    "View",
    "Window",
    "averages_all",
    "get",
    "in_blocks",
    "stream",
    "takes_means",
]
