"""Train a small convolutional network with Lightning. The argument is the seed."""

import sys
from typing import Any

import lightning
import numpy as np
import torch
from lightning.pytorch.loggers import CSVLogger
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Conv2d(1, 32, 3, stride=2),
            nn.BatchNorm2d(32),
            nn.ReLU(),
            nn.Conv2d(32, 128, 3),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Dropout(0.1),
            nn.Linear(128 * 5 * 5, 10),
        )

    def training_step(self, batch: list[Tensor]) -> Tensor:
        images, labels = batch
        return nn.functional.cross_entropy(self.layers(images), labels)

    def validation_step(self, batch: list[Tensor]) -> None:
        images, labels = batch
        self.log("accuracy", (self.layers(images).argmax(1) == labels).float().mean())

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters())
        steps = int(self.trainer.estimated_stepping_batches)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.003, steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def load(part: str) -> DataLoader[tuple[Tensor, ...]]:
    images = torch.tensor(np.load(f"data/{part}-images.npy"))[:, None] / 255
    labels = torch.tensor(np.load(f"data/{part}-labels.npy")).long()
    return DataLoader(TensorDataset(images, labels), batch_size=256, shuffle=part == "train")


lightning.seed_everything(int(sys.argv[1]))
model = Classifier()
trainer = lightning.Trainer(max_epochs=2, accelerator="cpu", logger=CSVLogger("out"))
trainer.validate(model, load("test"))
trainer.fit(model, load("train"), load("test"))
