"""Write the generated tables into the README and this folder's pages: `make tables`.

A table stands between two comments. The first has a name in `TABLES`, and its arguments:

    <!-- settings: Config runtime -->
    <!-- end of settings -->
"""

import json
import re
from collections import defaultdict
from pathlib import Path

import reference

from decent.cli.declarations import DeclaredSetting, all_settings

PLACE = re.compile(r"(<!-- (\w+):? ?([\w ]*) -->\n).*?(<!-- end of \2 -->)", re.S)
ROOT = Path(__file__).parents[1]
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
RESULTS = ROOT / "experiments/methods/results"
COLUMNS = "all", "gossip", "Streaming DiLoCo", "blocking local SGD", "all-reduce"


def written(page: str) -> str:
    """Return the text of a page with its present tables."""
    return PLACE.sub(lambda place: place[1] + TABLES[place[2]](*place[3].split()) + place[4], page)


def table_of_methods() -> str:
    """Return the speed-ups and losses in the cells that have all contenders, as Markdown."""
    lines = [f"| | {' | '.join(COLUMNS)} |", "|---|" + "--:|" * len(COLUMNS)]
    for name, rows in json.loads((RESULTS / "figures.json").read_text())["figures"][
        "cells"
    ].items():
        if rows.keys() >= {*COLUMNS}:
            entries = ["{speedup:.1f} ({loss:.2f})".format(**rows[each]) for each in COLUMNS]
            lines.append(f"| {name} | {' | '.join(entries)} |")
    return "\n".join(lines) + "\n"


def table_of_rivals() -> str:
    """Return the speed-up and the loss of each program, on each uplink."""
    rows = json.loads((ROOT / "experiments/rivals/results/table.json").read_text())["rows"]
    uplinks = dict.fromkeys(f"{row['Mbit/s']:g} Mbit/s" for row in rows)
    entries = defaultdict[str, list[str]](list)
    for row in rows:
        entry = f"{row['speed-up']} ({row['loss']})" if "speed-up" in row else row["loss"]
        entries[row["contender"]].append(entry)
    return reference.markdown(("", *uplinks), ([name, *each] for name, each in entries.items()))


def table(root: str, name: str = "") -> str:
    """Return the settings in one table of a configuration, as Markdown."""
    every = all_settings(root)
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


def default(setting: DeclaredSetting) -> str:
    """Return the default of a setting as it is written in TOML."""
    if setting.default is None:
        return "none"
    return f"`{json.dumps(setting.default)}`"


TABLES = {
    "settings": table,
    "methods": table_of_methods,
    "rivals": table_of_rivals,
    "defaults": reference.table_of_defaults,
    "keys": reference.table_of_keys,
    "metrics": reference.table_of_metrics,
}

if __name__ == "__main__":
    for path in PAGES:
        path.write_text(written(path.read_text()))
