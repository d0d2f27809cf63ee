"""Recognise common mistakes in TOML, such as a Windows path in double quotes, or another format."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator
from pathlib import Path

from decent.errors import InputWarning

PATH_ADVICE = r"put a Windows path in single quotes, such as 'C:\data\new', or write it with /"
TOKEN = re.compile(
    r"""\#.* | '''(?s:.*?)(?:'''|\Z) | '[^'\n]*+'? | \"\"\"(?s:.*?)(?:\"\"\"|\Z)
    | "(?P<text>(?:[^"\\\n]++|\\.)*+)"?""",
    re.VERBOSE,
)
"""a comment or a string; `text` is the inside of double quotes"""
ESCAPE = re.compile(r"\\(u[0-9a-fA-F]{4}|U00[0-9a-fA-F]{6}|.)")
PATH = re.compile(
    r"""(?:[A-Za-z]:|\.\.?|~|%\w+%)\\[^:]+  # from a drive, or from a folder such as .
    | \\\\[^:\s]+                           # on a server
    | [^:\s]+\.[A-Za-z]\w{0,10}             # of a file with a suffix
    """,
    re.VERBOSE,
)
PATH_KEY = re.compile(r"(?:\b|_)(?:data|path|dir|folder|file|out|model|base|root|name)\s*=\s*$")
YAML_LINE = re.compile(r"^(?:---|[\w.-]+:(?: .*)?)$", re.MULTILINE)
TOML_LINE = re.compile(r"^[ \t]*+[\w.-]++[ \t]*+=", re.MULTILINE)
NAMED = re.compile(r"""^[ \t]*+(method|task|topology|schedule|dynamics|merge) *= *["']""", re.M)


def advice_for(path: Path, text: str) -> str:
    """Return what to do about `text`, which is not valid TOML; "" if no known mistake is in it."""
    looks_like_yaml = YAML_LINE.search(text) and not TOML_LINE.search(text)
    is_json = text.lstrip().startswith("{")
    if is_json or looks_like_yaml or path.suffix.lower() in (".yaml", ".yml"):
        return (
            f"convert this {'JSON' if is_json else 'YAML'} to TOML: write `steps: 500` as "
            "`steps = 500`, text in quotes, and the keys inside `task:` below a line `[task]`"
        )
    for name in NAMED.findall(text):
        if re.search(rf"^[ \t]*+{name}\.\w", text, re.MULTILINE):
            return f"write {name}.name = … in place of {name} = …, because it has options"
    return PATH_ADVICE if any(_broken_paths(text)) else ""


def warn_of_paths(source: object, text: str) -> None:
    """Warn of each path in valid TOML whose backslashes have become tabs, line breaks and so on."""
    for path in _broken_paths(text):
        message = (
            f'{source}: the backslashes in "{path}" are read as escapes, such as \\t for a tab'
        )
        warnings.warn(f"{message}. {PATH_ADVICE[0].upper()}{PATH_ADVICE[1:]}", InputWarning, 2)


def _broken_paths(text: str) -> Iterator[str]:
    """Yield the texts in double quotes that seem to be paths with single backslashes."""
    for token in TOKEN.finditer(text) if "\\" in text else ():
        written = token["text"] or ""
        escapes = {each for each in ESCAPE.findall(written) if len(each) == 1} - {"\\"}
        is_closed = token[0] == f'"{written}"'
        if escapes - {*'btnfr"'} or (escapes and not is_closed):
            yield written
        elif escapes - {'"'}:
            before = text[max(0, token.start() - 40) : token.start()]
            if PATH.fullmatch(written) or PATH_KEY.search(before):
                yield written
