"""The suite of real programs observes and judges runs correctly. No program is installed here."""

import os
import subprocess
import sys
from pathlib import Path
from string import Template
from typing import Any

import pytest
import torch
from msgspec.structs import replace
from programs.catalogue import CATALOGUE, HERE, Metric
from programs.comparison import BEGIN, END, Comparison, insert_table
from programs.data import WRITERS
from programs.plain_nms import nms
from programs.trial import Trial, read_steps

ALONE = Trial(0, [5.0, 1.0], ["model"], total_s=20, training_s=10, steps=[10], work=[100])
TOGETHER = replace(ALONE, total_s=18, training_s=6, steps=[10, 10], work=[55, 55])


def compare(**changes: Any) -> Comparison:
    return Comparison({"trl": "1.0"}, "abc", ALONE, [1.1, 1.2], replace(TOGETHER, **changes))


@pytest.mark.parametrize("name", CATALOGUE.programs)
def test_programs_are_complete(name: str) -> None:
    program = CATALOGUE.programs[name]
    assert all("==" in each for each in CATALOGUE.environments[program.environment])
    assert program.data in WRITERS
    settings = Template("\n".join([program.command, *program.files().values()]))
    assert "12345" in settings.substitute(seed=12345, folder=".")
    assert program.model.rpartition("/")[2] in settings.template
    assert f"`{name}`" in (HERE / "README.md").read_text()


@pytest.mark.parametrize(
    ("name", "changes", "fault"),
    [
        ("trl", {}, None),
        ("trl", {"exit_code": 1}, "exit code is 1"),
        ("trl", {"files": []}, "missing: model"),
        ("trl", {"files": ["model", "model2"]}, "than alone: model2"),
        ("trl", {"metrics": [0.1]}, None),
        ("trl", {"metrics": [1.39]}, None),
        ("trl", {"metrics": [1.41]}, "allow 1.4000"),
        ("trl", {"metrics": []}, "no finite loss"),
        ("trl", {"work": [100, 100]}, "not divided"),
        ("trl", {"work": [100, 0]}, "not divided"),
        ("trl", {"whole_because": ["a reason"]}, "a reason"),
        ("contrastive", {"work": [100, 100]}, None),
        ("contrastive", {}, "fewer negatives"),
        ("timm", {}, "too little"),
    ],
)
def test_each_difference_is_named(name: str, changes: dict[str, Any], fault: str | None) -> None:
    faults = compare(**changes).find_faults(CATALOGUE.programs[name])
    if fault is None:
        assert faults == []
    else:
        (found,) = faults
        assert fault in found


@pytest.mark.parametrize(("accuracy", "faults"), [(0.9, 0), (0.785, 0), (0.783, 1)])
def test_equal_seeds_leave_a_margin(accuracy: float, faults: int) -> None:
    alone = replace(ALONE, metrics=[0.1, 0.8])
    comparison = replace(compare(metrics=[accuracy]), alone=alone, other_seeds=[0.8, 0.8])
    assert len(comparison.find_faults(CATALOGUE.programs["timm"])) == faults


@pytest.mark.parametrize(
    ("file", "text", "values"),
    [
        ("a.csv", "step,x\n1,3\n2,\n3,0\n", [3, 0]),
        ("a.json", '[{"x": 3}, {"x": 0}]', [3, 0]),
        ("a.json", '{"log_history": [{"y": 1}, {"x": 2}]}', [2]),
        ("a.json", '[{"x"', []),
        ("b.json", '[{"x": 3}]', []),
    ],
)
def test_metrics_are_read(tmp_path: Path, file: str, text: str, values: list[float]) -> None:
    (tmp_path / file).write_text(text)
    assert Metric("loss", "a.*", "x").read(tmp_path) == values


def test_a_row_has_relative_times() -> None:
    row = list(compare().format_row(CATALOGUE.programs["axolotl"]).values())
    assert row == ["axolotl 1.0", 0, "yes", "yes", "loss 1.000–1.200", "1.000", "0.90", "0.60"]


def test_only_the_table_is_replaced() -> None:
    assert insert_table(f"a\n{BEGIN}old{END}\nb", "new") == f"a\n{BEGIN}\n\nnew\n\n{END}\nb"
    assert insert_table(f"a\n{BEGIN}\nb", "new") is None


def test_training_lasts_from_the_earliest_second_step_to_the_last() -> None:
    assert read_steps("7 0 4\n8 1 4\n8 5 2\n7 6 2\n7 9 1\n") == (4, [3, 2], [7, 6])


@pytest.mark.long
@pytest.mark.real
def test_steps_and_their_samples_are_observed(tmp_path: Path) -> None:
    script = """
import torch
torch.set_num_threads(2)
assert torch.get_num_threads() == 1
model = torch.nn.Embedding(9, 2)
optimizer = torch.optim.AdamW(model.parameters())
for size in (3, 5):
    model.eval()(torch.arange(9))
    model.train()(torch.arange(size)).sum().backward()
    optimizer.step()
"""
    path = tmp_path / "steps.txt"
    path.touch()
    variables = os.environ | {"PYTHONPATH": str(HERE / "startup"), "PROGRAMS_STEPS": str(path)}
    subprocess.run([sys.executable, "-c", script], env=variables, check=True)
    assert read_steps(path.read_text())[1:] == ([2], [8])


def test_a_suppressed_box_suppresses_no_other() -> None:
    boxes = torch.tensor([[left, 0.0, left + 4, 1] for left in (0, 1, 2, 9)])
    assert nms(boxes, torch.tensor([3.0, 2, 1, 4]), 0.5).tolist() == [3, 0, 2]
    assert nms(boxes[:0], torch.empty(0), 0.5).tolist() == []
