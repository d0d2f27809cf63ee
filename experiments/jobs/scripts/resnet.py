"""Fine-tune a ResNet on Fashion-MNIST in a plain loop. Only the rivals have a process group."""

import gzip
from pathlib import Path

import numpy as np
import torch
from common import parse_arguments, print_result
from torch.nn.functional import cross_entropy, interpolate
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from transformers import ResNetForImageClassification

CLOTHES = Path("/usr/share/datasets/fashion-mnist")
PIXELS = 64
EPOCHS = 2


def read_clothes(split: str, count: int) -> TensorDataset:
    with gzip.open(CLOTHES / f"{split}-images-idx3-ubyte.gz") as file:
        images = np.frombuffer(file.read(16 + count * 28 * 28), np.uint8, offset=16)
    with gzip.open(CLOTHES / f"{split}-labels-idx1-ubyte.gz") as file:
        labels = np.frombuffer(file.read(8 + count), np.uint8, offset=8)
    grey = interpolate(torch.tensor(images).view(-1, 1, 28, 28) / 64 - 2, PIXELS, mode="bilinear")
    return TensorDataset(grey.expand(-1, 3, -1, -1), torch.tensor(labels).long())


options = parse_arguments()
torch.manual_seed(options.seed)
train = read_clothes("train", options.samples)
test = read_clothes("t10k", options.held_out)
model = ResNetForImageClassification.from_pretrained(
    options.model, num_labels=10, ignore_mismatched_sizes=True
)
trained = model
sampler = None
if torch.distributed.is_initialized():
    trained = torch.nn.parallel.DistributedDataParallel(model)
    sampler = DistributedSampler(train, seed=options.seed)
loader = DataLoader(train, options.batch, shuffle=sampler is None, sampler=sampler)
optimizer = torch.optim.AdamW(model.parameters(), options.lr, fused=True)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, EPOCHS * len(loader))

for epoch in range(EPOCHS):
    if sampler is not None:
        sampler.set_epoch(epoch)
    model.train()
    for images, labels in loader:
        optimizer.zero_grad()
        cross_entropy(trained(images).logits, labels).backward()
        optimizer.step()
        schedule.step()
    model.eval()
    with torch.no_grad():
        logits = torch.cat([model(images).logits for images, _ in DataLoader(test, 32)])
    loss = cross_entropy(logits, test.tensors[1]).item()
    accuracy = (logits.argmax(1) == test.tensors[1]).float().mean().item()
    print(f"epoch {epoch + 1}: loss {loss:.3f}, accuracy {accuracy:.3f}")
    torch.save(model.state_dict(), "model.pt")
print_result(loss, accuracy)
