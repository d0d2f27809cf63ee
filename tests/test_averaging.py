"""Which method a run gets: by each way to start it, and with each key that is set."""

import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

import decent
from decent import config as configs
from decent import execution
from decent.cli import main
from decent.config import Config, ScheduleTable, TopologyTable
from decent.config.averaging import DEFAULTS
from decent.errors import ConfigError
from decent.inputs.script import Script
from decent.launcher.agreement import LaunchSettings
from decent.launcher.friends import invitation
from decent.launcher.resume import flatten_settings
from decent.runtime.world import World


class Method(NamedTuple):
    averaging: str | None
    graph: str
    schedule: dict[str, Any]
    dynamics: dict[str, Any]
    codec: str


EVERYONE = {"name": "everyone", "every": 10}
DILOCO = {"name": "diloco", "momentum": 0.5}
ALL = Method("all", "complete", {"name": "continuous"}, {"name": "gossip"}, "exact")
WHOLE = Method("all", "complete", EVERYONE, DILOCO, "int8")
PAIRS = Method("pairs", "ring", {"name": "poisson"}, {"name": "a2cid2"}, "exact")
GOSSIP = Method("gossip", "circulant", {"name": "poisson"}, {"name": "gossip"}, "sign")
ONCE = Method("once", "complete", {"name": "poisson"}, {"name": "gossip"}, "exact")
LOCAL_SGD = Method("local-sgd", "complete", EVERYONE, {"name": "gossip"}, "int8")
NAMED = {
    each.averaging: each for each in (GOSSIP, ONCE, LOCAL_SGD, WHOLE._replace(averaging="diloco"))
}


def method_of(config: Config) -> Method:
    schedule = {"name": config.schedule.name, **config.schedule.options}
    dynamics = {"name": config.dynamics.name, **config.dynamics.options}
    return Method(config.averaging, config.topology.name, schedule, dynamics, config.exchange.codec)


def stored(config: Config) -> dict[str, Any]:
    return tomllib.loads(config.to_toml())


# ways to start


class Planned(BaseException):
    """Ends a command when it has made its plan, before anything starts."""


@pytest.fixture
def planned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Config]:
    """A function that returns the configuration with which a way to start would train."""
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    Path("empty.toml").touch()
    Path("run.toml").write_text('steps = 50\n[task]\nname = "text"\n')
    make_plan = execution.make_plan

    def stop(*arguments: Any, **options: Any) -> None:
        raise Planned(make_plan(*arguments, **options).config)

    monkeypatch.setattr(execution, "make_plan", stop)
    monkeypatch.setattr("decent.system.fork_server.prepare_early", lambda: None)

    def start(way: str | dict[str, Any], words: Sequence[str]) -> Config:
        def run() -> None:
            if isinstance(way, dict):
                decent.run(**way, settings=words)
                return
            command, *rest = way.split()
            options = [part for word in words for part in ("--set", word)]
            result = CliRunner().invoke(main, [command, *options, *rest])
            raise AssertionError(result.output)

        with pytest.raises(Planned) as stopped:
            run()
        return stopped.value.args[0]

    return start


WAYS: list[Any] = [
    "launch",
    "launch train.py",
    "launch -m json",
    "launch --set task=text",
    "launch finetune",
    "launch run.toml",
    "launch finetune run.toml",
    "launch empty.toml",
    "launch empty.toml train.py",
    "launch --invite 2 train.py",
    "launch --invite 2 finetune",
    "launch --hosts a:1,b:2 train.py",
    "launch --engine slurm -n 3 train.py",
    "launch --engine ray -n 3 train.py",
    "worker --place 0 -n 2 --rendezvous 127.0.0.1:1 train.py",
    "simulate",
    "simulate empty.toml",
    "plan train.py",
    "plan empty.toml train.py",
    {},
    {"config": "train.py"},
    {"config": {}},
    {"config": "empty.toml", "simulate": True},
    {"config": Config()},
]
ADJUSTED = {
    "seed=3": ALL,
    "averaging=all": ALL,
    "merge.name=weighted": ALL,
    "schedule.every=50": WHOLE._replace(schedule=EVERYONE | {"every": 50}),
    "dynamics.momentum=0": WHOLE._replace(dynamics=DILOCO | {"momentum": 0}),
    "schedule.scale_lr=false": ALL._replace(schedule={"name": "continuous", "scale_lr": False}),
    "schedule=everyone": WHOLE,
    "exchange.clip=2": WHOLE,
    "exchange.codec=bf16": WHOLE._replace(codec="bf16"),
}


@pytest.mark.parametrize("way", WAYS, ids=lambda way: str(way)[:60])
def test_every_way_to_start_has_the_same_default(planned: Callable[..., Config], way: Any) -> None:
    assert method_of(planned(way, [])) == ALL
    for setting, expected in ADJUSTED.items():
        assert method_of(planned(way, [setting])) == expected, setting
    # The configuration `finetune` has a graph of its own.
    graph = "complete" if "finetune" in way else "ring"
    assert method_of(planned(way, ["averaging=pairs"])) == PAIRS._replace(graph=graph)


@pytest.mark.parametrize("way", WAYS, ids=lambda way: str(way)[:60])
def test_every_way_to_start_has_the_named_methods(planned: Callable[..., Config], way: Any) -> None:
    for name, method in NAMED.items():
        config = planned(way, [f"averaging={name}"])
        assert method_of(config) == method
        assert config.shares_progress
        assert configs.load(stored(config)) == config


@pytest.mark.parametrize("name", NAMED)
@pytest.mark.parametrize("source", ["digits", "text", "fashion-mnist", "chaos"])
def test_a_named_method_replaces_all_of_an_included_one(source: str, name: str) -> None:
    config = configs.load(source, [f"averaging={name}"])
    assert method_of(config) == NAMED[name]
    assert (config.topology.rate, config.topology.models) == ("auto", None)


@pytest.mark.parametrize("before", DEFAULTS)
@pytest.mark.parametrize("after", DEFAULTS)
def test_a_stored_method_can_be_replaced_by_any_other(before: str, after: str) -> None:
    tables = stored(configs.load(None, [f"averaging={before}"]))
    assert configs.load(tables, [f"averaging={after}"]) == configs.load({"averaging": after})


@pytest.mark.parametrize("name", DEFAULTS)
def test_the_flag_names_every_method(planned: Callable[..., Config], name: str) -> None:
    expected = {"all": ALL, "pairs": PAIRS, **NAMED}[name]
    assert method_of(planned(f"launch digits --averaging {name}", [])) == expected


@pytest.mark.parametrize(
    ("way", "expected"),
    [
        ("launch --averaging pairs train.py", PAIRS),
        ("launch --set averaging=pairs --averaging all train.py", ALL),
        ("launch -n 17 train.py", ALL),
        ("launch --invite 16 train.py", ALL),
        ("launch --invite 2 digits", PAIRS),
        ("launch --invite 2 --set topology=star train.py", PAIRS._replace(graph="star")),
        ("launch digits", PAIRS),
        ("launch digits --set schedule=continuous", ALL),
        ("launch digits --averaging all", ALL),
        ("launch text --averaging all", ALL),
        ("launch means train.py", WHOLE),
        ("launch means --averaging pairs train.py", PAIRS._replace(graph="complete")),
        ("launch means --set topology=ring train.py", WHOLE._replace(graph="ring")),
        (
            "launch means --set dynamics=gossip train.py",
            WHOLE._replace(dynamics={"name": "gossip"}),
        ),
        ("simulate --method ideal", PAIRS),
        ("simulate --method dpsgd empty.toml", PAIRS),
        ("simulate --method ideal --averaging all", WHOLE._replace(codec="exact")),
        ("simulate --method ideal means", WHOLE._replace(codec="exact")),
    ],
)
def test_flags_and_included_files(planned: Callable[..., Config], way: str, expected: Any) -> None:
    assert method_of(planned(way, [])) == expected


@pytest.mark.parametrize("command", ["launch", "simulate", "plan"])
def test_a_later_source_has_priority(planned: Callable[..., Config], command: str) -> None:
    Path("own.toml").write_text(
        'averaging = "all"\nsteps = 7\nseed = 1\nworkers = 3\n[task]\nhidden = 5\n'
    )
    config = planned(f"{command} digits own.toml -n 5", ["seed=2", "workers=4"])
    assert config.task.options == {"alpha": 0.1, "hidden": 5, "lr": 0.1}
    assert (config.steps, config.seed, config.workers) == (7, 2, 5)
    assert method_of(config) == ALL


def test_a_configuration_that_is_made_in_python_follows_the_same_rules() -> None:
    assert method_of(World().config) == ALL
    assert method_of(Config(averaging="pairs")) == PAIRS
    assert method_of(Config(topology=TopologyTable(rate=0.1))) == PAIRS
    adjusted = Config(schedule=ScheduleTable(options={"every": 3}))
    assert method_of(adjusted) == WHOLE._replace(schedule=EVERYONE | {"every": 3})


# what follows from the keys that are set


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("topology=star", PAIRS._replace(graph="star")),
        ("topology.rate=0.1", PAIRS),
        ("topology.models=20", PAIRS),
        ("topology.seed=1", ALL),
        ("schedule=periodic", PAIRS._replace(schedule={"name": "periodic"})),
        ("schedule=own.py:late", PAIRS._replace(schedule={"name": "own.py:late"})),
        ("dynamics=gossip", PAIRS._replace(dynamics={"name": "gossip"})),
        ("dynamics.safety=2", PAIRS._replace(dynamics={"name": "a2cid2", "safety": 2})),
        (
            "schedule.intensity=late",
            PAIRS._replace(schedule={"name": "poisson", "intensity": "late"}),
        ),
        (
            "dynamics=diloco dynamics.every=50",
            PAIRS._replace(dynamics={"name": "diloco", "every": 50}),
        ),
        (
            "schedule=everyone dynamics=scaffnew",
            Method("all", "ring", {"name": "everyone"}, {"name": "scaffnew"}, "exact"),
        ),
        ("schedule=continuous", ALL),
        ("exchange.codec=exact", ALL),
        ("schedule=continuous workers=20", ALL),
        ("workers=16", ALL),
        ("workers=17", ALL),
        ("workers=256", ALL),
        ("workers=17 schedule=everyone", WHOLE._replace(graph="exponential")),
        ("workers=257", WHOLE._replace(graph="exponential")),
        ("schedule=everyone", WHOLE),
        ("dynamics=diloco", WHOLE),
        ("averaging=all topology=ring", WHOLE._replace(graph="ring")),
        ("averaging=all dynamics=gossip", WHOLE._replace(dynamics={"name": "gossip"})),
        ("schedule.every=10 topology=ring", WHOLE._replace(graph="ring")),
        ("averaging=pairs dynamics=diloco", PAIRS._replace(dynamics={"name": "diloco"})),
        ("exchange.codec=sign", GOSSIP),
        ("averaging=pairs exchange.codec=sign", PAIRS._replace(codec="sign")),
        ("averaging=gossip topology=ring", GOSSIP._replace(graph="ring")),
        ("averaging=gossip dynamics=a2cid2", GOSSIP._replace(dynamics={"name": "a2cid2"})),
        *(
            (f"averaging=gossip schedule={name}", GOSSIP._replace(schedule={"name": name}))
            for name in ("own.py:late", "window", "periodic", "one_peer")
        ),
        (
            "averaging=gossip schedule.intensity=late",
            GOSSIP._replace(schedule={"name": "poisson", "intensity": "late"}),
        ),
        ("averaging=once workers=16", ONCE),
        ("averaging=once workers=17", ONCE._replace(graph="circulant")),
        ("averaging=once exchange.codec=int8", ONCE._replace(codec="int8")),
        ("averaging=local-sgd workers=17", LOCAL_SGD._replace(graph="exponential")),
        ("averaging=local-sgd method=ideal", LOCAL_SGD._replace(codec="exact")),
        (
            "averaging=local-sgd schedule.every=50",
            LOCAL_SGD._replace(schedule=EVERYONE | {"every": 50}),
        ),
        (
            "averaging=diloco dynamics.lr=1",
            NAMED["diloco"]._replace(dynamics=DILOCO | {"lr": 1}),
        ),
    ],
)
def test_the_averaging_follows_from_what_is_named(words: str, expected: Method) -> None:
    config = configs.load(None, words.split())
    assert method_of(config) == expected
    assert configs.load(stored(config)) == config


@pytest.mark.parametrize(
    ("source", "words", "message"),
    [
        (None, "averaging=all schedule=poisson", "the schedule 'poisson' takes no means"),
        ({"averaging": "all"}, "schedule=never", "the schedule 'never' takes no means"),
        ({"schedule": "everyone"}, "averaging=pairs", "the schedule 'everyone' takes means"),
        (None, "averaging=all dynamics=a2cid2", "'a2cid2' is for averaging in pairs"),
        (None, "averaging=all topology.rate=0.1", "0.1 is for averaging in pairs"),
        (None, "averaging=pairs schedule.every=5", "this run averages in pairs"),
        ("text", "schedule.every=5", "this run averages in pairs"),
        ("digits", "schedule.every=5", "this run averages in pairs"),
        ("digits", "schedule.correct_drift=true", "this run averages in pairs"),
        (None, "dynamics.every=5", "Set schedule.every instead"),
        (None, "schedule=continuous exchange.codec=int8", "no effect on all-to-all averaging"),
        (None, "schedule=continuous topology.rate=0.1", "no effect on all-to-all averaging"),
        (None, "averaging=pair", "Did you mean pairs"),
    ],
)
def test_a_contradiction_is_an_error(source: Any, words: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        configs.load(source, words.split())


OF_NO_METHOD = [
    "schedule.name=continuous",
    "schedule.name=never",
    "schedule.scale_lr=false",
    "schedule.correct_drift=true",
    "dynamics.name=noloco",
]
NOT_ON_EDGES = [
    "schedule.name=everyone",
    "schedule.every=5",
    "dynamics.name=diloco",
    "dynamics.lr=1",
    "dynamics.momentum=0",
]
NOT_OF_MEANS = [
    "schedule.name=poisson",
    "schedule.base=poisson",
    "topology.rate=0.1",
    "topology.models=5",
    "dynamics.name=a2cid2",
    "dynamics.every=5",
    "exchange.codec=sign",
]
CONTRADICTIONS = {
    "gossip": [*NOT_ON_EDGES, "exchange.codec=int8", "exchange.clip=2", "method.name=ideal"],
    "once": [*NOT_ON_EDGES, "exchange.codec=sign"],
    "local-sgd": [*NOT_OF_MEANS, "dynamics.name=diloco", "dynamics.lr=1", "dynamics.momentum=0"],
    "diloco": [*NOT_OF_MEANS, "dynamics.name=gossip"],
}


@pytest.mark.parametrize("name", NAMED)
def test_a_named_method_refuses_keys_that_contradict_it(name: str) -> None:
    chosen = f"averaging={name}"
    for setting in (*OF_NO_METHOD, *CONTRADICTIONS[name]):
        key, _, value = setting.partition("=")
        for source in (None, "digits", stored(configs.load(None, [chosen]))):
            with pytest.raises(ConfigError) as raised:
                configs.load(source, [chosen, setting])
            assert (value if key.endswith(("name", "codec")) else key) in str(raised.value)


@pytest.mark.parametrize(
    "words",
    [
        "averaging=all",
        "schedule=everyone",
        "schedule=continuous",
        "schedule=window schedule.base=everyone",
        "averaging=pairs exchange.clip=2",
        "averaging=pairs dynamics=dadao",
        "averaging=gossip method=dpsgd",
        "averaging=pairs method=ideal",
    ],
)
def test_the_codec_sign_is_only_for_gossip(words: str) -> None:
    with pytest.raises(ConfigError, match="gossip in one bit"):
        configs.load(None, ["exchange.codec=sign", *words.split()])


@pytest.mark.parametrize(
    ("words", "steps", "rate"),
    [
        ("averaging=gossip", None, 4),
        ("averaging=gossip", 100, 4),
        ("averaging=pairs exchange.codec=sign", 100, 4),
        ("averaging=gossip topology.rate=0.5", 100, 0.5),
        ("averaging=once", None, 0.04),
        ("averaging=once", 100, 0.16),
        ("averaging=once", 1000, 0.04),
        ("averaging=once", 30_000, 0.002),
        ("averaging=once topology.rate=0.5", 30_000, 0.5),
        ("averaging=pairs", 30_000, 0.04),
    ],
)
def test_the_rate_of_a_method(words: str, steps: int | None, rate: float) -> None:
    config = configs.load(None, words.split(), Script(module="json"))
    assert config.make_topology(steps).models_per_worker() == pytest.approx(rate)


@pytest.mark.parametrize("name", DEFAULTS)
def test_every_method_has_a_baseline_without_exchanges(name: str) -> None:
    baseline = configs.load(None, [f"averaging={name}"]).without_exchanges()
    assert baseline.schedule.name == "never"
    assert configs.load(stored(baseline)) == baseline


def test_a_schedule_of_ones_own_has_to_fit_the_averaging(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text("def late(view):\n    yield 1.0, None\n")
    setting = f"schedule={tmp_path / 'own.py'}:late"
    configs.load(None, ["averaging=pairs", setting]).check()
    configs.load(None, ["averaging=gossip", setting]).check()
    for name in ("local-sgd", "diloco"):  # for which it gives the times of means
        configs.load(None, [f"averaging={name}", setting]).check()
    with pytest.raises(ConfigError, match="takes no means"):
        configs.load(None, ["averaging=all", setting]).check()


# one key

VALUES: dict[str, list[Any]] = {
    "seed": [1, 2],
    "workers": [2, 16],
    "steps": [5, 500],
    "batch_size": [2],
    "init": ["own"],
    "task.lr": [0.5],
    "optimizer.lr": [0.01, 0.02],
    "optimizer.warmup": [2],
    "optimizer.precision": ["bfloat16"],
    "topology.seed": [7],
    "merge.name": ["mean", "weighted"],
    "merge.buffers": ["local"],
    "exchange.codec": ["exact", "topk"],
    "exchange.clip": [1.5],
    "exchange.bandwidth": ["2MB"],
    "runtime.restarts": [1],
    "simulation.loss": [0.1],
}
OF_ALL = {
    "averaging": ["all"],
    "schedule.name": ["everyone"],
    "schedule.every": [1, 50],
    "dynamics.name": ["diloco"],
    "dynamics.momentum": [0, 0.9],
    "dynamics.lr": [1.0],
}
ASK_FOR_WHOLE_MEANS = ("workers", "exchange.codec", "exchange.clip")
OF_CONTINUOUS = {
    key: values for key, values in VALUES.items() if key not in ASK_FOR_WHOLE_MEANS
} | {
    "workers": [2, 8],
    "averaging": ["all"],
    "schedule.name": ["continuous"],
}
OF_PAIRS = {
    "averaging": ["pairs"],
    "topology.name": ["ring", "star"],
    "topology.rate": [0.5],
    "schedule.name": ["poisson", "periodic"],
    "dynamics.name": ["a2cid2", "gossip"],
}
SOURCES = [
    *((source, OF_CONTINUOUS) for source in (None, "finetune", stored(Config()))),
    *((source, VALUES | OF_ALL) for source in ("means", stored(configs.load("means")))),
    *((source, VALUES | OF_PAIRS) for source in ("digits", {"averaging": "pairs"})),
    (stored(configs.load("digits")), VALUES | OF_PAIRS),
]


def keys_of(config: Config) -> dict[str, Any]:
    """Return all keys of a configuration with their values, as `--set` names them."""
    tables = stored(config)
    tables.setdefault("optimizer", {"name": "own"})
    del tables["defaulted"]
    return dict(flatten_settings(tables))


@given(st.data())
def test_setting_one_key_changes_no_other(data: st.DataObject) -> None:
    source, values = data.draw(st.sampled_from(SOURCES))
    pairs = st.sampled_from([(key, value) for key in values for value in values[key]])
    before = [f"{key}={value}" for key, value in data.draw(st.lists(pairs, max_size=4))]
    key, value = data.draw(pairs)
    if key.endswith(".name") and data.draw(st.booleans()):
        setting = f"{key.removesuffix('.name')}={value}"
    else:
        setting = f"{key}={value}"
    changed = configs.load(source, [*before, setting])
    assert keys_of(changed) == keys_of(configs.load(source, before)) | {key: value}
    assert configs.load(stored(changed)) == changed


@pytest.mark.parametrize("spelling", ["{}={}", "{}.name={}"])
@pytest.mark.parametrize(
    ("table", "before", "name", "kept"),
    [
        ("task", {"name": "digits", "hidden": 3}, "text", {}),
        ("optimizer", {"name": "AdamW", "eps": 0.1, "warmup": 5}, "SGD", {"warmup": 5}),
        ("topology", {"name": "random_regular", "degree": 3, "rate": 0.5}, "ring", {"rate": 0.5}),
        ("schedule", {"name": "everyone", "every": 5}, "one_peer", {}),
        ("schedule", {"name": "poisson", "intensity": "late"}, "periodic", {"intensity": "late"}),
        ("dynamics", {"name": "diloco", "momentum": 0.1}, "noloco", {}),
        ("dynamics", {"name": "noloco", "momentum": 0.1}, "noloco", {"momentum": 0.1}),
        ("merge", {"name": "trimmed", "share": 0.1, "of": "rest"}, "mean", {"of": "rest"}),
        ("method", {"name": "local_sgd", "period": 4}, "dpsgd", {}),
    ],
)
def test_a_new_name_does_not_get_the_options_of_the_former(
    table: str, before: dict[str, Any], name: str, kept: dict[str, Any], spelling: str
) -> None:
    changed = configs.load({table: before}, [spelling.format(table, name)])
    assert changed == configs.load({table: {"name": name, **kept}})


def test_the_order_of_a_name_and_its_options_does_not_matter() -> None:
    words = ["schedule.every=5", "schedule=one_peer"]
    for order in (words, words[::-1]):
        assert configs.load("digits", order).schedule.options == {"every": 5}


def test_a_rate_replaces_the_number_of_models_in_the_file() -> None:
    config = configs.load({"topology": {"models": 5.0}}, ["topology.rate=0.5"])
    assert config.make_topology().models_per_worker() == pytest.approx(0.5)


# other machines


@pytest.mark.parametrize(
    "words", ["", "schedule.every=5", "topology=star", *(f"averaging={name}" for name in DEFAULTS)]
)
def test_a_friend_gets_the_method_of_the_run(words: str, tmp_path: Path) -> None:
    config = execution.make_plan(None, ["workers=3", *words.split()]).config
    terms = msgspec.json.decode(
        msgspec.json.encode(LaunchSettings.of(config, [0])), type=LaunchSettings
    )
    tables = invitation.received_config(terms.settings, invitation.OfferedRun.of(config), tmp_path)
    received = execution.make_plan(tables, ["runtime.threads=2"]).config
    assert (method_of(received), received.defaulted) == (method_of(config), config.defaulted)
    LaunchSettings.of(received, [1]).check(terms, "the first machine")


def test_machines_agree_whether_a_value_is_set_or_the_default() -> None:
    def terms(*words: str) -> LaunchSettings:
        return LaunchSettings.of(configs.load(None, words, Script(module="json")), [0])

    terms("averaging=all", "schedule=continuous").check(terms(), "the first machine")
    with pytest.raises(ConfigError, match="Add --set averaging=all"):
        terms("averaging=pairs").check(terms(), "the first machine")
