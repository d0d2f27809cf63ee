"""Checks that the machines of a run were started with the same settings.

Each machine publishes, in the folder of its first worker, its version of decent, the settings that
have to be equal, and digests of the code that they name. Until it trains, it compares these with
what the first machine of the run has published. If they differ, it ends with an error that names
the difference.

Every setting has to be equal, unless `MAY_DIFFER` lists it.
"""

import json
import re
import shlex
import sys
import warnings
from collections.abc import Sequence
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

import msgspec

from decent import __version__
from decent.compat import FORMAT
from decent.config import Config
from decent.errors import ConfigError, DamagedFile, InputWarning
from decent.files import digests
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json, write_json
from decent.inputs import notebook, script
from decent.launcher.resume import flatten_settings, topology_digest
from decent.launcher.sites.private import is_private
from decent.runtime.shared.project import find_modules, find_references
from decent.system import resources, shell
from decent.transport.versions import OWN, Version, version_mismatch_remedy

MAY_DIFFER = (
    "batch_size",
    "exchange.bandwidth",
    "merge.alone",
    "runtime.announce",
    "runtime.checkpoint_s",
    "runtime.device",
    "runtime.encrypt",
    "runtime.gpus_per_worker",
    "runtime.host",
    "runtime.keys",
    "runtime.machine",
    "runtime.min_workers",
    "runtime.port",
    "runtime.ranks",
    "runtime.restarts",
    "runtime.dead_s",
    "runtime.shared_memory",
    "runtime.silent_s",
    "runtime.start_s",
    "runtime.threads",
    "runtime.trace",
    "runtime.tracker",
    "script.arguments",
    "script.file",
    "simulation",
    "work.until",
)
"""settings, and tables of settings, that each machine chooses for itself. Scripts are compared by
their text, and other arguments only cause a warning: they often name the machine's own data"""
INHERITED = ("batch_size", "work.until")
"""settings in `MAY_DIFFER` that a joining machine takes from the run, unless it sets them"""
OWN_FILES = ("task.options.data", "task.options.model")
"""options of tasks that name files of this machine"""


class LaunchSettings(msgspec.Struct, frozen=True):
    """The version, settings and code with which a machine was started.

    All versions read the first four fields (see `other_versions`).
    """

    decent: str
    """the version of decent"""
    workers: list[int]
    """the workers that this machine runs"""
    protocol: int
    """the version of the wire protocol (see `transport.versions`)"""
    format: int
    """the format of the files that decent writes"""
    settings: dict[str, Any] = {}
    """the settings that have to be equal, by dotted key"""
    graph: str = ""
    """digest of the topology's edges and rates"""
    code: dict[str, str] = {}
    """digests of files with code, by the setting that names the file"""
    modules: dict[str, str] = {}
    """digests of the user's own modules that this code imports, by name"""
    arguments: list[str] = []
    """the script's arguments, without secrets"""
    inherited: dict[str, Any] = {}
    """the values of the settings `INHERITED`"""
    cores: str = ""
    """digest of the computer and its cores: commands with the same one divide the threads"""

    @classmethod
    def of(cls, config: Config, workers: Sequence[int]) -> LaunchSettings:
        """Collect the version, settings and code digests of the machine that runs `workers`."""
        tables = script.without_unused_tables(msgspec.to_builtins(config))
        settings = dict(flatten_settings(tables))
        code = {"script": _source_digest(config.script.file or config.script.module or "")}
        for key, name in find_references(config).items():
            if key in settings:  # a script uses no task
                place, _, attribute = name.rpartition(":")
                settings[key] = f"{Path(place).name}:{attribute}"
                code[key] = _source_digest(place)
        settings["topology.name"] = Path(config.topology.name).name
        return cls(
            decent=__version__,
            workers=[*workers],
            protocol=OWN.protocol,
            format=FORMAT,
            settings={
                key: value
                for key, value in settings.items()
                if must_match_on_all_machines(key, value)
            },
            graph=topology_digest(config.make_topology()),
            code={key: digest for key, digest in code.items() if digest},
            modules={
                name: _source_digest(str(file)) for name, file in find_modules(config).items()
            },
            arguments=[*config.script.without_secrets().arguments],
            inherited={key: settings[key] for key in INHERITED if settings.get(key) is not None},
            cores=resources.identity_of_cores(),
        )

    def check(self, other: LaunchSettings, whose: str, may_be_edited: bool = False) -> None:
        """Raise ConfigError if the `other` machine's protocol, settings or code differ from ours.

        `whose` names that machine in the message. With `may_be_edited`, the code may differ.
        """
        other.check_version(whose)
        same_version = self.decent == other.decent
        for key in sorted({*self.settings, *other.settings}):
            if not same_version and not (key in self.settings and key in other.settings):
                continue  # only one of the versions has this setting
            if key == "defaulted":
                continue  # it does not matter whether an equal value was set or is the default
            ours = self.settings.get(key)
            theirs = other.settings.get(key)
            if (ours or None) != (theirs or None):
                raise ConfigError(
                    f"this machine was started with {_format_setting(key, ours)}, but {whose} with "
                    f"{_format_setting(key, theirs)}",
                    remedy=_remedy_for_setting(key, theirs),
                )
        if self.graph != other.graph:
            raise ConfigError(
                f"the edges or rates of the topology on this machine are not those on {whose}",
                remedy="copy the same file of the topology to all machines",
            )
        if not may_be_edited:
            self._check_code(other, whose)

    def _check_code(self, other: LaunchSettings, whose: str) -> None:
        for key in sorted({*self.code, *other.code}):
            if self.code.get(key) != other.code.get(key):
                raise ConfigError(
                    f"the code of {key} on this machine is not the same as on {whose}",
                    remedy="copy the same file to all machines",
                )
        for name in sorted({*self.modules} & {*other.modules}):  # others are installed on one
            if self.modules[name] != other.modules[name]:
                raise ConfigError(
                    f"the module {_printable(name)} on this machine is not the same as on {whose}",
                    remedy="copy the same file to all machines. What differs between them can be "
                    "an argument of the script",
                )

    def check_version(self, whose: str) -> None:
        """Raise ConfigError if a remote machine, named `whose`, has another protocol or format."""
        if (self.protocol, self.format) != (OWN.protocol, FORMAT):
            theirs = Version(self.decent, self.protocol)
            raise ConfigError(
                f"this machine has {OWN} and {whose} has {theirs}, which cannot take part in one "
                "run",
                remedy=version_mismatch_remedy(theirs),
            )


def must_match_on_all_machines(key: str, value: Any) -> bool:
    """Return whether a setting has to be equal on all machines of a run.

    Paths among a task's options may differ.
    """
    is_path = isinstance(value, str) and ("/" in value or "\\" in value)
    if (is_path and key.startswith("task.options.")) or key in OWN_FILES:
        return False
    return not {key, key.partition(".")[0]} & {*MAY_DIFFER}


def _format_setting(key: str, value: Any) -> str:
    if value is None:
        return f"no {_printable(key)}"
    return f"{_printable(key)} = {json.dumps(value)}"


def _printable(text: str) -> str:
    return json.dumps(text)[1:-1]


def _remedy_for_setting(key: str, value: Any) -> str:
    """Return advice on how to make the setting `key` match another machine's `value`."""
    if value is None or not re.fullmatch(r"[\w.]+", key):
        return "use the same configuration and options on all machines"
    text = value if isinstance(value, str) else json.dumps(value)
    return f"add --set {shell.quote(_printable(f'{key}={text}'))}, or restart the other machines"


def _source_digest(name: str) -> str:
    """Return the digest of a script or module, whatever its line endings, without importing
    anything; empty if its file is not found."""
    path = Path(name)
    if notebook.is_notebook(name):
        with suppress(OSError, ConfigError):
            return digests.digest_of([notebook.only_code(path.read_bytes(), name)]).hex()
        return ""
    if not name.endswith(".py"):
        places = [str(Path.cwd()), *sys.path]
        parts = name.split(".")
        for end in range(1, len(parts) + 1):
            found = PathFinder.find_spec(".".join(parts[:end]), places)
            if found is None:
                return ""
            places = [*(found.submodule_search_locations or ())]
            path = Path(found.origin or "")
    with suppress(OSError):
        return digests.digest_of([path.read_bytes().replace(b"\r\n", b"\n")]).hex()
    return ""


class SettingsMatchCheck:
    """Checks that this machine, which runs the workers `here`, has the settings of the others.

    A run that `is_invited` may be edited while some machines train on. `decent join` has shown
    the differences of versions and arguments already.
    """

    def __init__(
        self, config: Config, out: Path, here: Sequence[int], is_invited: bool = False
    ) -> None:
        self._terms = LaunchSettings.of(config, here)
        if not is_invited and is_private(config):  # an invitation has only those to be sent
            self._terms = msgspec.structs.replace(self._terms, arguments=[])
        self._workers = config.places
        self._files = RunFolder(out)
        self._here = here
        self._is_invited = is_invited
        self._warned = False

    def publish(self) -> None:
        """Write this machine's version and settings to a file that the other machines receive."""
        path = self._files.worker(min(self._here)).terms
        path.parent.mkdir(parents=True, exist_ok=True)
        write_json(path, msgspec.to_builtins(self._terms))

    def check(self) -> None:
        """Raise ConfigError if our settings differ from those of the run's first machine.

        That is the one with the lowest worker. If others train already, it is the first of those.
        """
        first = self._reference_worker()
        if first is None:
            return
        try:
            theirs: LaunchSettings = read_json(self._files.worker(first).terms, LaunchSettings)
        except OSError, DamagedFile:
            return
        whose = f"the machine of worker {first}"
        self._terms.check(theirs, whose, may_be_edited=self._is_invited)
        if not self._warned:
            self._warned = True
            self._warn_of_differences(theirs, whose)

    def _warn_of_differences(self, theirs: LaunchSettings, whose: str) -> None:
        """Warn if the other machine differs in ways that do not prevent the run."""
        if self._is_invited:
            self._warn_of_edits(theirs, whose)
            return
        if theirs.decent != self._terms.decent:
            _warn(
                f"this machine has version {self._terms.decent} of decent, and {whose} has "
                f"version {_printable(theirs.decent)}"
            )
        if theirs.arguments != self._terms.arguments:
            ours = shlex.join(self._terms.arguments) or "no arguments"
            others = _printable(shlex.join(theirs.arguments)) or "no arguments"
            _warn(f"the script has other arguments here ({ours}) than on {whose} ({others})")

    def _warn_of_edits(self, theirs: LaunchSettings, whose: str) -> None:
        try:
            self._terms.check(theirs, whose)
        except ConfigError:
            _warn(
                f"{whose} runs another version of the code. A machine that has joined gets the "
                "latest one when its command is repeated"
            )

    def _reference_worker(self) -> int | None:
        """Return the lowest worker number of the machine whose settings we must match, or None."""
        others = [
            worker
            for worker in range(self._workers)
            if worker not in self._here and self._files.worker(worker).terms.exists()
        ]
        training = [worker for worker in others if self._has_begun_training(worker)]
        if training:
            return training[0]
        return others[0] if others and others[0] < min(self._here) else None

    def _has_begun_training(self, worker: int) -> bool:
        path = self._files.worker(worker).ready
        return path.exists() and bool(read_json(path)["began"])


def _warn(message: str) -> None:
    warnings.warn(message, InputWarning, stacklevel=3)
