"""A script finds the environment that it has alone, whatever has started its worker."""

import pytest
from real.conftest import project as project
from real.runs import Project

LOOP = """
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for x in torch.utils.data.DataLoader(torch.ones(64, 4), 8):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
"""
JOB = {
    "SLURM_JOB_ID": "7",
    "SLURM_JOB_NAME": "decent",
    "TORCHELASTIC_RUN_ID": "none",
    "MASTER_ADDR": "127.0.0.1",
    **dict.fromkeys(["SLURM_NTASKS", "WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE"], "2"),
    **dict.fromkeys(["SLURM_PROCID", "RANK", "LOCAL_RANK", "OMPI_COMM_WORLD_RANK"], "1"),
}
FRAMEWORKS = """
import os, torch, accelerate, lightning
assert os.environ["SLURM_JOB_ID"] == "7" and "MASTER_ADDR" not in os.environ
assert accelerate.Accelerator(cpu=True).state.num_processes == 1
assert lightning.Fabric().world_size == lightning.Trainer(logger=False).world_size == 1
"""


@pytest.mark.real
def test_frameworks_see_no_other_launcher(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in JOB.items():
        monkeypatch.setenv(name, value)
    project.launch(FRAMEWORKS + LOOP, 1).check_merged([0])


@pytest.mark.real
def test_torch_is_loaded_with_the_variables_of_the_script(project: Project) -> None:
    script = """
import os
os.environ["TORCH_LOGS"] = "dynamo"
os.environ["PYTORCH_OWN"] = str(os.getpid())  # another value after the restart
import logging, torch
assert logging.getLogger("torch._dynamo").level == logging.INFO
"""
    run = project.launch(script + LOOP, 2)
    run.check_merged([0, 1])
    assert run.summary["notices"] == []
    assert run.log(1).count("starts again") == 1


@pytest.mark.real
def test_other_variables_cost_no_restart(project: Project) -> None:
    script = """
import os
os.environ.update(HF_HOME="cache", OMP_NUM_THREADS="2", CUDA_VISIBLE_DEVICES="")
import sklearn, torch
os.environ["TORCH_HOME"] = "cache"
"""
    assert "starts again" not in project.launch(script + LOOP, 1).log(0)


@pytest.mark.real
def test_a_loader_leaves_the_garbage_of_its_parent(project: Project) -> None:
    """That may own pinned memory, which only the parent can free."""
    script = """
import gc, os, torch
class Pinned:
    def __del__(self):
        print("freed in the", "parent" if os.getpid() == parent else "loader", flush=True)
parent = os.getpid()
gc.disable()
cycle = Pinned()
cycle.itself = cycle
del cycle
forked = dict(num_workers=1, multiprocessing_context="fork")
[*torch.utils.data.DataLoader([0], worker_init_fn=lambda _: gc.collect(), **forked)]
gc.collect()
"""
    log = project.launch(script + LOOP, 1).log(0)
    assert "freed in the parent" in log
    assert "freed in the loader" not in log
