"""No setting is ignored in silence: with each method, a key acts, or is refused, or is named."""

import re
import shlex
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple, get_args

import msgspec
import numpy as np
import pytest
import torch
from click.testing import CliRunner

from decent import execution, observe, simulation
from decent.cli import main, options
from decent.config import CompressorTable, Config, Optimizer, load
from decent.config.averaging import Averaging
from decent.errors import InputError, RuntimeFault
from decent.files.records import Outcome
from decent.inputs import finder
from decent.inputs.script import Script
from decent.learning.recipe import Recipe
from decent.observe.summary import has_failed
from decent.simulation import rounds, unused

ROOT = Path(__file__).resolve().parents[2]
OWN = Path(__file__).with_name("tiny_task.py")
TERNARY = f"{ROOT}/examples/compressor.py:Ternary"

DEFAULTS = Config()
PLAIN = "workers=4 steps=4 task=ridge task.samples=16 task.features=12 simulation.records=1"
SHORT = {
    **dict.fromkeys(("gossip", "once", "pairs"), "topology.rate=1"),
    **dict.fromkeys(("local-sgd", "diloco"), "schedule.every=2"),
}
METHODS = {
    **{
        f"network-{name}": f"averaging={name} {SHORT.get(name, '')}" for name in get_args(Averaging)
    },
    "ideal": "method=ideal",
    **{name: f"method={name}" for name in rounds.METHODS},
    **{
        name: f"method={name} method.period=2"
        for name in ("gossip_pga", "local_sgd", "diloco", "noloco")
    },
    "choco": "method=choco method.share=0.5",  # so that a message has more than one block
    "tracking": "method=tracking method.step=0.01",
    "own-mixing": f"method={OWN}:Mixing",
    "own-solitary": f"method={OWN}:Solitary",
}

NEURAL = f"task={OWN}:Tiny batch_size=4"
ONE_FAILS = f"{NEURAL} task.fails=true"
RANDOM_GRAPH = "workers=6 topology=erdos_renyi topology.p=0.5"
STRAGGLERS = "steps=8 simulation.step_s=0.5 simulation.step_spread=1"
FAR = "simulation.latency_s=2"
RING = "topology=ring"
TOP_K = "exchange.codec=topk"
WAN = "workers=8 topology=wan8"


class Change(NamedTuple):
    """A setting, and others with which it can show. If a method refuses these, it has none."""

    setting: str
    context: str = ""
    keeps_context: bool = False
    """whether it has its context also if it is named, and is not run with all other such keys"""

    @property
    def key(self) -> str:
        return self.setting.partition("=")[0]


CHANGES = [
    Change("seed=1"),
    Change("workers=5"),
    Change("steps=5"),
    Change("batch_size=2", NEURAL),
    Change("init=own"),
    Change("averaging=local-sgd", f"{RING} steps=12", keeps_context=True),
    Change("task.name=logistic"),
    Change("task.noise=1"),
    Change("optimizer.name=Adam"),
    Change("optimizer.lr=0.001"),
    Change("optimizer.warmup=4"),
    Change("optimizer.decay=0.9"),
    Change("optimizer.clip=0.01"),
    Change("optimizer.ema=0.5"),
    Change("optimizer.steps=3"),
    Change("optimizer.precision=bfloat16", NEURAL, keeps_context=True),
    Change("optimizer.micro_batch=2", NEURAL, keeps_context=True),
    Change("optimizer.compile=true", NEURAL, keeps_context=True),
    Change(f"script.file={OWN}"),
    Change("script.module=json"),
    Change("script.command=pytest"),
    Change('script.arguments=["a"]'),
    Change("topology.name=star"),
    Change("topology.rate=0.5"),
    Change("topology.models=2"),
    Change("topology.seed=1", RANDOM_GRAPH),
    Change("topology.p=0.9", RANDOM_GRAPH),
    Change("schedule.name=periodic"),
    Change("schedule.every=3", RING, keeps_context=True),
    Change("dynamics.name=a2cid2", "dynamics=gossip topology=line"),
    Change("dynamics.momentum=0.1", f"{RING} steps=11", keeps_context=True),
    Change("method.name=ideal", "method=dpsgd"),
    Change("method.rounds=random_matching"),
    Change("method.period=3"),
    Change("merge.name=ties"),
    Change("merge.of=rest", f"{NEURAL} topology=line merge=weighted"),
    Change("merge.norm_statistics=local", NEURAL),
    Change("merge.buffers=local", NEURAL),
    Change("merge.alone=true", f"{FAR} runtime.start_s=0.1 workers=2"),
    Change("merge.base=true"),
    Change("merge.density=0.9", "merge=ties"),
    Change("work.shared=true", f"{STRAGGLERS} work.shared=false"),
    Change("work.data=same", f"{STRAGGLERS} steps=20"),
    Change("work.min_sites=1"),
    Change("work.missing_s=5"),
    Change("work.batches=whole"),
    Change("work.until=2100-01-01T00:00:00"),
    Change("work.loss=sum"),
    Change("exchange.codec=bf16", "simulation.bandwidth_mbps=1"),
    Change("exchange.share=0.5", TOP_K),
    Change("exchange.bits=2", TOP_K),
    Change("exchange.block=4", "exchange.codec=int8 steps=11"),
    Change("exchange.bandwidth=400bit"),
    Change("exchange.clip=0.001"),
    Change("exchange.max_open=1", "simulation.latency_s=0.1"),
    Change("exchange.wait=1", "simulation.latency_s=0.001 steps=12"),
    Change(f"compressor.name={TERNARY}"),
    Change("compressor.share=0.5", f"compressor={TERNARY}"),
    Change("runtime.threads=2"),
    Change("runtime.device=cuda:99"),
    Change("runtime.transport=ipc"),
    Change("runtime.host=localhost"),
    Change("runtime.announce=localhost"),
    Change("runtime.machine=desk"),
    Change("runtime.encrypt=false"),
    Change("runtime.insecure=true", RING, keeps_context=True),
    Change("runtime.keys=keys"),
    Change("runtime.port=20000"),
    Change("runtime.chunk_kib=1", "task.features=140 task.l2=1"),
    Change("runtime.shared_memory=false"),
    Change("runtime.start_s=0.1", FAR),
    Change("runtime.silent_s=0.001", STRAGGLERS),
    Change("runtime.dead_s=0.001", STRAGGLERS),
    Change("runtime.ledger=false"),
    Change("runtime.trace=false"),
    Change("runtime.tracker=tensorboard"),
    Change("runtime.record=true", RING, keeps_context=True),
    Change("runtime.checkpoint_every=2"),
    Change("runtime.checkpoint_s=0.1"),
    Change("runtime.restarts=1"),
    Change("runtime.min_workers=2", ONE_FAILS),
    Change("runtime.gpus_per_worker=2"),
    Change("runtime.ranks=false"),
    Change("runtime.records=3"),
    Change("simulation.gradients=poisson"),
    Change("simulation.momentum=nominal", "simulation.latency_s=0.2 topology=line steps=30"),
    Change("simulation.replicas=2"),
    Change("simulation.records=2"),
    Change("simulation.device=cuda:99"),
    Change("simulation.step_s=1"),
    Change("simulation.step_spread=1"),
    Change("simulation.step_jitter=1"),
    Change("simulation.latency_s=0.05"),
    Change("simulation.bandwidth_mbps=0.1"),
    Change("simulation.jitter=1"),
    Change("simulation.loss=0.3"),
    Change(f"simulation.churn={OWN.with_name('one_loss.csv')}"),
]
OF_FILES = ("runtime.ledger", "runtime.trace", "merge.base")
ALWAYS_REFUSED = {
    *("script.file", "script.module", "script.command", "script.arguments"),
    *("work.until", "runtime.gpus_per_worker"),
}
"""by a simulation"""
WITHOUT_THEIR_PARTNER = [
    Change("batch_size=2"),
    Change("merge.norm_statistics=local"),
    Change("merge.buffers=local"),
    Change("topology.seed=1"),
    Change("exchange.share=0.5"),
    Change("exchange.bits=2"),
    Change("exchange.block=4"),
    Change("topology.rate=1", "topology.models=2"),
    Change("simulation.step_jitter=1", "simulation.gradients=poisson"),
    Change("simulation.jitter=1", "simulation.latency_s=0"),
    Change("simulation.latency_s=1", WAN),
    Change("simulation.bandwidth_mbps=0.001", WAN),
    Change("topology.p=0.9", WAN),
    Change("task.lr=0.5", "task=digits task.hidden=2 optimizer.lr=0.1"),
]
"""keys that act only with another one, or with another task"""


def all_keys() -> Iterator[str]:
    """Yield the key of every field of `Config`, of its tables, and of the optimizer's recipe."""
    tables = {"optimizer": Optimizer(), "compressor": CompressorTable()}
    for name, default in (msgspec.structs.asdict(Config()) | tables).items():
        if isinstance(default, msgspec.Struct):
            yield from (f"{name}.{key}" for key in default.__struct_fields__)
        elif name != "defaulted":  # which decent writes itself
            yield name
    yield from (f"optimizer.{key}" for key in Recipe.__struct_fields__)


def test_every_key_has_a_change() -> None:
    keys = {*all_keys()}
    changed = {each.key for each in CHANGES}
    options = {f"{key.partition('.')[0]}.options" for key in changed - keys}
    assert keys - changed - options == set()


def numbers_in(value: Any) -> Iterator[float]:
    if isinstance(value, dict):
        yield from numbers_in([*value.values()])
    elif isinstance(value, list):
        for each in value:
            yield from numbers_in(each)
    elif isinstance(value, int | float):
        yield float(value)


class Run(NamedTuple):
    """What a run has done, and the keys that it has found unused."""

    numbers: list[float]
    texts: list[str]
    """the names of its files, or the fault that has ended it"""
    unused: list[str]

    def equals(self, other: Run | None) -> bool:
        if other is None or (self.texts, len(self.numbers)) != (other.texts, len(other.numbers)):
            return False
        return np.allclose(self.numbers, other.numbers, rtol=1e-9, atol=1e-12, equal_nan=True)


@cache
def configured(*words: str) -> Config | None:
    """Return the configuration of a tiny run with these settings, or None if it is refused."""
    settings = " ".join(words).replace(".name=", "=").split()
    has_own_task = any(each.startswith("task=") for each in settings)
    plain = [each for each in PLAIN.split() if not (has_own_task and each.startswith("task"))]
    try:
        return load({}, [*plain, *settings])
    except InputError:
        return None


def find_unused(config: Config, outcome: Outcome | None = None, is_real: bool = False) -> list[str]:
    keys = unused.set_by_user(config, DEFAULTS)
    return unused.unused_keys(config, config.make_topology(), keys, is_real, outcome)


@cache
def run(*words: str, has_files: bool = False) -> Run | None:
    """Simulate a tiny run. Return None if it is refused."""
    config = configured(*words)
    if config is None or config.script.is_set:
        return None
    threads = set()
    with TemporaryDirectory() as name:
        folder = Path(name)
        try:
            config.check()
            outcome = simulation.simulate(
                config,
                folder if has_files else None,
                on_status=lambda statuses: threads.add(torch.get_num_threads()),
            )
        except InputError:
            return None
        except RuntimeFault as fault:
            return Run([], [str(fault)], [])
        files = sorted(str(path.relative_to(folder)) for path in folder.rglob("*"))
    found: list[Any] = [*threads, outcome["virtual_s"], outcome["curve"], outcome["merged"]]
    found += [each.get("stats") for each in outcome["results"]]
    if outcome["faults"]:
        summary = observe.summarise(config, config.make_topology(), outcome)
        found.append(has_failed(summary, config.runtime.min_workers))
    return Run([*numbers_in(found)], files, find_unused(config, outcome))


def is_named_at_start(method: str, context: str, change: Change) -> bool:
    config = configured(method, context, change.setting)
    try:
        return config is not None and change.key in {*find_unused(config)} - ALWAYS_REFUSED
    except InputError:
        return False


def verdict_on(method: str, context: str, change: Change) -> str:
    """Run with and without a change. Return "acts", "refused", "named", or what is wrong."""
    has_files = change.key in OF_FILES
    after = run(method, context, change.setting, has_files=has_files)
    if after is None:
        return "refused"
    is_same = after.equals(run(method, context, has_files=has_files))
    if change.key in after.unused:
        return "named" if is_same else "named, although it acts"
    return "ignored in silence" if is_same else "acts"


def verdicts_on(method: str, changes: list[Change]) -> dict[Change, str]:
    """Return the verdict on each change. Those that are named at the start share their runs."""
    verdicts = {}
    named = defaultdict(list)
    for change in changes:
        context = change.context if configured(method, change.context) else ""
        if configured(method, context, change.setting) == configured(method, context):
            continue  # the method has this value already
        is_named = is_named_at_start(method, context, change)
        if is_named and not change.keeps_context and is_named_at_start(method, "", change):
            context = ""
        if run(method, context, has_files=is_named) is None:
            context = ""
        if is_named:
            named[context].append(change)
        else:
            verdicts[change] = verdict_on(method, context, change)
    for context, group in named.items():
        before = run(method, context, has_files=True)
        together = run(method, context, *(each.setting for each in group), has_files=True)
        is_same = before is not None and before.equals(together)
        for change in group:
            verdicts[change] = "named" if is_same else verdict_on(method, context, change)
    return verdicts


@pytest.fixture(autouse=True)
def quick_compiler(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace torch.compile, which takes a minute, by something that shows in the outcome."""
    monkeypatch.setattr(torch, "compile", lambda model: lambda x: 2 * model(x))


def wrong(verdicts: dict[Change, str]) -> dict[Change, str]:
    return {key: each for key, each in verdicts.items() if each not in ("acts", "refused", "named")}


@pytest.mark.long(unless=["dpsgd", "sgp"])
@pytest.mark.parametrize("method", METHODS)
def test_a_key_acts_or_is_refused_or_is_named(method: str) -> None:
    verdicts = verdicts_on(METHODS[method], CHANGES)
    assert wrong(verdicts) == {}
    assert all(each == "refused" for key, each in verdicts.items() if key.key in ALWAYS_REFUSED)


@pytest.mark.long(unless=["ideal"])
@pytest.mark.parametrize("method", ["network-pairs", "ideal", "dpsgd"])
def test_a_key_that_needs_another_is_not_ignored_without_it(method: str) -> None:
    assert wrong(verdicts_on(METHODS[method], WITHOUT_THEIR_PARTNER)) == {}


@pytest.mark.parametrize("method", ["network-all", "network-pairs", "dpsgd"])
def test_real_processes_use_their_table_and_not_that_of_simulations(method: str) -> None:
    for change in CHANGES:
        if change.key.startswith(("runtime.", "simulation.", "merge.base")):
            config = configured(METHODS[method], change.setting)
            assert config is not None
            is_named = change.key in find_unused(config, is_real=True)
            assert is_named == change.key.startswith("simulation."), change


@pytest.mark.parametrize(
    ("source", "words", "is_real", "named"),
    [
        ("ridge", "", False, ""),
        ("ridge", "task=consensus method=dpsgd", False, ""),
        ("ridge", "batch_size=2", False, "batch_size"),
        ("ridge", "topology=wan8 workers=8", False, "the links of topology.name"),
        ("finetune", "method=ideal", False, ""),
        ("digits", "method=dpsgd runtime.trace=false runtime.ledger=false", False, ""),
        ("digits", "method=dpsgd runtime.ledger=true", False, "runtime.ledger"),
        ("digits", "method=local_sgd topology=wan8", False, ""),
        ("digits", "method.rounds=random_matching", True, "method.rounds"),
        ("digits", "exchange.share=0.5 work.loss=sum", True, "work.loss, exchange.share"),
        ("digits", "runtime.transport=ipc runtime.port=20000", True, "runtime.port"),
        (OWN, "runtime.device=cuda work.loss=sum", True, "runtime.device"),
    ],
)
def test_only_keys_of_the_user_are_named(
    source: str | Path, words: str, is_real: bool, named: str
) -> None:
    plan = execution.make_plan(source, words.split(), real=is_real)
    assert plan.unused_notices() == ([unused.NOTICE + named] if named else [])


def test_the_command_line_names_a_key_at_the_start_and_at_the_end(tmp_path: Path) -> None:
    words = ["simulate", "ridge", "--set", "steps=2", "--set", "simulation.loss=0.1", "-o"]
    result = CliRunner().invoke(main, [*words, str(tmp_path / "run")])
    notice = f"{unused.NOTICE}simulation.loss"
    assert result.stderr.startswith(f"decent: warning: {notice}")
    assert notice in result.stdout


def documented_commands() -> list[str]:
    pages = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md")), ROOT / "launch/README.md"]
    text = "\n".join(page.read_text() for page in pages)
    return sorted({*re.findall(r"(?:^|`)decent ((?:launch|simulate) [^`#\n]*)", text, re.M)})


def test_no_documented_command_gets_the_notice() -> None:
    """Only the configuration is read, because the reader's own files do not exist here."""
    checked = 0
    for command in documented_commands():
        name, *words = shlex.split(command)
        flags = {f"--{options.flag_name(key).replace('_', '-')}": key for key in options.KEYS}
        flags["-n"] = "workers"
        settings = [
            value if flag == "--set" else f"{flags[flag]}={value}"
            for flag, value in pairwise(words)
            if (flag == "--set" and "=" in value) or (flag in flags and value[0] != "-")
        ]
        source = words[0] if words[0] in finder.included_files("launch") else None
        is_script = any(word.endswith(".py") and "=" not in word for word in words)
        script = Script(file=str(OWN)) if is_script else Script()
        own_files = [each for each in settings if re.search(r"\.py:|\.(toml|csv)$", each)]
        options_of_own = tuple(each.partition("=")[0] + "." for each in own_files)
        settings = [
            each for each in settings if not (each in own_files or each.startswith(options_of_own))
        ]
        if any(each.startswith("method") for each in own_files):
            settings.append(f"method={OWN}:Mixing")
        plan = execution.make_plan(source, settings, script, real=name == "launch")
        assert plan.unused_notices() == [], command
        checked += 1
    assert checked > 20
