"""Imports run one way, and heavy libraries are imported only where they are needed."""

import ast
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import networkx as nx
import pytest

ROOT = Path(__file__).resolve().parents[1]
PACKAGE = ROOT / "decent"
FILES = sorted(PACKAGE.rglob("*.py"))
TREES = {file: ast.parse(file.read_text(), file) for file in FILES}

LAYERS = [
    {"environ", "errors", "version"},
    {"extras", "compat", "system"},
    {"files"},
    {"inputs"},
    {"topology"},
    {"schedule"},
    {"dynamics", "merge"},
    {"config", "worker"},
    {"model", "transport"},
    {"learning", "merge_files", "store"},
    {"runtime"},
    {"integrations"},
    {"user_scripts"},
    {"process"},
    {"tasks"},
    {"simulation"},
    {"launcher", "observe", "real_rounds"},
    {"result"},
    {"execution", "experts"},
    {"plan", "sweep"},
    {"dev"},
    {"cli"},
]
"""Lowest first: each may import those below it, not those beside it."""
ANYTHING = {"testing", "", "__main__"}  # the public tools of tests; the package itself, lazily
INNER_LAYERS = {
    "runtime": ["data", "shared", "communicator", "world", "training_process", "replay"],
    "experts": [
        *("extras", "data", "model", "output", "encoding", "folder", "training"),
        *("owners", "task", "launch", "remote", "export"),
    ],
}
"""the same inside two large packages"""
RANK = {name: rank for rank, layer in enumerate(LAYERS) for name in layer}

TORCH = {
    *("model", "learning", "merge_files", "tasks", "runtime", "user_scripts", "process"),
    *("simulation", "real_rounds", "experts", "integrations", "plan", "dev", "result", "store"),
}
BELOW_TORCH = ["topology", "schedule", "dynamics", "merge", "worker", "transport", "config"]


class Import(NamedTuple):
    """`file` imports `module`, at `line`."""

    file: Path
    line: int
    module: str

    def __str__(self) -> str:
        return f"{self.file.relative_to(ROOT)}:{self.line} imports {self.module}"


def room(module: str) -> str:
    """The folder or base module that a module of decent belongs to; '' for decent itself."""
    return module.split(".")[1] if "." in module else ""


def module_of(file: Path) -> str:
    parts = file.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def imports(file: Path) -> Iterator[Import]:
    """Every import of `file`, also inside functions and under TYPE_CHECKING."""
    for node in ast.walk(TREES[file]):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield Import(file, node.lineno, alias.name)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{file}:{node.lineno}: a relative import"
            for alias in node.names:
                yield Import(file, node.lineno, _submodule(node.module or "", alias.name))


def _submodule(module: str, name: str) -> str:
    """`module.name` if that is a module of decent, else `module`."""
    path = ROOT.joinpath(*module.split("."), name)
    known = path.is_dir() or path.with_suffix(".py").is_file()
    return f"{module}.{name}" if module.startswith("decent") and known else module


ALL = [each for file in FILES for each in imports(file)]


def test_every_package_is_in_the_order() -> None:
    rooms = {room(module_of(file)) for file in FILES}
    assert rooms <= RANK.keys() | ANYTHING


def test_the_documentation_shows_the_order() -> None:
    floors = "\n".join("  ".join(sorted(layer)) for layer in reversed(LAYERS))
    page = (ROOT / "docs" / "architecture.md").read_text()
    assert f"```text\n{floors}\n```" in page, f"the picture is now\n{floors}"


def test_imports_run_one_way() -> None:
    wrong = []
    for each in ALL:
        if each.module.split(".")[0] != "decent":
            continue
        here, there = room(module_of(each.file)), room(each.module)
        if here in ANYTHING or there in ("", here):
            continue
        if there not in RANK or RANK[there] >= RANK[here]:
            wrong.append(str(each))
    assert wrong == []


@pytest.mark.parametrize("package", INNER_LAYERS)
def test_imports_inside_a_large_package_run_one_way(package: str) -> None:
    def rank(module: str) -> int:
        return INNER_LAYERS[package].index(module.split(".")[2])

    prefix = f"decent.{package}."
    inside = [each for each in ALL if module_of(each.file).startswith(prefix)]
    inside = [each for each in inside if each.module.startswith(prefix)]
    assert [str(each) for each in inside if rank(each.module) > rank(module_of(each.file))] == []


def test_only_the_command_line_imports_the_experts() -> None:
    users = [each for each in ALL if each.module.startswith("decent.experts")]
    assert {room(module_of(each.file)) for each in users} == {"cli", "experts"}


def test_the_package_imports_nothing_that_only_a_clone_has() -> None:
    folders = {"docs", "examples", "experiments", "tests"}
    assert [str(each) for each in ALL if each.module.split(".")[0] in folders] == []


def test_no_folder_is_crowded() -> None:
    modules = Counter(file.parent for file in FILES if not file.name.startswith("__"))
    assert modules[PACKAGE] <= 10
    assert {folder: count for folder, count in modules.items() if count > 20} == {}


def test_no_module_imports_itself_through_others() -> None:
    """Also under TYPE_CHECKING: two that need each other's types are one thought."""
    modules = {module_of(file) for file in FILES}
    graph = nx.DiGraph((module_of(each.file), each.module) for each in ALL)
    circles = nx.strongly_connected_components(graph.subgraph(modules))
    assert [circle for circle in circles if len(circle) > 1] == []


@pytest.mark.parametrize(
    ("library", "rooms"),
    [
        ("zmq", {"transport"}),
        ("torch", TORCH),
        ("sklearn", {"tasks", "experts"}),
        ("click", {"cli"}),
        ("rich", {"cli", "observe", "experts", "plan", "dev"}),
        ("networkx", {"topology"}),
        ("scipy", {"topology", "simulation", "merge_files"}),
        ("cvxpy", {"topology"}),
        ("matplotlib", {"observe", "experts", "result"}),
        ("xxhash", {"files", "worker", "experts", "runtime"}),
        ("pickle", set()),
        ("cloudpickle", {"config", "runtime", "process"}),
    ],
)
def test_heavy_libraries_are_imported_only_where_allowed(library: str, rooms: set[str]) -> None:
    users = [each for each in ALL if each.module.split(".")[0] == library]
    assert [str(each) for each in users if room(module_of(each.file)) not in rooms] == []


NOT_PORTABLE = re.compile(
    r"""^\s*(import|from)\ (fcntl|resource|termios|pwd|grp|msvcrt|winreg|psutil)\b
    | ["']/(proc|sys|dev)/ | sys\.platform | time\.monotonic
    | \bos\.(fork|kill|killpg|setsid|setpgrp|pipe2|splice|memfd_create|pidfd_open|sched_\w+)\b
    | (?<!event\ ==\ ")\bos\.(gete?uid|replace|rename|pread|pwrite|O_NOFOLLOW|O_NONBLOCK)\b
    | \bsignal\.(SIGKILL|SIGHUP|SIGCHLD|SIGSTOP|SIGALRM|SIGPIPE|pthread_\w+)\b
    | \bsocket\.(AF_UNIX|send_fds|TCP_(KEEP|MAXSEG|USER)\w*) | \bselect\.e?poll\b""",
    re.VERBOSE | re.MULTILINE,
)


def test_what_differs_between_systems_is_in_one_package() -> None:
    """The tools for developers need Linux."""
    portable = [file for file in FILES if room(module_of(file)) not in ("system", "dev")]
    found = [
        (file.name, each[0])
        for file in portable
        for each in NOT_PORTABLE.finditer(file.read_text())
    ]
    assert found == []


def _loaded_after(statement: str) -> set[str]:
    """Names of the libraries that a fresh interpreter has loaded after `statement`."""
    report = "import sys; print(*{name.partition('.')[0] for name in sys.modules})"
    done = subprocess.run(
        [sys.executable, "-c", f"{statement}\n{report}"],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    return set(done.stdout.split())


def test_import_decent_is_light() -> None:
    assert not _loaded_after("import decent") & {"torch", "zmq", "numpy", "click", "rich", "xxhash"}


def test_the_communicator_starts_without_torch() -> None:
    folders = PACKAGE / "runtime" / "communicator", PACKAGE / "runtime" / "shared"
    modules = [module_of(file) for file in FILES if file.parent in folders]
    loaded = _loaded_after(f"import decent.process.communicator_main, {', '.join(modules)}")
    assert {"zmq", "numpy"} <= loaded
    assert not loaded & {"torch", "sklearn", "scipy", "networkx", "click", "rich"}


def test_the_lower_packages_need_neither_torch_nor_sockets() -> None:
    names = [name for name in BELOW_TORCH if name != "transport"]
    loaded = _loaded_after("import " + ", ".join(f"decent.{name}" for name in names))
    assert not loaded & {"torch", "zmq", "sklearn", "scipy", "networkx"}


def test_every_module_has_a_docstring() -> None:
    assert [str(file) for file, tree in TREES.items() if not ast.get_docstring(tree)] == []


def test_the_code_is_formatted() -> None:
    assert [str(file) for file in FILES if "# fmt: skip" in file.read_text()] == []


def test_the_launcher_starts_without_torch() -> None:
    loaded = _loaded_after(
        "import decent.launcher.supervisor, decent.process.entry, decent.cli.run"
    )
    assert not loaded & {"torch", "sklearn", "matplotlib"}
