"""Installs the libraries of a run that this machine lacks, into an environment of their own.

That environment also sees the packages of the one in which decent runs, and changes none of them.
So torch is the build that the user has chosen for this machine, and is not downloaded again.
"""

from __future__ import annotations

import hashlib
import subprocess
import sys
import venv
from collections.abc import Callable, Sequence
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

from decent.errors import RuntimeFault
from decent.launcher.friends.requirements import RequiredLibrary, Requirements, is_version_pin
from decent.launcher.worker_process import last_line
from decent.runtime.shared.project import SITE_FOLDERS
from decent.system import WINDOWS

ENVIRONMENTS = Path("runs/environments")
BUILT_FOR_TORCH = ("torchvision", "torchaudio", "torchcodec", "torchao", "xformers")
"""Their version has to fit this machine's torch, so pip chooses it."""


class VirtualEnvironment:
    """A virtual environment for the libraries that this machine lacks. It may not exist yet."""

    def __init__(self, requirements: Requirements) -> None:
        self._wanted = requirements.missing_from_index()
        self._others = requirements.other_versions()
        self._versions = [each for each in requirements.versions if is_version_pin(each)]
        identity = sys.executable, self.pins, [each.pin for each in self._others], self._versions
        digest = hashlib.sha256(repr(identity).encode()).hexdigest()
        self.folder = (ENVIRONMENTS / digest[:12]).resolve()
        self.python = self.folder / ("Scripts/python.exe" if WINDOWS else "bin/python")
        self._log = self.folder / "pip.log"
        self._complete = self.folder / "complete"

    @property
    def pins(self) -> list[str]:
        """NAME==VERSION of each library that this machine lacks."""
        return [each.pin for each in self._wanted]

    @property
    def exists(self) -> bool:
        """True if an earlier `decent join` has installed all libraries into this environment."""
        return self._complete.exists() and self.python.exists()

    def install(self, tell: Callable[[str], None]) -> list[str]:
        """Create the environment, and return warnings; `tell` shows the progress.

        Raises RuntimeFault if a library that the run needs cannot be installed.
        """
        self._create_venv()
        warnings = []
        if not self._install([*self._wanted, *self._others], self._versions, tell):
            # One of them may not exist for this system, or not in that version.
            for library in sorted(self._wanted, key=lambda each: not each.required):
                if self._install([library], self._versions, tell):
                    continue
                if self._install([library], [], tell):
                    continue
                text = (
                    f"{library.pin} cannot be installed ({last_line(self._log)}; see {self._log})"
                )
                if library.required:
                    raise RuntimeFault(f"{text}. Install it yourself, and repeat this command")
                warnings.append(f"{text}. The script may not need it")
        if not warnings:
            self._complete.touch()
        return warnings

    def _create_venv(self) -> None:
        builder = venv.EnvBuilder(symlinks=not WINDOWS, with_pip=find_spec("pip") is None)
        builder.create(self.folder)
        own = next(self.folder.glob("Lib/site-packages" if WINDOWS else "lib/*/site-packages"))
        shared = [each for each in sys.path if Path(each).name in SITE_FOLDERS]
        lines = [f"import site; site.addsitedir({each!a})\n" for each in shared]
        (own / "decent.pth").write_text("".join(lines), "ascii")

    def _install(
        self,
        libraries: Sequence[RequiredLibrary],
        versions: Sequence[str],
        tell: Callable[[str], None],
    ) -> bool:
        """Install `libraries` with pip, constrained to `versions`; return whether it succeeded."""
        kept = [each for each in versions if not each.startswith((*BUILT_FOR_TORCH, "torch=="))]
        constraints = self.folder / "constraints.txt"
        constraints.write_text("\n".join([f"torch=={metadata.version('torch')}", *kept]), "ascii")
        names = [
            each.distribution if each.distribution in BUILT_FOR_TORCH else each.pin
            for each in libraries
        ]
        options = "--prefer-binary", "--no-input", "--no-compile", "--constraint", str(constraints)
        command = [str(self.python), "-P", "-m", "pip", "install", *options, *names]
        with (
            self._log.open("ab") as log,
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as pip,
        ):
            for line in pip.stdout or ():
                log.write(line)
                words = line.decode(errors="replace").split()
                if words[:1] == ["Collecting"]:
                    tell(f"fetching {words[1]}")
                elif words[:2] == ["Installing", "collected"]:
                    tell("installing the libraries")
        return pip.returncode == 0
