"""Make a sample for fine-tuning from a row of a data set: a text, or a conversation with answers.

    text                                          a text
    messages: [{role, content}, …]                a conversation
    conversations: [{from, value}, …]             the same, as ShareGPT writes it
    prompt, completion                            a question and its answer
    instruction, input, output                    the same, with more about the question

The constants below have other common names of these columns, and further columns.
"""

import hashlib
import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from decent.errors import closest_match
from decent.files import text_files
from decent.inputs.tables.values import as_flag, as_structure, column_name, is_blank, is_missing
from decent.tasks.finetune.rows import CONTINUES, Problems, Row

CONVERSATIONS = ("messages", "conversations", "conversation")
SYSTEM = ("system", "system_prompt")
QUESTIONS = ("prompt", "instruction", "question", "query")
DETAILS = ("input", "context")
"""columns with more about a question; without a question, they are the question"""
ANSWERS = ("completion", "output", "response", "answer", "chosen")
TEXTS = ("text", "content")
REASONING = ("reasoning_content", "reasoning", "thinking")
"""columns, and fields of messages, with the thoughts before an answer"""
MARKS = ("weight", "train", "training", "loss")
"""fields of messages that are 0 or false if the message must not be learned"""
WEIGHT = "weight"
"""the column that is 0 or false if a row must not be learned"""
VERDICTS = ("label", "kto_tag")
"""columns that are 0 or false if an answer is bad. Next to a plain text, a label is its class"""
CONTENTS = (*CONVERSATIONS, *QUESTIONS, *DETAILS, *ANSWERS, *TEXTS)
KNOWN = (*CONTENTS, *SYSTEM, WEIGHT, *VERDICTS)
FOR_TEMPLATE = ("name", "tool_call_id")
"""further fields of messages that chat templates know"""
ROLES = {
    "human": "user",
    **dict.fromkeys(("gpt", "chatgpt", "model", "bot", "function_call"), "assistant"),
    **dict.fromkeys(("observation", "function", "function_response"), "tool"),
}
"""names of roles → their names in chat templates"""
USUAL_ROLES = ("system", "user", "assistant", "tool", "developer", "ipython")
MAX_PASSAGE = 8192
"""the largest number of characters in a passage of a long text"""


class ChatMessage(NamedTuple):
    """A message of a conversation. `role` is "system", "user", "assistant" or "tool"; a chat
    template may know more."""

    role: str
    content: str
    fields: dict[str, Any] | None = None
    """for the chat template, such as `tool_calls`"""
    is_wanted: bool = True
    """False for an answer that must not be learned"""

    @property
    def reasoning(self) -> str:
        """The reasoning trace that precedes this answer; "" if there is none."""
        fields = self.fields or {}
        return next((str(fields[name]) for name in REASONING if name in fields), "")

    @property
    def calls(self) -> list[dict[str, Any]]:
        """The tool calls in this message."""
        return [*(self.fields or {}).get("tool_calls", ())]

    @property
    def is_learned(self) -> bool:
        """Whether the loss covers this message: a non-empty assistant turn that is not masked."""
        has_content = bool(self.content.strip() or self.calls or self.reasoning)
        return self.role == "assistant" and self.is_wanted and has_content


class Sample(NamedTuple):
    """A training example: a passage of text, or a conversation with at least one answer."""

    source: str
    """the subfolder or file that it comes from"""
    text: str = ""
    messages: tuple[ChatMessage, ...] = ()
    is_end: bool = True
    """whether the text ends with this passage"""
    variables: dict[str, Any] | None = None
    """for the chat template, such as `tools`"""

    @property
    def digest(self) -> int:
        """A hash of the content, 0 to 2⁶⁴ − 1, which does not depend on spaces."""
        words = [
            _normalise_spaces(self.text),
            *((each.role, _normalise_spaces(each.content)) for each in self.messages),
        ]
        content = json.dumps(words).encode()
        return int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "big")


class UnusableRow(Exception):
    """A row of the data set cannot be used for training; the message says why."""


def _normalise_spaces(text: str) -> str:
    return " ".join(text_files.normalise_text(text).split())


class _UnparsedFields:
    """The fields of a data row or chat message that the parser has not consumed yet."""

    def __init__(self, row: Mapping[Any, Any]) -> None:
        self.left = {column_name(name): each for name, each in row.items() if not is_missing(each)}

    def take(self, *names: str) -> Any:
        """Pop one of the fields `names`, the first non-empty one if any; None if absent."""
        present = [name for name in names if name in self.left]
        if len(present) > 1:
            present = [name for name in present if not is_blank(self.left[name])] or present
        return self.left.pop(present[0]) if present else None

    def take_filled(self, *names: str) -> Any:
        """Pop like `take`, but return None for an empty cell."""
        value = self.take(*names)
        return None if is_blank(value) else value

    def take_refusal(self, names: Sequence[str]) -> str:
        """Pop those of the fields `names` that say yes or no; return one that says no, or ""."""
        refusal = ""
        for name in names:
            if name in self.left and (flag := as_flag(self.left[name])) is not None:
                del self.left[name]
                if not flag:
                    refusal = name
        return refusal

    def count_unparsed(self, kind: str, ignored: Problems) -> None:
        """Count the non-empty fields that the parser has not consumed, in `ignored`."""
        ignored.update(
            f"{kind} {name!r}" for name, each in self.left.items() if each not in ("", [])
        )


def with_message_lists(row: Row) -> Row:
    """Parse the questions and answers in a row of a CSV file that are lists of messages."""
    for name, cell in row.items():
        if cell.startswith("[{") and (name in QUESTIONS or name in ANSWERS):
            messages = as_structure(cell)
            if not (isinstance(messages, list) and all(map(_role_of, messages))):
                continue
            # An answer that holds a whole conversation is the text that was asked for.
            if name in (*QUESTIONS, "chosen") or _role_of(messages[0]) == "assistant":
                row[name] = messages
    return row


def samples_in_row(row: Row, source: str = "", ignored: Problems | None = None) -> Iterator[Sample]:
    """Yield the samples in a row, and count in `ignored` its columns and fields that are not used.

    Raises UnusableRow if there are none.
    """
    ignored = Counter() if ignored is None else ignored
    cells = _UnparsedFields(row)
    if cells.take_refusal([WEIGHT]):
        raise UnusableRow("rows with weight 0")
    messages = _take_messages(cells)
    if messages is not None:
        if refusal := cells.take_refusal(VERDICTS):
            raise UnusableRow(f"answers whose {refusal} is false or 0")
        yield _conversation_sample(messages, cells, source, ignored)
    else:
        text = cells.take(*TEXTS)
        if text is None:
            if any(column_name(name) in CONTENTS for name in row):
                raise UnusableRow("rows whose text, question or answer is missing")
            raise UnusableRow("rows without a known column")
        if not isinstance(text, str) or not text.strip():
            raise UnusableRow("empty texts")
        continues = cells.take(CONTINUES)
        passages = cut_text(text)
        for number, passage in enumerate(passages, 1):
            yield Sample(source, passage, is_end=number == len(passages) and not continues)
    cells.count_unparsed("the column", ignored)


def _take_messages(cells: _UnparsedFields) -> list[Any] | None:
    """Extract the raw chat messages of a row; None if the row is not a conversation."""
    messages = as_structure(cells.take_filled(*CONVERSATIONS))
    if messages is not None:
        if not isinstance(messages, list):
            raise UnusableRow("conversations that are not lists of messages")
        chosen = cells.take_filled("chosen")
        return messages if chosen is None else [*_masked_from_loss(messages), *_as_messages(chosen)]
    has_question = any(_is_filled(cells.left.get(name)) for name in (*QUESTIONS, *DETAILS))
    is_whole = isinstance(cells.left.get("chosen"), list)  # it may have its question too
    if not ((has_question or is_whole) and cells.left.keys() & ANSWERS):
        return None
    answer = _as_messages(cells.take(*ANSWERS))
    questions = [*filter(_is_filled, (cells.take(*QUESTIONS), cells.take(*DETAILS)))]
    if len(answer) == 1 and isinstance(answer[0], dict):
        reasoning = cells.take(*REASONING)
        answer = [answer[0] | ({REASONING[0]: reasoning} if reasoning else {})]
    if any(_role_of(each) == "user" for each in answer[:2]) or not questions:
        return answer
    if isinstance(questions[0], list):
        return [*_masked_from_loss(questions[0]), *answer]
    if not all(isinstance(each, str) for each in questions):
        raise UnusableRow("questions or answers that are not text")
    return [*_history_messages(cells), {"role": "user", "content": "\n\n".join(questions)}, *answer]


def _is_filled(value: Any) -> bool:
    return bool(value) and not is_blank(value)


def _as_messages(answer: Any) -> list[Any]:
    if isinstance(answer, list):
        return answer
    if isinstance(answer, dict):
        return [answer]
    if isinstance(answer, bool) or not isinstance(answer, str | int | float):
        raise UnusableRow("questions or answers that are not text")
    return [{"role": "assistant", "content": str(answer)}]


def _masked_from_loss(messages: list[Any]) -> list[Any]:
    """Return the messages with weight 0, so that the loss ignores them."""
    return [each | {"weight": 0} if isinstance(each, dict) else each for each in messages]


def _history_messages(cells: _UnparsedFields) -> Iterator[Any]:
    """Yield the messages before a question, which are given as pairs or as messages."""
    history = as_structure(cells.take_filled("history") or [])
    if not isinstance(history, list):
        raise UnusableRow("histories that are not lists")
    for each in history:
        if isinstance(each, list) and len(each) == 2:
            yield {"role": "user", "content": each[0]}
            yield {"role": "assistant", "content": each[1]}
        else:
            yield each


def _conversation_sample(
    written: Sequence[Any], cells: _UnparsedFields, source: str, ignored: Problems
) -> Sample:
    """Build a sample from raw chat messages, up to the last answer, and the row's other cells."""
    messages = [_parse_message(each, ignored) for each in written]
    while messages and not messages[-1].is_learned:
        messages.pop()
    if len(messages) < 2:
        raise UnusableRow("conversations without an answer")
    system = next((cells.left[name] for name in SYSTEM if cells.left.get(name)), None)
    if isinstance(system, str) and system.strip():
        if messages[0].role != "system":
            messages.insert(0, ChatMessage("system", system))
        if messages[0].content == system:
            cells.take(*SYSTEM)
    variables = as_structure(cells.take_filled("chat_template_kwargs") or {})
    tools = as_structure(cells.take_filled("tools", "functions") or [])
    if not (isinstance(variables, dict) and _is_list_of_dicts(tools)):
        raise UnusableRow("tools or chat_template_kwargs that are not JSON objects")
    if tools:
        variables = variables | {"tools": [*map(_normalise_tool, tools)]}
    return Sample(source, messages=tuple(messages), variables=_without_none(variables) or None)


def _role_of(message: Any) -> str:
    """Return the normalised role of a raw chat message; "" if it has none."""
    role = message.get("role") or message.get("from") if isinstance(message, Mapping) else None
    if not isinstance(role, str):
        return ""
    role = role.strip().lower()
    return ROLES.get(role, role)


@lru_cache(maxsize=256)
def _intended_role(role: str) -> str | None:
    """Return the role of which `role` seems to be a misspelling, or None."""
    if any(letter.isdigit() for letter in role):  # one of several speakers
        return None
    alike = [each for each in (*USUAL_ROLES, "human", "gpt") if abs(len(each) - len(role)) <= 2]
    return closest_match(role, alike)


def _check_role(role: str, ignored: Problems) -> None:
    """Raise UnusableRow for a misspelt role. Another unusual one may be known to the template."""
    if role in USUAL_ROLES:
        return
    if intended := _intended_role(role):
        raise UnusableRow(f"conversations with the role {role!r} in place of {intended!r}")
    ignored[f"as answers the messages of the unknown role {role!r}"] += 1


def _parse_message(written: Any, ignored: Problems) -> ChatMessage:
    if not isinstance(written, Mapping):
        raise UnusableRow("conversations that are not lists of messages")
    cells = _UnparsedFields(written)
    role = _role_of(written)
    is_call = str(cells.take("role", "from")).strip().lower() == "function_call"
    content = cells.take("content", "value")
    calls = cells.take("tool_calls", "function_call")
    if is_call:
        calls, content = content, ""
    fields = {name: cells.take(name) for name in (*REASONING, *FOR_TEMPLATE)}
    fields = {name: each for name, each in fields.items() if each and isinstance(each, str)}
    if calls:
        fields["tool_calls"] = _parse_tool_calls(calls)
    if isinstance(content, list):  # parts, of which some may be images
        parts = [each.get("text") if isinstance(each, Mapping) else each for each in content]
        texts = [each for each in parts if isinstance(each, str)]
        content = "".join(texts) if len(texts) == len(parts) else None
    elif content is None and calls:
        content = ""
    elif isinstance(content, dict) and role == "tool":
        content = json.dumps(content, ensure_ascii=False)
    if not role or not isinstance(content, str):
        raise UnusableRow("conversations with a message that has no role or no text")
    _check_role(role, ignored)
    refusal = cells.take_refusal(MARKS)
    cells.count_unparsed("the messages' field", ignored)
    is_wanted = not refusal or role != "assistant"
    return ChatMessage(role, content, fields or None, is_wanted)


def _parse_tool_calls(written: Any) -> list[Any]:
    """Convert tool calls to the format of transformers, with their arguments as a dict."""
    calls = as_structure(written)
    calls = [calls] if isinstance(calls, dict) else calls
    if not _is_list_of_dicts(calls):
        raise UnusableRow("tool calls that are not JSON objects")
    found = []
    for call in map(_normalise_tool, calls):
        function = call["function"]
        arguments = as_structure(function.get("arguments") or {})
        found.append(call | {"function": function | {"arguments": arguments}})
    return found


def _normalise_tool(written: dict[str, Any]) -> Any:
    """Return a tool or its call as {"type": "function", "function": {"name": …}}."""
    found = _without_none(written)
    if not isinstance(found.get("function"), dict):
        found = {"type": "function", "function": found}
    if not isinstance(found["function"].get("name"), str):
        raise UnusableRow("tools or their calls without a name")
    return found


def _is_list_of_dicts(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(each, dict) for each in value)


def _without_none(value: Any) -> Any:
    """Drop keys whose value is None, at any depth. Arrow adds them if other rows have them."""
    if isinstance(value, dict):
        return {key: _without_none(each) for key, each in value.items() if each is not None}
    return [*map(_without_none, value)] if isinstance(value, list) else value


def cut_text(text: str) -> list[str]:
    """Cut `text` into passages of at most MAX_PASSAGE characters, after a paragraph or a word."""
    passages = []
    start = 0
    while len(text) - start > MAX_PASSAGE:
        end = start + MAX_PASSAGE
        for mark in ("\n\n", "\n", " "):
            found = text.rfind(mark, start + MAX_PASSAGE // 2, end)
            if found >= 0:
                end = found + len(mark)
                break
        passages.append(text[start:end])
        start = end
    return [*passages, text[start:]]
