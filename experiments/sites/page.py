"""Write the tables of the README from the stored results."""

import re

from sites import grid, labs, pretrained
from sites.records import HERE, stored
from stored_tables import as_table

PARTS = {"grid": grid, "labs": labs, "pretrained": pretrained}
README = HERE / "README.md"


def with_tables(page: str) -> str:
    """Return the page with each part's tables between the comments that have its name."""
    for name, part in PARTS.items():
        results = stored(name, part.CONTENDERS)
        tables = part.tables({contender: each["rows"] for contender, each in results.items()})
        commits: dict[str, list[str]] = {}
        for contender, each in results.items():
            commits.setdefault(each["commit"], []).append(contender)
        origins = "; ".join(f"{commit} ({', '.join(own)})" for commit, own in commits.items())
        text = "\n\n".join(["", *map(as_table, tables), f"Measured at commits {origins}.", ""])
        page = re.sub(rf"(?s)(?<=<!-- {name} -->).*?(?=<!-- /)", text, page, count=1)
    return page
