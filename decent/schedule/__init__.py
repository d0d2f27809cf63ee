"""Schedules: when each worker communicates, and with whom. This package imports no torch."""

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
    in_arrays,
    is_own,
    stream,
    takes_means,
    with_means,
)
from decent.schedule.intensity import Modulated, Window, may_need_plan
from decent.schedule.kinds import (
    Continuous,
    Everyone,
    Never,
    OnePeer,
    Periodic,
    Poisson,
    averages_all,
)
from decent.schedule.readings import Neighbour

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
    "Neighbour",
    "Never",
    "OnePeer",
    "Periodic",
    "Poisson",
    "Schedule",
    "View",
    "Window",
    "averages_all",
    "get",
    "in_arrays",
    "is_own",
    "may_need_plan",
    "stream",
    "takes_means",
    "with_means",
]
