"""Fine-tune a ResNet with timm's loader, mixup, schedule and saver. The argument is the seed."""

import json
import sys
from pathlib import Path

import timm
import torch
from timm.data import Mixup, create_dataset, create_loader
from timm.loss import SoftTargetCrossEntropy
from timm.optim import create_optimizer_v2
from timm.scheduler import CosineLRScheduler
from timm.utils import CheckpointSaver, random_seed

EPOCHS = 2

random_seed(int(sys.argv[1]))
train, test = (
    create_loader(
        create_dataset("", f"data/{part}"),
        input_size=(3, 48, 48),
        batch_size=64,
        is_training=part == "train",
        scale=(0.9, 1.0),
        color_jitter=0.1,
        crop_pct=1.0,
        num_workers=0,
        persistent_workers=False,
        device=torch.device("cpu"),
    )
    for part in ("train", "test")
)
model = timm.create_model("test_resnet.r160_in1k", pretrained=True, num_classes=10)
optimizer = create_optimizer_v2(model, "adamw", lr=0.003, weight_decay=0.01)
schedule = CosineLRScheduler(optimizer, EPOCHS * len(train), t_in_epochs=False)
mixup = Mixup(mixup_alpha=0.2, num_classes=10)
criterion = SoftTargetCrossEntropy()
Path("out").mkdir(exist_ok=True)
saver = CheckpointSaver(model, optimizer, checkpoint_dir="out")


@torch.no_grad()
def evaluate() -> float:
    model.eval()
    right = sum(int((model(images).argmax(1) == labels).sum()) for images, labels in test)
    model.train()
    return right / len(test.dataset)


history = [{"accuracy": evaluate()}]
for epoch in range(EPOCHS):
    for step, batch in enumerate(train, epoch * len(train) + 1):
        images, targets = mixup(*batch)
        optimizer.zero_grad()
        criterion(model(images), targets).backward()
        optimizer.step()
        schedule.step_update(step)
    history.append({"accuracy": evaluate()})
    saver.save_checkpoint(epoch, history[-1]["accuracy"])
Path("out/metrics.json").write_text(json.dumps(history))
