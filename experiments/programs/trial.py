"""Run a program once, in a new folder, and read what it has left there."""

import json
import math
import os
import shlex
import shutil
import subprocess
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from string import Template

import matplotlib
import msgspec
import psutil
from programs.catalogue import HERE, Program
from programs.data import write_data
from programs.environment import Environment

KEPT_BYTES = 1 << 28
LIMIT_S = 300
TIMED_OUT = 124
THREADS = ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS", "RAYON_NUM_THREADS")


class Trial(msgspec.Struct):
    """What one run has shown."""

    exit_code: int
    metrics: list[float]
    """in the order of the evaluations; empty unless all are finite"""
    files: list[str]
    """those that are new in the working directory"""
    total_s: float
    training_s: float
    steps: list[int]
    """of each process that has trained"""
    work: list[int]
    """of the same processes; see startup/sitecustomize.py"""
    whole_because: list[str] = []


def run_trial(
    program: Program, environment: Environment, seed: int, workers: int, folder: Path
) -> Trial:
    """Run the program, under decent if there are several workers. This replaces `folder`."""
    shutil.rmtree(folder, ignore_errors=True)
    cwd = folder / "work"
    write_data(program.data, program.samples, cwd / "data")
    values = {"seed": seed, "folder": cwd}
    for name, text in program.files().items():
        (cwd / name).write_text(Template(text).substitute(values))
    words = [Template(word).substitute(values) for word in program.command.split()]
    if workers > 1:
        if words[0] == "python":
            del words[0]
        words = ["decent", "launch", "-n", str(workers), "-o", str(folder / "run"), *words]
    variables = _prepare_variables(environment, folder)
    given = _list_files(cwd)
    start = time.perf_counter()
    exit_code = _execute(words, variables, folder)
    total_s = time.perf_counter() - start
    metrics = program.metric.read(cwd)
    training_s, steps, work = read_steps((folder / "steps.txt").read_text())
    results = [json.loads(path.read_text()) for path in folder.glob("run/workers/*/result.json")]
    return Trial(
        exit_code=exit_code,
        metrics=metrics if all(map(math.isfinite, metrics)) else [],
        files=sorted(_list_files(cwd) - given),
        total_s=round(total_s, 2),
        training_s=round(training_s, 2),
        steps=steps,
        work=work,
        whole_because=sorted({each.get("whole_because", "") for each in results} - {""}),
    )


def read_steps(text: str) -> tuple[float, list[int], list[int]]:
    """Return the seconds of training, and the steps and the work of each process.

    The time counts from the earliest second step, because workers connect during their first.
    """
    times = defaultdict[str, list[float]](list)
    work = defaultdict[str, int](int)
    for process, moment, samples in map(str.split, text.splitlines()):
        times[process].append(float(moment))
        work[process] += int(samples)
    later = [moment for each in times.values() for moment in each[1:]]
    seconds = max(later) - min(later) if later else 0.0
    return seconds, [len(each) for each in times.values()], list(work.values())


def _prepare_variables(environment: Environment, folder: Path) -> dict[str, str]:
    """Return the variables of a run, and create the files that they name."""
    (folder / "steps.txt").touch()
    cache = folder / "cache"
    (cache / "Ultralytics").mkdir(parents=True)
    font = Path(matplotlib.get_data_path(), "fonts/ttf/DejaVuSans.ttf")
    shutil.copy(font, cache / "Ultralytics/Arial.ttf")  # or it is downloaded, even when offline
    variables = environment.variables() | dict.fromkeys(THREADS, "1")
    paths = filter(None, [str(HERE / "startup"), variables["PYTHONPATH"]])
    return variables | {
        "PYTHONPATH": os.pathsep.join(paths),
        "PROGRAMS_STEPS": str(folder / "steps.txt"),
        "CUDA_VISIBLE_DEVICES": "",
        # glibc keeps freed memory, or each step would spend time on page faults.
        "MALLOC_MMAP_THRESHOLD_": str(KEPT_BYTES),
        "MALLOC_TRIM_THRESHOLD_": str(KEPT_BYTES),
        "HF_HUB_OFFLINE": "1",
        "HF_DATASETS_CACHE": str(cache / "datasets"),
        "DISABLE_VERSION_CHECK": "1",  # or LLaMA-Factory refuses its override
        "YOLO_CONFIG_DIR": str(cache),
    }


def _execute(words: list[str], variables: dict[str, str], folder: Path) -> int:
    changed = [f"{key}={value}" for key, value in variables.items() if os.getenv(key) != value]
    (folder / "command.txt").write_text(shlex.join(["env", *changed, *words]) + "\n")
    with (folder / "log.txt").open("w") as log:
        process = subprocess.Popen(
            words,
            cwd=folder / "work",
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    try:
        return process.wait(LIMIT_S)
    except subprocess.TimeoutExpired:
        return TIMED_OUT
    finally:
        if process.poll() is None:
            for each in [process, *psutil.Process(process.pid).children(recursive=True)]:
                with suppress(psutil.NoSuchProcess):
                    each.kill()
            process.wait()


def _list_files(folder: Path) -> set[str]:
    paths = [path.relative_to(folder) for path in folder.rglob("*") if path.is_file()]
    return {path.as_posix() for path in paths if "__pycache__" not in path.parts}
