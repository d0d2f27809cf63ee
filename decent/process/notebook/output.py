"""Stand in for what a notebook draws in the browser: figures, progress bars and `display`."""

import os
import sys
from types import ModuleType
from typing import Any

from decent.runtime.shared.imports import after_import

BACKEND = "agg"
"""the backend of matplotlib that can save figures, and opens no window"""


def replace_figures_and_bars() -> None:
    """Keep matplotlib from opening windows, and let `tqdm.notebook` draw its bars as text."""
    os.environ["MPLBACKEND"] = BACKEND
    after_import(["matplotlib.pyplot"], _replace_show)
    after_import(["tqdm.notebook"], _replace_bars)


def close_figures() -> None:
    """Close all figures, as Jupyter does when it has shown them. The next plot gets a new one."""
    pyplot = sys.modules.get("matplotlib.pyplot")
    if pyplot is not None:
        pyplot.close("all")


def display(*values: object, **options: object) -> None:
    """Print values, in the place of IPython's function of this name."""
    for value in values:
        print(repr(value))


def _replace_show(pyplot: ModuleType) -> None:
    def show(*arguments: object, **options: object) -> None:
        close_figures()

    vars(pyplot)["show"] = show


def _replace_bars(module: ModuleType) -> None:
    text_bar: Any = sys.modules["tqdm.std"].tqdm

    class Bar(text_bar):  # type: ignore[misc]
        def __init__(self, *arguments: Any, **options: Any) -> None:
            for of_widget in ("display", "ncols"):
                options.pop(of_widget, None)
            super().__init__(*arguments, **options)

    def trange(*limits: int, **options: Any) -> Bar:
        return Bar(range(*limits), **options)

    vars(module).update(tqdm=Bar, tqdm_notebook=Bar, trange=trange, tnrange=trange)
