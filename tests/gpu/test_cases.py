"""Runs on a GPU that are interrupted, lose a worker, have private data or lack memory; experts."""

import json
import os
import re
import signal

import pytest

from gpu.project import DEVICE, MARKS, ON_CPU, PAUSE, Figures, Project

pytestmark = MARKS

SLOW = "--pause=0.025"
"""Most of the training is still to come when a test has seen an epoch in the log."""
INTERRUPTED = 130
SPARE_BYTES = 3
"""for each parameter: less than one more copy of the model"""


def test_a_script_that_nearly_fills_its_card_exchanges_in_host_memory(project: Project) -> None:
    script = "deep", "--epochs=4", "--width=2048"
    pause = "--pause=0.25"  # a processor needs time to exchange this model
    if ON_CPU:
        script = "deep", "--width=128"
        pause = PAUSE
    alone = project.alone(*script)
    memory = alone["reserved"] + SPARE_BYTES * alone["parameters"]
    assert project.launch(2, "habits.py", *script, pause, f"--memory={memory}").wait() == 0
    assert project.run.summary["restarts"] == []
    project.check_merged([0, 1])
    project.check_near(alone, [0, 1], slack=3)
    if not ON_CPU:
        assert "host memory" in project.run.log(0)
        assert "host memory" in project.run.log(1)


def test_private_sites_learn_each_others_classes(project: Project) -> None:
    """A site has at most four of the ten classes, so by itself it would be right in about 40 %."""
    assert project.launch(3, "--private", "habits.py", "plain", "--sites=3", SLOW).wait() == 0
    project.check_merged([0, 1, 2])
    pooled = project.alone("plain")
    for site in range(3):
        figures = project.figures(site)
        assert figures["device"] == DEVICE
        assert figures["accuracy"] > pooled["accuracy"] - 0.15
        assert figures["loss"] == pytest.approx(project.figures(0)["loss"], rel=0.02)


def test_an_interrupted_run_resumes(project: Project) -> None:
    command = project.launch(2, "--checkpoint-every", "50", "habits.py", "fused", SLOW)
    project.wait_for_epochs(command, worker=0, epochs=5)
    command.press_ctrl_c()
    assert command.wait() == INTERRUPTED
    assert project.run.summary["interrupted"]
    assert "loss" not in project.figures(0)
    project.decent("launch", "--resume", str(project.run.folder))
    assert not project.run.summary["interrupted"]
    (step,) = re.findall(r"caught up at step (\d+)", project.run.log(0))
    assert int(step) >= 100, "the run has lost steps that it had made in its first five epochs"
    project.check_merged([0, 1])
    project.check_near(project.alone("fused"), [0, 1])


def test_the_others_go_on_without_a_killed_worker(project: Project) -> None:
    command = project.launch(3, "--min-workers", "2", "habits.py", "plain", SLOW)
    project.wait_for_epochs(command, worker=1, epochs=5)
    os.kill(project.figures(1)["pid"], signal.SIGKILL)
    assert command.wait() == 0
    project.check_merged([0, 2], failed=(1,))
    project.check_near(project.alone("plain"), [0, 2])


def measure_experts(project: Project, device: str) -> Figures:
    """Train a small ensemble on this device, and return its held-out figures."""
    settings = "partition.experts=2", "common.steps=200", "expert.steps=200", "router.steps=100"
    options = [word for each in settings for word in ("--set", each)]
    project.decent("experts", "run", "digits", "-o", device, "--device", device, *options)
    options = ["--device", device, "--strategy", "full", "--drawn", "100", "--json"]
    output = project.decent("experts", "evaluate", device, *options)
    report, _ = json.JSONDecoder().raw_decode(output, output.index("{\n"))
    return report["rows"][0]


def test_diffusion_experts_are_as_good_as_on_the_processor(project: Project) -> None:
    figures = measure_experts(project, DEVICE)
    expected = figures if ON_CPU else measure_experts(project, "cpu")
    assert (project.folder / DEVICE / "samples.png").exists()
    assert figures["mean"] == pytest.approx(expected["mean"], rel=0.1)
    assert figures["frechet"] < 2 * expected["frechet"]
