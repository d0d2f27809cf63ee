"""What a machine knows about its run from its command and the configuration."""

from dataclasses import dataclass


@dataclass(frozen=True)
class MachineSetup:
    """The fixed settings that tell one machine how to join a run and when to start training."""

    workers: int
    name: str
    """the name of the run's first generation, if that begins now"""
    is_assigned: bool
    """Whether each machine was told its workers, as by `decent worker --place`. Such machines start
    at about the same time, so they resume together. In an invited run they come and go."""
    places: range = range(0)
    """the workers among which this machine chooses; empty if it has its own"""
    may_start_over: bool = False
    """whether this machine may start from scratch if no machine has a model"""
    least: int = 1
    """the number of ready workers at which training begins, unless `start_s` passes first"""
    wait_for: int = 0
    """the number of other machines that training from scratch waits for, without a timeout"""
    start_s: float = 60.0
    apart: bool = False
    """whether workers neither exchange nor merge"""
    wanted_places: int = 1
    """how many of the `places` it takes if they are free"""
    expected_guests: int = 0
    """the number of machines that have to find one of the `places`, including this one"""
    numbers: int = 0
    """how many worker numbers the run has, if it can grow beyond its first `workers`"""
