"""Plays the stories of one seed, or of a range of seeds."""

from __future__ import annotations

import argparse
import sys
from collections import Counter

from tests.stories.checks import check, shorten
from tests.stories.story import draw


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("stop", type=int, nargs="?")
    parser.add_argument("--whole", action="store_true", help="do not shorten stories that fail")
    arguments = parser.parse_args()
    seeds = range(arguments.first, arguments.stop or arguments.first + 1)
    played = Counter[str]()
    wrong = Counter[str]()
    rules = Counter[str]()
    for story in map(draw, seeds):
        problems = check(story)
        played[story.method] += 1
        wrong[story.method] += bool(problems)
        rules.update({each.partition(":")[0] for each in problems})
        if problems and not arguments.whole:
            story, problems = shorten(story, problems)
        if problems or len(seeds) == 1:
            print(story, *problems[:3], sep="\n  ", flush=True)
    print(f"{wrong.total()} of {played.total()} stories end wrong")
    print("by method:", ", ".join(f"{k} {wrong[k]} of {count}" for k, count in played.items()))
    print("by rule:", ", ".join(f"{rule} {count}" for rule, count in rules.items()) or "none")
    return bool(wrong.total())


if __name__ == "__main__":
    sys.exit(main())
