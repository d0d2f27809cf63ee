"""Installs the libraries of a run that this machine lacks, into an environment of their own.

That environment also sees the packages of the one in which decent runs, and changes none of them.
So torch is the build that the user has chosen for this machine, and is not downloaded again.
"""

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
from decent.process.failure import last_line
from decent.runtime.shared.project import SITE_FOLDERS
from decent.system import WINDOWS, torch_build

ENVIRONMENTS = Path("runs/environments")
BUILT_FOR_TORCH = ("torchvision", "torchaudio", "torchcodec", "torchao", "xformers")
"""Their version has to fit this machine's torch, so pip chooses it."""


def libraries_built_for_torch(requirements: Requirements) -> list[str]:
    """Return those of BUILT_FOR_TORCH that a run uses, directly or through another library."""
    used = {each.module for each in requirements.libraries}
    used.update(each.partition("==")[0] for each in requirements.versions)
    return [name for name in BUILT_FOR_TORCH if name in used]


def describe_misfit(name: str, reason: str) -> str:
    """Say that the library `name` does not fit this machine's torch, and what to do."""
    return (
        f"{name} does not fit torch {metadata.version('torch')} ({reason}). "
        f"Install both with one command: {torch_build.INSTRUCTIONS}"
    )


class VirtualEnvironment:
    """A virtual environment for the libraries that this machine lacks. It may not exist yet."""

    def __init__(self, requirements: Requirements) -> None:
        self._wanted = requirements.missing_from_index()
        self._others = requirements.other_versions()
        self._versions = [each for each in requirements.versions if is_version_pin(each)]
        self._build = torch_build.build_name() if libraries_built_for_torch(requirements) else ""
        others = [each.pin for each in self._others]
        identity = sys.executable, metadata.version("torch"), self.pins, others, self._versions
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
        warnings += self._check_builds(tell)
        if not warnings:
            self._complete.touch()
        return warnings

    def _check_builds(self, tell: Callable[[str], None]) -> list[str]:
        """Return warnings about new libraries that do not fit torch.

        One that cannot be imported is removed, because others import it whenever it is there.
        Raises RuntimeFault if the run needs it.
        """
        python = str(self.python)
        found = metadata.distributions(path=[str(self._site_packages())])
        versions = {each.name: each.version for each in found if each.name in BUILT_FOR_TORCH}
        warnings = []
        for name, version in versions.items():
            tell(f"trying {name}")
            build = version.partition("+")[2]
            if error := torch_build.import_error(name, python):
                self._run_pip(["uninstall", "--yes", name], tell)
                required = (each.module for each in self._wanted if each.required)
                if any(torch_build.import_error(module, python) for module in required):
                    raise RuntimeFault(describe_misfit(name, error))
                warnings.append(describe_misfit(name, f"{error}; the script runs without it"))
            elif name == "torchvision" and self._build not in ("", "cpu", build):
                warnings.append(describe_misfit(name, f"{version} may lack operators for the GPU"))
        return warnings

    def _site_packages(self) -> Path:
        return next(self.folder.glob("Lib/site-packages" if WINDOWS else "lib/*/site-packages"))

    def _create_venv(self) -> None:
        builder = venv.EnvBuilder(symlinks=not WINDOWS, with_pip=find_spec("pip") is None)
        builder.create(self.folder)
        shared = [each for each in sys.path if Path(each).name in SITE_FOLDERS]
        lines = [f"import site; site.addsitedir({each!a})\n" for each in shared]
        (self._site_packages() / "decent.pth").write_text("".join(lines), "ascii")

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
        options = ["--prefer-binary", "--no-input", "--no-compile", "-c", str(constraints)]
        if self._build:  # pip prefers its 1.0+cu128 to the 1.0 of PyPI
            options += ["--extra-index-url", f"{torch_build.INDEXES}/{self._build}"]
        return self._run_pip(["install", *options, *names], tell)

    def _run_pip(self, words: Sequence[str], tell: Callable[[str], None]) -> bool:
        command = [str(self.python), "-P", "-m", "pip", "--no-input", *words]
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
