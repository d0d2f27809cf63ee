"""Decides when the workers of a machine in an invited run begin to train, and when they stop
because the run continues without their generation (see `succession`)."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from decent.launcher import supervisor
from decent.launcher.friends import succession
from decent.launcher.friends.places import is_displaced
from decent.launcher.mirror import Mirror


class GenerationControl(supervisor.Control):
    """Controls the workers of the machine with this `mirror`, for one generation.

    A machine that leads waits for `awaited` others without a limit, and up to `patience_s` for all
    that are present. The workers stop at once if `is_removed()`.
    """

    def __init__(
        self, mirror: Mirror, awaited: int, patience_s: float, is_removed: Callable[[], bool]
    ) -> None:
        self.reason = ""
        """why the workers were stopped, if the machine has to start again"""
        self._mirror = mirror
        self._own = mirror.own.member
        self._awaited = awaited
        self._patience_s = patience_s
        self._is_removed = is_removed
        self._begin_by_s = math.inf
        self._split_s: float | None = None  # since when there is another generation

    def may_begin(self) -> bool:
        """Return whether others train already, or those that begin with this machine are ready."""
        present = self._mirror.roster.present
        ours = [each for each in present if each.run == self._own.run]
        if any(each.state in ("training", "merging") for each in ours):
            return True
        if self._own.model_step is None:  # it follows, so the leader decides
            return False
        now_s = time.perf_counter()
        self._begin_by_s = min(self._begin_by_s, now_s + self._patience_s)
        ready = [each for each in ours if each.state == "ready"]
        return len(ready) >= self._awaited and (ready == present or now_s >= self._begin_by_s)

    def must_stop(self) -> bool:
        """Return whether this machine has been removed, or has to start again."""
        if self._is_removed():
            return True
        if self._own.state != "merging":
            self.reason = self._lost_place() or self._newer_model() or self._no_leader()
        return bool(self.reason)

    def _lost_place(self) -> str:
        if is_displaced(self._mirror.servers):
            return "another machine has taken the same place"
        return ""

    def _newer_model(self) -> str:
        present = self._mirror.roster.present
        if not succession.rivals(self._own, present):
            self._split_s = None
            return ""
        now_s = time.perf_counter()
        self._split_s = self._split_s or now_s
        rival = succession.superseded_by(self._own, present, now_s - self._split_s)
        return f"{rival.name} has a newer model (step {rival.model_step})" if rival else ""

    def _no_leader(self) -> str:
        own = self._own
        if own.model_step is not None or own.state == "training":
            return ""
        states = "starting", "ready", "training", "silent"
        others = succession.trainers(self._mirror.roster.others)
        if any(each.run == own.run and each.state in states for each in others):
            return ""
        return "the others have stopped training before this machine could begin"
