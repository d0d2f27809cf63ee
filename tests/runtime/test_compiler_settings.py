"""Variables at the top of a script configure `torch.compile` as they do without decent."""

import subprocess
import sys

import pytest

SCRIPT = """
import os
os.environ["TORCH_COMPILE_DISABLE"] = "1"
os.environ.setdefault("TORCHDYNAMO_CAPTURE_SCALAR_OUTPUTS", "1")
os.environ.update(TORCHINDUCTOR_MAX_AUTOTUNE="1", TORCH_COMPILE_JOB_ID="7")
import torch, torch._inductor.config
graphs = []
torch.compile(lambda x: x + 1, backend=lambda g, _: graphs.append(g) or g)(torch.ones(1))
print(len(graphs), torch._dynamo.config.capture_scalar_outputs)
print(torch._inductor.config.max_autotune, torch.compiler.config.job_id)
"""


@pytest.mark.long(unless=["import decent.process.warm"])
@pytest.mark.real
@pytest.mark.parametrize("before", ["", "import decent.process.warm"])
def test_they_apply_although_torch_is_loaded(before: str) -> None:
    done = subprocess.run([sys.executable, "-c", before + SCRIPT], capture_output=True, text=True)
    assert done.stdout.split() == ["0", "True", "True", "7"], done.stderr
