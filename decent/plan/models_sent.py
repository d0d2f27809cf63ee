"""Render how many models a schedule sends, for the terminal."""

from collections.abc import Sequence

from rich.console import Group, RenderableType

from decent.observe.formatting import make_table
from decent.topology import Topology

WIDTH = 40
"""characters of the longest bar"""


def render_models_sent(sent: Sequence[float], steps: int, topology: Topology) -> RenderableType:
    """Render a bar chart of the models that a worker has `sent` in each range of steps."""
    table = make_table("steps", "models sent", "")
    table.columns[2].justify = "left"
    most = max(max(sent), 1e-12)
    for k, models in enumerate(sent):
        first = steps * k // len(sent)
        last = steps * (k + 1) // len(sent)
        table.add_row(f"{first}–{last}", f"{models:.3g}", "█" * round(WIDTH * models / most))
    planned = steps * topology.models_per_worker()
    total = (
        f"A worker sends {sum(sent):.3g} models in all. The topology's rates are for {planned:.3g}."
    )
    return Group(table, "", total)
