"""Find tokens and passwords in texts and arguments, by known patterns and variable names."""

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

HIDDEN = "<secret>"
"""stands in the place of a secret"""
ALLOWED = "not a secret"
"""A line with these words, such as in a comment, is not checked."""

FORMS = {
    "a token of Hugging Face": r"(?:hf|api_org)_(?=[a-z]*[A-Z0-9])[A-Za-z0-9]{20,}",
    "a key of Weights & Biases": r"wandb_v1_\w{30,}|local-[0-9a-f]{40}",
    "a token of GitHub": r"gh[pousr]_[A-Za-z0-9]{30,}|github_pat_\w{30,}",
    "a token of GitLab": r"glpat-[\w-]{20,}",
    "a key of an API": r"sk-(?=[a-z_-]*[A-Z0-9])[\w-]{30,}|(?:gsk|r8|[sr]k_live)_[A-Za-z0-9]{24,}",
    "a key of AWS": r"(?:AKIA|ASIA)[A-Z0-9]{16}\b",
    "a key of Google": r"AIza[\w-]{35}|ya29\.[\w-]{30,}",
    "a token of Kaggle": r"KGAT_\w{24,}",
    "a token of PyPI or npm": r"pypi-Ag[\w-]{50,}|npm_[A-Za-z0-9]{36}",
    "a token of Slack": r"xox[abeprs]-[\w-]{20,}|hooks\.slack\.com/services/T[\w/]{30,}",
    "a token of Discord": r"discord(?:app)?\.com/api/webhooks/\d+/[\w-]{30,}",
    "a token of Telegram": r"(?:bot)?\d{8,10}:AA[\w-]{33}",
    "a signed token": r"eyJ[\w-]{10,}\.eyJ[\w-]{10,}\.[\w-]{10,}",
    "a private key": r"-----BEGIN [A-Z ]*PRIVATE KEY[A-Z ]*-----(?:\s|\\n)+[\w+/=\s\\:,]{20,}",
    "a password in an address": r"(?<=://)[^\s/:@]*:(?P<value>[^\s/@]+)@",
    "a signature in an address": r"(?i:sig|signature)=(?P<value>[\w%+/=-]{30,})",
    "a token in a header": r"Bearer (?P<value>[\w.+/=-]{20,})",
}
_FORMS = {what: re.compile(rf"(?<![A-Za-z0-9])(?:{form})") for what, form in FORMS.items()}

SERVICES = "hf|hub|huggingface|face|wandb|openai|anthropic|comet|kaggle|github|gh|api|access|auth"
SECRET_NAME = re.compile(
    r"(?:.*_)?(?:password|passwd|passphrase|secret|apikey|(?:secret|private|account)_key"
    rf"|(?:{SERVICES})_(?:key|token)|(?:bearer|bot|secret|session|refresh|decent)_token)"
)
"""Nearly any value with such a name is a secret. Other tokens and keys have to look random."""
NO_SECRET = re.compile(
    r"(?i:true|false|null|none|auto)|[A-Z]+(?:_[A-Z]+)+|(?:\$[A-Z{(]|[%{<(\[./~*]|[A-Z]:\\).*"
    r"|.*(?i:your|xxxx|\.\.\.|example|placeholder|changeme).*|(?i:password|token|key|!env)"
)
"""placeholders for a secret, such as $HF_TOKEN, <your token> or the path of a file"""
NO_WORD = re.compile(r"(?![A-Z]?[a-z]{0,11}$)[\w.+/=-]{8,}")
"""a value that looks like an access token, and not like a word of a tokenizer"""
RANDOM = re.compile(r"(?=.*\d)(?=.*[A-Za-z])(?:[A-Za-z0-9+=]{20}[\w+/=.-]*|[0-9a-f-]{36})")

NAME = r"(?<![\w.-])(?P<name>[A-Za-z_-][\w.-]{0,80})"
QUOTED = r"""[rbu]?["'](?P<value>[^\s"']+)["']"""
IN_CODE = (
    re.compile(rf"""{NAME}["']?]?\s*(?::\s*(?:str|Optional)[\w\[\]| ]*=|[:=])\s*\(?\s*{QUOTED}"""),
    re.compile(rf"""(?:getenv|environ\.\w+|putenv)\(\s*["']{NAME}["'],\s*{QUOTED}"""),
    re.compile(rf"""["'](?=--){NAME}["'],(?:[^()]{{0,300}}?default\s*=)?\s*(?!["']-){QUOTED}"""),
    re.compile(rf"""(?P<name>login)\(\s*{QUOTED}"""),
)
IN_SETTINGS = (
    *IN_CODE,
    re.compile(rf"""{NAME}["']?[ \t]*[:=][ \t]*(?:[>|]-?\s+)?(?P<value>[^\s"',}}]+)"""),
    re.compile(rf"""(?=--){NAME}[ \t]+["']?(?P<value>[^\s"'-][^\s"']*)"""),
)


class Secret(NamedTuple):
    """The character span of a token or password in a text, with a description for the user."""

    start: int
    end: int
    what: str


def find_tokens_by_pattern(text: str) -> Iterator[Secret]:
    """Yield the secrets in `text` that match a known format of access tokens."""
    for what, form in _FORMS.items():
        for found in form.finditer(text):
            if "value" in form.groupindex:
                if not NO_SECRET.fullmatch(found["value"]):
                    yield Secret(*found.span("value"), what)
            elif _has_varied_characters(found[0]):
                yield Secret(*found.span(), what)


def _has_varied_characters(token: str) -> bool:
    """Return False for a placeholder token that repeats one character, such as hf_XXXX…."""
    return len({*token[-16:].lower()}) > 1


def find_secrets(text: str, is_code: bool = False) -> Iterator[Secret]:
    """Yield the tokens and passwords in a configuration file, or in the strings of Python code."""
    yield from find_tokens_by_pattern(text)
    for pattern in IN_CODE if is_code else IN_SETTINGS:
        for found in pattern.finditer(text):
            if is_secret(found["name"], found["value"]):
                yield Secret(*found.span("value"), f"a value for {found['name']}")


def find_secrets_in_cell(text: str, is_shell: bool) -> Iterator[Secret]:
    """Yield the secrets in a cell of a notebook, whose commands and magics need no quotes."""
    yield from find_secrets(text, is_code=True)
    for line in re.finditer(r"(?m)^.+" if is_shell else r"(?m)^[ \t]*[!%].+", text):
        words = [each.strip("\"'") for each in line[0].replace("=", " ").split()]
        for name, value in pairwise(words):
            if not value.startswith(("$", "-")) and is_secret(name, value):
                yield Secret(*line.span(), f"a value for {name}")


def is_secret(name: str, value: str) -> bool:
    """Return whether a setting, option or variable with this name has a secret value."""
    words = re.sub(r"[-.]+|(?<=[a-z])(?=[A-Z])", "_", name).strip("_+").lower()
    if NO_SECRET.fullmatch(value) or value.lower() == words:
        return False
    if SECRET_NAME.fullmatch(words):
        return len(value) >= 4
    if re.fullmatch(r"(?:.*\.|\W*)token", name.lower()) and NO_WORD.fullmatch(value):
        return True
    return words.rpartition("_")[2] in ("token", "key", "login") and bool(RANDOM.fullmatch(value))


def first_line_with_secret(secrets: Iterator[Secret], text: str) -> tuple[int, str] | None:
    """Return the line number and description of the first secret that is not marked as allowed."""
    lines = text.split("\n")
    for secret in sorted(secrets, key=lambda each: each.start):
        index = text.count("\n", 0, secret.start)
        if ALLOWED not in lines[index].lower():
            return index + 1, secret.what
    return None


def secrets_in_arguments(arguments: Sequence[str]) -> list[str]:
    """Return the secrets among the arguments of a script, the longest first."""
    found = set[str]()
    for before, word in pairwise(["", *arguments]):
        is_value = before.startswith("-") and "=" not in before and not word.startswith("--")
        name, _, value = word.partition("=")
        if is_value and is_secret(before, word):
            found.add(word)
        elif is_secret(name, value):
            found.add(value)
        else:
            found.update(word[each.start : each.end] for each in find_secrets(word))
    return sorted(found, key=lambda each: (-len(each), each))


def hide_secrets(text: str, known: Sequence[str] = ()) -> str:
    """Replace the secrets that are detected in `text`, and the `known` ones, with `<secret>`."""
    found = [text[each.start : each.end] for each in find_secrets(text)]
    return hide_known_secrets(text, [*known, *found])


def hide_known_secrets(text: str, secrets: Sequence[str]) -> str:
    """Replace each of `secrets` in `text` with `<secret>`."""
    for secret in secrets:
        text = text.replace(secret, HIDDEN)
    return text


def hide_in_arguments(arguments: Sequence[str]) -> tuple[str, ...]:
    """Replace each token or password in a script's arguments with `<secret>`."""
    hidden = []
    for before, word in pairwise(["", *arguments]):
        own = [
            each
            for each in secrets_in_arguments([before, word])
            if each not in secrets_in_arguments([before])
        ]
        hidden.append(hide_known_secrets(word, [*own, *secrets_in_arguments([word])]))
    return tuple(hidden)


def drop_redacted_arguments(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split off the redacted arguments with their flags; return (kept, removed)."""
    kept: list[str] = []
    left_out: list[str] = []
    for word in arguments:
        if HIDDEN not in word:
            kept.append(word)
            continue
        before = kept[-1] if kept else ""
        is_setting = re.match(r"[\w.+-]+=", word)
        if before.startswith("-") and "=" not in before and not is_setting:
            left_out.append(kept.pop())
        left_out.append(word)
    return kept, left_out
