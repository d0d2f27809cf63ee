"""The class of decent's command groups: it prints errors in one line and sets the exit code."""

import gc
import io
import sys
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import click

from decent.errors import DecentError, InputError, InputWarning, describe_exception, did_you_mean
from decent.files import streams
from decent.files.text_files import make_printable
from decent.system.signals import restore_ctrl_c

INTERRUPTED = 130
FULL_COLLECTION_AFTER = 200
"""collections of younger objects; with Python's 10, imports search all objects again and again"""


class CommandGroup(click.Group):
    """A click group that lists commands unsorted, and prints expected errors without tracebacks."""

    def __call__(self, *args: Any, **extra: Any) -> Any:
        """Run as this process's program, with few searches for garbage in its libraries."""
        gc.set_threshold(*gc.get_threshold()[:2], FULL_COLLECTION_AFTER)
        return super().__call__(*args, **extra)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Return the command that is called. For an unknown one, suggest a similar one."""
        name = args[0]
        if name in self.commands or name.startswith("-") or ctx.resilient_parsing:
            return super().resolve_command(ctx, args)
        message = f"No such command {name!r}. {did_you_mean(name, self.commands).capitalize()}"
        raise click.UsageError(message.strip(), ctx)

    def main(self, *args: Any, **extra: Any) -> Any:
        """Prepare the standard streams and Ctrl-C, then run the command."""
        streams.replace_unknown_characters(sys.stdout)
        streams.replace_unknown_characters(sys.stderr)
        # progress that cannot be shown must not end a run
        if isinstance(sys.stderr, io.TextIOWrapper):  # a kernel's stream leads to the notebook
            sys.stderr = streams.without_write_errors(sys.stderr)
        streams.open_missing_streams()
        restore_ctrl_c()
        with warnings.catch_warnings():
            warnings.showwarning = partial(_show_warning, warnings.showwarning)
            return super().main(*args, **extra)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command. Errors that users can act on become one line and an exit code."""
        try:
            return super().invoke(ctx)
        except InputError as error:
            _exit_with_error(ctx, str(error), 2)
        except DecentError as error:
            _exit_with_error(ctx, str(error), 1)
        except BrokenPipeError:
            raise  # click exits without a message
        except OSError as error:  # such as a full disk, or missing permissions
            message = error.strerror or str(error)
            if error.filename:
                message = f"{error.filename}: {message}"
            _exit_with_error(ctx, message, 1)
        except (MemoryError, RuntimeError) as error:
            if not isinstance(error, MemoryError) and "allocate" not in str(error):
                raise
            _exit_with_error(ctx, f"not enough memory ({describe_exception(error)})", 1)
        except KeyboardInterrupt:
            click.echo("decent: interrupted", err=True)
            ctx.exit(INTERRUPTED)


class MainGroup(CommandGroup):
    """The group `decent`, whose help lists the commands under headings."""

    sections: tuple[tuple[str, tuple[click.Command, ...]], ...] = ()

    def add_section(self, heading: str, *commands: click.Command) -> None:
        """Add `commands`, which the help lists under `heading`."""
        self.sections += ((heading, commands),)
        for command in commands:
            self.add_command(command)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.commands))
        for heading, commands in self.sections:
            rows = [(f"{each.name:{width}}", each.short_help or "") for each in commands]
            with formatter.section(heading):
                formatter.write_dl(rows)


def _show_warning(
    otherwise: Callable[..., None], message: Warning | str, kind: type[Warning], *more: Any
) -> None:
    """Print an InputWarning without its source line; pass other warnings to `otherwise`."""
    if issubclass(kind, InputWarning):
        click.echo(f"decent: warning: {message}", err=True)
    else:
        otherwise(message, kind, *more)


def _exit_with_error(ctx: click.Context, message: str, code: int) -> NoReturn:
    click.echo(f"decent: error: {make_printable(' '.join(message.split()))}", err=True)
    ctx.exit(code)
