"""Train a convolutional network on handwritten digits that are turned, moved and made noisy.

This is an ordinary PyTorch script. `make demo` runs it alone, and on two workers.
"""

import argparse
import time

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

BATCH_SIZE = 64
PIXELS = 28

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=250)
parser.add_argument("--seed", type=int, default=0)
arguments = parser.parse_args()


def distort(images: Tensor) -> Tensor:
    """Enlarge each image, with a random affine map and noise."""
    count = len(images)
    maps = 1.3 * torch.eye(2, 3) + torch.empty(count, 2, 3).uniform_(-0.4, 0.4)
    grid = functional.affine_grid(maps, [count, 1, PIXELS, PIXELS], align_corners=False)
    large = functional.grid_sample(images, grid, align_corners=False)
    return large + 0.2 * torch.randn_like(large)


def layer(inputs: int, outputs: int, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, 3, stride, padding=1)
    return nn.Sequential(convolution, nn.GroupNorm(8, outputs), nn.ReLU())


torch.manual_seed(0)  # every seed has the same test
digits = load_digits()  # they come with scikit-learn
images = torch.tensor(digits.images / 16, dtype=torch.float32).unsqueeze(1)
labels = torch.tensor(digits.target)
is_test = torch.arange(len(labels)) % 6 == 0
training = TensorDataset(images[~is_test], labels[~is_test])
test_images = torch.cat([distort(images[is_test]) for _ in range(8)])
test_labels = labels[is_test].repeat(8)

torch.manual_seed(arguments.seed)
model = nn.Sequential(
    layer(1, 32),
    layer(32, 64, stride=2),
    layer(64, 64),
    layer(64, 64, stride=2),
    layer(64, 64),
    layer(64, 64, stride=2),
    nn.Flatten(),
    nn.Linear(64 * 4 * 4, 10),
)
sampler = RandomSampler(training, num_samples=arguments.steps * BATCH_SIZE)
loader = DataLoader(training, BATCH_SIZE, sampler=sampler)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)
scheduler = torch.optim.lr_scheduler.LambdaLR(
    optimizer, lambda step: min((step + 1) / 20, 1 - step / arguments.steps)
)

for step, (x, y) in enumerate(loader):
    loss = functional.cross_entropy(model(distort(x)), y)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    scheduler.step()
    if step == 0:  # the first step belongs to the start
        start_s = time.perf_counter()
model.eval()
print(f"trained for {time.perf_counter() - start_s:.1f} s")

with torch.no_grad():
    logits = torch.cat([model(x) for x in test_images.split(BATCH_SIZE)])
loss = functional.cross_entropy(logits, test_labels)
accuracy = (logits.argmax(1) == test_labels).float().mean()
print(f"on unseen digits: loss {loss:.3f}, accuracy {accuracy:.1%}")
