"""Invitations: what a person pastes to join a run, and what the run then sends.

`InvitationCode` is the text in `decent join CODE`. It says where the run is, and contains its
token. With it a machine can ask the run's rendezvous server for the settings (see `agreement`) and
for the source files (see `project`), which every machine of the run publishes there.
"""

import base64
import hashlib
import os
import re
import string
import sys
import zlib
from collections.abc import Container, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from decent.config import NAMED, Config
from decent.errors import ConfigError, DamagedFile
from decent.files.writing import write_atomic
from decent.inputs import credentials, trust
from decent.inputs.script import (
    KINDS,
    find_command,
    is_installed_command,
    option_values,
    replace_argument_values,
)
from decent.launcher.agreement import INHERITED, LaunchSettings, must_match_on_all_machines
from decent.launcher.friends.data import (
    OutgoingFiles,
    SentPath,
    check_names,
    is_valid_name,
    received_file_path,
)
from decent.launcher.friends.project import MAX_BYTES, START_EACH, ProjectFiles, settings_files
from decent.launcher.friends.requirements import Requirements
from decent.runtime.shared.project import find_references
from decent.system import WINDOWS

ALPHABET = string.digits + string.ascii_letters
"""characters of a code: neither a shell nor a chat changes them, and one click selects them all"""
VERSION = 1
"""the format of the invitation codes that this version writes"""
SUCCESSOR = "~"
"""the separator in the name of a run that replaces another one (see `successors`)"""
PATHS = "script.file", "topology.name"
"""settings that are paths"""
NAMES = (
    *PATHS,
    "script.module",
    "script.command",
    "method.rounds",
    *(f"{table}.name" for table in NAMED),
)
"""settings that can name source files"""
FOR_TRAINING = {"torch", "transformers", "accelerate", "lightning", "pytorch-lightning"}


class InvitationCode(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """An invitation code: the rendezvous addresses, name and secret token of a run.

    The addresses are HOST:PORT, in the order in which they are tried.
    """

    addresses: tuple[str, ...]
    name: str
    token: str
    key: Annotated[str, msgspec.Meta(pattern="^([0-9]{6}.*)?$")] = ""
    """the further secret of a run from which a machine was removed (see `transport.keyring`)"""

    @property
    def run(self) -> str:
        """The run's public id: a hash of its name and token."""
        return hashlib.sha256(f"run {self.name} {self.token}".encode()).hexdigest()[:16]

    @property
    def original_run_name(self) -> str:
        """The name of the run that this invitation was first made for."""
        return self.name.partition(SUCCESSOR)[0]

    def __str__(self) -> str:
        data = bytes([VERSION]) + msgspec.msgpack.encode(self)
        number = int.from_bytes(data + zlib.crc32(data).to_bytes(4))
        digits = ""
        while number:
            number, digit = divmod(number, len(ALPHABET))
            digits = ALPHABET[digit] + digits
        return digits

    @classmethod
    def parse(cls, text: str) -> InvitationCode:
        """Decode an invitation code. Raises ConfigError if it is damaged."""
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


class OfferedRun(msgspec.Struct, frozen=True):
    """The source files and run options that the inviting machine sends to joining machines."""

    files: dict[str, bytes] = {}
    """contents by path in the project's folder"""
    names: dict[str, str] = {}
    """settings that name these files, such as {"script.file": "train.py"}"""
    min_workers: int | None = None
    """`runtime.min_workers` of the inviting machine"""
    workers: int = 1
    """the inviting machine's number of workers; others cannot take their places"""
    requirements: Requirements = Requirements()
    has_relay: bool = False
    """whether the machines meet at a relay"""
    arguments: dict[str, str] = {}
    """arguments of the script that name files, such as {"./sft.yaml": "sft.yaml"}"""
    import_path: list[str] = []
    """further folders of the project from which the script imports, such as src"""
    data: list[SentPath] = []
    data_digest: str = ""
    """the digest of the list of data files"""
    data_of_task: dict[str, str] = {}
    """options of the task that name these data"""
    wait_for: int = 0
    """how many machines are expected; one with several GPUs leaves a place for each of them"""
    is_open: bool = False
    """whether the run grows with each machine that joins"""
    is_private: bool = False
    """whether only code and the files of `--send` are sent, and no path of other files"""
    keeps_arguments: bool = False
    """whether the inviting machine's script has arguments that are not sent"""

    @classmethod
    def of(
        cls,
        config: Config,
        data: OutgoingFiles | None = None,
        opened: Iterable[str] = (),
        terms: OfferedRun | None = None,
    ) -> OfferedRun:
        """Collect the source files and requirements that joining machines need to run `config`.

        `opened` are the files that the script has opened. Run options are copied from `terms`.
        Raises ConfigError if that cannot be sent.
        """
        if config.make_topology().keys:
            raise ConfigError(
                "the topology lists the keys of all workers, so nobody can join by an invitation",
                remedy=f"remove the keys, or {START_EACH}",
            )
        _check_no_secret_settings(config)
        words = with_forward_slashes(config.script.arguments)
        config = replace(config, script=replace(config.script, arguments=words))
        project = ProjectFiles(config)
        names = _add_named_files(config, project)
        settings = [e for e in settings_files(words) if e.endswith(".py") or not project.is_private]
        arguments = {path: project.add(Path(path)) for path in settings}
        project.add_opened(opened)
        for file in data.code if data else ():
            project.add(file)
        offer = replace(
            terms or cls(min_workers=config.runtime.min_workers),
            files=project.files,
            names=names,
            requirements=Requirements.of(config, project),
            arguments=arguments,
            import_path=project.import_path,
            is_private=project.is_private,
        )
        return offer._with_data_files(data, words) if data and data.files else offer

    def _with_data_files(self, data: OutgoingFiles, words: Sequence[str]) -> OfferedRun:
        """Return this offer plus the files of `--send`; `words` are the script's arguments."""
        arguments = dict(self.arguments)
        for _, value in option_values(words):
            name = data.path_at_receiver(value) if os.path.exists(value) else None
            if name is not None and name != Path(value).as_posix():
                arguments.setdefault(value, name)
        needs = self.requirements
        of_task = {key: data.path_at_receiver(value) for key, value in needs.settings.items()}
        lacking = [
            each
            for each in needs.data
            if each.path not in arguments
            and data.path_at_receiver(each.path) != Path(each.path).as_posix()
        ]
        settings = {key: value for key, value in needs.settings.items() if not of_task[key]}
        return replace(
            self,
            arguments=arguments,
            requirements=replace(needs, data=lacking, settings=settings),
            data=data.shipments,
            data_digest=data.digest,
            data_of_task={key: name for key, name in of_task.items() if name},
        )

    def pack(self) -> str:
        """Serialise this offer as compressed text, to store on the rendezvous servers."""
        needs = self.requirements.without_paths() if self.is_private else self.requirements
        packed = msgspec.msgpack.encode(replace(self, requirements=needs))
        return base64.b64encode(zlib.compress(packed)).decode()

    @classmethod
    def unpack(cls, document: str) -> OfferedRun:
        """Decode an offer that `pack` has serialised. Raises DamagedFile."""
        with DamagedFile.about("the description of the run"):
            packed = zlib.decompressobj().decompress(base64.b64decode(document), 2 * MAX_BYTES)
            return msgspec.msgpack.decode(packed, type=cls)

    @property
    def opened_settings(self) -> list[str]:
        """The configuration files that the script opens although no argument names them."""
        named = {*self.names.values(), *self.arguments.values()}
        return [name for name in self.files if not name.endswith(".py") and name not in named]

    @property
    def has_script(self) -> bool:
        """Tell whether the run trains a script. Otherwise it trains a task."""
        return not self.names.keys().isdisjoint(f"script.{kind}" for kind in KINDS)

    @property
    def has_code(self) -> bool:
        """Tell whether the offer contains code that will run."""
        return self.has_script or any(name.endswith(".py") for name in self.files)

    def write_files(self, folder: Path) -> None:
        """Write the files in `folder`. Raises DamagedFile for a path that leads out of it, and if a
        file is missing."""
        named = {self.names[key] for key in PATHS if key in self.names}
        paths = [*self.arguments.values(), *self.data_of_task.values()]
        named.update(name for name in paths if not any(each.contains(name) for each in self.data))
        if named - self.files.keys() or (self.names.keys() - {"script.command"} and not self.files):
            raise DamagedFile("invalid invitation: it refers to source files that were not sent")
        command = self.names.get("script.command")
        if (
            command is not None
            and is_installed_command(command)
            and not _is_training_command(command)
        ):
            raise DamagedFile(
                f"the invitation would run {command!r}, which is not a training command"
            )
        check_names(self.files)
        check_names(each.name for each in self.data)
        if not all(is_valid_name(each) for each in (*paths, *self.import_path) if each != "."):
            raise DamagedFile(
                "invalid invitation: it refers to a path outside the project's folder"
            )
        for name, content in self.files.items():
            with DamagedFile.about(f"the file {name!r} of this run"):
                write_atomic(received_file_path(folder, name), content)

    def settings_for_folder(self, folder: Path) -> dict[str, str]:
        """Return the settings that name source files, with paths rewritten into `folder`."""
        return {
            key: str(folder / name) if key in PATHS or ".py:" in name else name
            for key, name in self.names.items()
            if key in NAMES
        }

    def arguments_for_folder(self, folder: Path, arguments: Sequence[str]) -> list[str]:
        """Return the script's `arguments`, with paths of received files pointing into `folder`."""
        paths = {word: str(folder / name) for word, name in self.arguments.items()}
        return replace_argument_values(arguments, paths)

    def trust_received_code(self, folder: Path) -> None:
        """Let this process, and those that it starts, import and run the code that was stored in
        `folder`."""
        imported = [
            name for key, name in self.settings_for_folder(folder).items() if key not in PATHS
        ]
        if not self.has_code:
            return
        places = [str(folder / each) for each in self.import_path]
        if imported:
            trust.add_trusted(*imported)
            places.insert(0, str(folder))
        if places:
            sys.path[:0] = places
            places.append(os.environ.get("PYTHONPATH", ""))
            os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, places))


def with_forward_slashes(arguments: Sequence[str]) -> tuple[str, ...]:
    """Return a script's `arguments`, with relative paths of Windows as all systems read them.

    A value counts as a path if it begins with a folder that exists.
    """
    paths = {}
    for _, value in option_values(arguments):
        path = value.replace("\\", "/")
        if WINDOWS and ":" not in path and os.path.isdir(path.partition("/")[0]):
            paths[value] = path
    return tuple(replace_argument_values(arguments, paths))


def _add_named_files(config: Config, project: ProjectFiles) -> dict[str, str]:
    """Add the files that `config` names to `project`; return the settings with project paths."""
    names = {}
    script = config.script
    if script.file is not None:
        names["script.file"] = project.add(Path(script.file))
    if script.module is not None:
        _check_module_in_project(script.module, project.imports.own)
        names["script.module"] = script.module
    if script.command is not None:
        if not _is_training_command(script.command):
            message = f"an invitation cannot run {script.command}, whose package does not use torch"
            raise ConfigError(message, remedy=START_EACH)
        names["script.command"] = script.command
    for key, reference in find_references(config).items():
        place, _, attribute = reference.rpartition(":")
        if place.endswith(".py"):
            names[key] = f"{project.add(Path(place))}:{attribute}"
        else:
            _check_module_in_project(place, project.imports.own)
            names[key] = reference
    if Path(config.topology.name).is_file():
        names["topology.name"] = project.add(Path(config.topology.name))
    return names


def _check_no_secret_settings(config: Config) -> None:
    """Raise ConfigError if a setting that others would read has a secret."""
    settings = LaunchSettings.of(config, [0]).settings | config.task.options
    for key, value in settings.items():
        text = value if isinstance(value, str) else ""
        if credentials.is_secret(key, text) or any(credentials.find_tokens_by_pattern(text)):
            raise ConfigError(
                f"the setting {key} has a secret, and the invitation would send it to others",
                remedy="remove it, and use an environment variable such as HF_TOKEN",
            )


def _is_training_command(command: str) -> bool:
    """Return whether the package of an installed command depends on a training library.

    A person who joins cannot read its code, so an invitation may name no other command.
    """
    package = find_command(command).dist
    required = [] if package is None else [package.name, *(package.requires or ())]
    always = (each for each in required if "extra" not in each.partition(";")[2])
    return any(re.split(r"[^\w-]", each)[0].lower() in FOR_TRAINING for each in always)


def _check_module_in_project(module: str, modules: Container[str]) -> None:
    """Raise ConfigError if a module that the configuration names is not the user's own."""
    if module not in modules:
        raise ConfigError(
            f"an invitation cannot send the module {module}, which is not in {Path.cwd()}",
            remedy=f"start decent in the folder that contains it, or {START_EACH}",
        )


# what another machine makes of it


def received_config(
    settings: Mapping[str, Any], offer: OfferedRun, folder: Path = Path()
) -> dict[str, Any]:
    """Convert received `settings` with dotted keys into a nested configuration dict.

    File paths point to the received files in `folder`.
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
            if must_match_on_all_machines(key, value) or key in INHERITED:
                table[name] = value
        tables.pop("script", None)
        for key, value in offer.settings_for_folder(folder).items():
            table_name, _, name = key.partition(".")
            tables.setdefault(table_name, {})[name] = value
    tables.setdefault("runtime", {})["min_workers"] = offer.min_workers
    return tables
