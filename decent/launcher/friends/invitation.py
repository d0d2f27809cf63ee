"""Invitations: what a person pastes to join a run, and what the run then sends.

`Code` is the text in `decent join CODE`. It says where the run is, and contains its token. With it
a machine can ask the run's rendezvous server for the settings (see `agreement`) and for the source
files (see `project`), which every machine of the run publishes there.
"""

from __future__ import annotations

import hashlib
import os
import re
import string
import sys
import zlib
from collections.abc import Container, Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any

import msgspec

from decent.config import NAMED, Config
from decent.errors import ConfigError, DamagedFile
from decent.files import text_files
from decent.files.writing import write_atomic
from decent.inputs import trust
from decent.inputs.script import KINDS, find_command, is_command
from decent.launcher.agreement import INHERITED, must_agree
from decent.launcher.friends.requirements import Requirements, option_values
from decent.runtime.shared.project import find_modules, find_references

ALPHABET = string.digits + string.ascii_letters
"""characters of a code: neither a shell nor a chat changes them, and one click selects them all"""
VERSION = 1
"""of the codes that this version writes"""
MAX_BYTES = 1_000_000
"""of the source files that an invitation sends"""
PATHS = "script.file", "topology.name"
"""settings that are paths"""
NAMES = (*PATHS, "script.module", "script.command", *(f"{table}.name" for table in NAMED))
"""settings that can name source files"""
SETTINGS_FILES = (".yaml", ".yml", ".toml", ".py")
FOR_TRAINING = {"torch", "transformers", "accelerate", "lightning", "pytorch-lightning"}
SECRET = re.compile(r"""(hub_token|hf_token|api_key|password)["']?\s*[:=]\s*["']?[\w-]{8}""")
START_EACH = "copy the files to all machines and start `decent worker` on each"


class Code(msgspec.Struct, frozen=True, array_like=True):
    """Where a run can be joined: `HOST:PORT` of its rendezvous server, in the order in which they
    are tried; the run's name there; and its token."""

    addresses: tuple[str, ...]
    name: str
    token: str

    @property
    def run(self) -> str:
        """The id of the run, which anybody may know. It is the same in all its codes."""
        return hashlib.sha256(f"run {self.name} {self.token}".encode()).hexdigest()[:16]

    def __str__(self) -> str:
        data = bytes([VERSION]) + msgspec.msgpack.encode(self)
        number = int.from_bytes(data + zlib.crc32(data).to_bytes(4))
        digits = ""
        while number:
            number, digit = divmod(number, len(ALPHABET))
            digits = ALPHABET[digit] + digits
        return digits

    @classmethod
    def parse(cls, text: str) -> Code:
        """Return the code in a text. Raises ConfigError if it is damaged."""
        number = 0
        for character in text.strip():
            digit = ALPHABET.find(character)
            if digit < 0:
                raise _incomplete_invitation_error()
            number = number * len(ALPHABET) + digit
        whole = number.to_bytes((number.bit_length() + 7) // 8)
        data, checksum = whole[:-4], whole[-4:]
        if not data or zlib.crc32(data).to_bytes(4) != checksum:
            raise _incomplete_invitation_error()
        if data[0] != VERSION:
            raise ConfigError(
                "this invitation was made by a newer version of decent",
                remedy="install the version that the other person has",
            )
        try:
            return msgspec.msgpack.decode(data[1:], type=cls)
        except msgspec.DecodeError:
            raise _incomplete_invitation_error() from None


def _incomplete_invitation_error() -> ConfigError:
    return ConfigError(
        "this is not a complete invitation",
        remedy="copy the whole line `decent join …` again, and run it as it is",
    )


# what the run sends


class Offer(msgspec.Struct, frozen=True):
    """The source files that joining machines receive. It also says how they take part."""

    files: dict[str, bytes] = {}
    """contents by path in the project's folder"""
    names: dict[str, str] = {}
    """settings that name these files, such as {"script.file": "train.py"}"""
    min_workers: int | None = None
    """the setting of the machine that invites"""
    workers: int = 1
    """how many that machine has; their places are not for others"""
    requirements: Requirements = Requirements()
    has_relay: bool = False
    """whether the machines meet at a relay"""
    maps_port: bool = False
    """whether they ask their routers for a port"""
    arguments: dict[str, str] = {}
    """arguments of the script that name files, such as {"./sft.yaml": "sft.yaml"}"""

    @classmethod
    def of(cls, config: Config) -> Offer:
        """Return what other machines need for the run of `config`.

        Raises ConfigError if that cannot be sent.
        """
        if config.make_topology().keys:
            raise ConfigError(
                "the topology lists the keys of all workers, so nobody can join by an invitation",
                remedy=f"remove the keys, or {START_EACH}",
            )
        modules = find_modules(config)
        project = _Project(config)
        names = {}
        if config.script.file is not None:
            names["script.file"] = project.add(Path(config.script.file))
        if config.script.module is not None:
            _check_found(config.script.module, modules)
            names["script.module"] = config.script.module
        if config.script.command is not None:
            if not _is_trainer(config.script.command):
                raise ConfigError(
                    f"an invitation cannot name {config.script.command}, whose package does not "
                    "use torch",
                    remedy=START_EACH,
                )
            names["script.command"] = config.script.command
        for key, reference in find_references(config).items():
            place, _, attribute = reference.rpartition(":")
            if place.endswith(".py"):
                names[key] = f"{project.add(Path(place))}:{attribute}"
            else:
                _check_found(place, modules)
                names[key] = reference
        for module in modules.values():
            project.add(module)
        if Path(config.topology.name).is_file():
            names["topology.name"] = project.add(Path(config.topology.name))
        arguments = {
            path: project.add(Path(path)) for path in _settings_files(config.script.arguments)
        }
        project.check_size()
        return cls(
            project.files,
            names,
            config.runtime.min_workers,
            requirements=Requirements.of(config, project.files),
            arguments=arguments,
        )

    @property
    def has_script(self) -> bool:
        """Tell whether the run trains a script. Otherwise it trains a task."""
        return not self.names.keys().isdisjoint(f"script.{kind}" for kind in KINDS)

    @property
    def has_code(self) -> bool:
        """Tell whether the offer contains code that will run."""
        return self.has_script or any(name.endswith(".py") for name in self.files)

    def store(self, folder: Path) -> None:
        """Write the files in `folder`. Raises DamagedFile for a path that leads out of it, and if a
        file is missing."""
        named = {self.names[key] for key in PATHS if key in self.names}
        named.update(self.arguments.values())
        if named - self.files.keys() or (self.names.keys() - {"script.command"} and not self.files):
            raise DamagedFile("this run names source files that it does not send")
        command = self.names.get("script.command")
        if command is not None and is_command(command) and not _is_trainer(command):
            raise DamagedFile(f"this run names the command {command!r}, which does not train")
        for name, data in self.files.items():
            path = PurePosixPath(name)
            leads_out = any(
                each.anchor or ".." in each.parts for each in (path, PureWindowsPath(name))
            )
            if leads_out or not (path.name and name.isprintable()):
                raise DamagedFile(f"this run sends a file with an invalid path, {name!r}")
            with DamagedFile.about(f"the file {name!r} of this run"):
                write_atomic(folder / path, data)

    def names_in(self, folder: Path) -> dict[str, str]:
        """Return the settings that name files, after these were stored in `folder`."""
        return {
            key: str(folder / name) if key in PATHS or ".py:" in name else name
            for key, name in self.names.items()
            if key in NAMES
        }

    def arguments_in(self, folder: Path, arguments: Sequence[str]) -> list[str]:
        """Return the script's `arguments`, after the files were stored in `folder`."""
        found = []
        for word in arguments:
            path = word.partition("=")[2] if word.startswith("-") else word
            if path in self.arguments:
                word = word.removesuffix(path) + str(folder / self.arguments[path])
            found.append(word)
        return found

    def allow_code(self, folder: Path) -> None:
        """Let this process, and those that it starts, import and run the code that was stored in
        `folder`."""
        imported = [name for key, name in self.names_in(folder).items() if key not in PATHS]
        if imported:
            trust.add_trusted(*imported)
            sys.path.insert(0, str(folder))
            places = [str(folder), os.environ.get("PYTHONPATH", "")]
            os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, places))


class _Project:
    """Collects files of one folder: the current one, or the script's if that is elsewhere."""

    def __init__(self, config: Config) -> None:
        self.files: dict[str, bytes] = {}
        self._folder = Path.cwd()
        if config.script.file is not None:
            script = Path(config.script.file).resolve()
            if not script.is_relative_to(self._folder):
                self._folder = script.parent

    def add(self, file: Path) -> str:
        """Add a file, and return its path in the folder. Raises ConfigError if it is elsewhere."""
        path = Path(os.path.normpath(Path.cwd() / file))
        if not path.is_relative_to(self._folder):
            path = path.resolve()
        if not path.resolve().is_relative_to(self._folder):
            raise ConfigError(
                f"an invitation sends files in {self._folder}, but this run needs {path.resolve()}",
                remedy=f"copy it into that folder, or {START_EACH}",
            )
        name = path.relative_to(self._folder).as_posix()
        self.files[name] = path.read_bytes()
        return name

    def check_size(self) -> None:
        """Raise ConfigError if the files are too large."""
        size = sum(map(len, self.files.values()))
        if size > MAX_BYTES:
            largest = max(self.files, key=lambda name: len(self.files[name]))
            raise ConfigError(
                f"the source files of this run have {size / 1e6:.1f} MB, and an invitation sends "
                f"at most {MAX_BYTES / 1e6:g} MB. The largest is {largest}",
                remedy=f"read data from other files, or {START_EACH}",
            )


def _settings_files(arguments: Sequence[str]) -> Iterator[str]:
    """Yield the arguments of a script that name a file with its settings, and not with its data.

    Raises ConfigError if one has a password.
    """
    for option, value in option_values(arguments):
        path = Path(value)
        is_json_settings = path.suffix == ".json" and ("config" in option or not option)
        if (path.suffix in SETTINGS_FILES or is_json_settings) and path.is_file():
            text = text_files.read(path) if path.stat().st_size <= MAX_BYTES else "["
            if path.suffix == ".json" and not _is_table_of_settings(text):
                continue
            secret = SECRET.search(text)
            if secret is not None:
                raise ConfigError(
                    f"an invitation would send {value} to others, and it has a {secret[1]}",
                    remedy="remove it from the file, and use an environment variable such as "
                    "HF_TOKEN",
                )
            yield value


def _is_table_of_settings(text: str) -> bool:
    """Return whether JSON is a short table without long lists, as settings are."""
    try:
        values = msgspec.json.decode(text, type=dict[str, Any]).values()
    except msgspec.DecodeError:
        return False
    return len(text) < 20_000 and not any(
        isinstance(each, list) and len(str(each)) > 500 for each in values
    )


def _is_trainer(command: str) -> bool:
    """Return whether an installed command is of a package for training. A person who joins cannot
    read its code, so no other tool of their machine may be named."""
    package = find_command(command).dist
    required = [] if package is None else [package.name, *(package.requires or ())]
    always = (each for each in required if "extra" not in each.partition(";")[2])
    return any(re.split(r"[^\w-]", each)[0].lower() in FOR_TRAINING for each in always)


def _check_found(module: str, modules: Container[str]) -> None:
    """Raise ConfigError if a module that the configuration names is not the user's own."""
    if module not in modules:
        raise ConfigError(
            f"an invitation cannot send the module {module}, which is not in {Path.cwd()}",
            remedy=f"start decent in the folder that contains it, or {START_EACH}",
        )


# what another machine makes of it


def received_tables(
    settings: Mapping[str, Any], offer: Offer, folder: Path = Path()
) -> dict[str, Any]:
    """Return the tables of the configuration with these `settings`, which have dotted keys, and
    with the received files in `folder`.

    Settings that each machine chooses for itself are ignored. Raises DamagedFile if keys contradict
    each other.
    """
    tables: dict[str, Any] = {}
    with DamagedFile.about("the settings of this run"):
        for key, value in settings.items():
            *path, name = key.split(".")
            table = tables
            for each in path:
                table = table.setdefault(each, {})
            if must_agree(key, value) or key in INHERITED:
                table[name] = value
        tables.pop("script", None)
        for key, value in offer.names_in(folder).items():
            table_name, _, name = key.partition(".")
            tables.setdefault(table_name, {})[name] = value
    tables.setdefault("runtime", {})["min_workers"] = offer.min_workers
    return tables
