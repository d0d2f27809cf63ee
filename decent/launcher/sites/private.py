"""Decide whether a machine's data are private, and what the others then receive."""

import json

from msgspec.structs import replace

from decent.config import Config
from decent.inputs.script import Script
from decent.runtime.shared.project import find_imports

PUBLIC = {"ended", "method", "topology", "merged_among", "left_to", "buffers", "stats"}
PUBLIC |= {"checkpoints", "wait_ms", "lost", "waited_for", "samples_left_out"}
"""the fields of a `WorkerResult` that other sites receive, besides those with a single number"""
MEASURES = {"loss", "initial", "metrics", "measured_at", "merged", "held_out"}
"""They receive these too, except under differential privacy."""


def is_private(config: Config) -> bool:
    """Return whether files, arguments, paths and the texts of errors stay on this machine.

    They also do without `--private`, if a task was given `data` or a script imports Opacus.
    """
    if config.work.data != "auto":
        return config.work.data == "private"
    if config.script.is_set:
        return "opacus" in find_imports(config).libraries
    return "data" in config.task.options


def split_arguments(script: Script, config: Config, sends: bool) -> tuple[Script, int]:
    """Return an inviter's `script`, and how many of its last arguments stay on this machine."""
    script = script if script.is_set else config.script
    words = script.arguments
    if not sends:
        return script, len(words) if is_private(config) else 0
    # Arguments after "--" stay here, even with --send-arguments.
    end = words.index("--") if "--" in words else len(words)
    return replace(script, arguments=words[:end] + words[end + 1 :]), len(words[end + 1 :])


def result_for_others(text: str, is_private: bool) -> str:
    """Return the `text` of a worker's result.json as other machines receive it."""
    result = json.loads(text)
    if not (is_private or result.get("has_privacy")):
        return text
    named = PUBLIC | MEASURES | {key for key in result if isinstance(result[key], int | float)}
    if result.get("has_privacy"):
        named -= MEASURES
    return json.dumps({key: value for key, value in result.items() if key in named})
