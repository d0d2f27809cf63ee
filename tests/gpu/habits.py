"""A script that knows nothing of decent: it classifies noisy digits, with one habit of GPU scripts.

It prints its process id after each epoch of a plain loop, and its held-out figures at the end.
"""

import argparse
import json
import os
import time
from collections.abc import Iterable

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, TensorDataset

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
BATCH_SIZE = 64
STEPS_PER_EPOCH = 22
LR = 2e-4
DEEP_LAYERS = 16


class Residual(nn.Sequential):
    def forward(self, x: Tensor) -> Tensor:
        return x + super().forward(x) / DEEP_LAYERS


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("habit")
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--width", type=int, default=1024 if DEVICE == "cuda" else 384)
    parser.add_argument("--pause", type=float, default=0, help="seconds to sleep after each step")
    parser.add_argument("--sites", type=int, default=1, help="each rank has its own classes")
    parser.add_argument("--memory", type=int, help="the bytes of the GPU that it may use")
    return parser.parse_args()


def load_data(sites: int) -> tuple[TensorDataset, TensorDataset]:
    """Return the training set and the test set."""
    x, y = map(torch.tensor, load_digits(return_X_y=True))
    x = (x / 16).float() + 0.3 * torch.randn(x.shape)
    train, test = torch.randperm(len(x)).tensor_split([STEPS_PER_EPOCH * BATCH_SIZE])
    if sites > 1:
        train = train[y[train] % sites == int(os.environ["RANK"])]
    return TensorDataset(x[train], y[train]), TensorDataset(x[test], y[test])


def make_model(habit: str, width: int) -> nn.Module:
    if habit == "conv":
        first = nn.Conv2d(1, 64, 3, padding=1), nn.BatchNorm2d(64), nn.ReLU()
        second = nn.Conv2d(64, 256, 3, stride=2), nn.BatchNorm2d(256), nn.ReLU()
        head = nn.Flatten(), nn.Linear(256 * 3 * 3, 10)
        model = nn.Sequential(nn.Unflatten(1, (1, 8, 8)), *first, *second, *head)
        return model.to(memory_format=torch.channels_last)
    hidden = [nn.Linear(width, width), nn.GELU()]
    if habit == "deep":
        hidden = [Residual(nn.Linear(width, width), nn.GELU()) for _ in range(DEEP_LAYERS)]
    return nn.Sequential(nn.Linear(64, width), nn.GELU(), *hidden, nn.Linear(width, 10))


def make_loader(habit: str, data: TensorDataset) -> DataLoader:
    settings = {}
    if habit == "data-on-gpu":
        data = TensorDataset(*(each.to(DEVICE) for each in data.tensors))
    elif habit == "pinned":
        settings = {"num_workers": 2, "pin_memory": True, "persistent_workers": True}
    return DataLoader(data, BATCH_SIZE, shuffle=True, drop_last=True, **settings)


def make_optimizers(habit: str, model: nn.Module) -> list[torch.optim.Optimizer]:
    if habit == "muon":
        matrix = model[2].weight
        others = [each for each in model.parameters() if each is not matrix]
        return [torch.optim.Muon([matrix], 10 * LR), torch.optim.AdamW(others, LR)]
    if habit == "conv":
        return [torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)]
    if habit in ("fused", "fp16-fused", "bf16", "deep"):
        return [torch.optim.AdamW(model.parameters(), LR, fused=True)]
    return [torch.optim.AdamW(model.parameters(), LR)]


def train_with_lightning(
    model: nn.Module, data: TensorDataset, options: argparse.Namespace
) -> nn.Module:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: list[Tensor]) -> Tensor:
            time.sleep(options.pause)
            return functional.cross_entropy(self.model(batch[0]), batch[1])

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), LR)

    trainer = lightning.Trainer(
        accelerator=DEVICE,
        devices=1,
        max_epochs=options.epochs,
        precision="16-mixed" if DEVICE == "cuda" else "32-true",
        enable_progress_bar=False,
    )
    trainer.fit(Module(), make_loader(options.habit, data))
    return model.to(DEVICE)


def train_with_trainer(
    model: nn.Module, data: TensorDataset, options: argparse.Namespace
) -> nn.Module:
    from transformers import Trainer, TrainingArguments

    class Module(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
            time.sleep(options.pause / 2)
            return {"loss": functional.cross_entropy(self.model(inputs), labels)}

    arguments = TrainingArguments(
        "out",
        num_train_epochs=options.epochs,
        per_device_train_batch_size=BATCH_SIZE // 2,
        gradient_accumulation_steps=2,
        learning_rate=1.5 * LR,
        bf16=DEVICE == "cuda",
        report_to=[],
        disable_tqdm=True,
        save_steps=200,
    )
    rows = [{"inputs": inputs, "labels": labels} for inputs, labels in data]
    Trainer(Module(), arguments, train_dataset=rows).train()
    return model


def train_with_loop(
    model: nn.Module, data: TensorDataset, options: argparse.Namespace
) -> nn.Module:
    """Return the model to test: the trained one, or its running average."""
    habit = options.habit
    optimizers = make_optimizers(habit, model)
    model.to(DEVICE)  # with "moved-late", only now that the optimizer exists
    dtype = next(model.parameters()).dtype
    scaler = torch.amp.GradScaler(DEVICE, enabled=habit.startswith("fp16"))

    def update() -> None:
        for optimizer in optimizers:
            if scaler.is_enabled():
                scaler.step(optimizer)
            else:
                optimizer.step()

    forward = model
    tested = model
    if habit == "compile":
        forward = torch.compile(model)
    elif habit == "compile-graphs":
        forward = torch.compile(model, mode="reduce-overhead")
    elif habit == "compile-optimizer":
        update = torch.compile(update)
    elif habit == "ema":
        tested = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.95))

    batches: Iterable = [] if habit == "no-loader" else make_loader(habit, data)
    for epoch in range(options.epochs):
        if habit == "no-loader":
            drawn = torch.randint(len(data), (STEPS_PER_EPOCH, BATCH_SIZE))
            batches = (data[rows] for rows in drawn)
        for inputs, labels in batches:
            inputs = inputs.to(DEVICE, dtype, non_blocking=True)
            labels = labels.to(DEVICE, non_blocking=True)
            with torch.autocast(DEVICE, torch.float16, enabled=scaler.is_enabled()):
                loss = functional.cross_entropy(forward(inputs), labels)
            model.zero_grad()
            scaler.scale(loss).backward()
            if scaler.is_enabled():
                scaler.unscale_(optimizers[0])
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            update()
            scaler.update()
            if habit == "ema":
                tested.update_parameters(model)
            time.sleep(options.pause)
        report(epochs=epoch + 1, pid=os.getpid())
    return tested


def report(**figures: float | str) -> None:
    print("figures", json.dumps(figures), flush=True)


def evaluate(model: nn.Module, data: TensorDataset) -> None:
    inputs, labels = data.tensors
    weight = next(model.parameters())
    model.eval()
    with torch.no_grad():
        scores = model(inputs.to(weight)).float().cpu()
    report(
        loss=functional.cross_entropy(scores, labels).item(),
        accuracy=(scores.argmax(1) == labels).float().mean().item(),
        device=weight.device.type,
        parameters=sum(each.numel() for each in model.parameters()),
        reserved=torch.cuda.max_memory_reserved() if DEVICE == "cuda" else 0,
    )


def main() -> None:
    options = parse_options()
    if options.memory and DEVICE == "cuda":
        _, total = torch.cuda.mem_get_info()
        torch.cuda.set_per_process_memory_fraction(options.memory / total)
    torch.manual_seed(0)
    train_data, test_data = load_data(options.sites)
    model = make_model(options.habit, options.width)
    if options.habit != "moved-late":
        model.to(DEVICE, torch.bfloat16 if options.habit == "bf16" else torch.float32)
    frameworks = {"lightning": train_with_lightning, "trainer": train_with_trainer}
    train = frameworks.get(options.habit, train_with_loop)
    evaluate(train(model, train_data, options), test_data)
    torch.save(model.state_dict(), "model.pt")


if __name__ == "__main__":
    main()
