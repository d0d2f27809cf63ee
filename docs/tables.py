"""Write the tables of settings and commands into the pages of this folder: `make tables`.

A table stands between two comments. The first one names the class that has the settings and, unless
they are its own, the table in a configuration:

    <!-- settings: Config runtime -->
    <!-- end of settings -->

The rows come from the declarations in the code. So does the list of commands, after the comment
`<!-- commands -->`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import click

from decent.cli import main
from decent.cli.declarations import Setting, settings

PAGES = [Path(__file__).parent / name for name in ("commands.md", "configuration.md", "experts.md")]
PLACE = re.compile(r"(<!-- settings: (\w+) ?(\w*) -->\n).*?(<!-- end of settings -->)", re.S)


def written(page: str) -> str:
    """Return the text of a page with its present tables."""
    before, comment, _ = page.partition("<!-- commands -->\n")
    if comment:
        return "\n".join([before + comment + "| command | |", "|---|---|", *commands(main), ""])
    return PLACE.sub(lambda place: place[1] + table(place[2], place[3]) + place[4], page)


def commands(group: click.Group, words: str = "decent") -> Iterator[str]:
    """Yield a row for each command that `--help` lists. The benchmarks share one."""
    for name, command in group.commands.items():
        if command.hidden:
            continue
        if isinstance(command, click.Group) and name != "bench":
            yield from commands(command, f"{words} {name}")
        else:
            yield f"| `{words} {name}` | {command.get_short_help_str(limit=200)} |"


def table(root: str, name: str) -> str:
    """Return the settings in one table of a configuration, as Markdown."""
    every = settings(root)
    prefix = f"{name}." if name else ""
    lines = ["| key | default | |", "|---|---|---|"]
    for key, setting in every.items():
        own = key.removeprefix(prefix)
        is_listed = key.startswith(prefix) and "." not in own
        if name == "router" and every.get(f"expert.{own}") == setting:
            is_listed = False  # the page says that all others are as in [expert]
        if is_listed:
            lines.append(f"| `{own}` | {default(setting)} | {setting.description} |")
    return "\n".join(lines) + "\n"


def default(setting: Setting) -> str:
    """Return the default of a setting as it is written in TOML."""
    if setting.default is None:
        return "none"
    return f"`{json.dumps(setting.default)}`"


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(written(path.read_text()))
