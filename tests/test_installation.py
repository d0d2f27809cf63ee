"""No template, page or message leads to a package or an image that a stranger could publish.

decent is in no registry. So it is installed only from a path or a repository, and every other
package that the project tells users to install is one that it knows.
"""

import ast
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from decent.extras import EXTRAS, install_command

ROOT = Path(__file__).resolve().parents[1]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
FOLDERS = ["decent", "docs", "examples", "experiments", "launch", "topologies", ".ci"]
SUFFIXES = {"", ".md", ".py", ".service", ".sh", ".toml", ".txt", ".yaml", ".yml"}
FILES = sorted(
    path
    for path in [*ROOT.iterdir(), *(each for name in FOLDERS for each in (ROOT / name).rglob("*"))]
    if path.is_file() and path.suffix in SUFFIXES and "_build" not in path.parts
)

INSTALLER = re.compile(
    r"\b(?:pip3?|pipx|conda|mamba|micromamba|poetry|uv|uv tool) (?:install|add|run)\b|\buvx\b",
    re.IGNORECASE,
)
OPTIONS_WITH_VALUE = {"-c", "-r", "--group", "--index-url"}
OTHER_PACKAGES = {
    "ipython",
    "pillow-heif",
    "pip",
    "zstandard",
}
"""packages that pages and messages name, although decent does not depend on them"""


def package_of(requirement: str) -> str:
    """Return the name at the start of a requirement such as "ray[default]>=2.40"."""
    return re.split(r"[^\w.-]", requirement)[0].lower()


def known_packages() -> set[str]:
    """Return the packages that users may be told to install."""
    project = PYPROJECT["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    return {package_of(each) for group in groups for each in group} | OTHER_PACKAGES


def requested_packages(text: str) -> Iterator[str]:
    """Yield the packages that the commands in `text` would get from a registry by their names."""
    for command in INSTALLER.finditer(text):
        rest = re.split(r"[`#\n;&|]", text[command.end() :])[0]
        rest = re.sub(r"\S+ @ git\+\S+|\{.*?\}", "", rest)  # a repository; computed names
        words = [word.strip("'\"(),") for word in rest.split()]
        for before, word in zip(["", *words], words, strict=False):
            is_name = word[:1].isalpha() and not word.startswith("git+")
            if is_name and before not in OPTIONS_WITH_VALUE:
                yield package_of(word)


def problems(text: str) -> list[str]:
    """Return what in `text` could lead to a stranger's package or image."""
    found = sorted({*requested_packages(text)} - known_packages())
    found += re.findall(r"\bdecent\[[\w,{} -]+\](?! @ git\+)", text)
    found += re.findall(r"pypi\.org/\w+/decent\b", text)
    images = re.findall(r"^\s*image(?:_id)?: +(\S+) *(?:#.*)?$", text, re.MULTILINE)
    images += re.findall(r"\bdocker (?:pull|run) +(\S+)|^FROM +(\S+)", text, re.MULTILINE)
    # Registries refuse names in capital letters, so this placeholder cannot be anybody's image.
    return found + [name for name in map("".join, images) if name != "YOUR-IMAGE"]


def text_of(file: Path) -> str:
    """Return what users may read of a file: of Python code, the strings."""
    text = file.read_text()
    if file.suffix != ".py":
        return text
    constants = (node.value for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Constant))
    return "\n".join(each for each in constants if isinstance(each, str))


def test_nothing_leads_to_a_stranger_s_package_or_image() -> None:
    assert ROOT / "launch/clusters/skypilot.yaml" in FILES
    found = {str(file.relative_to(ROOT)): problems(text_of(file)) for file in FILES}
    assert {name: each for name, each in found.items() if each} == {}


@pytest.mark.parametrize(
    "text",
    [
        "setup: pip install decent",
        "python -m pip install -U torch 'decent>=0.3'",
        "Pip install decent",
        "uv add decent",
        "uvx decent launch",
        "needs `decent[rates]`",
        "pip install lightening",
        "  image: decent/decent:latest",
        "docker pull decent",
    ],
)
def test_the_search_finds(text: str) -> None:
    assert problems(text)


@pytest.mark.parametrize(
    "text",
    [
        "pip install -c constraints.txt -e '.[finetune]'",
        "pip install 'decent[finetune] @ git+URL_OF_THIS_REPOSITORY'",
        "setup: pip install ~/decent-source",
        "With `pip install ray`, decent starts actors",
    ],
)
def test_the_search_accepts(text: str) -> None:
    assert problems(text) == []


def test_hints_name_the_libraries_of_each_extra() -> None:
    extras = PYPROJECT["project"]["optional-dependencies"]
    assert extras.keys() == EXTRAS.keys()
    for extra, requirements in extras.items():
        assert [*requested_packages(install_command(extra))] == [*map(package_of, requirements)]
