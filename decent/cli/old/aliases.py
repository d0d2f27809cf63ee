"""Make the old commands and flags in `decent.compat.aliases` work.

Each is added as a hidden command or option. It warns once, then does what its replacement does. An
old command that is still defined does what it always did: its replacement does more than it.
"""

from __future__ import annotations

import copy
from typing import Any

import click

from decent.compat import aliases, renamed


def add(main: click.Group) -> None:
    """Add all old commands and flags to `main` and its subcommands."""
    for flag, new in aliases.FLAGS.items():
        words = flag.split()
        name = next(word for word in words if word.startswith("-"))
        position = words.index(name)
        command = _find_subcommand(main, words[:position])
        value = "".join(words[position + 1 :])
        command.params.append(OldFlag(name, value, new))
    for old, new in aliases.COMMANDS.items():
        *path, name = old.split()
        group = _find_subcommand(main, path)
        assert isinstance(group, click.Group)
        command = group.commands.get(name) or _find_subcommand(
            main, new.partition(" --")[0].split()
        )
        group.add_command(_old_command(old, new, command), name)


def _find_subcommand(command: click.Command, path: list[str]) -> click.Command:
    """Return the subcommand of `command` at `path`."""
    for name in path:
        assert isinstance(command, click.Group)
        command = command.commands[name]
    return command


def _warn_deprecated(old: str, new: str) -> None:
    change = f"is now {new}" if new else "no longer has any effect"
    renamed.warn_about_flag(old, change)


def _old_command(old: str, new: str, command: click.Command) -> click.Command:
    """Return a hidden copy of `command` that warns before it runs."""
    hidden = copy.copy(command)
    hidden.hidden = True
    run = command.callback
    assert run is not None

    def warn_and_run(*args: Any, **given: Any) -> Any:
        _warn_deprecated(f"decent {old}", f"decent {new}")
        return run(*args, **given)

    hidden.callback = warn_and_run
    return hidden


class OldFlag(click.Option):
    """A deprecated command-line flag, which warns and is translated to its replacement, `new`.

    `value` is the word that stands for the flag's value in `new`; empty if the flag takes no value.
    """

    def __init__(self, name: str, value: str, new: str) -> None:
        identifier = "old_" + name.strip("-").replace("-", "_")
        super().__init__(
            [name, identifier],
            is_flag=not value,
            multiple=bool(value),
            hidden=True,
            expose_value=False,
            is_eager=True,  # processed before the options that replace it
        )
        self._value = value
        self._new = new

    def handle_parse_result(
        self, ctx: click.Context, opts: Any, args: list[str]
    ) -> tuple[Any, list[str]]:
        """Warn if this deprecated flag was given, and set its replacement in the parsed `opts`."""
        if self.name in opts:
            _warn_deprecated(f"{self.opts[0]} {self._value}".strip(), self._new)
            given = opts.pop(self.name)
            for value in given if self._value else [""]:
                self._set_new_options(ctx.command, opts, value)
        return super().handle_parse_result(ctx, opts, args)

    def _set_new_options(self, command: click.Command, opts: dict[str, Any], given: str) -> None:
        """Set the options in `self._new` as if the user had written them."""
        words = [_substitute_value(word, self._value, given) for word in self._new.split()]
        value: Any
        while words:
            flag = words.pop(0)
            option = _option_with_flag(command, flag)
            if not option.is_flag:
                value = words.pop(0)
            elif flag in option.secondary_opts:
                value = False
            else:
                value = option.flag_value
            if option.multiple:
                opts.setdefault(option.name, []).append(value)
            else:
                opts[option.name] = value


def _substitute_value(word: str, name: str, value: str) -> str:
    """Return `word` with `value` in place of `name` at its end."""
    if name and not word.startswith("-") and word.endswith(name):
        return word.removesuffix(name) + value
    return word


def _option_with_flag(command: click.Command, flag: str) -> click.Option:
    """Return the option of `command` that is written as `flag`."""
    for option in command.params:
        if isinstance(option, click.Option) and flag in (*option.opts, *option.secondary_opts):
            return option
    raise LookupError(f"{command.name} has no option {flag}")
