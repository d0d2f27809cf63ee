"""Test decent with the lowest versions that pyproject.toml allows, for all extras.

The environment .venv-lowest/base has the dependencies and most extras. Some extras need a later
transformers than others allow. These are in .venv-lowest/later, which takes all other packages
from the first. An environment is made again when its versions change.

torch is not the lowest, whose wheel for Linux needs gigabytes of CUDA libraries: constraints.txt
decides on it. This script needs only the standard library. It runs on Python 3.14, because the
lowest versions have no wheels for a later one.
"""

import os
import subprocess
import sys
import time
import tomllib
import venv
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
BASE = ROOT / ".venv-lowest/base"
LATER = ROOT / ".venv-lowest/later"
PACKAGES = "lib/python3.14/site-packages"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
EXTRAS: dict[str, list[str]] = PROJECT["optional-dependencies"]

TOOLS = ["ipykernel", "msgpack", "nbclient", "pytest", "pytest-timeout", "pytest-xdist"]

OWN = "lowest_extras.py"
UNCHANGED = "attached/test_frameworks.py::test_a_generated_script"
RESUMES = "test_a_killed_trainer_continues_in_its_epoch"
TESTS_OF_DEPENDENCIES = [
    "cli/test_bad_input.py",
    "cli/test_commands.py",
    "cli/test_metrics_port.py",
    "learning/test_file_merge.py",
    "merge",
    "notebooks/test_files.py",
    "observe/test_tampering.py",
    "test_text_files.py",
    "topology/test_families.py",
    "topology/test_spectrum.py",
    "transport/test_protocol.py",
    "transport/test_shared.py",
    "transport/test_versions.py",
    "transport/test_zeromq.py",
    "store",
    "worker/test_dense.py",
]
WITH_NEWER_TYPES = [
    "learning/test_file_merge.py::test_complex_numbers_have_a_mean",
    "learning/test_file_merge.py::test_numbers_that_are_packed_are_refused",
]
"""write files with types that the lowest safetensors does not know"""
TESTS_IN_BASE = {
    "datasets": [
        f"{OWN}::test_images_are_read_from_a_data_set",
        "runtime/test_shard.py::test_a_share_has_the_type_of_the_data",
    ],
    "lightning": [
        f"integrations/test_lightning.py::{RESUMES}[automatic-11]",
        f"{UNCHANGED}[lightning-1]",
    ],
    "rates": ["topology/test_optimize.py"],
    "ray": [f"{OWN}::test_workers_run_as_actors_of_ray"],
    "tensorboard": [f"{OWN}::test_tensorboard_reads_the_metrics"],
    "testing": ["merge"],
    "transformers": [
        f"integrations/test_transformers.py::{RESUMES}[list]",
        f"{UNCHANGED}[transformers-1]",
        f"{UNCHANGED}[accelerate-1]",
    ],
}
TESTS_IN_LATER = {
    "bitsandbytes": ["finetune/test_task.py::test_options_that_save_memory_train_alike"],
    "diffusers": [
        "experts/test_diffusers.py",
        "experts/test_pretrained.py::test_adapters_are_stored_without_the_model_below",
    ],
    "finetune": [
        "finetune/test_task.py::test_only_the_adapter_learns",
        "finetune/test_task.py::test_packed_texts_do_not_see_each_other",
        "finetune/test_templates.py::test_each_form_of_data_gives_the_batch_of_trl[messages]",
    ],
}
"""the tests of each extra, below tests/"""


def lowest_versions(extras: Iterable[str]) -> list[str]:
    """Return requirements such as "numpy==2.3.2", for the dependencies and these extras."""
    bounds = {*PROJECT["dependencies"], *(each for extra in extras for each in EXTRAS[extra])}
    pins = [each.replace(">=", "==") for each in bounds if not each.startswith("torch>")]
    # scripts may also import it under its other name
    lightning = [f"pytorch-{each}" for each in pins if each.startswith("lightning==")]
    return sorted([*pins, *lightning])


def install(environment: Path, extras: Iterable[str], below: Path | None = None) -> None:
    """Make an environment with the lowest versions of these extras, unless it exists. It also has
    the packages of the environment `below`."""
    versions = lowest_versions(extras)
    wanted = "\n".join([*versions, (ROOT / "constraints.txt").read_text("utf-8")])
    if below is not None:
        wanted += (below / "installed.txt").read_text("utf-8")
    record = environment / "installed.txt"
    if record.exists() and record.read_text("utf-8") == wanted:
        return
    print(f"setting up {environment.relative_to(ROOT)}", flush=True)
    venv.create(environment, clear=True, symlinks=True, with_pip=below is None)
    if below is not None:
        (environment / PACKAGES / "below.pth").write_text(f"{below / PACKAGES}\n", "utf-8")
    pip = [environment / "bin/python", "-m", "pip", "--disable-pip-version-check", "install"]
    options = ["--quiet", "--no-compile", "-c", "constraints.txt"]
    if subprocess.call([*pip, *options, "-e", ".", *versions, *TOOLS], cwd=ROOT):
        sys.exit("the lowest versions cannot be installed together: raise one in pyproject.toml")
    record.write_text(wanted, "utf-8")


def tests_pass(environment: Path, groups: Iterable[list[str]]) -> bool:
    """Run these groups of tests. Return whether all have passed."""
    tests = dict.fromkeys(f"tests/{test}" for group in groups for test in group)
    options = ["--long", "--strict-skips", "--disable-warnings", "--durations=8"]
    options += [f"--deselect=tests/{each}" for each in WITH_NEWER_TYPES]
    pytest = [environment / "bin/python", "-m", "pytest", *options, *tests]
    return subprocess.call(pytest, cwd=ROOT) == 0


def main() -> int:
    if sys.version_info[:2] != (3, 14):
        sys.exit("the lowest versions need Python 3.14. Run: make PYTHON=python3.14 test-lowest")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # pip compiles nothing
    os.environ["DECENT_NO_DISCOVERY"] = "1"
    start_s = time.monotonic()
    install(BASE, TESTS_IN_BASE)
    install(LATER, TESTS_IN_LATER, below=BASE)
    print(f"set-up: {time.monotonic() - start_s:.0f} s", flush=True)
    passed = [
        tests_pass(BASE, [TESTS_OF_DEPENDENCIES, *TESTS_IN_BASE.values()]),
        tests_pass(LATER, TESTS_IN_LATER.values()),
        subprocess.call([ROOT / "tests/main_commands.sh", BASE / "bin/decent"]) == 0,
    ]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
