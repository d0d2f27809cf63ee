"""Sphinx: `make docs`. The pages are plain Markdown and read well without it. Their source is the
whole repository, so that links between its folders hold on the site as well."""

import re
from pathlib import Path
from typing import Any

project = html_title = "decent"
extensions = ["myst_parser", "sphinx.ext.autodoc"]
root_doc = "docs/index"
include_patterns = ["docs/**.md", "experiments/**.md", "launch/*.md", "topologies/*.md", "*.md"]
exclude_patterns = [".*", "docs/_build", "runs", "README.md"]
html_theme = "furo"
html_show_copyright = False
myst_heading_anchors = 3
default_role, highlight_language = "code", "text"
autodoc_default_options = {"members": True, "member-order": "bysource"}
autodoc_typehints_format = "short"

CHAPTERS = {"experiments/README": "*/README"}
"""Pages that have others below them."""
MOVED = {
    "benchmarks": "developer-tools",
    "chaos": "developer-tools",
    "choosing": "methods",
    "coming-from": "scripts",
    "commands": "index",
    "continuous": "methods",
    "dadao": "simulation",
    "design": "architecture",
    "docstrings": "api",
    "glossary": "concepts",
    "language-models": "tasks",
    "means-or-pairs": "methods",
    "objectives": "tasks",
    "rounds": "dynamics",
    "run-folder": "files",
    "serving": "experts",
    "single-merge": "quickstart",
    "testbed": "developer-tools",
    "waits": "troubleshooting",
    "where": "architecture",
}
"""Former pages, which links from elsewhere may lead to, and where their contents are now."""
TREE = "\n```{{toctree}}\n:hidden:\n:{}\n\n{}\n```\n"


def contents(app: Any, page: str, source: list[str]) -> None:
    """The front page's lists are the book's contents, which so are written down once."""
    if page == root_doc:
        for section in source[0].split("\n## ")[1:]:
            pages = re.findall(r"^- \[.+?\]\((.+?)\.md\)", section, re.M)
            source[0] += TREE.format(f"caption: {section.splitlines()[0]}", "\n".join(pages))
    elif page in CHAPTERS:
        source[0] += TREE.format("glob:", CHAPTERS[page])


def plain(app: Any, what: str, name: str, thing: Any, options: Any, lines: list[str]) -> None:
    """Docstrings are plain text: a star is a star, and what is indented stands as it is."""
    text = re.sub(r"\n\n(?= )", "\n\n::\n\n", "\n".join(lines))
    parts = re.split(r"(^ .*|`[^`]*`)", text, flags=re.M)
    parts[::2] = [part.replace("*", r"\*") for part in parts[::2]]
    lines[:] = "".join(parts).split("\n")


def redirect(app: Any, error: Exception | None) -> None:
    """Write a page for each former one that leads to its contents."""
    for former, present in MOVED.items():
        page = f'<meta http-equiv="refresh" content="0; url={present}.html">\n'
        Path(app.outdir, "docs", f"{former}.html").write_text(page)


def setup(app: Any) -> None:
    app.connect("source-read", contents)
    app.connect("autodoc-process-docstring", plain)
    app.connect("build-finished", redirect)
