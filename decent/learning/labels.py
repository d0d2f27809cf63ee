"""Find the class of each sample in a user's data set, if possible without loading the samples."""

from collections.abc import Collection, Mapping, Sized
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch.utils.data import ConcatDataset, IterableDataset, Subset, TensorDataset

from decent.errors import TaskError

REMEDY = "give labels=, with one class for each sample: whole numbers or strings"


def class_numbers(dataset: Any, labels: Any = None) -> NDArray[np.int64]:
    """Return the class of each sample [samples], numbered from 0 in the order of sorted labels.

    `labels` has a label for each sample, or names a column. Raises TaskError if there are no
    labels, or if they are not classes.
    """
    indexed = hasattr(dataset, "__getitem__") and isinstance(dataset, Sized)
    if not indexed or isinstance(dataset, IterableDataset | Mapping):
        raise TaskError(
            f"cannot split a {type(dataset).__name__}, because its samples have no numbers",
            remedy='give a data set with a length and items 0, 1, …, such as data["train"]',
        )
    with TaskError.about("cannot read the labels of the data set", remedy=REMEDY):
        if labels is None or isinstance(labels, str):
            labels = _find_labels(dataset, labels)
        values = np.asarray(_as_python(labels))
        if values.shape not in ((len(dataset),), (len(dataset), 1)):
            message = f"the labels have shape {values.shape}, for {len(dataset)} samples"
            raise TaskError(message, remedy=REMEDY)
        classes, numbers = np.unique(values.ravel(), return_inverse=True)
    if classes.dtype.kind == "f":
        fractions = classes[classes != np.rint(classes)]
        if len(fractions):
            raise TaskError(f"the label {fractions[0]:g} is not a class", remedy=REMEDY)
    return numbers.astype(np.int64)


def _as_python(value: Any) -> Any:
    """Convert a tensor on any device, an array or a column to a list or a number."""
    return value.tolist() if hasattr(value, "tolist") else value


def _find_labels(dataset: Any, column: str | None) -> Any:
    """Return the labels that the data set stores, or else those of its samples."""
    if hasattr(dataset, "column_names") and hasattr(dataset, "features"):  # of Hugging Face
        features = dataset.features
        classes = [name for name in features if type(features[name]).__name__ == "ClassLabel"]
        column = column or _label_column(features, classes)
        return dataset.select_columns(column).with_format(None)[:][column]
    if column is None:
        for name in ("targets", "labels"):
            stored = getattr(dataset, name, None)
            if isinstance(stored, Sized) and len(stored) == len(dataset):
                return stored
        if isinstance(dataset, TensorDataset) and len(dataset.tensors) > 1:
            return dataset.tensors[1]
    if type(dataset) is Subset:
        whole = _as_python(_find_labels(dataset.dataset, column))
        return [whole[i] for i in _as_python(dataset.indices)]
    if type(dataset) is ConcatDataset:
        parts = [_as_python(_find_labels(part, column)) for part in dataset.datasets]
        return [label for part in parts for label in part]
    return [_as_python(_label_of_sample(dataset[i], column)) for i in range(len(dataset))]


def _label_of_sample(sample: Any, column: str | None) -> Any:
    """Return the label in a dictionary, or the second item of a tuple."""
    if isinstance(sample, Mapping):
        return sample[column or _label_column(sample)]
    if column is None and isinstance(sample, tuple | list) and len(sample) > 1:
        return sample[1]
    what = "label" if column is None else f"column {column!r}"
    raise TaskError(f"the samples of the data set have no {what}", remedy=REMEDY)


def _label_column(columns: Collection[str], classes: Collection[str] = ()) -> str:
    """Return the column "label" or "labels", or else the only column that holds `classes`."""
    for name in ("label", "labels"):
        if name in columns:
            return name
    if len(classes) == 1:
        return next(iter(classes))
    raise TaskError(
        f"cannot tell which of the columns {', '.join(map(str, columns))} has the labels",
        remedy='name it with labels="COLUMN"',
    )
