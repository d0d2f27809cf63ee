"""The parts of the benchmark. Each writes its input, `size` times the usual one, into a folder, and
returns the ways to do its job there: the arguments of `python`, first those of the floor."""

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

Ways = dict[str, list[str]]
FLOOR = "floor"
FLOORS = Path(__file__).with_name("floors.py")
SCRIPT = Path(__file__).parents[1] / "plain_script.py"

SWEEP = """
seeds = [1]
settings = { workers = 4, topology = "ring", steps = 20 }
tune.optimizer.lr = [0.1, 0.3]
methods.D-PSGD = { method = "dpsgd" }
methods.gossip = { averaging = "gossip" }
"""
RUNS_OF_A_CASE = 6
ENSEMBLE = "experts partition digits -o ensemble"


def floor(*arguments: object) -> list[str]:
    return [str(FLOORS), *map(str, arguments)]


def decent(words: str) -> list[str]:
    return ["-m", "decent", *words.split()]


def python(code: str) -> list[str]:
    return ["-c", f"import decent; from pathlib import Path; {code}"]


def prepare(folder: Path, arguments: list[str]) -> None:
    """Run a program that makes an input, and is not timed."""
    subprocess.run([sys.executable, *arguments], cwd=folder, check=True, capture_output=True)


def launch(folder: Path, size: int) -> Ways:
    """Two workers train a script's MLP of a million parameters for 20 steps."""
    shutil.copy(SCRIPT, folder)
    arguments = ["1000000", "256", str(20 * size), "times.json"]
    torchrun = [
        "-m",
        "torch.distributed.run",
        "--nproc-per-node=2",
        "--rdzv-backend=c10d",
        "--rdzv-endpoint=127.0.0.1:0",
    ]
    return {
        FLOOR: [SCRIPT.name, *arguments],
        "torchrun": [*torchrun, "--local-addr=127.0.0.1", *floor("ddp", *arguments[:3])],
        "shell": decent(f"launch -n 2 {SCRIPT.name} {' '.join(arguments)}"),
        "Python": python(
            f"assert decent.run('{SCRIPT.name}', workers=2, arguments={arguments}).ok"
        ),
    }


def simulate(folder: Path, size: int) -> Ways:
    """Three workers train digits for 20 steps, by the default method. The size multiplies them."""
    workers = 3 * size
    settings = ["averaging=all", f"workers={workers}", "steps=20", "task.sharding=all"]
    return {
        FLOOR: floor("digits", 1, workers, 20),
        "shell": decent(f"simulate -o shell --set {' --set '.join(settings)}"),
        "Python": python(f"assert decent.run(out='python', settings={settings}, simulate=True).ok"),
    }


def sweep(folder: Path, size: int) -> Ways:
    """Two methods are tuned on two points, and run on one seed. The size multiplies the cases."""
    cases = [f"cases.c{k} = {{ task.alpha = {k + 1} }}" for k in range(size)]
    (folder / "sweep.toml").write_text(SWEEP + "\n".join(cases))
    return {
        FLOOR: floor("digits", RUNS_OF_A_CASE * size, 4, 20),
        "shell": decent("sweep sweep.toml -o shell"),
        "Python": python("decent.run_sweep('sweep.toml', 'python')"),
    }


def merge(folder: Path, size: int) -> Ways:
    """The mean of two models in bfloat16, each with four layers of BERT-base."""
    prepare(folder, floor("write_models", 4 * size))
    return {
        FLOOR: floor("mean"),
        "shell": decent("merge a.safetensors b.safetensors -o shell.safetensors"),
        "Python": python(
            "from decent.merge_files.file_merge import merge_files; "
            "merge_files([Path('a.safetensors'), Path('b.safetensors')], Path('c.safetensors'))"
        ),
    }


def report(folder: Path, size: int) -> Ways:
    """The page about a simulated run of 8 workers and 100 steps."""
    prepare(folder, decent(f"simulate digits -o run --set steps={100 * size}"))
    return {
        FLOOR: floor("read_run"),
        "shell": decent("report run"),
        "Python": python(
            "from decent.observe import report; report.write([Path('run')], Path('python.html'))"
        ),
    }


def partition(folder: Path, size: int) -> Ways:
    """Four clusters of 6,000 random pictures of 28×28."""
    prepare(folder, floor("write_pictures", 6000 * size))
    return {
        FLOOR: floor("cluster"),
        "shell": decent(f"{ENSEMBLE} --set data.source=pictures.npz"),
    }


def experts(folder: Path, size: int) -> Ways:
    """The whole job on digits. Four experts and the router make 30 steps each, and the common
    model 120."""
    steps = 30 * size
    settings = f"--set expert.steps={steps} --set router.steps={steps}"
    return {
        FLOOR: floor("flows", steps),
        "shell": decent(f"experts run digits -o ensemble {settings}"),
    }


def sample(folder: Path, size: int) -> Ways:
    """500 samples in 40 steps, from all four experts."""
    count = 500 * size
    prepare(folder, decent("experts run digits -o e --set expert.steps=5 --set router.steps=5"))
    return {
        FLOOR: floor("draw", count),
        "shell": decent(f"experts sample e -n {count} --strategy full -o shell.safetensors"),
        "Python": python(
            "from decent.experts import open_pipeline, sample; p = open_pipeline(Path('e')); "
            f"p.latent.decode(sample(p.ensemble('full'), ({count}, *p.latent.shape), 40).x)"
        ),
    }


PARTS: dict[str, Callable[[Path, int], Ways]] = {
    "launch": launch,
    "simulate": simulate,
    "sweep": sweep,
    "merge": merge,
    "report": report,
    "partition": partition,
    "experts": experts,
    "sample": sample,
}
