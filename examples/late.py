"""A gossip schedule to copy and change. docs/schedules.md lists what `view` offers.

decent launch -n 4 --averaging gossip --set schedule=examples/late.py:late

Exponential gaps, with peers drawn by their rates, make each edge a Poisson process.
"""


def late(view):
    """Exchange only in the second half of the run, at twice the rate."""
    time = 0.0
    while True:
        time += view.rng.exponential(0.5 / sum(view.rates.values()))
        yield time, None  # wait, so that view.progress is up to date
        if view.progress >= 0.5:
            yield time, view.draw_peer()
