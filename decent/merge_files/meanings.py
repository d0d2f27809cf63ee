"""Check that the models to merge have the same labels and vocabulary, and align their order.

The rows of a classifier belong to the labels in `config.json`, and those of embeddings to the
tokens of the tokenizer. If only their order differs, the rows get the order of the first model.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from decent.errors import ModelError
from decent.merge_files.merge_inputs import MODELS, MergeInput
from decent.model.row_names import UNNAMED, label_names

Rows = dict[str, int]
"""the row of each label or token"""
HEAD = re.compile(r"(classifier|score|classification_head|logits_proj|\bhead|\bfc)\b(?!\.dense)")
EMBEDDING = re.compile(
    r"(word|token|tok|\b)_?embed(dings?|_tokens|_in|_out)\b|\bwte\b|lm_head|\bshared\b|"
    r"predictions\.(decoder|bias)|vocab_projector|final_logits_bias|^output\."
)
NOT_TOKENS = re.compile(r"position|token_type|[nN]orm|dense|lora_A|lora_embedding_B")
NO_MEANING = re.compile(r"^_|version$|dtype$|^use_cache$|^id2label$|^label2id$")
"""keys of a configuration that may differ"""


def align_labels_and_tokens(models: Sequence[MergeInput]) -> list[str]:
    """Reorder classifier and embedding rows to match the first model, and return warnings.

    Raises ModelError if they have different labels or tokens.
    """
    first, *others = models
    warnings: list[str] = []
    for other in others:
        warnings += _align_labels(first, other)
        warnings += _align_tokens(first, other)
        warnings += compare_settings(
            _companion_file(first, "config.json"), _companion_file(other, "config.json")
        )
    return warnings


def compare_settings(first: Path | None, other: Path | None) -> Iterator[str]:
    """Yield a warning if two models' JSON configurations differ in keys that affect the output."""
    ours = _read_json_object(first)
    theirs = _read_json_object(other)
    keys = [key for key in ours if theirs.get(key, ours[key]) != ours[key]]
    keys = [key for key in keys if not NO_MEANING.search(key)]
    if keys:
        yield f"{first} and {other} differ in {', '.join(keys)}; the result has those of the first"


def _align_labels(first: MergeInput, other: MergeInput) -> Iterator[str]:
    ours = _class_label_rows(first)
    theirs = _class_label_rows(other)
    if not (ours and theirs) or ours == theirs:
        return
    heads = [
        name
        for name, (_, shape) in other.kinds().items()
        if HEAD.search(name) and "pre_classifier" not in name and shape[:1] == [len(theirs)]
    ]
    if any(all(map(UNNAMED.fullmatch, labels)) for labels in (ours, theirs)):
        yield (
            f"of {first.path.parent} and {other.path.parent} only one names its labels; their "
            "order was taken to be the same"
        )
    elif ours.keys() != theirs.keys():
        raise _row_mismatch_error("label", first, ours, other, theirs)
    elif not heads:
        raise ModelError(
            f"{other.path.parent} has its labels in another order than {first.path.parent}, and it "
            "is unknown which tensors belong to them",
            remedy="train both with the same id2label",
        )
    else:
        for name in heads:
            other.reorder(name, 0, _row_permutation(ours, theirs, len(theirs)))


def _align_tokens(first: MergeInput, other: MergeInput) -> Iterator[str]:
    ours = _read_vocabulary(first)
    theirs = _read_vocabulary(other)
    if not (ours and theirs) or ours == theirs:
        return
    embeddings = [*_embeddings(other, max(theirs.values()) + 1)]
    has_rows = embeddings or any(_embeddings(first, max(ours.values()) + 1))
    has_new_tokens = any("trainable_tokens" in name for name in other.names)
    if not (has_rows or has_new_tokens):
        yield (
            f"{first.path.parent} and {other.path.parent} have different vocabularies; the "
            "result has that of the first"
        )
    elif ours.keys() != theirs.keys() or has_new_tokens:
        raise _row_mismatch_error("token", first, ours, other, theirs)
    else:
        for name, axis, size in embeddings:
            other.reorder(name, axis, _row_permutation(ours, theirs, size))


def _embeddings(model: MergeInput, tokens: int) -> Iterator[tuple[str, int, int]]:
    """Yield the tensors that have a row for each token, with that axis and its size."""
    for name, (_, shape) in model.kinds().items():
        axis = int("lora_embedding_A" in name or "final_logits_bias" in name)
        is_embedding = EMBEDDING.search(name) and not NOT_TOKENS.search(name)
        if is_embedding and len(shape) > axis and shape[axis] >= tokens:
            yield name, axis, shape[axis]


def _row_permutation(ours: Rows, theirs: Rows, size: int) -> list[int]:
    """Return the permutation that puts the labels or tokens `theirs` in the order of `ours`."""
    order = [*range(size)]
    for name, row in ours.items():
        if row < size:
            order[row] = theirs[name]
    return order


def _row_mismatch_error(
    kind: str, first: MergeInput, ours: Rows, other: MergeInput, theirs: Rows
) -> ModelError:
    name = min(ours.keys() ^ theirs.keys() or {key for key in ours if ours[key] != theirs[key]})
    owner, lacking = (first, other) if name in ours else (other, first)
    rows = ours if name in ours else theirs
    return ModelError(
        f"row {rows[name]} is the {kind} {name!r} in {owner.path.parent}, but not in "
        f"{lacking.path.parent}",
        remedy=f"give all models the same {kind}s before they are trained",
    )


def _class_label_rows(model: MergeInput) -> Rows:
    labels = _read_json_object(_companion_file(model, "config.json")).get("id2label") or {}
    with ModelError.about(f"id2label of {model.path.parent}"):
        rows = {label: row for row, label in label_names(labels).items()}
    return rows if len(rows) == len(labels) else {}  # equal names cannot be told apart


def _read_vocabulary(model: MergeInput) -> Rows:
    """Return the vocabulary of the tokenizer next to a model; empty if there is none."""
    tokenizer = _read_json_object(_companion_file(model, "tokenizer.json"))
    with ModelError.about(f"the tokenizer in {model.path.parent}"):
        vocabulary = tokenizer.get("model", {}).get("vocab") or _read_json_object(
            _companion_file(model, "vocab.json")
        )
        if not isinstance(vocabulary, Mapping):  # pairs of a token and its score
            vocabulary = {token: row for row, (token, _) in enumerate(vocabulary)}
        added = {each["content"]: each["id"] for each in tokenizer.get("added_tokens", ())}
        rows = {
            **vocabulary,
            **_read_json_object(_companion_file(model, "added_tokens.json")),
            **added,
        }
        return {token: row for token, row in rows.items() if isinstance(row, int)}


def _companion_file(model: MergeInput, name: str) -> Path | None:
    """Return the path of file `name` next to `model`; None if the model's file name is custom."""
    return model.path.parent / name if model.path.name.partition(".")[0] in MODELS else None


def _read_json_object(path: Path | None) -> dict[str, Any]:
    """Read a JSON object from a file; {} if it is missing or invalid."""
    try:
        content = None if path is None else json.loads(path.read_bytes())
    except OSError, ValueError:
        return {}
    return content if isinstance(content, dict) else {}
