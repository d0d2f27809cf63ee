"""The saved weights are the common ones, however they are saved and however large they are."""

import pytest
import torch
from real.runs import Project
from safetensors.torch import load_file
from torch import nn

from attached.compare import LONG_STEPS, Comparison
from attached.scripts import Habits
from attached.test_loops import PLAIN, changed, press_ctrl_c_at
from attached.test_results import LBFGS
from decent.runtime.training_process.lifecycle.exact_means import has_extreme_values
from decent.worker import Limits

UNTESTED = changed(Habits(limit=27).script(), "    model.eval()\n", "")
"""ends within a pass, and nothing but its save calls for a meeting"""
LOSS = 'model(**batch)["loss"]'


def with_parameter(script: str, value: str, loss: str) -> str:
    added = f"model = toy.Sums()\nmodel.more = torch.nn.Parameter({value})"
    return changed(script, "model = toy.Sums()", added, LOSS, f"({LOSS} + {loss})")


SAVES = {
    "double": "plain.double().state_dict()",
    "to": "plain.to(torch.bfloat16).state_dict()",
    "a submodule": "plain.small.half().state_dict(prefix='small.')",
    "a deep copy": "__import__('copy').deepcopy(plain).cpu().half().state_dict()",
}


@pytest.mark.real
@pytest.mark.long(unless=["a submodule-gossip", "a deep copy-pairs", "double-all"])
@pytest.mark.parametrize("averaging", ["all", "gossip", "pairs"])
@pytest.mark.parametrize("save", SAVES)
def test_a_converted_model_is_the_merged_one(project: Project, save: str, averaging: str) -> None:
    script = changed(
        UNTESTED,
        *("model = toy.Sums()", "model = toy.Sums()\nmodel.small = torch.nn.Linear(4, 1, False)"),
        *(LOSS, f'({LOSS} + (model.small(batch["x"]) - 1).square().mean())'),
        *('plain.state_dict(), "model.tmp', f'{SAVES[save]}, "model.tmp'),
        *("toy.note_loss(plain)", ""),
    )
    both = Comparison(project, script)
    run = both.run_together(2, f"averaging={averaging}")
    saved = load_file(both.together.folder / "model.safetensors")
    assert "small.weight" in saved
    for name, values in saved.items():
        torch.testing.assert_close(values, run.merged[name].to(values.dtype), rtol=0, atol=1e-6)
    assert not any("own model" in each for each in run.summary["notices"])


@pytest.mark.real
def test_a_save_that_gets_no_mean_fails_the_run(project: Project) -> None:
    gives_up = """
from decent.user_scripts.meetings import MeansOnDemand
MeansOnDemand._wait_for_mean = lambda self: 0.0
"""
    both = Comparison(project, gives_up + UNTESTED)
    project.write(gives_up + UNTESTED)
    with both.together.entered():
        words = ["launch", "-n", "2", "--averaging", "gossip", "-o", "run", "train.py"]
        command = project.start(*words)
        project.check_exit(command, 1)
    assert "saved a worker's own model" in " ".join(command.output.split())


def extreme(value: float, script: str = PLAIN) -> str:
    """Return a script that also fits a parameter, which begins at `value` and should double."""
    script = with_parameter(script, f"torch.tensor({value})", f"(model.more / {value} - 2) ** 2")
    groups = f"[dict(params=model.net.parameters()), dict(params=[model.more], lr={value / 5})]"
    return changed(script, "Adam(model.parameters()", f"Adam({groups}, eps=1e-30")


@pytest.mark.real
@pytest.mark.long(unless=["1e-12-all"])
@pytest.mark.parametrize("averaging", ["all", "gossip"])
@pytest.mark.parametrize("value", [1e-12, 2e11])
def test_a_tiny_or_huge_parameter_is_fitted(project: Project, value: float, averaging: str) -> None:
    both = Comparison(project, extreme(value))
    run = both.check_same_job(2, f"averaging={averaging}")
    both.check_divided(2)
    assert float(run.merged["more"]) / value == pytest.approx(2, abs=0.02)


@pytest.mark.real
@pytest.mark.long
@pytest.mark.parametrize("was_compressed", [False, True])
def test_a_run_with_a_tiny_parameter_resumes(project: Project, was_compressed: bool) -> None:
    earlier_release = f"""
from decent.runtime.training_process.lifecycle import exact_means
if {was_compressed} and not os.path.exists(os.environ["NOTES"] + "/../marked"):
    exact_means.has_extreme_values = lambda optimizers: False
"""
    Comparison(project, press_ctrl_c_at(20) + earlier_release + extreme(1e-12)).stop_and_resume(2)


@pytest.mark.parametrize(
    ("value", "count", "rate", "is_exact"),
    [
        (1e-9, 1, 0.1, True),
        (1e-6, 1000, 1e-8, True),
        (0.0, 1000, 1e-11, True),
        (-2e11, 1000, 1e9, True),
        (0.0, 1000, 1e-7, False),  # a bias, at the start of a warm-up
        (0.0, 1, 0.0, False),
        (1e-6, 96, 1e-3, False),  # LayerScale
        (1e-8, 64, 1e-3, False),  # a trained bias before batch norm
    ],
)
def test_which_parameters_are_not_compressed(
    value: float, count: int, rate: float, is_exact: bool
) -> None:
    parameters = [nn.Parameter(torch.ones(3)), nn.Parameter(torch.full((count,), value))]
    assert has_extreme_values([torch.optim.SGD(parameters, rate)]) == is_exact


@pytest.mark.real
@pytest.mark.long
@pytest.mark.parametrize("averaging", ["all", "gossip"])
def test_a_few_zeros_stay_in_the_dense_code(project: Project, averaging: str) -> None:
    size = int(Limits.dense_from)
    mask = f"(torch.arange({size}) % 1000 > 3)"
    loss = f"(model.more * {mask} * torch.randn({size})).mean()"
    script = with_parameter(LONG_STEPS + PLAIN, f"torch.randn({size}) * {mask}", loss)
    check = f"optimizer.step(); assert not model.more[~{mask}].any()"
    script = changed(script, "optimizer.step()", check)
    both = Comparison(project, script)
    run = both.run_together(2, f"averaging={averaging}", "exchange.bandwidth=2Mbit")
    both.check_saved_is_merged()
    assert not run.merged["more"][torch.arange(size) % 1000 <= 3].any()


@pytest.mark.real
def test_lbfgs_is_refused_unless_there_is_one_worker(project: Project) -> None:
    script = f"import torch, toy\nmodel = toy.Sums()\n{LBFGS}"
    both = Comparison(project, script)
    project.write(script)
    with both.together.entered():
        command = project.start("launch", "-n", "2", "-o", "refused", "train.py")
        project.check_exit(command, 2)
    assert "one worker (-n 1)" in " ".join(command.output.split())
    both.run_together(1)
