"""Turn samples into tokens, and mark those that the loss counts.

In a text all tokens count; in a conversation only the answers, each with the token that ends it.
The tokenizer's chat template formats conversations. `PLAIN` is used if it has none.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from decent.tasks.finetune.rows import Problems
from decent.tasks.finetune.samples import Message, Sample

PLAIN = """\
{% for message in messages %}{{ message['role'] }}:
{{ message['content'] }}{{ eos_token }}

{% endfor %}{% if add_generation_prompt %}assistant:
{% endif %}"""
"""a chat template for tokenizers that have none"""
END_OF_REASONING = "</think>"
"""Some templates write what stands before it in another form."""


class Tokens(NamedTuple):
    """The tokens of a sample."""

    ids: NDArray[np.int32]
    counted: NDArray[np.bool_]
    """whether the loss counts the token"""


class Formatted(NamedTuple):
    """A conversation as text, and where its answers are."""

    text: str
    answers: list[slice]


def tokenize(
    samples: Iterable[Sample], tokenizer: Any, problems: Problems
) -> Iterator[tuple[Sample, Tokens]]:
    """Yield samples with their tokens, except those that the chat template refuses: these are
    counted in `problems`."""
    for sample in samples:
        if not sample.messages:
            yield sample, _tokenize_text(sample, tokenizer)
            continue
        try:
            formatted = format_conversation(sample.messages, tokenizer)
        except Exception as error:  # a template may raise anything
            problems[f"conversations that the chat template refuses ({error})"] += 1
            continue
        yield sample, _tokenize_conversation(formatted, tokenizer)


def _tokenize_text(sample: Sample, tokenizer: Any) -> Tokens:
    ids = tokenizer(sample.text, verbose=False)["input_ids"]
    end = tokenizer.eos_token_id
    if sample.is_end and end is not None and ids[-1:] != [end]:
        ids.append(end)
    return Tokens(np.array(ids, np.int32), np.ones(len(ids), bool))


def _tokenize_conversation(formatted: Formatted, tokenizer: Any) -> Tokens:
    found = tokenizer(
        formatted.text, add_special_tokens=False, return_offsets_mapping=True, verbose=False
    )
    in_answer = np.zeros(len(formatted.text) + 1, bool)
    for answer in formatted.answers:
        in_answer[answer] = True
    starts = np.array([start for start, _ in found["offset_mapping"]], int)
    return Tokens(np.array(found["input_ids"], np.int32), in_answer[starts])


def format_conversation(messages: Sequence[Message], tokenizer: Any) -> Formatted:
    """Return a conversation in the format of the tokenizer's chat template.

    An answer is looked for after the prompt that asks for it, because the same words may stand
    before. The special token that follows an answer ends it, so it belongs to it.
    """
    text = _apply_template(messages, tokenizer)
    special = "|".join(map(re.escape, tokenizer.all_special_tokens))
    end_of_answer = re.compile(rf"\s*(?:{special})" if special else "")
    answers = []
    for number, message in enumerate(messages):
        is_answer = message.role == "assistant" and number > 0  # the first one answers nothing
        if not is_answer or not message.content.strip():
            continue
        prompt = _apply_template(messages[:number], tokenizer, add_generation_prompt=True)
        start, end = _find_answer(message.content, text, _common_length(prompt, text))
        closing = end_of_answer.match(text, end)
        answers.append(slice(start, closing.end() if closing else end))
    return Formatted(text, answers)


def _find_answer(answer: str, text: str, after: int) -> tuple[int, int]:
    """Return start and end of an answer in the `text` that a template has made.

    Templates may remove spaces around it, and move or remove the reasoning before it.
    """
    words = answer.strip()
    start = text.find(words, after)
    if start < 0:
        words = words.rpartition(END_OF_REASONING)[2].strip()
        start = text.find(words, after)
    if start < 0 or not words:
        raise ValueError("it leaves out an answer")
    end = start + len(words)
    spaces = answer[: len(answer) - len(answer.lstrip())]
    if text.endswith(spaces, after, start):
        start -= len(spaces)
    return start, end


def _apply_template(messages: Sequence[Message], tokenizer: Any, **options: bool) -> str:
    text: str = tokenizer.apply_chat_template(
        [message._asdict() for message in messages],
        chat_template=None if tokenizer.chat_template else PLAIN,
        tokenize=False,
        **options,
    )
    return text


def _common_length(one: str, other: str) -> int:
    """Return how many characters at the start of both texts are equal."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((place for place, (a, b) in pairs if a != b), min(len(one), len(other)))
