"""A script on the command line and in a configuration: what reaches the engine, what is recorded,
and what is refused beside it."""

import json
from itertools import product
from pathlib import Path

import pytest

from cli.conftest import Engine, decent
from decent import config as configs
from decent.config import Config
from decent.errors import ConfigError
from decent.inputs.script import Script


def ran(*words: str | Path) -> Config:
    """The configuration that the words before `-o` lead to, as the run recorded it."""
    done = decent("launch", "-o", "out", *words)
    assert done.exit_code == 0, done.output
    return configs.load("out/config.toml")


@pytest.mark.parametrize(
    ("words", "file", "module", "arguments"),
    [
        (["train.py"], True, None, ()),
        (["train.py", "--epochs", "3", "-m", "x"], True, None, ("--epochs", "3", "-m", "x")),
        (["-m", "pkg.train", "--epochs", "3"], False, "pkg.train", ("--epochs", "3")),
        (["--module", "pkg.train", "x.py"], False, "pkg.train", ("x.py",)),
        (["own.toml", "train.py", "-n", "9"], True, None, ("-n", "9")),
        (["own.toml", "-m", "pkg.train", "--", "a"], False, "pkg.train", ("--", "a")),
        (["-n", "2", "own.toml", "--seed", "3", "train.py"], True, None, ()),
        (["--set", "seed=3", "train.py", ""], True, None, ("",)),
    ],
)
def test_a_script_is_recorded_and_can_be_run_again(
    words: list[str],
    file: bool,
    module: str | None,
    arguments: tuple[str, ...],
    here: Path,
    engine: Engine,
) -> None:
    Path("train.py").write_text("")
    Path("own.toml").write_text("workers = 3\nsteps = 70\n")
    Path("pkg").mkdir()
    config = ran(*words)
    expected = Script(
        file=str(here / "train.py") if file else None, module=module, arguments=arguments
    )
    assert config.script == engine.config.script == expected
    assert config.steps == (70 if "own.toml" in words else 0)
    text = Path("out/config.toml").read_text()
    assert "[task]" not in text
    assert "[simulation]" not in text
    Path("copy.toml").write_text(text)
    again = decent("launch", "copy.toml", "-o", "again")
    assert again.exit_code == 0, again.output
    assert engine.config == config
    assert json.loads(Path("again/summary.json").read_text())["script"] == expected.words


def test_a_relative_script_is_next_to_its_configuration(here: Path, engine: Engine) -> None:
    Path("sub").mkdir()
    Path("sub/train.py").write_text("")
    Path("sub/own.toml").write_text('[script]\nfile = "train.py"\narguments = ["a"]\n')
    assert ran("sub/own.toml").script.file == str(here / "sub/train.py")
    assert decent("launch", "sub/own.toml", "-o", "b", "sub/train.py", "c").exit_code == 0
    assert engine.config.script.arguments == ("c",)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (
            '[script]\nfile = "train.py"\n[task]\nname = "digits"\n',
            "task has no effect on a script",
        ),
        ('optimizer = "SGD"\n[script]\nmodule = "x"\n', "optimizer has no effect on a script"),
        ('batch_size = 3\n[script]\nmodule = "x"\n', "batch_size has no effect on a script"),
        ('method = "diloco"\n[script]\nmodule = "x"\n', "method has no effect on a script"),
        ('[script]\nfile = "a.py"\nmodule = "x"\n', "script.file and script.module"),
        ('[script]\narguments = ["x"]\n', "script.arguments"),
        ('[script]\nfil = "a.py"\n', "did you mean script.file"),
        ('[script]\nfile = "a.py"\narguments = "x"\n', "script.arguments"),
        ('script = "a.py"\n', "script"),
    ],
)
def test_options_that_a_script_cannot_have_are_refused(text: str, words: str, here: Path) -> None:
    Path("own.toml").write_text(text)
    with pytest.raises(ConfigError) as error:
        configs.load("own.toml")
    assert words.lower() in str(error.value).lower()


@pytest.mark.parametrize(
    ("command", "words"),
    [
        *product(
            ["launch", "dev chaos"],
            [[name, "--set", "method=ideal"] for name in ("ridge", "digits")],
        ),
        ("dev chaos", ["digits", "--set", "method.name=diloco"]),
    ],
)
def test_settings_for_simulations_only_are_refused(
    command: str, words: list[str], here: Path, engine: Engine
) -> None:
    done = decent(*command.split(), *words)
    assert done.exit_code == 2
    assert len(done.stderr.splitlines()) == 1
    assert "decent simulate" in done.stderr
    assert list(here.iterdir()) == []
    assert engine.calls == 0


def test_a_missing_module_is_reported(here: Path, engine: Engine) -> None:
    done = decent("launch", "-m", "nosuch.train")
    assert done.exit_code == 2
    assert "-m nosuch.train: no module 'nosuch'" in done.stderr
    assert list(here.iterdir()) == []


def test_chaos_takes_no_script(here: Path, engine: Engine) -> None:
    Path("own.toml").write_text('[script]\nfile = "train.py"\n')
    Path("train.py").write_text("")
    done = decent("dev", "chaos", "own.toml")
    assert done.exit_code == 2
    assert "decent launch" in done.stderr


def test_settings_after_a_script_cause_a_warning(here: Path, engine: Engine) -> None:
    Path("train.py").write_text("")
    done = decent("launch", "-o", "out", "train.py", "--set", "seed=3")
    assert engine.config.script.arguments == ("--set", "seed=3")
    assert "--set after train.py" in done.stderr
