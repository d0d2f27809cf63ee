"""Tune the settings of a rival."""

from collections.abc import Callable, Mapping, Sequence
from functools import cache

Settings = Mapping[str, float]


def climb(
    score: Callable[[Settings], float], start: Settings, choices: Mapping[str, Sequence[float]]
) -> Settings:
    """Move one setting at a time to a neighbouring choice, until no such move raises the score."""

    @cache
    def score_of(*values: float) -> float:
        return score(dict(zip(start, values, strict=True)))

    best = dict(start)
    before = None
    while best != before:
        before = best
        for name in start:
            at = choices[name].index(best[name])
            others = [{**best, name: each} for each in choices[name][max(0, at - 1) : at + 2]]
            best = max([best, *others], key=lambda each: score_of(*each.values()))
    return best
