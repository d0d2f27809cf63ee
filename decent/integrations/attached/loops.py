"""Read from the source of a script how long its own training loop will run.

A script with Accelerate tells no library that. But it has to be known, to merge before the script
saves its result. So when the script asks for a batch, the loops around that line are looked at:

    for epoch in range(first_epoch, args.num_epochs):     the epochs
        for batch in loader:
            ...
            global_step += 1
            if global_step >= args.max_steps:             a limit of the steps
                break

Only expressions without effects are evaluated.
"""

from __future__ import annotations

import ast
import builtins
import inspect
import linecache
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from numbers import Real
from types import FrameType
from typing import Any

from decent.runtime.shared.project import parse_source

Lines = Mapping[FrameType, int]
"""the line at which each function on the stack is"""
PURE_CALLS = {"range", "len", "int", "min", "max", "math.ceil"}
WRAPPERS = {"tqdm", "enumerate", "track", "list"}
"""functions that return the items of their first argument"""
PURE_NODES = (
    *(ast.Name, ast.Attribute, ast.Subscript, ast.Constant, ast.BinOp, ast.UnaryOp, ast.Call),
    *(ast.operator, ast.unaryop, ast.expr_context),
)
COUNTS_STEPS = re.compile("step|iter|update", re.IGNORECASE)


@dataclass(frozen=True)
class Loop:
    """A loop that the function of `frame` is in."""

    frame: FrameType
    node: ast.For | ast.While

    def has_line(self, line: int) -> bool:
        """Return whether this line belongs to the loop."""
        return self.node.lineno <= line <= (self.node.body[-1].end_lineno or 0)

    @property
    def has_ended(self) -> bool:
        """True if this thread has left the loop."""
        return not self.has_line(present_lines().get(self.frame, 0))

    @property
    def asks_for_item(self) -> bool:
        """True if this is a `for` loop that gets its next item now."""
        is_for = isinstance(self.node, ast.For)
        return is_for and self.frame.f_lineno < self.node.body[0].lineno

    @property
    def has_backward(self) -> bool:
        """True if any line in the loop calls `backward`."""
        return any(getattr(each, "attr", "") == "backward" for each in ast.walk(self.node))

    @property
    def computes_gradients(self) -> bool:
        """True if `backward` is called for the batch that the script asks for now, and not only in
        an inner loop over other batches."""
        if self.asks_for_item:
            return self.has_backward
        return any(getattr(each, "attr", "") == "backward" for each in _own_nodes(self.node))

    def rounds_left(self) -> int | None:
        """Return how often the body will run, with this time; None if that is unknown."""
        if not isinstance(self.node, ast.For):
            return None
        items = self._evaluate(_without_wrappers(self.node.iter))
        items = getattr(items, "iterable", items)  # of a progress bar
        if not isinstance(items, range):
            return None
        present = self._evaluate(self.node.target)
        is_item = isinstance(present, int) and present in items
        return len(items) - (items.index(present) if is_item else 0)

    def limit(self, loops: Sequence[Loop]) -> tuple[int, int] | None:
        """Return the value of a counter of steps, and that at which the loop ends. A counter is
        only ever increased in these `loops`."""
        counters = {
            ast.unparse(each.target)
            for each in ast.walk(self.node)
            if isinstance(each, ast.AugAssign) and isinstance(each.op, ast.Add)
        }
        for each in (node for loop in loops for node in ast.walk(loop.node)):
            if isinstance(each, ast.Assign):
                counters -= {*map(ast.unparse, each.targets)}
        for counter, end, extra in _end_conditions(self.node):
            name = ast.unparse(counter)
            if name in counters and COUNTS_STEPS.search(f"{name} {ast.unparse(end)}"):
                now = self._evaluate(counter)
                last = self._evaluate(end)
                if isinstance(now, int) and isinstance(last, Real) and now < float(last) < 2**62:
                    return now, int(float(last)) + extra
        return None

    def _evaluate(self, node: ast.expr) -> Any:
        """Return the value of an expression; None if it fails, or might have an effect."""
        for each in ast.walk(node):
            is_call = isinstance(each, ast.Call) and ast.unparse(each.func) not in PURE_CALLS
            if is_call or not isinstance(each, PURE_NODES):
                return None
        variables = {**vars(builtins), **self.frame.f_globals, **self.frame.f_locals}
        try:
            return eval(ast.unparse(node), variables)
        except Exception:  # the script's objects may raise anything
            return None


def present_lines() -> Lines:
    """Return the line of each function on this thread's stack, from the innermost one on."""
    lines = {}
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        lines[frame] = frame.f_lineno
        frame = frame.f_back
    return lines


def present_loops(prepared_at: Lines) -> list[Loop]:
    """Return the loops that the script is in, from the innermost one on. Those in which it has also
    prepared its model, `prepared_at` these lines, do not belong to one training."""
    found = []
    for frame, line in present_lines().items():
        is_ours = str(frame.f_globals.get("__name__")).startswith("decent.")
        if is_ours or frame.f_code.co_flags & inspect.CO_GENERATOR:
            continue
        tree = _parse_file(frame.f_code.co_filename)
        loops = [Loop(frame, node) for node in _loops_around(tree, line, frame.f_code.co_name)]
        found += [each for each in reversed(loops) if not each.has_line(prepared_at.get(frame, 0))]
    return found


@lru_cache(maxsize=16)
def _parse_file(name: str) -> ast.Module:
    return parse_source("".join(linecache.getlines(name)).encode())


def _loops_around(tree: ast.AST, line: int, function: str) -> list[ast.For | ast.While]:
    """Return the loops of a function that contain this line, from the outermost one on."""
    if function.startswith("<") and function != "<module>":  # a lambda or a comprehension
        return []
    loops: list[ast.For | ast.While] = []
    for node in ast.walk(tree):  # outer nodes come first
        if isinstance(node, ast.stmt) and node.lineno <= line <= (node.end_lineno or 0):
            if isinstance(node, ast.FunctionDef):
                loops.clear()
            elif isinstance(node, ast.For | ast.While):
                loops.append(node)
    return loops


def _without_wrappers(node: ast.expr) -> ast.expr:
    """Return `range(n)` for `tqdm(range(n))`, `trange(n)` and the like."""
    if not isinstance(node, ast.Call):
        return node
    name = ast.unparse(node.func).rpartition(".")[2]
    if name == "trange":
        return ast.Call(ast.Name("range"), node.args, [])
    return _without_wrappers(node.args[0]) if name in WRAPPERS and node.args else node


def _end_conditions(loop: ast.For | ast.While) -> Iterator[tuple[ast.expr, ast.expr, int]]:
    """Yield (a, b, k) for each comparison that ends the loop once a has reached b + k."""
    if isinstance(loop, ast.While):
        for a, operator, b in _comparisons(loop.test):
            if isinstance(operator, ast.Lt | ast.LtE):
                yield a, b, int(isinstance(operator, ast.LtE))
    for node in _own_nodes(loop):
        if isinstance(node, ast.If) and isinstance(node.body[-1], ast.Break | ast.Return):
            for a, operator, b in _comparisons(node.test):
                if isinstance(operator, ast.GtE | ast.Gt | ast.Eq):
                    yield a, b, int(isinstance(operator, ast.Gt))


def _own_nodes(parent: ast.AST) -> Iterator[ast.AST]:
    """Yield all that is in `parent`, but not in a further loop or function."""
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, ast.For | ast.While | ast.FunctionDef):
            yield node
            yield from _own_nodes(node)


def _comparisons(test: ast.expr) -> Iterator[tuple[ast.expr, ast.cmpop, ast.expr]]:
    for node in ast.walk(test):
        if isinstance(node, ast.Compare):
            yield node.left, node.ops[0], node.comparators[0]
