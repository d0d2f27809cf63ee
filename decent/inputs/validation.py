"""Reads nested tables as typed structs, and explains wrong keys and values.

A table that names something has its options next to the name: `[task]` `name = "ridge"`
`alpha = 0.3`. A bare name stands for a table without options. In the struct, the options are in
`options`.
"""

from __future__ import annotations

import json
import re
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, TypeVar, Union, get_args, get_origin

import msgspec

from decent.errors import ConfigError, InputError, closest_match

Table = TypeVar("Table", bound=msgspec.Struct)
WORDS = {int: "a whole number", float: "a number", str: "text", bool: "true or false"}
EXAMPLES = {int: 8, float: 0.5, str: "text", bool: True}
BOUNDS = {">=": "of at least", "<=": "of at most", ">": "above", "<": "below"}
UNITS = {"_s": "seconds", "_kib": "KiB", "_mbps": "Mbit/s"}
"""the end of a key → the unit of its value"""
NUMBER = re.compile(r"\s*[-+]?[\d.]+\s*([a-zA-Z%/]*)\s*")
"""a number that was written as text, with or without a unit"""


def convert(data: Any, kind: type[Table], error: type[InputError] = ConfigError) -> Table:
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


# types


def _struct_fields(kind: Any) -> dict[str, msgspec.structs.FieldInfo]:
    """Return the fields of the struct in a type such as `Struct | None`; none without a struct."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return {field.name: field for field in msgspec.structs.fields(kind)}
    return next(filter(None, map(_struct_fields, get_args(kind))), {})


def _union_members(kind: Any) -> list[Any]:
    """Return the members of a union type, without None and without `Annotated` constraints.

    An `Annotated` type that has a description is kept whole.
    """
    if get_origin(kind) in (Union, UnionType):
        return [each for part in get_args(kind) for each in _union_members(part)]
    if get_origin(kind) is Annotated and not get_args(kind)[1].description:
        return _union_members(get_args(kind)[0])
    return [] if kind is NoneType else [kind]


def _describe_type(kind: Any) -> str:
    """Describe a type for an error message, such as 'a number or "own"'."""
    words = []
    for each in _union_members(kind):
        if each in WORDS:
            words.append(WORDS[each])
        elif get_origin(each) is Annotated:
            words.append(get_args(each)[1].description)
        elif get_origin(each) is Literal:
            choices = get_args(each)
            words.append(json.dumps(choices[0]) if len(choices) == 1 else "a known value")
        elif get_origin(each) in (list, tuple):
            words.append("a list")
        else:
            words.append("a name or a table" if "options" in _struct_fields(each) else "a table")
    return " or ".join(words)


# errors


class TableEntry(NamedTuple):
    """A value in a configuration, with its dotted key and its field's type and default."""

    key: str
    value: Any
    kind: Any
    default: Any = None


def _value_at(place: str, data: Any, kind: Any) -> TableEntry:
    """Return the value at `place`, which msgspec writes like ".worker[2].name"."""
    found = TableEntry("", data, kind)
    for name, index in re.findall(r"\.(\w+)|\[(\d+)\]", place):
        if name:
            field = _struct_fields(found.kind).get(name)
            key = f"{found.key}.{name}".removeprefix(".")
            value = found.value[name]
            found = TableEntry(key, value, Any)
            if field is not None:
                found = TableEntry(key, value, field.type, field.default)
        else:
            items = get_args(found.kind) or (Any,)
            found = TableEntry(f"{found.key}[{index}]", found.value[int(index)], items[0])
    return found


def _explain_validation_error(
    text: str, data: Any, kind: Any, error: type[InputError]
) -> InputError:
    """Return a validation error of msgspec as an `error` that says what to do."""
    cause, _, place = text.partition(" - at `$")
    found = _value_at(place, data, kind)
    key = found.key
    value = found.value
    unknown = re.search(r"unknown field `(.*)`", cause)
    if unknown:
        key = f"{key}.{unknown[1]}".removeprefix(".")
        remedy = _suggest_key(found, unknown[1], kind)
        return error(f"unknown key {key}", remedy=remedy, key=key, value=value[unknown[1]])
    missing = re.search(r"missing required field `(.*)`", cause)
    if missing:
        remedy = f"the keys here are {', '.join(_struct_fields(found.kind))}"
        message = f"{key or 'the file'} has no {missing[1]}"
        return error(message, remedy=remedy, key=key, value=value)
    given = f"{key or 'the file'} = {shorten_value(value)}"
    bound = re.fullmatch(r"Expected `\w+` ([<>]=?) (.*)", cause)
    if bound and value == value:  # not NaN
        size = "small" if ">" in bound[1] else "large"
        remedy = f"write a number {BOUNDS[bound[1]]} {float(bound[2]):g}"
        return error(f"{given} is too {size}", remedy=remedy, key=key, value=value)
    is_in_free_table = "[...]" in place  # a table with any keys, of which msgspec names none
    if not is_in_free_table and (bound or "enum value" in cause or ", got " in cause):
        message = f"{given} is not {_describe_type(found.kind)}"
        return error(message, remedy=_suggest_value(found), key=key, value=value)
    remedy = f"correct it: {cause[:1].lower()}{cause[1:]}"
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


def _suggest_value(wrong: TableEntry) -> str:
    """Return the remedy for a value of the wrong type."""
    key = wrong.key
    value = wrong.value
    fields = _struct_fields(wrong.kind)
    if fields:
        return f"set a key of this table, such as {key}.{next(iter(fields))}"
    kinds = _union_members(wrong.kind)
    choices = [choice for each in kinds if get_origin(each) is Literal for choice in get_args(each)]
    if isinstance(value, str):
        near = closest_match(value, [each for each in choices if isinstance(each, str)])
        if near is not None:
            return f"did you mean {near}?"
        number = NUMBER.fullmatch(value) if {int, float} & {*kinds} else None
        if number and number[1]:
            unit = next((f", in {unit}" for end, unit in UNITS.items() if key.endswith(end)), "")
            return f"write only the number{unit}"
        if number:
            return "remove the quotes"
    if len(choices) > 1:
        listed = ", ".join(map(str, choices))
        if {int, float} & {*kinds}:
            return f"write a number, or one of {listed}"
        return f"choose one of {listed}"
    return f"write it like {key} = {json.dumps(_example_value(wrong))}"


def _example_value(wrong: TableEntry) -> Any:
    """Return a valid example value for an error message, preferably the field's default."""
    if isinstance(wrong.default, (int, float, str, tuple)):
        return wrong.default
    for each in _union_members(wrong.kind):
        if get_origin(each) is Annotated:
            return get_args(each)[1].examples[0]
        if each in EXAMPLES:
            return EXAMPLES[each]
    return []


def shorten_value(value: object) -> str:
    """Return `value` as text for an error message, with only both ends of a very long number."""
    text = repr(value)
    if isinstance(value, str) or len(text) <= 40:
        return text
    if text.isdigit():
        return f"{text[:8]}…{text[-4:]} ({len(text)} digits)"
    return text[:200]
