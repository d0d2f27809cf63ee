"""How the arguments of a script's `Gossip` change the method of its run."""

import tomllib
from collections.abc import Iterator
from typing import Any

import pytest

from decent import config as configs
from decent.config import Config
from decent.dynamics import Acid, Diloco
from decent.errors import ConfigError
from decent.inputs.script import Script
from decent.runtime.training_process.method import choose_method
from decent.schedule import Contact, Everyone, Modulated, Poisson, View
from decent.topology import family

STAR = family("star", 8)
SCRIPT = Script(module="json")


def late(view: View) -> Iterator[Contact]:
    yield 100.0, None


def launched(words: str) -> Config:
    """Return the configuration of a script that is launched with these words: keys, or `means`."""
    settings = [word for word in words.split() if word != "means"]
    return configs.load("means" if "means" in words.split() else None, settings, SCRIPT)


def described(config: Config, arguments: dict[str, Any]) -> str:
    method = choose_method(config, **arguments)
    assert method.codec.name == method.names["codec"]
    assert method.dynamics.name == method.names["dynamics"]
    return " ".join(map(str, method.names.values()))


@pytest.mark.parametrize(
    ("words", "arguments", "expected"),
    [
        ("", {}, "all complete continuous gossip exact"),
        ("", {"averaging": "all"}, "all complete continuous gossip exact"),
        ("", {"schedule": "everyone"}, "all complete everyone diloco int8"),
        ("means", {"schedule": "continuous"}, "all complete continuous gossip exact"),
        ("", {"averaging": "pairs"}, "pairs complete poisson a2cid2 exact"),
        ("", {"schedule": "periodic"}, "pairs complete periodic a2cid2 exact"),
        ("", {"schedule": late}, "pairs complete late a2cid2 exact"),
        ("", {"schedule": Modulated(Poisson(), "late")}, "pairs complete poisson a2cid2 exact"),
        ("", {"schedule": "never"}, "None complete never a2cid2 exact"),
        ("", {"dynamics": "gossip"}, "pairs complete poisson gossip exact"),
        ("", {"dynamics": Acid()}, "pairs complete poisson a2cid2 exact"),
        ("", {"dynamics": Diloco(momentum=0.9)}, "all complete everyone diloco int8"),
        ("", {"schedule": Everyone(50), "dynamics": "gossip"}, "all complete everyone gossip int8"),
        ("", {"topology": STAR}, "pairs star poisson a2cid2 exact"),
        ("", {"topology": STAR, "averaging": "all"}, "all star everyone diloco int8"),
        ("", {"averaging": "gossip"}, "gossip circulant poisson gossip sign"),
        ("", {"averaging": "gossip", "schedule": late}, "gossip circulant late gossip sign"),
        ("", {"averaging": "gossip", "topology": STAR}, "gossip star poisson gossip sign"),
        ("", {"averaging": "once"}, "once complete poisson gossip exact"),
        ("workers=17", {"averaging": "once"}, "once circulant poisson gossip exact"),
        ("", {"averaging": "local-sgd"}, "local-sgd complete everyone gossip int8 10"),
        ("", {"averaging": "diloco"}, "diloco complete everyone diloco int8 10"),
        ("runtime.min_workers=1", {"averaging": "gossip"}, "gossip circulant poisson gossip sign"),
        # what the user has set stays
        ("topology=line", {"averaging": "gossip"}, "gossip line poisson gossip sign"),
        (
            "schedule.every=5",
            {"averaging": "local-sgd"},
            "local-sgd complete everyone gossip int8 5",
        ),
        ("averaging=gossip", {"schedule": late}, "gossip circulant late gossip sign"),
        ("averaging=gossip", {"dynamics": Acid()}, "gossip circulant poisson a2cid2 sign"),
        ("averaging=once", {"topology": STAR}, "once star poisson gossip exact"),
        ("averaging=diloco", {"schedule": Everyone(5)}, "diloco complete everyone diloco int8 5"),
        ("exchange.codec=int8", {"schedule": "poisson"}, "pairs complete poisson a2cid2 int8"),
        ("exchange.codec=bf16", {"topology": STAR}, "pairs star poisson a2cid2 bf16"),
        ("dynamics.momentum=0", {"schedule": "poisson"}, "pairs complete poisson diloco exact"),
        ("schedule.every=5", {"topology": STAR}, "all star everyone diloco int8"),
        ("schedule.every=5", {"dynamics": "gossip"}, "all complete everyone gossip int8"),
        ("averaging=all", {"topology": STAR}, "all star everyone diloco int8"),
        ("averaging=all", {"dynamics": "gossip"}, "all complete everyone gossip int8"),
        ("dynamics=gossip", {"schedule": "periodic"}, "pairs ring periodic gossip exact"),
        ("dynamics=gossip", {"averaging": "all"}, "all ring everyone gossip int8"),
        ("topology=line", {"schedule": Everyone(5)}, "all line everyone a2cid2 exact"),
        ("topology=line", {"dynamics": "diloco"}, "pairs line poisson diloco exact"),
        # unless the script sets the same key
        ("averaging=gossip", {"averaging": "diloco"}, "diloco complete everyone diloco int8 10"),
        ("averaging=gossip", {"averaging": "pairs"}, "pairs circulant poisson a2cid2 exact"),
        ("averaging=local-sgd", {"averaging": "all"}, "all complete continuous gossip exact"),
        ("averaging=pairs", {"averaging": "gossip"}, "gossip circulant poisson gossip sign"),
        ("averaging=all", {"averaging": "pairs"}, "pairs complete poisson a2cid2 exact"),
        ("averaging=pairs", {"averaging": "all"}, "all ring everyone diloco int8"),
        ("schedule.every=5", {"schedule": "poisson"}, "pairs complete poisson a2cid2 exact"),
        ("means", {"topology": STAR}, "all star everyone diloco int8"),
        ("means", {"schedule": "poisson"}, "pairs complete poisson a2cid2 exact"),
    ],
)
def test_arguments_come_last(words: str, arguments: dict[str, Any], expected: str) -> None:
    config = launched(words)
    assert described(config, arguments) == expected
    resumed = configs.load(tomllib.loads(config.to_toml()), ["runtime.restarts=1"])
    assert described(resumed, arguments) == expected


@pytest.mark.parametrize(
    ("words", "arguments", "message"),
    [
        ("averaging=all", {"schedule": "poisson"}, "'poisson' takes no means"),
        ("averaging=all", {"schedule": late}, "'late' takes no means"),
        ("averaging=all", {"dynamics": Acid()}, "is for averaging in pairs"),
        ("averaging=pairs", {"schedule": Everyone(5)}, "'everyone' takes means"),
        ("schedule=poisson", {"averaging": "all"}, "'poisson' takes no means"),
        ("", {"averaging": "all", "schedule": "periodic"}, "'periodic' takes no means"),
        ("averaging=gossip", {"schedule": Everyone(5)}, "takes no means"),
        ("averaging=once", {"dynamics": Diloco()}, "does not fit"),
        ("averaging=local-sgd", {"schedule": "poisson"}, "'poisson' takes no means"),
        ("averaging=diloco", {"dynamics": "gossip"}, "does not fit"),
        ("exchange.clip=2", {"averaging": "gossip"}, "cannot clip"),
        ("schedule.every=5", {"averaging": "once"}, "does not fit"),
        ("", {"averaging": "some"}, "there is no averaging 'some'"),
    ],
)
def test_a_contradiction_is_an_error(words: str, arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        choose_method(launched(words), **arguments)


def test_options_of_the_user_stay_if_the_script_gives_the_same_name() -> None:
    config = launched("schedule.every=5 dynamics.lr=1.0")
    method = choose_method(config, schedule="everyone", dynamics="diloco")
    assert (method.schedule, method.dynamics) == (Everyone(5), Diloco(lr=1.0))


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({}, "all complete everyone diloco int8"),
        ({"topology": STAR}, "all star everyone diloco int8"),
        ({"schedule": "periodic"}, "pairs complete periodic a2cid2 exact"),
        ({"dynamics": "gossip"}, "pairs complete poisson gossip exact"),
    ],
)
def test_a_run_of_format_3_resumes_with_its_method(arguments: Any, expected: str) -> None:
    tables = tomllib.loads(launched("schedule.every=20").to_toml())
    del tables["averaging"], tables["defaulted"]
    config = configs.load(tables | {"format": 3})
    assert config.schedule.options == {"every": 20}
    assert described(config, arguments) == expected
