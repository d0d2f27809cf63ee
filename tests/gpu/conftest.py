"""The folder in which a test runs its commands."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

pytest.register_assert_rewrite("gpu.project")

from experiments.tools.bench.gpu.runs import describe_logs  # noqa: E402
from gpu.project import ON_CPU, Project  # noqa: E402


@pytest.fixture
def project(tmp_path: Path, worker_id: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    """A folder with `habits.py`. If the test fails, pytest shows the ends of all its logs."""
    shared = tmp_path.parent
    if worker_id != "master":  # each process of xdist has a folder in that of the session
        shared = shared.parent
    if ON_CPU:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setenv("TORCHINDUCTOR_COMPILE_THREADS", "1")  # else a process for each core
    with ExitStack() as stack:
        yield Project(tmp_path, shared, stack)
    print(describe_logs(tmp_path))
