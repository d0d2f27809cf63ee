"""Turn samples into tokens, and mark those that the loss counts.

In a text all tokens count; in a conversation only the answers, each with the token that ends it.
"""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from decent.tasks.finetune.columns import Sample
from decent.tasks.finetune.rows import Problems
from decent.tasks.finetune.templates import FormattedConversation, Template

NO_END = "ends of answers, which the chat template marks with no special token"


class Tokens(NamedTuple):
    """The tokens of a sample."""

    ids: NDArray[np.int32]
    counted: NDArray[np.bool_]
    """whether the loss counts the token"""


def tokenize(
    samples: Iterable[Sample], tokenizer: Any, problems: Problems
) -> Iterator[tuple[Sample, Tokens]]:
    """Yield each sample with its tokens, skipping those that the chat template rejects.

    Skipped samples, and content that the template drops, are counted in `problems`.
    """
    template = None
    for sample in samples:
        if not sample.messages:
            yield sample, _tokenize_text(sample, tokenizer)
            continue
        template = template or Template(tokenizer)
        try:
            tokens = _tokenize_conversation(sample, template, tokenizer, problems)
        except Exception as error:  # a template may raise anything
            problems[f"conversations that the chat template refuses ({str(error)[:100]})"] += 1
        else:
            yield sample, tokens


def _ids_of_text(text: str, tokenizer: Any) -> list[int]:
    """Tokenize a text with special tokens, without doubling a BOS or EOS that it has already."""
    ids: list[int] = tokenizer(text, verbose=False)["input_ids"]
    begin = tokenizer.bos_token
    if begin and text.startswith(begin) and ids[:2] == 2 * [tokenizer.bos_token_id]:
        del ids[0]
    end = tokenizer.eos_token
    if end and text.endswith(end) and ids[-2:] == 2 * [tokenizer.eos_token_id]:
        del ids[-1]
    return ids


def _tokenize_text(sample: Sample, tokenizer: Any) -> Tokens:
    ids = _ids_of_text(sample.text, tokenizer)
    end = tokenizer.eos_token_id
    if sample.is_end and end is not None and ids[-1:] != [end]:
        ids.append(end)
    return Tokens(np.array(ids, np.int32), np.ones(len(ids), bool))


def _tokenize_conversation(
    sample: Sample, template: Template, tokenizer: Any, problems: Problems
) -> Tokens:
    text = template.apply(sample.messages, sample.variables)
    missing = [*template.left_out(sample.messages, sample.variables, text)]
    if "calls of tools" in missing:  # the model would learn to answer with nothing
        raise ValueError("the chat template leaves out calls of tools")
    problems.update(f"{kind} that the chat template leaves out" for kind in missing)
    formatted = None
    if template.marks_answers(sample.variables):
        formatted = _marked_answers(sample, template, text)
    if formatted is None:
        formatted = template.search_answers(sample.messages, sample.variables)
    if not any(template.special.search(text[each]) for each in formatted.answers):
        problems[NO_END] += 1
    found = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    starts, ends = np.array(found["offset_mapping"], int).reshape(-1, 2).T
    counted = np.zeros(len(starts), bool)
    for answer in formatted.answers:
        counted |= (answer.start < np.maximum(ends, starts + 1)) & (starts < answer.stop)
    return Tokens(np.array(found["input_ids"], np.int32), counted)


def _marked_answers(sample: Sample, template: Template, text: str) -> FormattedConversation | None:
    """Return the spans of the answers to train on, as the chat template marks them.

    Returns None if there are no marks, or if it is unclear which belong to masked answers.
    """
    marked = template.marked(sample.messages, sample.variables)
    answers = [each for each in sample.messages if each.role == "assistant"]
    if not all(each.is_wanted for each in answers):
        if len(marked) != len(answers):
            return None
        marked = [place for place, each in zip(marked, answers, strict=True) if each.is_wanted]
    if not any(template.special.search(text[place]) for place in marked):  # it follows the mark
        ends = [template.special.match(text, place.stop) for place in marked]
        marked = [
            slice(place.start, end.end() if end else place.stop)
            for place, end in zip(marked, ends, strict=True)
        ]
    return FormattedConversation(text, marked) if marked else None
