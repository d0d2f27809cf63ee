"""Train a small network with batch norm: `joining_script.py KIND PAST`.

KIND is `loop`, `stream`, `trainer` or `lightning`. Sleeps stand for a device and a disk. At the
machine with the variable IS_FIRST, the first PAST steps do not sleep, so that the run is soon old.
"""

import os
import sys
import time
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

KIND = sys.argv[1]
PAST = int(sys.argv[2]) if "IS_FIRST" in os.environ else 0
BATCH = 64
EPOCH_STEPS = 100
TEST_BATCHES = 10
EPOCHS = 100
LOAD_S = 0.05
FORWARD_S = 0.05
BACKWARD_S = 0.1
"""for a whole batch"""

steps_made = 0


def spend(seconds: float) -> None:
    if steps_made >= PAST:
        time.sleep(seconds)


class Files(Dataset[dict[str, Tensor]]):
    def __init__(self, batches: int) -> None:
        self.rows = torch.randn(batches * BATCH, 1, 32)

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, row: int) -> dict[str, Tensor]:
        spend(LOAD_S / BATCH)
        return {"x": self.rows[row], "labels": self.rows[row, 0, :4].argmax()}


class Stream(IterableDataset[dict[str, Tensor]]):
    def __iter__(self) -> Iterator[dict[str, Tensor]]:
        return (train_data[row] for row in range(len(train_data)))


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Conv1d(1, 8, 5), nn.BatchNorm1d(8), nn.ReLU(), nn.Flatten(), nn.Linear(8 * 28, 4)
        )

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        spend(FORWARD_S * len(x) / BATCH)
        logits = self.layers(x)
        if logits.requires_grad:
            logits.register_hook(lambda _: spend(BACKWARD_S * len(x) / BATCH))
        return {"loss": nn.functional.cross_entropy(logits, labels)}


def note_step(step: int) -> float:
    """Print the time after each step, and how many updates the optimizer has really made."""
    global steps_made
    steps_made = step
    updates = int(next(iter(optimizer.state.values()), {}).get("step", 0))
    print("step", step, updates, time.time(), file=notes, flush=True)
    return 1.0


def train_in_loop() -> None:
    for _ in range(EPOCHS):
        model.train()
        for batch in train_loader:
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()
            schedule.step()
        model.eval()
        with torch.no_grad():
            print("test", sum(model(**batch)["loss"].item() for batch in test_loader))
        torch.save(model.state_dict(), "last.pt")


def train_with_trainer() -> None:
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "tuned",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        per_device_eval_batch_size=BATCH,
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=1,
        use_cpu=True,
    )
    data = {"train_dataset": train_data, "eval_dataset": test_data}
    Trainer(model, arguments, optimizers=(optimizer, schedule), **data).train()


def train_with_lightning() -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.network = model

        def training_step(self, batch: dict[str, Tensor]) -> Tensor:
            return self.network(**batch)["loss"]

        def validation_step(self, batch: dict[str, Tensor]) -> None:
            self.log("test", self.network(**batch)["loss"], batch_size=BATCH)

        def configure_optimizers(self) -> Any:
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    trainer = lightning.Trainer(max_epochs=EPOCHS, num_sanity_val_steps=0)
    trainer.fit(Module(), train_loader, test_loader)


torch.manual_seed(0)
notes = os.fdopen(os.open(os.environ["NOTES"], os.O_WRONLY | os.O_APPEND), "w")
train_data = Files(EPOCH_STEPS)
test_data = Files(TEST_BATCHES)
is_stream = KIND == "stream"
train_loader = DataLoader(Stream() if is_stream else train_data, BATCH, shuffle=not is_stream)
test_loader = DataLoader(test_data, BATCH)
model = Network()
optimizer = torch.optim.AdamW(model.parameters(), 0.001)
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, note_step)
{"trainer": train_with_trainer, "lightning": train_with_lightning}.get(KIND, train_in_loop)()
