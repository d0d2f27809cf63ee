"""How many points a curve gets with `records = "auto"`, where measuring takes real time."""

AUTO_RECORDS = 10
"""the most points after the start"""
FREE_S = 2.0
"""Measuring may always take this long."""
SHARE = 0.05
"""In a long run, it may take this share of the training's time."""


def affordable_points(point_s: float, training_s: float) -> int:
    """Return how many points can be measured, if each takes `point_s` seconds."""
    return int(max(FREE_S, SHARE * training_s) / max(point_s, 1e-9))
