"""Show a run to users: its live view, its summary, and tables of the results.

This package does not know how a run is carried out. It takes the dictionaries that the launcher and
the simulation return, and makes dictionaries or rich renderables of them.
"""

from decent.observe.adapter import code_to_load
from decent.observe.formatting import format_count
from decent.observe.live import LiveView, describe_statuses, progress_line, show_busy
from decent.observe.method import describe_method, planned_method
from decent.observe.metrics import fetch_statuses, serve_metrics
from decent.observe.result_tables import render_results, render_tasks
from decent.observe.summary import (
    describe_faults,
    find_faults,
    find_warnings,
    has_failed,
    summarise,
)
from decent.observe.terminal.output import WorkerOutput

__all__ = [
    "LiveView",
    "WorkerOutput",
    "code_to_load",
    "describe_faults",
    "describe_method",
    "describe_statuses",
    "fetch_statuses",
    "find_faults",
    "find_warnings",
    "format_count",
    "has_failed",
    "planned_method",
    "progress_line",
    "render_results",
    "render_tasks",
    "serve_metrics",
    "show_busy",
    "summarise",
]
