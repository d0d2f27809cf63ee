"""Keeps the secrets among a script's arguments out of the run folder, and gives them to workers.

The configuration of a run has `HIDDEN` in their place. The true arguments are in a file of the
user's home that nobody else can read, so that the run can resume.
"""

import hashlib
import json
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from decent.config import Config
from decent.errors import ConfigError, DamagedFile
from decent.files.writing import read_json, write_secret
from decent.inputs import credentials
from decent.inputs.credentials import HIDDEN
from decent.inputs.script import Script

FOLDER = ".decent/secrets"
"""in the user's home"""
_true_arguments: dict[Script, tuple[str, ...]] = {}
"""each script's arguments with their secrets; in memory, because the home may be read-only"""


def hide(config: Config) -> Config:
    """Return the configuration without the secrets among its script's arguments."""
    script = config.script.without_secrets()
    if script == config.script:
        return config
    _true_arguments[script] = config.script.arguments
    return replace(config, script=script)


def reveal(config: Config) -> Config:
    """Return the configuration for the workers, with the arguments that `hide` has taken out.

    Raises ConfigError if this user has not given them on this machine.
    """
    script = config.script
    if not any(HIDDEN in word for word in script.arguments):
        return config
    arguments = _true_arguments.get(script)
    with suppress(OSError, RuntimeError, DamagedFile):  # RuntimeError: there is no home
        if arguments is None:
            arguments = read_json(_secrets_file(script), tuple[str, ...])
        else:
            write_secret(_secrets_file(script), json.dumps(arguments).encode())
    if arguments is None:
        words = " ".join(credentials.drop_redacted_arguments(script.arguments)[1])
        raise ConfigError(
            f"the script's arguments have a secret that this machine does not know: {words}",
            remedy=f"repeat the first command, or write it in the place of {HIDDEN} in config.toml",
        )
    return replace(config, script=replace(script, arguments=arguments))


def _secrets_file(script: Script) -> Path:
    digest = hashlib.sha256(json.dumps(script.words).encode()).hexdigest()
    return Path.home() / FOLDER / f"{digest[:32]}.json"
