"""Plain programs that do only the core of a command's work: `floors.py FUNCTION NUMBER…`.

Each imports only what it needs, because imports count. Those for experts take decent's network, so
that the arithmetic is the same. The functions `write_…` make inputs.
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

LATENT = 32
EXPERTS = 4
BERT_LAYER = (768, 2304), (768, 768), (768, 3072), (3072, 768), (2304,), (768,), (3072,), (768,)


def _train(model: Any, optimizer: Any, steps: int, loss: Callable[[Any], Any]) -> None:
    for _ in range(steps):
        optimizer.zero_grad()
        loss(model).backward()
        optimizer.step()


def ddp(params: int, batch_size: int, steps: int) -> None:
    """Train the plain script's model as one of torchrun's processes, on its part of each batch."""
    import torch

    from experiments.tools.bench.plain_script import make_model, train

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(make_model(params))
    train(model, batch_size // torch.distributed.get_world_size(), steps)
    torch.distributed.destroy_process_group()


def digits(runs: int, workers: int, steps: int) -> None:
    """Make the steps of all workers on data of the shape of digits, without any exchange."""
    import torch
    from torch import nn

    X = torch.randn(1400, 64)
    y = torch.randint(10, (1400,))

    def loss(model: nn.Module) -> torch.Tensor:
        rows = torch.randint(len(y), (16,))
        return nn.functional.cross_entropy(model(X[rows]), y[rows])

    for _ in range(runs * workers):
        model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
        _train(model, torch.optim.SGD(model.parameters(), lr=0.1), steps, loss)


def write_models(layers: int) -> None:
    import torch
    from safetensors.torch import save_file

    for name in "ab":
        layer = [torch.randn(shape).bfloat16() for shape in BERT_LAYER]
        tensors = {f"{k}.{i}": each.clone() for k in range(layers) for i, each in enumerate(layer)}
        save_file(tensors, f"{name}.safetensors")


def mean() -> None:
    from safetensors.torch import load_file, save_file

    a = load_file("a.safetensors")
    b = load_file("b.safetensors")
    save_file({name: a[name].lerp(b[name], 0.5) for name in a}, "floor.safetensors")


def read_run() -> None:
    """Parse all lines of JSON that a run has written."""
    for path in Path("run").rglob("*.jsonl"):
        for line in path.read_text().splitlines():
            json.loads(line)


def write_pictures(count: int) -> None:
    import numpy as np

    pixels = np.random.default_rng(0).integers(256, size=(count, 1, 28, 28), dtype=np.uint8)
    np.savez("pictures.npz", x=pixels)


def cluster() -> None:
    """Project the pictures on their principal components, and make 20 rounds of k-means."""
    import numpy as np
    import torch

    x = torch.from_numpy(np.load("pictures.npz")["x"]).flatten(1).float()
    x -= x.mean(0)
    z = x @ torch.linalg.eigh(x.T @ x).eigenvectors[:, -LATENT:]
    centres = z[:32].clone()
    for _ in range(20):
        nearest = torch.cdist(z, centres).argmin(1)
        counts = torch.bincount(nearest, minlength=len(centres)).clamp(min=1)
        centres = torch.zeros_like(centres).index_add_(0, nearest, z) / counts[:, None]
    torch.save((z, nearest), "floor.pt")


def flows(steps: int) -> None:
    """Make the steps of the common model, the experts and the router."""
    import torch
    from torch.nn.functional import cross_entropy, mse_loss

    from decent.experts.model.networks import MLP

    data = torch.randn(1600, LATENT)

    def noised(count: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        x = data[torch.randint(len(data), (count,))]
        t = torch.rand(count)
        noise = torch.randn_like(x)
        return x.lerp(noise, t[:, None]), t, noise - x

    def flow_loss(model: MLP) -> torch.Tensor:
        x, t, velocity = noised(32)
        return mse_loss(model(x, t), velocity)

    def router_loss(model: MLP) -> torch.Tensor:
        x, t, _ = noised(256)
        return cross_entropy(model(x, t), torch.randint(EXPERTS, t.shape))

    for own_steps in [EXPERTS * steps] + EXPERTS * [steps]:
        model = MLP((LATENT,))
        _train(model, torch.optim.AdamW(model.parameters(), fused=True), own_steps, flow_loss)
    router = MLP((LATENT,), outputs=EXPERTS)
    _train(router, torch.optim.AdamW(router.parameters(), fused=True), steps, router_loss)


def draw(count: int) -> None:
    """Make 40 Euler steps with the weighted mean of all experts, 1,000 samples at a time."""
    import torch

    from decent.experts.model.networks import MLP

    experts = [MLP((LATENT,)) for _ in range(EXPERTS)]
    router = MLP((LATENT,), outputs=EXPERTS)
    with torch.no_grad():
        for x in torch.split(torch.randn(count, LATENT), 1000):
            for time in torch.linspace(1, 0, 41)[:-1]:
                t = time.expand(len(x))
                velocities = torch.stack([expert(x, t) for expert in experts], dim=2)
                x -= (velocities * router(x, t).softmax(1)[:, None]).sum(2) / 40


if __name__ == "__main__":
    globals()[sys.argv[1]](*map(int, sys.argv[2:]))
