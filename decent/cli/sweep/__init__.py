"""`decent sweep`: simulate several methods, cases and seeds, and draw their figure."""

from pathlib import Path

import click

from decent.cli.launch import SCRIPT_ARGUMENTS, ScriptCommand
from decent.cli.options import COUNT, FILE


@click.command(cls=ScriptCommand, short_help="Tune and compare methods in simulations.")
@click.argument("file", type=FILE, metavar="FILE.toml")
@click.argument("script", nargs=-1, metavar="[SCRIPT.py [ARGS]...]")
@click.option("-o", "--out", type=FILE, metavar="DIR", help="Folder for the results.  [runs/FILE]")
@click.option(
    "-j",
    "--jobs",
    type=COUNT,
    metavar="N",
    help="Number of runs at a time.  [one for each core; 1 with a GPU or a script]",
)
@click.pass_context
def sweep(
    ctx: click.Context, file: Path, script: tuple[str, ...], out: Path | None, jobs: int | None
) -> None:
    """Simulate each method of FILE.toml in each case and on several seeds, and write a table, a
    figure and a CSV file. Each method is tuned first, on a seed that is not reported.

    \b
      base = "digits"
      seeds = [1, 2, 3]
      tune.optimizer.lr = [0.03, 0.1, 0.3]
      methods.D-PSGD = { method = "dpsgd" }
      methods.gossip = { averaging = "gossip" }
      cases.equal = {}
      cases.stragglers = { simulation.step_spread = 0.5 }

    A script takes the place of `base`, and a key such as tune.--lr is one of its options.

    The same command continues an interrupted sweep. After a change of the file, it makes only the
    runs that are new. `decent report DIR` draws other figures.
    """
    from decent.inputs.script import SUFFIXES
    from decent.observe.console import make_console
    from decent.observe.live import progress_line
    from decent.sweep.call import SweepResult
    from decent.sweep.file import read_sweep_file
    from decent.sweep.tuning import SweepRun

    if file.suffix in SUFFIXES:
        raise click.UsageError(
            f"name the file with the methods first: decent sweep FILE.toml {file}"
        )
    planned = read_sweep_file(file, [*script, *ctx.meta[SCRIPT_ARGUMENTS]])
    folder = out or Path("runs", file.stem)
    console = make_console(stderr=True)
    try:
        with progress_line(console) as tell:
            in_log = not console.is_terminal
            SweepRun(planned, folder, jobs, lambda text: tell(text, in_log)).run()
    except KeyboardInterrupt:
        click.echo("finished runs are kept; to continue, repeat the command", err=True)
        raise
    result = SweepResult(folder)
    make_console(soft_wrap=True).print(str(result))
    click.echo("\nmean ± standard deviation over the seeds; seconds and MB include the final merge")
    if differences := result.differences:
        click.echo("\n  ".join(["\nThe lines also differ in these settings:", *differences]) + "\n")
    result.write()
    click.echo(f"curves: {result.csv}")
    click.echo(f"figure: {', '.join(map(str, result.figures))}")
