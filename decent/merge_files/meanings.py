"""Check that the models to merge have the same settings, labels and vocabulary.

The rows of a classifier belong to the labels in `config.json`, and those of embeddings to the
tokens of the tokenizer. If only their order differs, the rows get the order of the first model.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from decent.errors import ModelError
from decent.merge_files.merge_inputs import MODELS, MergeInput
from decent.merge_files.settings import REMEDY, check_same_settings
from decent.model.row_names import UNNAMED, label_names

Rows = dict[str, int]
"""the row of each label or token"""
HEAD = re.compile(r"(classifier|score|classification_head|logits_proj|\bhead|\bfc)\b(?!\.dense)")
EMBEDDING = re.compile(
    r"(word|token|tok|\b)_?embed(dings?|_tokens|_in|_out)\b|\bwte\b|lm_head|\bshared\b|"
    r"predictions\.(decoder|bias)|vocab_projector|final_logits_bias|^output\."
)
NOT_TOKENS = re.compile(r"position|token_type|[nN]orm|dense|lora_A|lora_embedding_B")


def align_meanings(models: Sequence[MergeInput], is_same_config: bool) -> list[str]:
    """Reorder classifier and embedding rows to match the first model, and return warnings.

    Raises ModelError if they have different labels or tokens, or different settings without
    `is_same_config`.
    """
    warnings: list[str] = []
    described = [model for model in models if _is_described_by_folder(model.path)]
    labelled = [model for model in described if _class_label_rows(model.path.parent)]
    for other in labelled[1:]:
        warnings += _align_labels(labelled[0], other)
    tokenised = [(model, rows) for model in described if (rows := _vocabulary(model.path.parent))]
    for other, rows in tokenised[1:]:
        _align_tokens(*tokenised[0], other, rows, is_same_config)
    if not is_same_config:
        check_same_settings([model.path.parent for model in described])
    return warnings


def check_same_module(folders: Sequence[Path]) -> None:
    """Raise ModelError if modules without weights, such as tokenizers or schedulers, differ."""
    check_same_settings(folders)
    first = _vocabulary(folders[0])
    for other in folders[1:]:
        if first and _vocabulary(other) not in (first, {}):
            raise ModelError(f"{folders[0]} and {other} have different vocabularies", remedy=REMEDY)


def _align_labels(first: MergeInput, other: MergeInput) -> Iterator[str]:
    ours = _class_label_rows(first.path.parent)
    theirs = _class_label_rows(other.path.parent)
    if ours == theirs:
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


def _align_tokens(
    first: MergeInput, ours: Rows, other: MergeInput, theirs: Rows, is_same_config: bool
) -> None:
    if ours == theirs:
        return
    embeddings = [*_embeddings(other, max(theirs.values()) + 1)]
    has_rows = embeddings or any(_embeddings(first, max(ours.values()) + 1))
    has_new_tokens = any("trainable_tokens" in name for name in other.names)
    if not (has_rows or has_new_tokens):
        if not is_same_config:
            message = f"{first.path.parent} and {other.path.parent} have different vocabularies"
            raise ModelError(message, remedy=REMEDY)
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


def _class_label_rows(folder: Path) -> Rows:
    """Return the labels in a folder's config.json. One that occurs twice is bound to its row."""
    with ModelError.about(f"id2label of {folder}"):
        labels = label_names(_read_json_object(folder / "config.json").get("id2label"))
    counts = Counter(labels.values())
    return {name if counts[name] == 1 else f"{name} ({row})": row for row, name in labels.items()}


def _vocabulary(folder: Path) -> Rows:
    """Return the id of each token of the tokenizer in `folder`, or {} without a tokenizer."""
    tokenizer = _read_json_object(folder / "tokenizer.json")
    with ModelError.about(f"the tokenizer in {folder}"):
        own = tokenizer.get("model", {}).get("vocab")
        vocabulary = own or _read_json_object(folder / "vocab.json")
        if not isinstance(vocabulary, Mapping):  # pairs of a token and its score
            vocabulary = {token: row for row, (token, _) in enumerate(vocabulary)}
        if not vocabulary and (folder / "vocab.txt").is_file():
            with (folder / "vocab.txt").open(encoding="utf-8") as lines:
                vocabulary = {line.removesuffix("\n"): row for row, line in enumerate(lines)}
        added = {each["content"]: each["id"] for each in tokenizer.get("added_tokens", ())}
        rows = {**vocabulary, **_read_json_object(folder / "added_tokens.json"), **added}
        return {token: row for token, row in rows.items() if isinstance(row, int)}


def _is_described_by_folder(model: Path) -> bool:
    """Tell whether the files next to `model` describe it: a library has written it, or them."""
    keys = _read_json_object(model.with_name("config.json")).keys()
    return model.name.partition(".")[0] in MODELS or bool(keys & {"model_type", "_class_name"})


def _read_json_object(path: Path) -> dict[str, Any]:
    """Read a JSON object from a file; {} if it is missing or invalid."""
    try:
        content = json.loads(path.read_bytes())
    except OSError, ValueError:
        return {}
    return content if isinstance(content, dict) else {}
