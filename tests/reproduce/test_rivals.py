"""The comparison with torchft, hivemind and DDP counts fairly, and shows what it has stored."""

import json
import math
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner

from experiments.rivals import page
from experiments.rivals.command import Runner, main
from experiments.rivals.contenders import CONTENDERS, SEARCH_SEED, STEPS, UPLINKS_MBPS
from experiments.rivals.contest import Contest
from experiments.rivals.preparation import first_layer
from experiments.rivals.records import Outcome, Record, Records, Run
from experiments.rivals.speedups import calculated_seconds, seconds_alone


def outcome(loss: float = 3.5, sent_mb: float = 100.0) -> Outcome:
    return Outcome([loss], seconds=200.0, end_s=1.0, sent_mb=sent_mb, models=1)


@pytest.mark.parametrize(
    ("loss", "steps"),
    [(5.0, 10), (4.5, 15), (4.0, 20), (3.25, 35), (3.0, 40), (2.0, 40), (5.1, 0), (math.inf, 0)],
)
def test_the_time_alone_is_interpolated_and_never_extrapolated(loss: float, steps: float) -> None:
    losses = {40: 3.0, 10: 5.0, 80: 3.5, 20: 4.0}  # the longest training overfits
    assert seconds_alone(loss, losses) == pytest.approx(3.2 * steps)


@pytest.mark.parametrize(("delay", "seconds"), [(0, 80 + 40), (5, 80 + 20), (15, 80)])
def test_a_delay_hides_the_way_of_a_mean(delay: int, seconds: float) -> None:
    run = Run("torchft", {"every": 20, "delay": delay}, SEARCH_SEED, steps=100)
    assert calculated_seconds(run, sent_mb=10, mbps=2) == pytest.approx(seconds)


def test_the_clock_runs_from_the_first_worker_to_the_last(tmp_path: Path) -> None:
    workers = [
        {"loss": math.nan, "first_s": 10, "last_s": 50, "saved_s": 58, "digest": "a"},
        {"loss": 3.6, "first_s": 12, "last_s": 57, "saved_s": 60, "digest": "b"},
        {"loss": 3.7, "first_s": 12, "last_s": 57, "saved_s": 59, "digest": "b"},
    ]
    run = Run("ddp", {}, 1, STEPS)
    records = Records(tmp_path / "runs.jsonl")
    records.add(Record(run, Outcome.of_workers(workers, 2e6), "commit"))
    (stored,) = records.all()
    assert stored.outcome == Outcome([None, 3.6, 3.7], 50, 8, 2, models=2)
    assert stored.outcome.loss == 3.6


@pytest.mark.parametrize("mbps", UPLINKS_MBPS)
@pytest.mark.parametrize("name", sorted(CONTENDERS.keys() - {"alone"}))
def test_settings_are_selected_without_the_reported_seed(name: str, mbps: float) -> None:
    seeds = set()

    def outcome_of(run: Run) -> Outcome:
        seeds.add(run.seed)
        return outcome(3 + 10 / run.steps)

    assert Contest(outcome_of).reported_run(name, mbps, seed=7).seed == 7
    assert seeds == {SEARCH_SEED}


def test_the_seed_of_the_search_cannot_be_reported() -> None:
    done = CliRunner().invoke(main, ["--seed", str(SEARCH_SEED)])
    assert done.exit_code == 2
    assert "Choose another seed" in done.output


def test_a_change_of_the_package_repeats_only_the_runs_of_decent(tmp_path: Path) -> None:
    made = []

    def measure(run: Run) -> Outcome:
        made.append(run.contender)
        return outcome()

    for package in "old", "old", "new":
        runner = Runner(Records(tmp_path / "runs.jsonl"), measure, package)
        for name in "ddp", "gossip":
            runner.outcome_of(Run(name, {"rate": 1e-3}, 1, STEPS, 0.9))
    assert made == ["ddp", "gossip", "gossip"]


def test_a_missing_run_keeps_its_row(tmp_path: Path) -> None:
    records = Records(tmp_path / "runs.jsonl")
    records.add(Record(Run("ddp", {}, 1, STEPS, 0.9), outcome(), "commit"))
    losses = [row["loss"] for row in page.reported_rows(records)]
    assert losses == ["not measured"] * len(CONTENDERS) * len(UPLINKS_MBPS)


def test_a_mean_arrives_with_the_last_step_of_each_candidate() -> None:
    for contender in CONTENDERS.values():
        for settings in contender.candidates:
            assert STEPS % settings.get("every", 1) == 0
            assert settings.get("delay", 0) < settings.get("every", 1)


def test_the_tables_show_the_stored_runs() -> None:
    text = page.README.read_text()
    assert page.with_tables(text, Records()) == text
    assert json.loads(page.TABLE.read_text())["rows"] == list(page.reported_rows(Records()))


@pytest.mark.long
def test_the_plain_layer_computes_what_gpt2_computes() -> None:
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=50, n_positions=16, n_layer=1)
    gpt2 = transformers.GPT2LMHeadModel(config).eval().requires_grad_(False)
    for parameter in gpt2.parameters():
        parameter.normal_(std=0.1)
    rows = torch.randint(50, [3, 9])
    ours = first_layer(gpt2.transformer, torch.arange(50))(rows)
    assert ours.item() == pytest.approx(gpt2(rows, labels=rows).loss.item(), rel=1e-5)
