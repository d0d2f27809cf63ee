"""Benchmark merging model files, compared with just reading all of them and writing one.

Both are measured in turn, in one process. Files are read from the page cache if it has room for
them. The measured memory is what the merge allocates at most; mapped files are not counted, since
the system can take their memory back at any time.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from decent.errors import ConfigError

Figures = dict[str, Any]
TENSORS = 10
"""tensors in each file"""
BLOCK = 1 << 20
"""bytes that are read at a time"""


def bench_files(
    models: int, megabytes: int, method: str, rounds: int, note: Callable[[str], object]
) -> Figures:
    """Time a merge of model files and plain file I/O; return both, their ratio and peak memory."""
    import torch
    from safetensors.torch import save_file

    from decent import merge
    from decent.merge_files.file_merge import merge_files

    if models < 2:
        raise ConfigError(f"--models {models}", "2 or more")
    operator = merge.get(method)
    values = megabytes * 250_000 // TENSORS
    merging_s = []
    copying_s = []
    memory_kb = [0]
    with TemporaryDirectory() as folder:
        paths = [Path(folder) / f"{k}.safetensors" for k in range(models)]
        out = Path(folder) / "out"
        copy = Path(folder) / "copy"
        for k, path in enumerate(paths):
            note(f"creating model {k + 1} of {models}")
            generator = torch.Generator().manual_seed(k)
            tensors = {str(i): torch.randn(values, generator=generator) for i in range(TENSORS)}
            save_file(tensors, path)
        for k in range(rounds):
            note(f"round {k + 1} of {rounds}")
            copying_s.append(_wall_time_s(lambda: _read_all_and_write_one(paths, copy)))
            with _watch_memory(memory_kb):
                merging_s.append(_wall_time_s(lambda: merge_files(paths, out, operator=operator)))
            out.unlink()
    ratios = [merging / copying for merging, copying in zip(merging_s, copying_s, strict=True)]
    return {
        "reading_all_and_writing_one_s": median(copying_s),
        "merging_s": median(merging_s),
        "merging_over_reading_and_writing": median(ratios),
        "memory_MB": max(memory_kb) / 1e3,
    }


def _wall_time_s(action: Callable[[], object]) -> float:
    start_s = time.perf_counter()
    action()
    return time.perf_counter() - start_s


def _read_all_and_write_one(paths: list[Path], copy: Path) -> None:
    """Read all files, and write a copy of the first one."""
    from decent.files.writing import replacing_durably

    with replacing_durably(copy) as target:
        for k, path in enumerate(paths):
            with path.open("rb") as file:
                while block := file.read(BLOCK):
                    if k == 0:
                        target.write(block)
    copy.unlink()


@contextmanager
def _watch_memory(samples_kb: list[int]) -> Iterator[None]:
    """Add samples of the memory that this process allocates inside the block."""
    before_kb = _allocated_kb()
    end = threading.Event()

    def sample() -> None:
        while not end.wait(0.01):
            samples_kb.append(_allocated_kb() - before_kb)

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield
    finally:
        end.set()
        thread.join()


def _allocated_kb() -> int:
    """Return the memory of this process, without mapped files."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon"))
