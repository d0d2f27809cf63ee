"""Reads nested tables as typed structs, and explains wrong keys and values.

A table that names something has its options next to the name: `[task]` `name = "ridge"`
`alpha = 0.3`. A bare name stands for a table without options. In the struct, the options are in
`options`.
"""

import json
import re
import reprlib
from functools import cache
from typing import Any, NamedTuple, get_args

import msgspec

from decent.errors import ConfigError, InputError, closest_match, did_you_mean

UNITS = {"s": ", in seconds", "kib": ", in KiB", "mbps": ", in Mbit/s"}
"""by the last word of a key"""
_fields_of = cache(msgspec.structs.fields)  # which evaluates all annotations in each call


def convert[Table: msgspec.Struct](
    data: Any, kind: type[Table], error: type[InputError] = ConfigError
) -> Table:
    """Validate nested dicts, and convert them to the struct `kind`. Raises `error` if invalid."""
    data = _nest_extra_keys_in_options(data, kind, "", None, error)
    try:
        return msgspec.convert(data, kind)
    except msgspec.ValidationError as cause:
        raise _explain_validation_error(str(cause), data, kind, error) from None


def _nest_extra_keys_in_options(
    value: Any, kind: Any, path: str, default: Any, error: type[InputError]
) -> Any:
    """Move the extra keys of tables such as `[task]` into their `options` field, recursively.

    A named table without a name gets that of its `default`.
    """
    fields = _struct_fields(kind)
    is_named = {"name", "options"} <= fields.keys()
    if is_named and isinstance(value, str):
        return {"name": value}
    if not fields or not isinstance(value, dict):
        return value
    known = {}
    unknown = {}
    for key, each in value.items():
        if key in fields:
            field = fields[key]
            known[key] = _nest_extra_keys_in_options(
                each, field.type, f"{path}{key}.", field.default, error
            )
        else:
            unknown[key] = each
    if not is_named:
        return known | unknown
    options = value.get("options", {})
    if not isinstance(options, dict):
        message = f"{path}options = {options!r} is not a table"
        remedy = "write each option next to the name"
        raise error(message, remedy=remedy, key=f"{path}options", value=options)
    name = getattr(default, "name", None)
    if name:
        known = {"name": name, **known}
    return known | {"options": unknown | options}


def _struct_fields(kind: Any) -> dict[str, msgspec.structs.FieldInfo]:
    """Return the fields of the struct in a type such as `Struct | None`; none without a struct."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return {field.name: field for field in _fields_of(kind)}
    return next(filter(None, map(_struct_fields, get_args(kind))), {})


class TableEntry(NamedTuple):
    """A value in a configuration, with its dotted key and its field's type and default."""

    key: str
    value: Any
    kind: Any
    default: Any = None


def _value_at(place: str, data: Any, kind: Any) -> TableEntry:
    """Return the value at `place`, which msgspec writes like ".worker[2].name"."""
    key = ""
    default = None
    for name, index in re.findall(r"\.(\w+)|\[(\d+|\.{3})\]", place):
        if index == "...":  # in a table with any keys, of which msgspec names none
            return TableEntry(key, data, Any)
        if name:
            key = f"{key}.{name}".removeprefix(".")
            data = data[name]
            field = _struct_fields(kind).get(name)
            kind, default = (field.type, field.default) if field else (Any, None)
        else:
            key = f"{key}[{index}]"
            data = data[int(index)]
    return TableEntry(key, data, kind, default)


def _explain_validation_error(
    text: str, data: Any, root: Any, error: type[InputError]
) -> InputError:
    """Return msgspec's message as an `error` that names the key, and what is allowed there."""
    reason, _, place = text.partition(" - at `$")
    found = _value_at(place, data, root)
    key, value, kind, _ = found
    fields = _struct_fields(kind)
    if fields and reason.startswith("Object contains unknown field"):
        name = next(each for each in value if each not in fields)
        key = f"{key}.{name}".removeprefix(".")
        remedy = _suggest_key(found, name, root)
        return error(f"unknown key {key}", remedy=remedy, key=key, value=value[name])
    remedy = _suggest_value(reason, found)
    given = f"{key} = {reprlib.repr(value)}" if key else "the file"
    return error(f"{given} is not valid", remedy=remedy, key=key, value=value)


def _suggest_key(table: TableEntry, name: str, root: Any) -> str:
    """Return the remedy for the unknown key `name` in a table."""
    known = [key for key in _struct_fields(table.kind) if key != "options"]
    near = closest_match(name, known)
    value = table.value[name]
    wanted = name
    if isinstance(value, dict) and value and near is None:
        wanted = str(next(iter(value)))  # the table does not exist, but the key in it may
    wanted = wanted.strip("-").replace("-", "_")
    elsewhere = find_keys(root, wanted)
    if 0 < len(elsewhere) <= 3:
        return f"did you mean {' or '.join(elsewhere)}?"
    if near is not None:
        return f"did you mean {f'{table.key}.{near}'.removeprefix('.')}?"
    return f"the keys here are {', '.join(known)}"


def find_keys(kind: Any, name: str) -> list[str]:
    """Return the dotted keys of a struct, and of the tables in it, that end with `name`."""
    return [key for key in _dotted_keys(kind) if key.rpartition(".")[2] == name]


def _dotted_keys(kind: Any, prefix: str = "") -> list[str]:
    """List all dotted keys of a struct; a nested table is listed itself only if it has a `name`."""
    keys = []
    for name, field in _struct_fields(kind).items():
        inner = _struct_fields(field.type)
        if not inner or "name" in inner:
            keys.append(prefix + name)
        keys += _dotted_keys(field.type, f"{prefix}{name}.")
    return keys


def _suggest_value(reason: str, wrong: TableEntry) -> str:
    """Return msgspec's `reason` as a remedy, with what it leaves out about the field."""
    key, value, kind, default = wrong
    if fields := _struct_fields(kind):
        if isinstance(value, dict):
            return f"{reason}. The keys here are {', '.join(fields)}"
        return f"set a key of this table, such as {key}.{next(iter(fields))}"
    parts = _parts_of_type(kind)
    for each in parts:
        if isinstance(each, msgspec.Meta) and each.description:
            return f"write {each.description}"
    choices = [str(each) for each in parts if isinstance(each, str | int)]
    if choices and (reason.startswith("Invalid enum value") or ", got " in reason):
        verb = "write a number, or" if int in parts or float in parts else "choose"
        return did_you_mean(str(value), choices, f"{verb} one of {', '.join(choices)}")
    reason += UNITS.get(key.rpartition("_")[2], "")
    if isinstance(default, int | float | str):
        return f"{reason}. The default is {key} = {json.dumps(default)}"
    return reason


def _parts_of_type(kind: Any) -> list[Any]:
    """Return the plain types and literal values in a type such as `float | Literal["auto"]`."""
    return [part for each in get_args(kind) for part in _parts_of_type(each)] or [kind]
