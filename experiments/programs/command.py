"""The command that runs the suite, and stores its results."""

import hashlib
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import msgspec
from programs.catalogue import CATALOGUE, HERE, ROOT, Program
from programs.comparison import BEGIN, END, Comparison, insert_table
from programs.data import write_data
from programs.environment import Environment
from programs.trial import Trial, run_trial

from experiments.tools.reproduce.table import markdown

PAGE = ROOT / "docs" / "trainers.md"
RESULTS = HERE / "results" / "comparisons.json"
SEEDS = HERE / "results" / "seeds.json"
TIMED_SEED = 1
OTHER_SEEDS = (2, 3)


@dataclass
class Runner:
    """Makes the runs of one program."""

    name: str
    program: Program
    environment: Environment

    @property
    def _label(self) -> str:
        return self.name + self.environment.suffix

    def run(self, seed: int, workers: int) -> Trial:
        """Run the program, and print what it has shown."""
        kind = f"alone-{seed}" if workers == 1 else "decent"
        folder = self.environment.home / "runs" / self._label / kind
        click.echo(f"  {kind}: ", nl=False)
        trial = run_trial(self.program, self.environment, seed, workers, folder)
        values = " → ".join(f"{each:.4f}" for each in trial.metrics[:1] + trial.metrics[-1:])
        click.echo(
            f"exit code {trial.exit_code}, {self.program.metric.name} {values or 'missing'}, "
            f"steps {trial.steps}, {trial.training_s:.1f} s of training in {trial.total_s:.1f} s"
        )
        if workers == 1 and (trial.exit_code or not trial.metrics or not any(trial.work)):
            raise click.ClickException(f"it fails without decent; read {folder / 'log.txt'}")
        return trial

    def run_other_seeds(self) -> list[Trial]:
        """Return the untimed runs alone, which are repeated only if their inputs have changed."""
        inputs = self._digest_inputs()
        stored = _read(SEEDS).get(self._label)
        if stored and stored["inputs"] == inputs:
            return msgspec.convert(stored["trials"], list[Trial])
        trials = [self.run(seed, workers=1) for seed in OTHER_SEEDS]
        _store(SEEDS, self._label, {"inputs": inputs, "trials": trials})
        return trials

    def compare(self, is_timed: bool) -> Comparison:
        """Run two workers. Unless `is_timed`, only the stored seeds are there to judge them."""
        trials = self.run_other_seeds()
        alone = self.run(TIMED_SEED, workers=1) if is_timed else trials.pop()
        return Comparison(
            versions=self.environment.versions(),
            commit=self.environment.describe_commit(),
            alone=alone,
            other_seeds=[each.metrics[-1] for each in trials],
            together=self.run(TIMED_SEED, workers=2),
        )

    def _digest_inputs(self) -> str:
        program = self.program
        settings = [program.command.split(), program.files(), program.metric, OTHER_SEEDS]
        digest = hashlib.sha256(msgspec.json.encode([settings, self.environment.versions()]))
        with TemporaryDirectory() as folder:
            write_data(program.data, program.samples, Path(folder))
            for path in sorted(Path(folder).rglob("*.*")):
                digest.update(path.read_bytes())
        return digest.hexdigest()[:16]


@click.command(epilog=f"Names: {', '.join(CATALOGUE.programs)}.")
@click.argument("names", nargs=-1, type=click.Choice(list(CATALOGUE.programs)), metavar="[NAME]...")
@click.option(
    "--environments",
    "home",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    default=ROOT / "runs" / "programs",
    help="Folder for the environments, with the logs in its runs/.  [runs/programs]",
)
@click.option("--newest", is_flag=True, help="Take the newest versions.")
@click.option(
    "--only",
    type=click.Choice(["install", "seeds", "decent"]),
    help="Only install, run the untimed seeds, or run two workers. This writes no table.",
)
def main(names: tuple[str, ...], home: Path, newest: bool, only: str | None) -> None:
    """Run programs alone and with two workers, and write the table of docs/trainers.md."""
    names = names or tuple(CATALOGUE.programs)
    click.echo(f"Each process has one thread, also alone. The logs are in {home / 'runs'}.")
    faults = []
    for number, name in enumerate(names, 1):
        click.echo(f"[{number}/{len(names)}] {name}")
        program = CATALOGUE.programs[name]
        runner = Runner(name, program, Environment(home, program.environment, newest))
        try:
            found = _check_program(runner, only)
        except click.ClickException as error:
            found = [error.message]
        faults += [f"{name}: {each}" for each in found]
    if only is None:
        faults += _write_table()
    if faults:
        raise SystemExit("\n".join(faults))


def _check_program(runner: Runner, only: str | None) -> list[str]:
    runner.environment.install()
    if runner.program.model:
        runner.environment.download(runner.program.model)
    if only == "seeds":
        runner.run_other_seeds()
    if only in ("install", "seeds"):
        return []
    comparison = runner.compare(is_timed=only is None)
    click.echo(f"  the workers trained on {comparison.relative_work:.2f} times the samples of one")
    if only is None:
        _store(RESULTS, runner.name, comparison)
    return comparison.find_faults(runner.program)


def _write_table() -> list[str]:
    stored = msgspec.convert(_read(RESULTS), dict[str, Comparison])
    programs = CATALOGUE.programs.items()
    table = markdown([stored[name].format_row(each) for name, each in programs if name in stored])
    click.echo(f"\n{table}\n")
    page = insert_table(PAGE.read_text(), table)
    if page is None:
        return [f"{PAGE} has no place for the table; add the lines {BEGIN} and {END}"]
    PAGE.write_text(page)
    return []


def _read(path: Path) -> dict[str, Any]:
    return msgspec.json.decode(path.read_bytes(), type=dict[str, Any]) if path.exists() else {}


def _store(path: Path, name: str, value: object) -> None:
    entries = dict(sorted((_read(path) | {name: value}).items()))
    path.write_bytes(msgspec.json.format(msgspec.json.encode(entries), indent=1) + b"\n")
