"""A script whose steps behave as on a GPU. Its arguments are `name=first,second`, by worker.

The host only queues work, and waits for it when it reads a value. With `loading_s` for each
sample, the script loads a batch while the card computes, and does not wait for its loss.
"""

import gc
import json
import os
import sys
import time

import torch
from torch.utils.data import DataLoader, TensorDataset

ME = int(os.environ.get("RANK", 0))
DEFAULTS = {"sample_s": 0.001, "fixed_s": 0, "new_s": 0, "room": 64, "batch": 64, "epochs": 10}
DEFAULTS |= {"overflows": 0, "multiple": 1, "shrinks_at": 0, "tells_memory": 0, "pause_s": 0}
DEFAULTS |= {"spills": 0, "retries": 0, "plain_error": 0, "batch_norm": 0, "summed": 0}
DEFAULTS |= {"loading_s": 0}
given = (each.split("=") for each in sys.argv[1:])
card = DEFAULTS | {name: json.loads(f"[{values}]")[: ME + 1][-1] for name, values in given}
done_s = time.monotonic()  # from 0, it could be a sum over samples
reserved = 0
shapes = set()
read = torch.Tensor.item


def queue_step(size, step):
    global done_s, reserved
    is_full = size > card["room"] and step >= card["shrinks_at"]
    if is_full and not card["spills"]:
        raise (RuntimeError if card["plain_error"] else torch.OutOfMemoryError)("out of memory")
    reserved = max(reserved, size * 10**6)
    assert not size % card["multiple"], "an unfit size"
    took_s = card["fixed_s"] + card["sample_s"] * size + card["new_s"] * (size not in shapes)
    took_s *= card["spills"] if is_full else 1
    shapes.add(size)
    done_s = max(done_s, time.monotonic()) + took_s


def wait_and_read(tensor):
    time.sleep(max(0, done_s - time.monotonic()))
    return read(tensor)


def empty_cache():
    global reserved
    reserved = 0


def free_and_total(device):
    total = (card["room"] if step >= card["shrinks_at"] else 99) * 10**6 + 1
    return max(0, total - reserved), total


torch.Tensor.item = wait_and_read
if card["tells_memory"]:
    torch.cpu.mem_get_info = free_and_total
    torch.cpu.empty_cache = empty_cache
    torch.cpu.memory_reserved = lambda _: reserved
    torch.cpu.max_memory_allocated = lambda _: max(shapes) * 10**6
    torch.cpu.memory_allocated = lambda _: 0

torch.manual_seed(0)
x = torch.randn(640, 4)
data = TensorDataset(torch.arange(640), x, x.sum(1, keepdim=True))
loader = DataLoader(data, card["batch"], shuffle=True)
assert sum(len(each[0]) for each in loader) == 640, "a pass before the training is whole"
model = torch.nn.Linear(4, 1)
if card["batch_norm"]:
    model.norm = torch.nn.BatchNorm1d(1, affine=False, track_running_stats=False)
optimizer = torch.optim.SGD(model.parameters(), 0.02)
scaler = torch.amp.GradScaler("cpu", enabled=card["overflows"] > 0)
step = 0
passes = []


def train_epoch(loader):
    global step
    passes.append(iter(loader))  # as a progress bar may do, it keeps a pass that has failed
    for numbers, inputs, targets in passes[-1]:
        if card["loading_s"]:
            time.sleep(card["loading_s"] * len(numbers))
            wait_and_read(numbers[0])  # as a copy from ordinary memory to the card does
        queue_step(len(numbers), step)
        errors = (model(inputs) - targets).square()
        loss = errors.sum() / 64 if card["summed"] else errors.mean()
        optimizer.zero_grad()
        scaler.scale(loss * (torch.inf if step < card["overflows"] else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        value = read(loss) if card["loading_s"] else loss.item()
        note = {"step": step, "loss": value, "read": numbers.tolist(), "at_s": time.time()}
        print("NOTE", json.dumps(note))
        step += 1


epochs = 0
while epochs < card["epochs"]:
    try:
        train_epoch(loader)
    except RuntimeError:
        if not card["retries"]:
            raise
        if card["plain_error"]:
            gc.collect()
        loader = DataLoader(data, loader.batch_size // 2, shuffle=True)
    else:
        epochs += 1
        time.sleep(card["pause_s"])
weights = model.state_dict()["weight"].tolist()
print("NOTE", json.dumps({"saved": weights, "at_s": time.time()}))
