"""Write a conversation with a model's chat template, and find the answers in that text.

Templates can mark answers themselves, with `{% generation %}`, and TRL has such variants of the
common ones. For all others the answers are searched. `PLAIN` is used if a model has no template.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from decent.tasks.finetune.columns import REASONING, ChatMessage

PLAIN = """\
{% for message in messages %}{{ message['role'] }}:
{{ message['content'] }}{{ eos_token }}

{% endfor %}{% if add_generation_prompt %}assistant:
{% endif %}"""
"""a chat template for tokenizers that have none"""
END_OF_REASONING = "</think>"
"""Some templates write what stands before it in another form."""
MARK = re.compile(r"\{%-?\s*generation\s*-?%\}")
NO_TOOLS = {"tools": None}
Variables = dict[str, Any] | None


class FormattedConversation(NamedTuple):
    """A conversation rendered as text, with the character spans of the assistant's answers."""

    text: str
    answers: list[slice]


class Template:
    """The chat template of a tokenizer; with `for_training`, TRL's variant if there is one."""

    def __init__(self, tokenizer: Any, for_training: bool = True) -> None:
        self._tokenizer = tokenizer
        self._source = _training_template(tokenizer) if for_training else None
        if not tokenizer.chat_template:
            self._source = PLAIN
        added = [str(each) for each in tokenizer.added_tokens_decoder.values() if each.special]
        special = sorted({*tokenizer.all_special_tokens, *added}, key=len, reverse=True)
        self.special = re.compile(rf"\s*(?:{'|'.join(map(re.escape, special)) or '(?!)'})")
        """a special token, with the spaces before it"""

    def _template_source(self, variables: Variables) -> str:
        tools = (variables or {}).get("tools")
        return str(self._source or self._tokenizer.get_chat_template(None, tools))

    def marks_answers(self, variables: Variables) -> bool:
        """Return whether the chat template marks assistant turns with `{% generation %}`."""
        return bool(MARK.search(self._template_source(variables)))

    def apply(self, messages: Sequence[ChatMessage], variables: Variables, **options: Any) -> Any:
        """Render `messages` with `apply_chat_template`, by default as text."""
        source = self._template_source(variables)
        written = [_message_as_dict(message, source) for message in messages]
        options = {**(variables or {}), "chat_template": source, "tokenize": False, **options}
        return self._tokenizer.apply_chat_template(written, **options)

    def marked(self, messages: Sequence[ChatMessage], variables: Variables) -> list[slice]:
        """Return the character spans that the chat template marks as assistant answers."""
        from transformers.utils.chat_template_utils import render_jinja_template

        source = self._template_source(variables)
        rendered: Any = render_jinja_template(
            [[_message_as_dict(message, source) for message in messages]],
            chat_template=source,
            return_assistant_tokens_mask=True,
            **self._tokenizer.special_tokens_map | (variables or {}),
        )
        _, [places] = rendered
        return [slice(start, end) for start, end in places]

    def left_out(
        self, messages: Sequence[ChatMessage], variables: Variables, text: str
    ) -> Iterator[str]:
        """Yield what the chat template has dropped from `text`, such as "system messages"."""
        if any(each.calls for each in messages):
            renamed = [*map(_with_renamed_tool_calls, messages)]
            if self.apply(renamed, variables) == text:
                yield "calls of tools"
        if (
            variables
            and "tools" in variables
            and self.apply(messages, variables | NO_TOOLS) == text
        ):
            yield "tools"
        expected = {
            "reasoning": [each.reasoning for each in messages if each.is_learned],
            "system messages": [each.content for each in messages if each.role == "system"],
            "results of tools": [each.content for each in messages if each.role == "tool"],
        }
        for kind, parts in expected.items():
            words = (re.findall(r"\w+", part, re.ASCII) for part in parts)  # others may be escaped
            if any(max(each, key=len, default="") not in text for each in words):
                yield kind

    def search_answers(
        self, messages: Sequence[ChatMessage], variables: Variables
    ) -> FormattedConversation:
        """Render a conversation, and search its text for the spans of the answers to train on.

        An answer is looked for after the prompt that asks for it, because the same words may stand
        before. The special token that follows an answer ends it, so it belongs to it.
        """
        text = self.apply(messages, variables)
        answers = []
        for number, message in enumerate(messages):
            if not (message.is_learned and number):  # the first one answers nothing
                continue
            prompt = self.apply(messages[:number], variables, add_generation_prompt=True)
            start = end = after = _common_prefix_length(prompt, text)
            if message.content.strip():
                start, end = _find_answer(message.content, text, after)
            if message.calls or not message.content.strip():
                so_far = self.apply(messages[: number + 1], variables)
                end = _end_of_tool_calls(message, text, after, so_far, self.special)
            if message.calls or message.reasoning:
                start = after
            closing = self.special.match(text, end)
            answers.append(slice(start, closing.end() if closing else end))
        return FormattedConversation(text, answers)


def _training_template(tokenizer: Any) -> str | None:
    """Return TRL's variant of a chat template; None if it has none, or is not installed."""
    with suppress(ImportError, ValueError, TypeError, KeyError):
        from trl.chat_template_utils import get_training_chat_template

        if tokenizer.chat_template:
            found: str | None = get_training_chat_template(
                tokenizer, require_prefix_preservation=False
            )
            return found
    return None


def _with_renamed_tool_calls(message: ChatMessage) -> ChatMessage:
    """Rename the tools that a message calls, to test whether a template renders tool calls."""
    calls = [each | {"function": each["function"] | {"name": "other"}} for each in message.calls]
    fields = (message.fields or {}) | {"tool_calls": calls}
    return message._replace(fields=fields) if calls else message


def _message_as_dict(message: ChatMessage, source: str) -> dict[str, Any]:
    table = {"role": message.role, "content": message.content, **(message.fields or {})}
    if message.reasoning:
        for name in REASONING:
            if re.search(rf"""[.'"]{name}\b""", source):
                table.setdefault(name, message.reasoning)
    return table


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
        raise ValueError("the template leaves out an answer")
    end = start + len(words)
    spaces = answer[: len(answer) - len(answer.lstrip())]
    if text.endswith(spaces, after, start):
        start -= len(spaces)
    return start, end


def _end_of_tool_calls(
    message: ChatMessage, text: str, after: int, so_far: str, special: re.Pattern[str]
) -> int:
    """Return the offset in `text` at which an assistant message with tool calls ends.

    Its last special token is excluded. `so_far` is the conversation up to this message.
    """
    for call in message.calls:
        after = max(after, text.find(call["function"]["name"], after))
    end = _common_prefix_length(so_far, text)
    inside = [*special.finditer(text, after, end)]
    closing = inside[-1] if inside else special.search(text, after)
    return closing.start() if closing else len(text)


def _common_prefix_length(one: str, other: str) -> int:
    """Return how many characters at the start of both texts are equal."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((place for place, (a, b) in pairs if a != b), min(len(one), len(other)))
