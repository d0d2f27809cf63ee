"""The parts of the tests. Each test belongs to the first part that takes it, or else to the core.

`make test` runs the core, and `make test PART=experts` another part.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

TESTS = Path(__file__).parents[1]
REAL_RUNS_OF_THE_CORE = "real/*"
ENGINE = ("decent/worker", "decent/runtime")
"""Nearly every part uses these folders, and the core tests them from all sides. A part that only
imports them runs again after a change only if CI has time for it (see `suite.selection`)."""
ATTACHING = (
    "decent/runtime/attached",
    "decent/runtime/process/attaching.py",
    "decent/runtime/shared/imports.py",
    "decent/runtime/shared/patching.py",
)
"""what lets an unchanged script take part in a run"""
MARKED_AS_A_WHOLE = re.compile(r"^pytestmark = (\[[^]]*)?pytest\.mark\.real\b", re.MULTILINE)


@dataclass(frozen=True)
class Part:
    """Tests that run together."""

    name: str
    tests: tuple[str, ...] = ()
    """patterns for files below tests/, or for some tests of a file: `FILE::NAME`"""
    sources: tuple[str, ...] = ()
    """patterns for the folders and files that it tests, and for data that its tests read"""
    packages: tuple[str, ...] = ()
    """the packages of Debian that it needs"""
    only_real: bool = False
    """whether it takes only tests with the mark `real`"""
    all_real: bool = False
    """whether its tests are real runs, also without the mark"""
    follows_engine: bool = False
    """whether it runs again after a change in `ENGINE`"""

    def names_in(self, file: str) -> list[str]:
        """Return the patterns for the names of its tests in `file`."""
        patterns = [pattern.partition("::") for pattern in self.tests]
        return [name or "*" for files, _, name in patterns if fnmatchcase(file, files)]


IMAGES = "dataset-fashion-mnist"
NETWORKS = ("iproute2", "nftables", "miniupnpd-nftables")
CORE = Part("core", packages=(IMAGES, "xxhash"))
LOWEST = Part("lowest", sources=("tests/lowest*", "tests/main_commands.sh"))
"""has no tests of its own: tests/lowest.py repeats some, with the lowest versions of libraries"""
WINE = Part(
    "wine",
    tests=("system/test_users.py::*wine*",),
    sources=("decent/system", "tests/system/make_wine.sh"),
    packages=("wine", "wine64", "binutils"),
    all_real=True,
)
TIME_OUTS = Part(
    "timeouts",
    tests=(
        "real/test_hosts.py::test_a_host_joins_late*",
        "real/test_faults.py::test_scripts_that_end_badly*",
        "real/test_faults.py::test_a_worker_that_sleeps*",
        "real/test_invited.py::test_a_laptop_that_has_slept*",
    ),
    sources=("decent/launcher",),
    all_real=True,
)
"""the runs of tests/real that mostly wait for a default time-out"""
SEPARATE = (
    TIME_OUTS,
    Part(
        "experts",
        tests=("experts/*", "formats/test_captions.py", "formats/test_ensembles.py"),
        sources=(
            "decent/experts",
            "decent/cli/experts",
            "launch/experts*",
            "launch/common-model.toml",
            "tests/formats",
        ),
        packages=(IMAGES,),
    ),
    Part(
        "simulators",
        tests=(
            "simulation/*",
            "test_testing.py",
            "formats/test_recordings.py",
            "formats/test_stored_checkpoints.py::test_an_interrupted_simulation*",
            "worker/test_blocks.py::test_survivors_end_with_one_model",
            "worker/test_continuous.py::test_killing_any_worker*",
            "worker/test_continuous.py::test_survivors_end_with_one_good_model*",
            "worker/test_continuous.py::test_a_break_of_minutes*",
            "worker/test_blocks.py::test_every_step_counts_once",
            "worker/test_blocks.py::test_what_a_round_sends*",
            "worker/test_continuous.py::test_the_result_is_the_mean_of_all_steps",
            "worker/test_continuous.py::test_workers_fill_their_uplinks*",
            "worker/test_drift.py",
            "worker/test_gossip.py::test_an_edge_is_repaired*",
            "worker/test_gossip.py::test_the_merge_has_every_step_once*",
            "worker/test_gossip.py::test_the_models_stay_together*",
            "worker/test_memory.py",
            "worker/test_parts.py::test_generated_machines*",
            "cli/test_ideal.py",
            "dynamics/test_reference.py",
            "learning/test_convex.py",
            "learning/test_stacked.py",
        ),
        sources=(
            "decent/simulation",
            "decent/worker",
            "decent/dynamics",
            "decent/cli/simulate.py",
            "tests/data",
        ),
        packages=(IMAGES,),
        follows_engine=True,
    ),
    Part(
        "quality",
        tests=("quality/*",),
        sources=(
            "decent/worker",
            "decent/learning/scaled_rates.py",
            "experiments/methods/cells.py",
            "experiments/quality/*.py",
            "experiments/quality/*.toml",
            "experiments/virtual_workers.py",
        ),
        packages=(IMAGES,),
        follows_engine=True,
    ),
    Part(
        "losses",
        tests=(
            "attached/test_generated_losses.py",
            "attached/test_losses.py::test_long_and_short_samples*",
        ),
        sources=("decent/runtime/attached/losses",),
    ),
    Part(
        "tools",
        tests=(
            "bench/*",
            "chaos/*",
            "testbed/*",
            "reproduce/*",
            "cli/test_topology.py",
            "topology/test_optimize.py",
        ),
        sources=("decent/dev", "decent/cli/dev", "decent/plan", "experiments/**/*.py"),
        packages=(IMAGES, "iproute2"),
    ),
    Part(
        "trainers",
        tests=(
            "integrations/*",
            "attached/test_frameworks.py",
            "finetune/*",
            "devices/*",
            "learning/test_adapter_merge.py",
            "learning/test_folder_merge.py",
            "learning/test_model_files.py::test_folders_are_merged_into_one_that_the_library_loads",
            "learning/test_recipe.py::test_a_compiled_model_is_trained_in_the_same_way",
            "runtime/test_shard.py::test_a_share_has_the_type_of_the_data",
            "surface/test_aliases.py::test_every_alias_leads_to_something_that_exists",
            "surface/test_surface.py::test_names_of_the_integrations_are_there",
        ),
        sources=(
            "decent/integrations",
            *ATTACHING,
            "decent/tasks/finetune",
            "decent/merge_files",
            "examples",
            "tests/devices",
        ),
        packages=("g++",),
    ),
    WINE,
    Part(
        "portable",
        tests=("system/test_users.py",),
        sources=("decent/system", "tests/system/hidden"),
        all_real=True,
    ),
    Part(
        "slurm",
        tests=("launcher/test_slurm.py",),
        sources=("decent/launcher/slurm.py", "decent/cli/template.py", "launch/clusters"),
        packages=("slurm-wlm",),
        all_real=True,
    ),
    Part(
        "ray",
        tests=("launcher/test_actors.py",),
        sources=("decent/launcher/actors.py",),
        all_real=True,
    ),
    Part(
        "browser",
        tests=("cli/test_report.py", "launcher/test_friends.py::test_three_in_one_home*"),
        sources=("decent/observe/report",),
        packages=(*NETWORKS, "chromium", "chromium-driver"),
        all_real=True,
    ),
    Part(
        "homes",
        tests=(
            "launcher/test_friends.py",
            "launcher/test_homes.py",
            "launcher/test_hosts.py",
            "launcher/test_port_mapping.py",
        ),
        sources=(
            "decent/launcher/friends",
            "decent/launcher/hosts.py",
            "decent/launcher/machine",
            "decent/transport",
        ),
        packages=(*NETWORKS, "openssh-server"),
        only_real=True,
    ),
    Part(
        "manual",
        tests=("test_manual.py",),
        sources=("README.md", "docs/*.md"),
        packages=(IMAGES,),
        only_real=True,
    ),
    Part(
        "python314",
        tests=("attached/test_python_314.py",),
        sources=(*ATTACHING, "decent/runtime/process", "decent/files/hidden.py"),
        all_real=True,
    ),
    Part(
        "scripts",
        tests=("attached/*",),
        sources=(*ATTACHING, "decent/worker/parts"),
        only_real=True,
    ),
    Part("launcher", tests=("launcher/*",), sources=("decent/launcher",), only_real=True),
    Part(
        "runtime",
        tests=("runtime/*", "fuzz/*"),
        sources=("decent/runtime",),
        only_real=True,
        follows_engine=True,
    ),
    Part(
        "commands",
        tests=("*",),
        sources=(
            "decent/cli/*.py",
            "decent/compat",
            "decent/observe/terminal",
            "decent/sweep",
            "tests/formats",
        ),
        packages=("tmux",),
        only_real=True,
    ),
    LOWEST,
)
PARTS = {part.name: part for part in (CORE, *SEPARATE)}


def part_of(file: str, name: str, marked: bool) -> Part:
    """Return the part of a test. `file` is below tests/; `marked` says if it is marked `real`."""
    if fnmatchcase(file, REAL_RUNS_OF_THE_CORE):
        is_long = any(fnmatchcase(name, pattern) for pattern in TIME_OUTS.names_in(file))
        return TIME_OUTS if is_long else CORE
    for part in SEPARATE:
        matches = any(fnmatchcase(name, pattern) for pattern in part.names_in(file))
        if matches and (marked or not part.only_real):
            return part
    return CORE


def parts_in(file: str, text: str) -> set[Part]:
    """Return the parts that have tests in `file`, from its `text` and without importing it."""
    if MARKED_AS_A_WHOLE.search(text):
        marks = [True]
    elif "mark.real" in text:
        marks = [True, False]
    else:
        marks = [False]
    names = ["*", *(pattern for part in SEPARATE for pattern in part.names_in(file))]
    return {part_of(file, name, marked) for name in names for marked in marks}


def is_real_run(file: str, part: Part, marked: bool) -> bool:
    """Return whether a test may start workers and commands. Only one such test runs at a time."""
    return marked or part.all_real or fnmatchcase(file, REAL_RUNS_OF_THE_CORE)
