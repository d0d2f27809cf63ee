"""The contenders, and the settings that the search tries for each."""

from dataclasses import dataclass, field

from experiments.rivals.records import Settings

HOSTS, STEPS, STEP_S = 4, 162, 0.8
UPLINKS_MBPS = 9.0, 0.9
SEARCH_SEED, REPORTED_SEED = 3, 1
RATES_ALONE = {
    20: (1.2e-3, 2.4e-3),
    40: (1.2e-3, 2.4e-3),
    81: (1.2e-3, 1.7e-3, 2.4e-3),
    121: (1.7e-3, 2.4e-3),
    STEPS: (1.2e-3, 1.7e-3, 2.4e-3, 3.4e-3),
}
"""the steps of one machine's trainings, and the rates that the search tries for each"""


@dataclass(frozen=True)
class Contender:
    title: str
    script: str = "job.py"
    is_decent: bool = False
    candidates: list[Settings] = field(default_factory=list)
    """the settings that the search tries"""


def torchft(
    fragments: int, every: int, delay: int, alpha: float, outer: float, momentum: float, rate: float
) -> Settings:
    return locals()


def local_updates(bits: int, every: int, delay: int, rate: float) -> Settings:
    return locals()


def powersgd(rank: int, every: int, rate: float) -> Settings:
    return locals()


CONTENDERS = {
    "alone": Contender("one machine"),
    "all": Contender("decent's default", is_decent=True),
    "gossip": Contender("decent's gossip", is_decent=True),
    "torchft": Contender(
        "torchft's Streaming DiLoCo",
        "with_torchft.py",
        candidates=[
            torchft(3, 6, 4, 0.5, 1.0, 0.5, 1.7e-3),
            torchft(3, 18, 16, 0.0, 1.0, 0.5, 1.7e-3),
            torchft(1, 162, 0, 0.0, 1.0, 0.0, 2.4e-3),
            torchft(1, 162, 40, 0.0, 1.0, 0.0, 1.7e-3),
        ],
    ),
    "hivemind": Contender(
        "hivemind",
        "with_hivemind.py",
        candidates=[
            local_updates(8, 18, 13, 1.7e-3),
            local_updates(16, 27, 25, 2.4e-3),
            local_updates(8, 162, 40, 1.2e-3),
        ],
    ),
    "ddp": Contender(
        "DDP with PowerSGD",
        "with_ddp.py",
        candidates=[
            powersgd(4, 1, 1.7e-3),
            powersgd(2, 1, 2.4e-3),
            powersgd(1, 1, 1.2e-3),
            powersgd(2, 3, 2.4e-3),
        ],
    ),
}
