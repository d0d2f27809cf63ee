"""Reads and writes TOML, in files and as KEY=VALUE on the command line."""

import re
import tomllib
import warnings
from datetime import date, time
from pathlib import Path
from typing import Any

import msgspec
import tomli_w

from decent import compat
from decent.errors import ConfigError, InputWarning
from decent.files import limits, text_files
from decent.inputs.validation import convert

MAX_BYTES = 16 * limits.MIB
KEY_PART = r"""[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+'"""
DEEP_KEY = re.compile(rf"(?:\.[ \t]*+(?:{KEY_PART})[ \t]*+){{{limits.MAX_DEPTH}}}")
ESCAPED_PATH = re.compile(
    r'"(?:[A-Za-z]:|\.\.?)\\[btnfr][^":\n]*+"|"[\w-]++\\[btnfr][^"\s:.]*+\.\w++"'
)
r"""a Windows path that is valid TOML with another meaning, such as "C:\temp" or "a\train.csv" """
NAME_WITH_OPTIONS = re.compile(r"""(?ms)^(\w++) *+= *+["'].*?^\1\.\w""")
"""such as `task = "ridge"` above `task.alpha = 1`"""
HOW_TO_WRITE = (
    "correct the TOML file: write `key = value`, with text in straight quotes, and a Windows path "
    "in single quotes"
)


def load[Table: msgspec.Struct](path: Path, kind: type[Table], stored: str = "") -> Table:
    """Return the content of a TOML file as the struct `kind`.

    If `stored` names a module of `decent.compat`, the file may have an older format. Raises
    ConfigError, which names the file and the field.
    """
    data = read(path)
    if stored:
        data = compat.upgrade_data(stored, data, path)
    try:
        return convert(data, kind)
    except ConfigError as error:
        raise ConfigError(
            f"{path}: {error.message}",
            error.expected,
            error.remedy,
            key=error.key,
            value=error.value,
        ) from None


def read(path: Path) -> dict[str, Any]:
    """Parse a TOML file. Raises ConfigError if it cannot be read or is not TOML."""
    if path.is_dir():
        inside = next(iter(sorted(path.glob("*.toml"))), None)
        example = f", such as {inside}" if inside else ""
        raise ConfigError(f"{path} is a folder", remedy=f"give a TOML file{example}")
    with ConfigError.about(path, remedy="check the path of the TOML file"), limits.naming(path):
        text = text_files.read(path, MAX_BYTES)
    try:
        with limits.naming(path):
            tables = loads(text)
    except tomllib.TOMLDecodeError as error:
        named = NAME_WITH_OPTIONS.search(text[:8192])  # its time grows with the square
        remedy = f"write {named[1]}.name = …, because it has options" if named else HOW_TO_WRITE
        raise ConfigError(f"{path}: {error}", remedy=remedy) from None
    _warn_of_paths(path, text)
    return tables


def _warn_of_paths(source: object, text: str) -> None:
    for path in ESCAPED_PATH.findall(re.sub(r"(?m)^[ \t]*+#.*", "", text)):
        message = f"{source}: the backslashes in {path} are read as escapes, such as \\t for a tab"
        warnings.warn(f"{message}. Put a Windows path in single quotes", InputWarning, 2)


def loads(text: str) -> dict[str, Any]:
    """Parse TOML. Raises ValueError if it is invalid, which is OverLimit beyond the limits."""
    # The time and memory that tomllib needs for a dotted key grow with the square of its parts.
    if DEEP_KEY.search(text):
        raise limits.too_deep()
    tables: dict[str, Any] = limits.parse(tomllib.loads, text, tomllib.TOMLDecodeError)
    return tables


def apply_setting(data: dict[str, Any], setting: str) -> None:
    """Set one `KEY=VALUE` in nested tables: a dotted key, and a TOML value or a bare word."""
    key, equals, text = setting.partition("=")
    key = key.strip()
    if not equals or not key:
        missing = "value" if key else "key"
        remedy = "write KEY=VALUE, such as steps=500 or task.alpha=0.3"
        raise ConfigError(f"--set {setting} has no {missing}", remedy=remedy, key=key)
    *path, last = key.split(".")
    with limits.naming(f"--set {key if len(key) <= 60 else key[:60] + '…'}"):
        if len(path) >= limits.MAX_DEPTH:
            raise limits.too_deep()
        value = _parse_value(text)
        limits.check_value(value, depth=len(path) + 1)
    _warn_of_paths("--set", text)
    table = data
    for part in path:
        inner = table.setdefault(part, {})
        if not isinstance(inner, dict):
            inner = {"name": inner} if isinstance(inner, str) else {}  # a name stands for its table
            table[part] = inner
        table = inner
    table[last] = value


def _parse_value(text: str) -> Any:
    """Return the TOML value in `text`, or `text` itself if it is a bare word."""
    try:
        value = loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        return text
    if isinstance(value, date | time):  # a name such as 2024-05-01; no setting is a date
        return text
    return value


# writing


def dumps(data: dict[str, Any]) -> str:
    """Return `data` as TOML. Options are written next to the name of their table, and values of
    None are left out."""
    tables = {key: _with_options_inlined(value) for key, value in data.items()}
    return tomli_w.dumps(_without_none(tables))


def dumps_value(value: Any) -> str:
    """Return a value as it is written after `KEY=`."""
    if isinstance(value, dict):
        pairs = [(key, each) for key, each in value.items() if each is not None]
        return "{" + ", ".join(f"{dumps_value(k)} = {dumps_value(v)}" for k, v in pairs) + "}"
    if isinstance(value, list | tuple):  # the library may write tables in a list as sections
        return "[" + ", ".join(map(dumps_value, value)) + "]"
    return tomli_w.dumps({"value": _without_none(value)}).removeprefix("value = ").rstrip("\n")


def _with_options_inlined(table: Any) -> Any:
    if not isinstance(table, dict) or "name" not in table:
        return table
    return table | (table.get("options") or {}) | {"options": None}


def _without_none(value: Any) -> Any:
    """Return `value` without the keys whose value is None, at any depth."""
    if isinstance(value, dict):
        return {key: _without_none(each) for key, each in value.items() if each is not None}
    if isinstance(value, list | tuple):
        return [_without_none(each) for each in value]
    if isinstance(value, float):
        return float(value)  # a number of numpy is written with its type otherwise
    return value
