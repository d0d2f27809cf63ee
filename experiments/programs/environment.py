"""Install a program and decent into an environment of their own."""

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from importlib.metadata import distributions
from pathlib import Path

import click
from programs.catalogue import CATALOGUE, HERE, ROOT

UV = "uv==0.14.1"
NO_TELEMETRY = {
    "DO_NOT_TRACK": "1",
    "AXOLOTL_DO_NOT_TRACK": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "GRADIO_ANALYTICS_ENABLED": "False",
    "WANDB_MODE": "disabled",
    "YOLO_OFFLINE": "1",
    "YOLO_AUTOINSTALL": "0",
    "DECENT_NO_DISCOVERY": "1",
}
DOWNLOAD = """
import sys, huggingface_hub
huggingface_hub.snapshot_download(sys.argv[1], allow_patterns=["*.json", "*.txt", "*.safetensors"])
"""
# The runs alone compile the program's modules. This does so for the large ones that decent adds.
WARM_UP = """
import decent, matplotlib.pyplot, networkx, rich.live, scipy.linalg, zmq
"""


@dataclass(frozen=True)
class Environment:
    """A virtual environment in the folder `home`."""

    home: Path
    name: str
    is_newest: bool

    @property
    def suffix(self) -> str:
        """What keeps the files of the newest versions apart from those of the pinned ones."""
        return "-newest" if self.is_newest else ""

    @property
    def folder(self) -> Path:
        return self.home / (self.name + self.suffix)

    @property
    def _packages(self) -> Path:
        return next(self.folder.glob("lib/*/site-packages"))

    def variables(self) -> dict[str, str]:
        """Return the variables of a process in this environment."""
        variables = os.environ | NO_TELEMETRY
        variables.pop("PYTHONDONTWRITEBYTECODE", None)
        variables["PATH"] = f"{self.folder / 'bin'}{os.pathsep}{variables['PATH']}"
        paths = filter(None, variables.get("PYTHONPATH", "").split(os.pathsep))
        variables["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths))
        return variables

    def install(self) -> None:
        """Install the packages, unless that has been done."""
        wanted = CATALOGUE.environments[self.name]
        if self.is_newest:
            wanted = ["--upgrade", *(each.replace("==", ">=") for each in wanted)]
        overrides = self.folder / "overrides.txt"
        wanted = [*wanted, f"--overrides={overrides}", "--editable", str(ROOT)]
        stamp = self.folder / "installed.txt"
        state = f"{wanted}\n{(ROOT / 'pyproject.toml').read_text()}"
        if not self.is_newest and stamp.exists() and stamp.read_text() == state:
            return
        click.echo(f"  installing into {self.folder}")
        self.home.mkdir(parents=True, exist_ok=True)
        self._call(sys.executable, "-m", "venv", "--without-pip", self.folder)
        overrides.write_text(CATALOGUE.overrides.get(self.name, ""))
        links = [f"--find-links={each}" for each in os.environ.get("PIP_FIND_LINKS", "").split()]
        self._call(self._install_uv(), "pip", "install", "--python", self.folder, *links, *wanted)
        self._drop_cuda_operators()
        self._call("python", "-c", WARM_UP)
        stamp.write_text(state)

    def download(self, model: str) -> None:
        """Put a model into Hugging Face's cache, because the runs are offline."""
        self._call("python", "-c", DOWNLOAD, model)

    def versions(self) -> dict[str, str]:
        """Return the installed versions of the packages that programs.toml names, in its order."""
        versions = {}
        for requirement in CATALOGUE.environments[self.name]:
            name = requirement.partition("==")[0]
            (package,) = distributions(name=name, path=[str(self._packages)])
            versions[name] = package.version
        return versions

    def describe_commit(self) -> str:
        """Return the commit of the decent that this environment imports."""
        package = self._call("python", "-c", "import decent; print(decent.__path__[0])")
        git = ["git", "--no-optional-locks", "-C", package]
        try:
            commit = self._call(*git, "rev-parse", "--short=8", "HEAD")
        except click.ClickException, FileNotFoundError:
            return "unknown"
        return f"{commit} with changes" if self._call(*git, "status", "-s", ".") else commit

    def _install_uv(self) -> Path:
        """Return uv, which links packages to its cache, so environments share their torch."""
        tools = self.home / "uv" / "bin"
        if not (tools / "uv").exists():
            self._call(sys.executable, "-m", "venv", tools.parent)
            self._call(tools / "pip", "install", UV)
        return tools / "uv"

    def _drop_cuda_operators(self) -> None:
        """Let PyPI's torchvision and torchaudio be imported next to a CPU build of torch."""
        if "torchvision::nms does not exist" in self._try_import("torchvision"):
            path = self._packages / "torchvision" / "_meta_registrations.py"
            path.unlink()  # writing to it would change uv's cache
            shutil.copy(HERE / "plain_nms.py", path)
        if "Could not load this library" in self._try_import("torchaudio"):
            for path in self._packages.glob("torchaudio/lib/*.so"):
                path.unlink()  # they are optional

    def _try_import(self, module: str) -> str:
        """Return the error of an import, or "" if it succeeds."""
        try:
            self._call("python", "-c", f"import {module}")
        except click.ClickException as error:
            return error.message
        return ""

    def _call(self, *words: str | Path) -> str:
        variables = self.variables()
        done = subprocess.run(words, cwd=self.home, env=variables, capture_output=True, text=True)
        if done.returncode:
            raise click.ClickException(f"cannot prepare {self.folder}:\n{done.stderr[-2000:]}")
        return done.stdout.strip()
