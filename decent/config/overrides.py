"""Apply `--set KEY=VALUE` to the tables of a configuration.

A setting changes its key and no other. The exception is a new name, such as `task.name`: the
options that were written for the former name do not apply to it.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from decent.inputs import toml

INDEPENDENT_OF_NAME = {
    "task": (),
    "optimizer": ("warmup", "decay", "clip", "precision", "micro_batch", "compile"),
    "topology": ("rate", "models", "seed"),
    "schedule": ("intensity",),
    "dynamics": (),
    "compressor": (),
    "method": ("rounds",),
    "merge": ("of", "norm_statistics", "buffers", "alone", "base"),
}
"""each table with a name → its keys that have the same meaning with every name"""


def apply(tables: dict[str, Any], settings: Sequence[str]) -> None:
    """Apply KEY=VALUE `settings` to `tables` in place. If a key is repeated, its last value wins;
    otherwise the order does not matter."""
    spelled_out = [_with_name_key(setting) for setting in settings]
    new = parse_overrides(spelled_out)
    whole = {_key_of_setting(setting) for setting in settings}
    for name, independent in INDEPENDENT_OF_NAME.items():
        if not isinstance(new.get(name), dict):
            continue
        table = table_with_options(tables, name)
        # Options without a name are meant for any name, unless the setting stands for the table.
        has_former_name = "name" in table or name in whole
        if "name" in new[name] and has_former_name and new[name]["name"] != table.get("name"):
            kept = {*independent, "keep_budget"} if "intensity" in table else independent
            tables[name] = {key: value for key, value in table.items() if key in kept}
    if "topology.rate" in whole:  # `models` would take its place
        remove_keys(tables, ["topology.models"])
    for setting in spelled_out:
        toml.apply_setting(tables, setting)


def parse_overrides(settings: Iterable[str]) -> dict[str, Any]:
    """Parse KEY=VALUE `settings` into nested dictionaries."""
    tables: dict[str, Any] = {}
    for setting in settings:
        toml.apply_setting(tables, _with_name_key(setting))
    return tables


def format_overrides(tables: Mapping[str, Any]) -> list[str]:
    """Return the values in nested `tables` as KEY=VALUE, with dotted keys."""
    settings = []
    for key, value in tables.items():
        if isinstance(value, Mapping):
            settings += format_overrides({f"{key}.{name}": each for name, each in value.items()})
        elif value is not None:
            plain = str(value) if isinstance(value, Path) else value
            settings.append(f"{key}={toml.dumps_value(plain)}")
    return settings


def remove_keys(tables: dict[str, Any], keys: Collection[str]) -> None:
    """Remove dotted keys, such as "seed" or "schedule.every", from `tables`."""
    for key in keys:
        name, dot, inner = key.partition(".")
        if dot:
            table_with_options(tables, name).pop(inner, None)
        else:
            tables.pop(key, None)


def table_with_options(tables: dict[str, Any], name: str) -> dict[str, Any]:
    """Flatten `tables[name]` in place, by moving its "options" up one level, and return it.

    Returns an empty table if it is missing or invalid.
    """
    table = tables.get(name)
    if isinstance(table, str) and name in INDEPENDENT_OF_NAME:
        table = tables[name] = {"name": table}
    if not isinstance(table, dict):
        return {}
    if isinstance(table.get("options"), dict):
        table.update(table.pop("options"))
    return table


def _key_of_setting(setting: str) -> str:
    return setting.partition("=")[0].strip()


def _with_name_key(setting: str) -> str:
    """Return "task.name=text" for "task=text", and any other setting as it is."""
    key = _key_of_setting(setting)
    if key not in INDEPENDENT_OF_NAME:
        return setting
    alone: dict[str, Any] = {}
    toml.apply_setting(alone, setting)
    return f"{key}.name={setting.partition('=')[2]}" if isinstance(alone[key], str) else setting
