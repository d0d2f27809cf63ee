"""The documentation is correct where a program can check it: code, commands, keys, links."""

import ast
import pkgutil
import re
import runpy
import shlex
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import click
import msgspec
import pytest
import tables

from decent.cli import main
from decent.cli.declarations import all_settings
from decent.config import Config, from_dict, load
from decent.experts.model import settings as experts
from decent.experts.model.settings import Settings
from decent.learning.task import option_names
from decent.observe import summarise
from decent.sweep.file import SweepFile
from decent.topology import family

ROOT = Path(__file__).resolve().parents[1]
FOLDERS = ("docs", "launch", "topologies", "experiments", "experiments/*")
PAGES = sorted(
    path
    for pattern in ("*.md", *(f"{folder}/*.md" for folder in FOLDERS))
    for path in ROOT.glob(pattern)
)


class Block(NamedTuple):
    """A fenced block of a page."""

    page: Path
    line: int
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}"


def blocks(page: Path) -> list[Block]:
    text = page.read_text()
    return [
        Block(page, text[: found.start()].count("\n") + 2, found[1], found[2])
        for found in re.finditer(r"^```(\S*)\n(.*?)^```$", text, re.M | re.S)
    ]


BLOCKS = [block for page in PAGES for block in blocks(page)]


def written_in(language: str) -> list[Block]:
    return [block for block in BLOCKS if block.language == language]


def prose(page: Path) -> str:
    """The page without its fenced blocks."""
    return re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.M | re.S)


def test_there_is_something_to_check() -> None:
    assert len(PAGES) > 12
    assert len(written_in("python")) > 8
    assert len(written_in("console")) > 10


@pytest.mark.parametrize("block", written_in("python"), ids=str)
def test_python_compiles(block: Block) -> None:
    compile(block.text, str(block), "exec")


@pytest.mark.parametrize("block", written_in("python"), ids=str)
def test_what_python_imports_of_decent_is_there(block: Block) -> None:
    for node in ast.walk(ast.parse(block.text)):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("decent"):
            names = [name.name for name in node.names]
            module = __import__(node.module or "", fromlist=names)
            assert [name for name in names if not hasattr(module, name)] == []


def _dotted_names() -> list[str]:
    """Return the names like `decent.x.y` in all pages, without the keys of safetensors metadata."""
    text = "\n".join(page.read_text() for page in PAGES if page.name != "CHANGELOG.md")
    metadata = {f"decent.{key}" for key in ("aliases", "among", "format")}
    return sorted({*re.findall(r"(?<![\w./-])decent(?:\.\w+)+(?::\w+)?", text)} - metadata)


@pytest.mark.parametrize("name", _dotted_names())
def test_the_python_names_that_pages_show_exist(name: str) -> None:
    assert pkgutil.resolve_name(name) is not None


@pytest.mark.parametrize("block", written_in("toml"), ids=str)
def test_toml_is_toml(block: Block) -> None:
    tables = tomllib.loads(block.text)
    if "data" in tables:
        msgspec.convert(tables, Settings)
    elif "methods" in tables:
        msgspec.convert(tables, SweepFile)
    elif block.page.parent.name == "docs":
        from_dict(tables)


def _commands() -> list[tuple[str, str]]:
    return [
        (str(block), line.removeprefix("$ "))
        for block in written_in("console")
        for line in block.text.splitlines()
    ]


@pytest.mark.parametrize(
    ("place", "command"),
    [each for each in _commands() if each[1].startswith("decent ")],
)
def test_commands_parse(place: str, command: str) -> None:
    _parse(main, shlex.split(command, comments=True)[1:], None)


def test_commands_in_sentences_exist() -> None:
    pages = [page for page in PAGES if page.parent.name == "docs"]
    named = {each for page in pages for each in re.findall(r"`decent ([a-z][^`]*)`", prose(page))}
    assert len(named) > 30
    incomplete = click.BadParameter, click.BadOptionUsage, click.exceptions.Exit
    for command in sorted(named):
        with suppress(*incomplete):  # a sentence may leave out arguments, or have placeholders
            _parse(main, [*shlex.split(command), "--help"], None)


def _parse(command: click.Command, arguments: list[str], parent: click.Context | None) -> None:
    """What click does before it calls the command: raises UsageError for what it does not take."""
    context = command.make_context(command.name, list(arguments), parent=parent)
    if isinstance(command, click.Group):
        rest = [*getattr(context, "_protected_args", ()), *context.args]
        _, inner, left = command.resolve_command(context, rest)
        assert inner is not None
        _parse(inner, left, context)


@pytest.mark.parametrize(
    ("place", "command"),
    [each for each in _commands() if each[1].startswith("make ")],
)
def test_make_targets_exist(place: str, command: str) -> None:
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.M)
    words = shlex.split(command.replace("&&", " "), comments=True)
    assert {word for word in words if word != "make"} <= set(targets)


SETTINGS = re.findall(r"(?:--set [\w.-]+=[^\s`)]+ ?)+", "\n".join(p.read_text() for p in PAGES))
"""options --set that follow each other"""


@pytest.mark.parametrize("words", sorted({*map(str.strip, SETTINGS)} - {"--set KEY=VALUE"}))
def test_settings_are_accepted(words: str) -> None:
    given = words.split()[1::2]
    if given[0].startswith(("data.", "expert.", "partition.")):
        experts.load(None, given)
    else:
        task = "fashion-mnist" if "path" in words else "digits"
        if given[0].startswith(("model=", "data=")):
            task = "finetune"
        load(task, given, task_options=option_names, chosen_by_user=False)


@pytest.mark.parametrize("page", tables.PAGES, ids=lambda page: page.stem)
def test_the_tables_are_written_from_the_code(page: Path) -> None:
    assert page.read_text() == tables.written(page.read_text()), "run `make tables`"


@pytest.mark.parametrize(
    ("page", "root"), [("configuration.md", "Config"), ("experts.md", "Settings")]
)
def test_every_setting_is_in_a_table(page: str, root: str) -> None:
    listed = re.findall(rf"<!-- settings: {root} ?(\w*) -->", (ROOT / "docs" / page).read_text())
    assert sorted(listed) == sorted({key.rpartition(".")[0] for key in all_settings(root)})


@pytest.mark.parametrize("path", sorted((ROOT / "launch").glob("*.toml")), ids=lambda p: p.stem)
def test_what_comes_with_decent_can_be_used(path: Path) -> None:
    config = load(path)
    config.check()
    assert f"[{path.name}]" in (ROOT / "launch" / "README.md").read_text()


def test_the_schedule_on_its_page_is_that_of_the_example() -> None:
    shown, *_ = blocks(ROOT / "docs" / "schedules.md")
    assert shown.text in (ROOT / "examples" / "late.py").read_text()


def test_the_messages_that_troubleshooting_quotes_exist() -> None:
    """A quotation has three words or more, and "…" in the place of a value."""
    spans = re.findall(r"`([^`]+)`", prose(ROOT / "docs" / "troubleshooting.md"))
    quoted = [each for each in spans if each.count(" ") > 1 and not each.startswith("decent ")]
    assert len(quoted) > 8
    code = "\n".join(file.read_text() for file in (ROOT / "decent").rglob("*.py"))
    code = re.sub(r'"\n\s*f?"', "", code)  # join strings that continue on the next line
    patterns = {each: ".+".join(map(re.escape, each.split("…"))) for each in quoted}
    assert [each for each, pattern in patterns.items() if not re.search(pattern, code)] == []


def test_the_summary_is_documented() -> None:
    page = (ROOT / "docs" / "files.md").read_text()
    outcome = {"results": [{"id": 0, "stats": {"started": 1}}], "virtual_s": 1.0}
    summary = summarise(Config(workers=1), family("ring", 1), outcome)
    worker = summary["workers"][0]
    names = {*summary, *summary["topology"], *worker, *worker["exchanges"]}
    assert {name for name in names if f"`{name}`" not in page} == set()


def test_the_trace_is_documented() -> None:
    """Every event that anything in decent traces has a row, and no row is made up."""
    page = (ROOT / "docs" / "files.md").read_text()
    section = page.split("\n## trace.jsonl\n")[1].split("\n## ")[0]
    events = {
        node.args[0].value
        for file in (ROOT / "decent").rglob("*.py")
        if ".trace(" in file.read_text()
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr == "trace"
        and node.args
        and isinstance(node.args[0], ast.Constant)
    }
    assert set(re.findall(r"^\| `([\w ]+)` \|", section, re.M)) == events


def _links() -> list[tuple[Path, str]]:
    found = [
        (page, target)
        for page in PAGES
        for target in re.findall(r'(?:\]\(|<img src=")([^)"\s]+)[)"]', prose(page))
        if not re.match(r"https?://", target)
    ]
    return sorted(set(found))


def test_links_lead_somewhere() -> None:
    assert [(str(page), target) for page, target in _links() if not _exists(page, target)] == []


def _exists(page: Path, target: str) -> bool:
    name, _, anchor = target.partition("#")
    path = (page.parent / name).resolve() if name else page
    if not (anchor and path.exists()):
        return path.exists()
    return anchor in {_slug(title) for title in re.findall(r"^#+ (.*)$", prose(path), re.M)}


def _slug(title: str) -> str:
    """As GitHub makes it."""
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


def test_every_page_is_in_the_table_of_contents() -> None:
    index = (ROOT / "docs" / "index.md").read_text()
    listed = set(re.findall(r"^- \[.+?\]\((\S+?)\)", index, re.M))
    assert {page.name for page in (ROOT / "docs").glob("*.md")} - listed == {"index.md"}


def test_links_to_former_pages_lead_to_present_ones() -> None:
    moved = runpy.run_path(str(ROOT / "docs" / "conf.py"))["MOVED"]
    present = {page.stem for page in (ROOT / "docs").glob("*.md")}
    assert not present & moved.keys()
    assert present >= {*moved.values()}


def test_the_files_that_pages_name_exist() -> None:
    text = "\n".join(prose(page) for page in PAGES)
    named = set(re.findall(r"`((?:decent|tests|examples)/[\w/]+(?:\.py)?)`", text))
    assert len(named) > 15
    assert {name for name in named if not (ROOT / name).exists() and "COMMIT" not in name} == set()
