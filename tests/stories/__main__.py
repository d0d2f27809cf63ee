"""Plays the stories of one seed, or of a range of seeds."""

import argparse
import sys
from collections import Counter

import numpy as np

from tests.stories.checks import judge, shorten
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
    accepted = {}
    for story in map(draw, seeds):
        try:
            problems, share = judge(story)
        except KeyboardInterrupt:  # the stories so far are still counted
            break
        played.update(story.kinds())
        wrong.update(story.kinds() if problems else ())
        rules.update({each.partition(":")[0] for each in problems})
        if share is not None:
            accepted[story.seed] = share
        if problems and not arguments.whole:
            story, problems = shorten(story, problems)
        if problems or len(seeds) == 1:
            print(story, *problems[:3], sep="\n  ", flush=True)
    print(f"{wrong['any']} of {played.pop('any')} stories end wrong")
    print("by kind:", ", ".join(f"{k} {wrong[k]} of {played[k]}" for k in sorted(played)))
    print("by rule:", ", ".join(f"{rule} {count}" for rule, count in rules.items()) or "none")
    if accepted:
        least, low, middle = np.quantile([*accepted.values()], [0, 0.1, 0.5])
        loosest = min(accepted, key=accepted.__getitem__)
        print(
            f"least share of the training that would pass: median {middle:.0%}, "
            f"lowest tenth {low:.0%}, minimum {least:.0%} (seed {loosest})"
        )
    return bool(wrong.total())


if __name__ == "__main__":
    sys.exit(main())
