"""Compare runs on two machines with those of one, and account for their seconds."""

from heapq import nlargest
from statistics import fmean, median
from typing import Any, NamedTuple

from jobs.runs import EPOCHS, Result

from decent.observe.sooner import speedup_with_start

Figures = dict[str, Any]
NAMES = {
    "default": "decent",
    "gossip": "decent, gossip",
    "fp16": "DDP, fp16",
    "powersgd": "PowerSGD",
    "diloco": "DiLoCo, rarely",
    "diloco-often": "DiLoCo, often",
}
BACKWARD_SHARE = 2 / 3
"""of a step, during which DDP can send"""


class Account(NamedTuple):
    """The seconds of a command. `start` includes the first step, and `end` follows the script."""

    start: float
    steps: float
    evaluating_and_saving: float
    end: float

    @classmethod
    def of(cls, result: Result) -> Account:
        start_s, *steps_s, last_pause_s, end_s = result["laps_s"]
        pauses_s = sum(each - median(steps_s) for each in nlargest(EPOCHS - 1, steps_s))
        return cls(start_s, sum(steps_s) - pauses_s, pauses_s + last_pause_s, end_s)

    @property
    def after_first_step(self) -> float:
        return self.steps + self.evaluating_and_saving


def describe_alone(results: list[Result]) -> Figures:
    """Return the mean account of one machine, and each seed's figures."""
    account = Account(*map(fmean, zip(*map(Account.of, results), strict=True)))
    return {
        "account": account._asdict(),
        "seconds": [sum(each["laps_s"]) for each in results],
        "loss": [each["loss"] for each in results],
        "accuracy": [each["accuracy"] for each in results],
    }


def score(result: Result, alone: Figures) -> Figures:
    """Return the figures of a run. Gains count from the first step, and then with the start."""
    account = Account.of(result)
    reference = Account(**alone["account"])
    return {
        "time": sum(account) / sum(reference),
        "loss": result["loss"],
        "accuracy": result["accuracy"],
        "account": account._asdict(),
        "gains": [
            reference.after_first_step / account.after_first_step,
            sum(reference) / sum(account),
        ],
        "reported gains": _reported_gains(result),
    }


def _reported_gains(result: Result) -> list[float | None] | None:
    sooner = result.get("sooner")
    if not sooner:
        return None
    return [sooner["alone_s"] / sooner["took_s"], speedup_with_start(sooner, result["wall_s"])]


def score_on_slower_link(
    rival: str, result: Result, alone: Figures, fast_mbps: int, mbps: int
) -> Figures:
    """Calculate a rival's time from its run on a faster link. Its model would be the same."""
    account = Account.of(result)
    hidden_s = BACKWARD_SHARE * account.steps if rival == "fp16" else 0.0
    fast_s, slow_s = (8e-6 * result["sent_bytes"] / each for each in (fast_mbps, mbps))
    seconds = sum(account) + max(0.0, slow_s - max(fast_s, hidden_s))
    return {
        "time": seconds / fmean(alone["seconds"]),
        "loss": result["loss"],
        "accuracy": result["accuracy"],
        "is calculated": True,
    }


def make_table(jobs: dict[str, Figures]) -> list[Figures]:
    """Return a row for each job and link."""
    rows = []
    for name, job in jobs.items():
        alone = job["alone"]
        losses = f"{min(alone['loss']):.3f} to {max(alone['loss']):.3f}"
        seconds = f"{min(alone['seconds']):.0f} to {max(alone['seconds']):.0f} s"
        for mbps, scores in job["links"].items():
            row = {"job": name, "Mbit/s": int(mbps), "alone": f"{seconds} ({losses})"}
            for key, heading in NAMES.items():
                row[heading] = _format_score(scores[key]) if key in scores else None
            rows.append(row)
    return rows


def _format_score(figures: Figures) -> str:
    mark = "†" if figures.get("is calculated") else ""
    return f"**{figures['time']:.2f}**{mark} ({figures['loss']:.3f})"
