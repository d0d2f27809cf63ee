"""Print what a release offers its users, as JSON: `python offered.py TREE`.

TREE is the release's source, which Python must find first. Four tables:

    commands   each command with its positional arguments and flags, as in a usage line: "" for a
               flag without a value, "VALUE" or "one|of|these" for one with, "..." if it is repeated
    keys       each key of a configuration, and of the settings of experts, with values that it
               takes; and the options of what is chosen by name, with their defaults
    names      each function, class, method and attribute that the documentation names, with its
               signature; "= name" if another name stands for the same thing
    importable each further function and class that a program can import from the modules of these
               names, in the same form. Releases before 04b5e068 are recorded without it
"""

from __future__ import annotations

import ast
import inspect
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, Literal, get_args, get_origin, get_type_hints

import click
import msgspec

Table = dict[str, Any]

# commands


def commands(command: click.Command, name: str = "") -> Table:
    """Return the arguments and flags of `command` and of all its subcommands."""
    found: Table = {}
    if isinstance(command, click.Group):
        for each in command.commands.values():
            if not each.hidden:
                found |= commands(each, f"{name} {each.name}".strip())
    if not name:
        return found
    flags: Table = {"arguments": " ".join(map(_argument, _arguments(command)))}
    for option in command.params:
        if isinstance(option, click.Option) and not option.hidden:
            for flag in (*option.opts, *option.secondary_opts):
                flags[flag] = "" if option.is_flag else _value(option)
    return {name: flags} | found


def _arguments(command: click.Command) -> list[click.Argument]:
    return [each for each in command.params if isinstance(each, click.Argument)]


def _argument(argument: click.Argument) -> str:
    text = _value(argument).replace("VALUE", str(argument.name).upper())
    return text if argument.required else f"[{text}]"


def _value(parameter: click.Parameter) -> str:
    choices = getattr(parameter.type, "choices", ["VALUE"])
    repeated = parameter.multiple or parameter.nargs == -1
    return "|".join(choices) + ("..." if repeated else "")


# keys

KNOWN = {
    "task": ["decent.learning.task:BUILT_IN"],
    "schedule": ["decent.schedule:SCHEDULES"],
    "dynamics": ["decent.dynamics:METHODS"],
    "method": ["decent.simulation.rounds:METHODS"],
    "merge": ["decent.merge:BUILT_IN", "decent.merge.operator:BUILT_IN"],
    "topology": ["decent.topology.families:FAMILIES", "decent.topology.shapes:FAMILIES"],
}
"""what each table of a configuration chooses from by name, in this release or in earlier ones"""
NOT_OPTIONS = {"n", "random"}
"""arguments of the families of graphs that no configuration sets"""
EXAMPLES = {
    "workers": 4,
    "optimizer": "Adam",
    "method": "dpsgd",
    "compressor": "mine.py:compressor",
    "topology.file": "graph.toml",
    "topology.models": 10.0,
    "exchange.bandwidth": "20Mbit",
    "runtime.checkpoint_s": 60.0,
    "runtime.keys": "keys",
    "runtime.min_workers": 2,
    "runtime.tracker": "tensorboard",
    "script.command": "trl",
    "script.file": "train.py",
    "script.module": "package.train",
    "simulation.bandwidth_mbps": 100.0,
    "simulation.churn": "churn.csv",
    "work.until": "2100-01-01T07:00:00+00:00",
}
"""a value for each key that is not set by default"""


def keys() -> Table:
    """Return all keys of a run's configuration and of the settings of experts."""
    from decent.experts.settings import Settings

    from decent.config import Config

    chosen = {
        f"{table} {name}": options(maker)
        for table, places in KNOWN.items()
        for name, maker in known(places).items()
    }
    run = _keys(Config, Config())
    return {"run": run, "experts": _keys(Settings, Settings()), "options": chosen}


def _keys(kind: type, default: Any, prefix: str = "") -> Table:
    found: Table = {}
    hints = get_type_hints(kind)
    for field in msgspec.structs.fields(kind):
        value = getattr(default, field.name)
        name = prefix + field.name
        if isinstance(value, msgspec.Struct):
            found |= _keys(type(value), value, f"{name}.")
        elif field.name != "options":
            choices = _choices(hints[field.name])
            if value is None and not choices:
                value = EXAMPLES[name]
            found[name] = choices if value in (None, *choices) else [*choices, value]
    return found


def _choices(hint: Any) -> list[Any]:
    if get_origin(hint) is Literal:
        return list(get_args(hint))
    return [choice for part in get_args(hint) for choice in _choices(part)]


def known(places: Iterable[str]) -> Mapping[str, Any]:
    for place in places:
        module, _, name = place.partition(":")
        try:
            found: Mapping[str, Any] = getattr(import_module(module), name)
        except (ImportError, AttributeError):
            continue
        return found
    raise LookupError(f"none of {', '.join(places)}: say in KNOWN where it is now")


def options(maker: Any) -> Table:
    if isinstance(maker, str):
        module, _, name = maker.partition(":")
        maker = getattr(import_module(module), name)
    parameters = inspect.signature(maker).parameters.values()
    return {
        each.name: None if each.default is each.empty else _plain(each.default)
        for each in parameters
        if each.name not in NOT_OPTIONS and each.kind is not each.VAR_KEYWORD
    }


def _plain(value: Any) -> Any:
    """Return `value` if JSON has it, else its text."""
    try:
        return json.loads(json.dumps(value))
    except TypeError:
        return str(value)


# names

FOR_DEVELOPERS = ("CONTRIBUTING.md", "docs/architecture.md", "docs/where.md", "docs/decisions/")
"""pages about the inside of decent, whose names are no promise to users"""


class Page:
    """The code on a page of the documentation, in programs and in sentences."""

    def __init__(self, path: Path) -> None:
        text = path.read_text()
        programs = re.findall(r"^```python\n(.*?)^```$", text, re.M | re.S)
        prose = re.sub(r"^```.*?^```$", "", text, flags=re.M | re.S)
        inline = "\n".join(re.findall(r"`([^`\n]+)`", prose))
        self.words = set(re.findall(r"\b[A-Za-z]\w*\b(?!\s*=[^=])", "\n".join([*programs, inline])))
        """all names in code, but for those that are assigned to"""
        self.alone = set(re.findall(r"^[A-Za-z]\w*|\b[A-Za-z]\w*(?=\()", inline, re.M))
        """names in sentences that may be a function or class"""
        files = re.findall(r"\b(decent(?:/\w+)+)\.py\b", text)
        self.full = {file.replace("/", ".") for file in files}
        """names that begin with decent"""
        self.full |= set(re.findall(r"\bdecent(?:\.[A-Za-z]\w*)+", text))
        for program in programs:
            self.full |= _imported(program)


def _imported(program: str) -> set[str]:
    return {
        f"{node.module}.{alias.name}"
        for node in ast.walk(ast.parse(program))
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("decent")
        for alias in node.names
    }


def names(pages: Iterable[Page]) -> Table:
    """Return the signature or kind of each Python name on `pages`.

    A page names a thing with its module, as in "decent.topology.load", in an import, or alone, as
    `Samples`: then it is one of a module that the page also names. The methods and attributes of a
    class are those that a page with this class names.
    """
    pages = list(pages)
    things = [resolve(name) for page in pages for name in page.full]
    classes = [thing for thing in things if inspect.isclass(thing)]
    words: dict[str, set[str]] = {}
    for page in pages:
        for name in _named(page, classes):
            words.setdefault(name, set()).update(page.words)
    for name in list(words):
        home = getattr(resolve(name), "__module__", None)
        if home in words:  # a documented module that defines it
            words.setdefault(f"{home}.{name.rpartition('.')[2]}", set()).update(words[name])

    found: Table = {}
    first: dict[int, str] = {}
    for name in sorted(words, key=lambda name: (name.count("."), name)):
        thing = resolve(name)
        if first.setdefault(id(thing), name) == name:
            found[name] = _described(thing)
        else:
            found[name] = f"= {first[id(thing)]}"
            words[first[id(thing)]] |= words[name]
    for name in first.values():
        thing, owner = resolve(name), name
        if inspect.isfunction(thing):
            thing, owner = returned(thing), f"{name}()"
        if inspect.isclass(thing) and (owner == name or id(thing) not in first):
            named = members(thing)
            if not is_protocol(thing):  # of those a user's class needs all
                named &= words[name]
            for member in named:
                found[f"{owner}.{member}"] = _described(getattr(thing, member, None), thing)
    return dict(sorted(found.items()))


def _named(page: Page, classes: list[type]) -> Iterator[str]:
    """Return the functions, classes and modules that `page` names, each with its module.

    A name that stands alone is no function of a module if one of its `classes` has such a member.
    """
    modules = set()
    for name in page.full:
        thing = resolve(name)
        if thing is not None:
            yield name
            modules.add(name if isinstance(thing, ModuleType) else name.rpartition(".")[0])
    for module in modules - {"decent"}:
        inside = [members(each) for each in classes if each.__module__.startswith(module)]
        for word in page.alone.difference(*inside):
            thing = getattr(resolve(module), word, None)
            if f"{getattr(thing, '__module__', '')}.".startswith(f"{module}."):
                yield f"{module}.{word}"


def importable(documented: Table) -> Table:
    """Return the other functions and classes of the modules that have `documented` names.

    These are the names in `__all__`. A module without it offers all public ones of decent, also
    those that it imports: programs take the types of its arguments, results and errors from there.
    """
    found: Table = {}
    for home in {*documented, *(name.rpartition(".")[0] for name in documented)}:
        module = resolve(home)
        if not isinstance(module, ModuleType):
            continue
        for word in list(getattr(module, "__all__", vars(module))):
            name = f"{home}.{word}"
            thing = None if word.startswith("_") or name in documented else resolve(name)
            is_code = inspect.isclass(thing) or inspect.isfunction(thing)
            if is_code and thing.__module__.startswith("decent"):
                found[name] = _described(thing)
    return dict(sorted(found.items()))


def resolve(name: str) -> Any:
    """Return the module, function, class or constant called `name`, or None."""
    module, rest = name, []
    while module:
        try:
            found: Any = import_module(module)
            for part in reversed(rest):
                found = getattr(found, part)
            return found
        except ImportError:
            module, _, last = module.rpartition(".")
            rest.append(last)
        except AttributeError:
            return None
    return None


def returned(function: Callable[..., Any]) -> Any:
    """Return the class of decent that `function` says it returns, or None."""
    try:
        kind = get_type_hints(function).get("return")
    except (NameError, TypeError):
        return None
    ours = inspect.isclass(kind) and kind.__module__.startswith("decent")
    return kind if ours else None


@cache
def members(kind: type) -> set[str]:
    """Return the public methods and attributes of `kind` that decent defines."""
    found: set[str] = set()
    for each in kind.__mro__:
        if each.__module__.startswith("decent"):
            found |= {*vars(each), *getattr(each, "__annotations__", {}), *_assigned(each)}
    return {name for name in found if not name.startswith("_")}


def _assigned(kind: type) -> set[str]:
    """Return the attributes that methods of `kind` set on themselves."""
    try:
        source = inspect.getsource(kind)
    except (OSError, TypeError):
        return set()
    return set(re.findall(r"\bself\.([A-Za-z]\w*)(?=[^=\n(]*=[^=])", source))


def is_protocol(thing: Any) -> bool:
    """Return whether `thing` describes a class that users write."""
    return bool(getattr(thing, "_is_protocol", False))


def signature(thing: Any, owner: type | None = None) -> inspect.Signature:
    """Return how `thing` is called; a method of the class `owner` without `self`."""
    try:
        found = inspect.signature(thing)
    except ValueError:  # an exception without an __init__ of its own
        return inspect.signature(lambda *args: None)
    if owner is not None and inspect.isfunction(thing):
        return found.replace(parameters=list(found.parameters.values())[1:])
    return found


def _described(thing: Any, owner: type | None = None) -> str:
    """Return the signature of a function or class, and a word for anything else."""
    if isinstance(thing, ModuleType):
        return "module"
    if is_protocol(thing):
        return "protocol"
    if not callable(thing):
        return "attribute"
    parameters = []
    for each in signature(thing, owner).parameters.values():
        default = each.empty if each.default is each.empty else _Default(each.default)
        parameters.append(each.replace(annotation=each.empty, default=default))
    return str(inspect.Signature(parameters))


class _Default:
    """A default value as it is written; "..." for what is no number, text or None."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def __repr__(self) -> str:
        plain = self._value is None or type(self._value) in (bool, int, float, str)
        return repr(self._value) if plain else "..."


def offered(tree: Path) -> Table:
    """Return everything that the release in `tree` offers."""
    from decent.cli import main

    folders = (".", "docs", "docs/decisions", "launch", "topologies", "experiments")
    paths = [path for folder in folders for path in sorted((tree / folder).glob("*.md"))]
    pages = [
        Page(path) for path in paths if not str(path.relative_to(tree)).startswith(FOR_DEVELOPERS)
    ]
    found = {"commands": commands(main), "keys": keys(), "names": names(pages)}
    return found | {"importable": importable(found["names"])}


def write(table: Any, depth: int = 0) -> str:
    """Return `table` as JSON with an entry on each line."""
    if not isinstance(table, dict) or depth == 3:
        return json.dumps(table, ensure_ascii=False)
    indent = "  " * depth
    lines = [f"{indent}  {json.dumps(k)}: {write(v, depth + 1)}" for k, v in table.items()]
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"


if __name__ == "__main__":
    print(write(offered(Path(sys.argv[1]))))
