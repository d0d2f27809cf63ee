"""Find the names that models, data sets and tokenizers give to the rows of a model."""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

Names = dict[int, str]
"""the label or token of each row"""
UNNAMED = re.compile(r"LABEL_\d+")
"""what transformers calls a label that has no name"""
VOCABULARY = "vocabularies"
WRAPPERS = 8
"""Data sets are searched through so many that wrap each other."""


def label_names(id2label: Mapping[Any, Any] | None) -> Names:
    """Return the labels of a configuration of transformers, whose keys may be texts."""
    return {int(row): str(label) for row, label in (id2label or {}).items()}


def names_in_model(model: Any) -> Iterator[tuple[str, Names]]:
    """Yield the labels in the configurations of a model and its parts, with their kind."""
    for module in model.modules():
        with suppress(AttributeError, TypeError, ValueError):
            names = label_names(vars(module).get("config").id2label)
            yield "labels", {k: name for k, name in names.items() if not UNNAMED.fullmatch(name)}


def names_in_data(data: Any, depth: int = WRAPPERS) -> Iterator[tuple[str, Names]]:
    """Yield the classes of a data set, or else of those that it wraps, with their kind."""
    if is_from(data, "datasets", "DatasetInfoMixin"):
        for column, feature in (data.features or {}).items():
            while hasattr(feature, "feature"):  # a list of labels
                feature = feature.feature
            names = enumerate(getattr(feature, "names", ()))
            yield f"labels in the column {column!r}", {k: n for k, n in names if n != str(k)}
    elif classes := _classes(data):
        yield "classes", classes
    elif depth:
        for value in getattr(data, "__dict__", {}).values():
            is_list = isinstance(value, list | tuple) and value and is_data_set(value[0])
            for inner in filter(is_data_set, value if is_list else [value]):
                yield from names_in_data(inner, depth - 1)


def _classes(data: Any) -> Names:
    """Return the texts in `class_to_idx` or `classes`, under the numbers that the model gets."""
    names = {}
    with suppress(Exception):  # the attributes are the script's, and may be anything
        found = getattr(data, "class_to_idx", None) or data.classes
        if not isinstance(found, Mapping):
            is_list = len({*found}) == len(found) and not isinstance(found, set | str)
            found = {name: row for row, name in enumerate(found)} if is_list else {}
        names = {int(row): str(name) for name, row in found.items() if isinstance(name, str)}
        return {int(data.target_transform(row)): name for row, name in names.items()}
    return names


def is_data_set(value: Any) -> bool:
    """Return whether `value` is a data set of torch, or of the library `datasets`."""
    return is_from(value, "torch", "Dataset") or is_from(value, "datasets", "DatasetInfoMixin")


def is_from(value: Any, library: str, *names: str) -> bool:
    """Return whether `value` has one of these classes of `library`, without importing that."""
    return any(
        str(each.__module__).partition(".")[0] == library and each.__name__ in names
        for each in type(value).__mro__
    )
