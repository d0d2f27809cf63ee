"""Samples for fine-tuning, made from rows of a data set: texts, and conversations with answers.

    text                                          a text
    messages: [{role, content}, …]                a conversation
    conversations: [{from, value}, …]             the same, as ShareGPT writes it
    prompt, completion                            a question and its answer
    instruction, input, output                    the same, with more about the question

A question and its answer may also be in columns with other common names, see `QUESTIONS`. Long
texts are cut into pieces, so that a part of each can be held out. A hash of its content decides
whether a sample is held out, so equal samples are held out at all workers.
"""

from __future__ import annotations

import hashlib
import json
import warnings
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from decent.errors import InputWarning, TaskError
from decent.files import text_files
from decent.tasks.finetune.rows import Problems, Row, describe_problems, find_files, read_rows

CONVERSATIONS = ("messages", "conversations")
SYSTEM = ("system", "system_prompt")
QUESTIONS = ("prompt", "instruction", "question")
DETAILS = ("input", "context")
"""columns with more about a question; without a question, they are the question"""
ANSWERS = ("completion", "output", "response", "answer")
TEXTS = ("text", "content")
ROLES = {"human": "user", "gpt": "assistant", "chatgpt": "assistant", "model": "assistant"}
"""names of roles → their names in chat templates"""
PIECE = 8192
"""characters of the pieces of long texts, at most"""


class Message(NamedTuple):
    """A message of a conversation. `role` is "system", "user" or "assistant"; a chat template may
    know more."""

    role: str
    content: str


class Sample(NamedTuple):
    """A piece of text, or a conversation with at least one answer."""

    source: str
    """the subfolder or file that it comes from"""
    text: str = ""
    messages: tuple[Message, ...] = ()
    is_end: bool = True
    """whether the text ends with this piece"""

    @property
    def digest(self) -> int:
        """A hash of the content, 0 to 2⁶⁴ − 1, which does not depend on spaces."""
        words = [
            _normalise_spaces(self.text),
            *((role, _normalise_spaces(text)) for role, text in self.messages),
        ]
        content = json.dumps(words).encode()
        return int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "big")


class UnusableRow(Exception):
    """A row is no sample; the text says why."""


def _normalise_spaces(text: str) -> str:
    return " ".join(text_files.normalise_text(text).split())


@lru_cache(maxsize=2)
def read_samples(root: Path) -> Sequence[Sample]:
    """Return all samples in a file or folder, in the order of their digests.

    Warns of what cannot be used. Raises TaskError if nothing can.
    """
    found: list[Sample] = []
    problems: Problems = Counter()
    columns: dict[str, None] = {}
    for path in find_files(root):
        source = path.relative_to(root).parts[0] if path != root else path.name
        for row in read_rows(path, problems):
            try:
                found += samples_of(row, source)
            except UnusableRow as reason:
                problems[str(reason)] += 1
                columns |= dict.fromkeys(map(str, row))
    reasons = describe_problems(problems)
    if not found:
        message = f"{root} has no texts that can be used"
        if reasons:
            message += f": {reasons}"
        if columns:
            message += f". Its columns are {', '.join(columns)}"
        raise TaskError(
            message,
            remedy="name the columns text; messages; prompt and completion; or instruction, input "
            "and output",
        )
    if problems:
        message = f"{root.name}: used {len(found)} texts, but not {reasons}"
        warnings.warn(message, InputWarning, stacklevel=2)
    return sorted(found, key=lambda sample: sample.digest)


def is_held_out(sample: Sample, share: float) -> bool:
    """Return whether `sample` belongs to the `share` of all possible texts that is held out."""
    return sample.digest < share * 2**64


def samples_of(row: Row, source: str = "") -> Iterator[Sample]:
    """Yield the samples in a row. Raises UnusableRow if there are none."""
    for name in CONVERSATIONS:
        if row.get(name) is not None:
            yield _parse_conversation(row[name], source)
            return
    answer = _first_present(row, ANSWERS)
    questions = [
        each for each in (_first_present(row, QUESTIONS), _first_present(row, DETAILS)) if each
    ]
    if answer is not None and questions:
        yield _question_and_answer(_first_present(row, SYSTEM), questions, answer, source)
        return
    text = _first_present(row, TEXTS)
    if text is None:
        raise UnusableRow("rows without a known column")
    if not isinstance(text, str) or not text.strip():
        raise UnusableRow("empty texts")
    pieces = cut_text(text)
    for number, piece in enumerate(pieces, 1):
        yield Sample(source, piece, is_end=number == len(pieces))


def _first_present(row: Row, names: Sequence[str]) -> Any:
    """Return the value in the first of these columns that the row has, or None."""
    return next((row[name] for name in names if row.get(name) is not None), None)


def _question_and_answer(system: Any, questions: Sequence[Any], answer: Any, source: str) -> Sample:
    """Return a question, perhaps in several parts, and its answer as a conversation."""
    if isinstance(answer, list) and isinstance(questions[0], list):
        return _parse_conversation([*questions[0], *answer], source)
    if not all(isinstance(each, str) for each in (*questions, answer)):
        raise UnusableRow("questions or answers that are not text")
    messages = [
        {"role": "user", "content": "\n\n".join(questions)},
        {"role": "assistant", "content": answer},
    ]
    if isinstance(system, str) and system.strip():
        messages.insert(0, {"role": "system", "content": system})
    return _parse_conversation(messages, source)


def _parse_conversation(messages: Any, source: str) -> Sample:
    """Return a list of messages as a sample, up to its last answer."""
    if not isinstance(messages, list):
        raise UnusableRow("conversations that are not lists of messages")
    found = [_parse_message(each) for each in messages]
    while found and found[-1].role != "assistant":
        found.pop()
    if not any(each.role == "assistant" and each.content.strip() for each in found[1:]):
        raise UnusableRow("conversations without an answer")
    return Sample(source, messages=tuple(found))


def _parse_message(value: Any) -> Message:
    if not isinstance(value, Mapping):
        raise UnusableRow("conversations that are not lists of messages")
    role = value.get("role", value.get("from"))
    content = value.get("content", value.get("value"))
    if isinstance(content, list):  # parts, of which some may be images
        parts = [each.get("text") if isinstance(each, Mapping) else each for each in content]
        texts = [each for each in parts if isinstance(each, str)]
        content = "".join(texts) if len(texts) == len(parts) else None
    if not isinstance(role, str) or not isinstance(content, str):
        raise UnusableRow("conversations with a message that has no role or no text")
    return Message(ROLES.get(role.lower(), role.lower()), content)


def cut_text(text: str) -> list[str]:
    """Cut `text` into pieces of at most PIECE characters, after a paragraph or at least a word."""
    pieces = []
    start = 0
    while len(text) - start > PIECE:
        end = start + PIECE
        for mark in ("\n\n", "\n", " "):
            found = text.rfind(mark, start + PIECE // 2, end)
            if found >= 0:
                end = found + len(mark)
                break
        pieces.append(text[start:end])
        start = end
    return [*pieces, text[start:]]
