"""Workers that divide an evaluation print the figures that the Trainer computes by itself."""

import json
from itertools import product
from pathlib import Path

import pytest
from attached.compare import Comparison
from finetune.conftest import base as base
from real.runs import Project

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("preloaded")]
DIVIDED = "classifier", "lora", "translator"
WHOLE = "own loss", "random collator", "other data"


def test_figures_stay_the_same_with_fewer_batches_at_each_worker(
    tmp_path: Path, base: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BASE", str(base))
    project = Project(tmp_path)
    script = Path(__file__).with_name("evaluating.py").read_text()
    Comparison(project, script).run_together(2).check_merged([0, 1])
    for name, epoch in product([*DIVIDED, *WHOLE, "same first batch"], range(2)):
        shares = []
        for worker in range(2):
            file = project.folder / f"together/notes/{name} {worker}.json"
            in_training, repeated = json.loads(file.read_text())[epoch::2]
            assert in_training["figures"] == pytest.approx(repeated["figures"], rel=1e-6), name
            assert len(repeated["figures"]) >= 3
            shares.append(in_training["passes"] / repeated["passes"])
        print(name, shares)
        if name in DIVIDED:  # nobody waits, so only the later worker is sure to gain
            assert min(shares) < 0.7, name
        elif name in WHOLE:
            assert min(shares) >= 1, name
