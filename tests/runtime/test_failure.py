"""The launcher quotes what has ended a script, whatever the script prints afterwards."""

import signal
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from decent.errors import ConfigError
from decent.files.run_folder import RunFolder
from decent.launcher.worker_process import WorkerProcess
from decent.process import child

CATCH = "try: {}\nexcept Exception as error: {}"
LIKE_HYDRA = "print('Set the environment variable HYDRA_FULL_ERROR=1'); sys.exit(1)"
IN_LOADER = "torch._utils.ExceptionWrapper(where='in DataLoader worker process 0').reraise()"
CLICK = "click.Command('fit', callback=lambda lr: {}, params=[click.Option(['--lr'], type=int)])"
ZERO = "ZeroDivisionError: division by zero"
SCRIPTS = {
    "plain": ("1 / 0", ZERO),
    "no text": ("assert False", "AssertionError"),
    "several lines": (r"raise OSError('\nno card\nFor debugging, ...')", "OSError: no card"),
    "a heading": (r"raise OSError('in Net:\n\tno bias\n\tmore')", "OSError: in Net: no bias"),
    "chained": (
        CATCH.format("1 / 0", "raise OSError('no data') from error"),
        f"OSError: no data, caused by {ZERO}",
    ),
    "chained and quoted": (
        CATCH.format("1 / 0", "raise OSError(error) from error"),
        "OSError: division by zero",
    ),
    "in a handler": (CATCH.format("{}[1]", "1 / 0"), ZERO),
    "DataLoader": (CATCH.format("{}['label']", IN_LOADER), "KeyError: 'label'"),
    "DataLoader, lines": (CATCH.format(r"raise OSError('a\nb')", IN_LOADER), "OSError: a"),
    "like Hydra": (CATCH.format("1 / 0", LIKE_HYDRA), ZERO),
    "click's error": (
        "raise click.MissingParameter(param=click.Option(['--lr']))",
        "MissingParameter: Missing option '--lr'.",
    ),
    "click's exit": (
        CLICK.format("print('no data') or click.get_current_context().exit(1)") + "([])",
        'its last output was "no data"',
    ),
    "argparse": (
        "argparse.ArgumentParser('fit').parse_args(['--lr'])",
        'its last output was "fit: error: unrecognized arguments: --lr"',
    ),
    "exit with a text": (CATCH.format("1 / 0", "sys.exit('given up')"), "given up"),
    "exit with an error": (CATCH.format("1 / 0", "sys.exit(error)"), "division by zero"),
    "exit after a bar": (r"print('nan\n\r 5%|#'); sys.exit(1)", 'its last output was "nan"'),
    "silent exit": ("sys.exit(1)", "no message"),
}


def after_running(script: str, folder: Path) -> WorkerProcess:
    """Run a script that raises, and return the launcher's view of its worker."""
    process = WorkerProcess(0, RunFolder(folder).worker(0), {}, 0)
    here: Any = SimpleNamespace(me=0, folder=folder, report=process.status.update)
    process.folder.log.parent.mkdir(parents=True)
    with process.folder.log.open("w", 1) as log, redirect_stdout(log), redirect_stderr(log):
        with pytest.raises((Exception, SystemExit)), child._reporting_errors(here):
            exec(f"import argparse, click, sys, torch\n{script}", {"ConfigError": ConfigError})
        print("nanobind: leaked 2 instances!")
    return process


@pytest.mark.parametrize("case", SCRIPTS)
def test_the_cause_is_quoted(tmp_path: Path, case: str) -> None:
    script, quote = SCRIPTS[case]
    process = after_running(script, tmp_path)
    expected = f"ended with exit code 1: {quote} (see {process.folder.log})"
    assert process.exit_reason(1).text == expected


def test_a_wrong_option_of_click_is_named(tmp_path: Path) -> None:
    """Only some versions of click exit while they handle the exception."""
    process = after_running(CLICK.format("0") + "(['--lr', 'x'])", tmp_path)
    assert "Invalid value for '--lr'" in process.exit_reason(2).text


def test_an_error_of_decent_keeps_its_kind_if_the_script_catches_it(tmp_path: Path) -> None:
    process = after_running(CATCH.format("raise ConfigError('no')", LIKE_HYDRA), tmp_path)
    assert process.exit_reason(1).input_error is ConfigError


def test_a_crash_does_not_hide_the_exception_before_it(tmp_path: Path) -> None:
    assert (
        f"(SIGABRT): {ZERO}" in after_running("1 / 0", tmp_path).exit_reason(-signal.SIGABRT).text
    )


def test_only_a_crash_quotes_the_log_of_a_script_without_an_error(tmp_path: Path) -> None:
    process = after_running(CATCH.format("1 / 0", "sys.exit(0)"), tmp_path)
    assert '(SIGSEGV): its last output was "nanobind' in process.exit_reason(-signal.SIGSEGV).text
    assert process.exit_reason(-signal.SIGKILL).text == "killed by signal 9 (SIGKILL)"
    assert process.exit_reason(-40).text == "killed by signal 40 (unnamed)"
