"""Time whole commands, from the shell and from Python, next to the floor of their work.

Each time is the processor time of a new interpreter with all its descendants, on one core.
`parts.py` has the inputs and the commands, and `floors.py` the plain programs that set the floor.
"""

import compileall
import ctypes
import multiprocessing
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import decent
from decent.errors import RuntimeFault
from experiments.tools.bench.commands.parts import FLOOR, PARTS

Row = dict[str, Any]
CLONE = Path(__file__).resolve().parents[4]
SET_CHILD_SUBREAPER = 36
"""an option of Linux's `prctl`"""


def bench_commands(
    parts: Sequence[str], sizes: Sequence[int], note: Callable[[str], object] = print
) -> list[Row]:
    """Return a row for each part and way, with its seconds and their ratio to the floor."""
    note("compiling decent, as an installation would")
    compileall.compile_dir(Path(decent.__file__).parent, quiet=1)
    rows: dict[tuple[str, str], Row] = {}
    for part in parts:
        for size in sizes:
            seconds = {}
            for way, used_s in _measure_part(part, size):
                seconds[way] = used_s
                note(f"{part} ×{size}, {way}: {seconds[way]:.1f} s")
                row = rows.setdefault((part, way), {"part": part, "way": way})
                row[f"×{size}: seconds"] = round(seconds[way], 2)
                row[f"×{size}: ratio"] = round(seconds[way] / seconds[FLOOR], 1)
    return [*rows.values()]


def _measure_part(part: str, size: int) -> Iterator[tuple[str, float]]:
    """Make the input of a part in a new folder, and yield the seconds of each way."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for way, arguments in PARTS[part](folder, size).items():
            yield way, processor_seconds([sys.executable, *arguments], folder)


def processor_seconds(command: Sequence[str], folder: Path) -> float:
    """Run a command on one core, and return the processor time of all its processes."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        return process.submit(_run_and_adopt, command, folder).result()


def _run_and_adopt(command: Sequence[str], folder: Path) -> float:
    """Run a command, and wait for its orphans too: a fork server outlives the command, and has the
    times of the workers."""
    ctypes.CDLL(None).prctl(SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(CLONE)]))
    variables = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": path}
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeFault(f"{' '.join(command)} has failed: {done.stderr.strip()[-400:]}")
    with suppress(ChildProcessError):
        while True:
            os.wait()
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime
