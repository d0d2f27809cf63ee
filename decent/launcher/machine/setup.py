"""What a machine knows about its run from its command and the configuration."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Setup:
    """The rules of a run with so many `workers`, for one of its machines."""

    workers: int
    name: str
    """the name of the run's first generation, if that begins now"""
    is_assigned: bool
    """Whether each machine was told its workers, as by `decent worker --place`. Such machines start
    at about the same time, so they resume together. In an invited run they come and go."""
    places: range = range(0)
    """the workers among which this machine takes one; empty if it has its own"""
    may_start_over: bool = False
    """whether this machine may start from scratch if no machine has a model"""
    least: int = 1
    """training begins when so many workers are ready, or after `start_s`"""
    wait_for: int = 0
    """training from scratch also waits for so many other machines, without a limit"""
    start_s: float = 60.0
    apart: bool = False
    """whether workers neither exchange nor merge"""
