"""`decent tasks`: list the built-in tasks."""

from dataclasses import asdict

import click

from decent.cli import options
from decent.model.importing import import_torch


@click.command(short_help="List the built-in tasks.")
@options.as_json
def tasks(as_json: bool) -> None:
    """List the built-in tasks, their options with defaults, and whether their data is available."""
    import_torch()
    from decent.learning.task import built_in_tasks
    from decent.observe.result_tables import render_tasks

    entries = built_in_tasks()
    result = [asdict(entry) for entry in entries] if as_json else render_tasks(entries)
    options.print_result(result, as_json)
