"""Real runs with means over all workers, as between machines."""

from __future__ import annotations

import numpy as np
from cli.conftest import decent

from decent import config as configs
from decent.model.model_file import load_state
from decent.worker.means.intervals import MERGE_ERROR
from launcher.jobs import Job

SCRIPT = """
import time, torch, decent
from pathlib import Path
model = torch.nn.Linear(256, 64, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
with decent.Gossip(model, optimizer) as gossip:
    last = None
    while gossip.steps != last:
        optimizer.zero_grad()
        model(torch.randn(4, 256)).square().mean().backward()
        optimizer.step()
        gossip.step()
        time.sleep(0.01)
        if last is None and Path(__file__).with_name("enough").exists():
            last = gossip.steps + 1 + 20 * gossip.world.me
"""


def test_workers_that_end_one_after_another_merge_in_8_bits(job: Job) -> None:
    def stop_after_two_means(statuses: list[dict[str, int]]) -> None:
        if all(each.get("exchanges", 0) >= 2 for each in statuses):
            (job.folder / "enough").touch()

    settings = ["workers=3", "runtime.shared_memory=false", "runtime.chunk_kib=16"]
    outcome = job.run(configs.load("means", settings), SCRIPT, act=stop_after_two_means)
    assert outcome["merged_among"] == [0, 1, 2]
    run = job.folder / "run"
    own = [load_state(run / f"workers/{me}/model.safetensors")["weight"] for me in range(3)]
    weights = [each["weight"] for each in outcome["results"]]  # 0 for one that ended far earlier
    exact = np.average(own, axis=0, weights=weights)
    merged = load_state(run / "merged.safetensors")["weight"].numpy()
    assert np.linalg.norm(merged - exact) < MERGE_ERROR * np.linalg.norm(exact)
    for me in np.flatnonzero(weights):
        [merge] = [entry for entry in job.ledger(me) if entry["event"] == "merge"]
        assert any(merge["rounded"])
    assert decent("report", "--audit", run).exit_code == 0
