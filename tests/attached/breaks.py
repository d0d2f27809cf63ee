"""Generated scripts that keep a best model, a history and a log, each in one of the usual ways."""

from textwrap import indent
from typing import NamedTuple

from hypothesis import strategies as st

EPOCHS = 14
BATCHES = 4
LATER_EPOCH = 4
"""A script that trains twice begins its second training with this epoch."""
TESTS = {
    "item": "loss = criterion(model(test_x), test_y).item()",
    "tensor": "loss = criterion(model(test_x), test_y)",
    "numpy": "loss = float(each(model(test_x), test_y).numpy().mean())",
    "list": "loss = sum(each(model(test_x), test_y).tolist()) / len(test_y)",
    "loader": "loss = sum(float(each(model(x), y).sum()) for x, y in test_loader) / len(test_y)",
}
UNRECORDED = "loss = float(each(model(test_x), test_y).repeat(1000).numpy().mean())"
"""a test that reads too many values"""
BEST = {
    "file": ("", "if is_best: torch.save(model.state_dict(), 'best.pt')", "torch.load('best.pt')"),
    "copied file": (
        "",
        "torch.save({'model': model.state_dict(), 'score': np.float64(1)}, 'last.pt')\n"
        "if is_best: shutil.copyfile('last.pt', 'best.pt')",
        "torch.load('best.pt', weights_only=False)['model']",
    ),
    "numbered file": (
        "os.makedirs('models', exist_ok=True)",
        "if is_best: save_file(model.state_dict(), path := f'models/best-{epoch}.safetensors')",
        "load_file(path)",
    ),
    "state in memory": (
        "kept = copy.deepcopy(model.state_dict())",
        "if is_best: kept = copy.deepcopy(model.state_dict())",
        "kept",
    ),
    "model in memory": (
        "kept = copy.deepcopy(model)",
        "if is_best: kept.load_state_dict(model.state_dict())",
        "kept.state_dict()",
    ),
    "private attribute": (
        "class Keeper:\n    __slots__ = '_weights',\nkeeper = Keeper()",
        "if is_best: keeper._weights = copy.deepcopy(model.state_dict())",
        "keeper._weights",
    ),
    "closure": (
        "def keeper(kept):\n"
        "    return lambda *new: kept.extend(copy.deepcopy(new)) or kept[-1]\n"
        "keep = keeper(collections.deque(maxlen=1))",
        "if is_best: keep(model.state_dict())",
        "keep()",
    ),
    "deep dictionary": (
        "book = {'runs': [{'best': {'model': {}}}]}",
        "if is_best: book['runs'][0]['best']['model'][0] = copy.deepcopy(model.state_dict())",
        "book['runs'][0]['best']['model'][0]",
    ),
    "history in a tensor": (
        "losses = torch.full((99, 2), 9.0)",
        "losses[epoch, 0] = loss\n"
        "if losses[epoch, 0] == losses.min(): torch.save(model.state_dict(), 'best.pt')",
        "torch.load('best.pt')",
    ),
    "file that is deleted first": (
        "shutil.rmtree('models', ignore_errors=True); os.mkdir('models')",
        "if is_best: torch.save(model.state_dict(), 'models/best.pt')",
        "torch.load('models/best.pt')",
    ),
    "file by a command": (
        "",
        "torch.save(model.state_dict(), 'last.pt')\nif is_best: os.system('cp last.pt best.pt')",
        "torch.load('best.pt')",
    ),
    "file that a command deletes": (
        "os.system('rm -rf models'); os.makedirs('models', exist_ok=True)",
        "if is_best: torch.save(model.state_dict(), 'models/best.pt')",
        "torch.load('models/best.pt')",
    ),
}
"""for each way: what precedes the loop, what follows a test, and the best weights"""
UNSEEN = {
    "bytes in memory": (
        "",
        "if is_best: kept = pickle.dumps(model.state_dict())",
        "pickle.loads(kept)",
    ),
    "file by compiled code": (
        "libc = ctypes.CDLL(None)",
        "if is_best:\n"
        "    data = pickle.dumps(model.state_dict())\n"
        "    file = libc.creat(b'best.bin', 0o644)\n"
        "    libc.write(file, data, len(data)); libc.close(file)",
        "pickle.loads(Path('best.bin').read_bytes())",
    ),
}
"""ways that decent cannot restore"""
LOGS = {
    "appended": (
        "",
        "is_new = not os.path.exists('log.csv')\n"
        "with open('log.csv', 'a') as log:\n"
        "    if is_new: print('epoch,train,test', file=log)\n"
        "    print(row, file=log)",
    ),
    "kept open": (
        "log = open('log.csv', 'w'); print('epoch,train,test', file=log)",
        "print(row, file=log)",
    ),
    "rewritten": (
        "rows = ['epoch,train,test']",
        "rows.append(row); Path('log.csv').write_text('\\n'.join(rows))",
    ),
}
LATER = {
    "nothing": ("", "pass"),
    "unfreezing": ("model[0].requires_grad_(False)", "model[0].requires_grad_(True)"),
    "new optimizer": ("", "optimizer = torch.optim.AdamW(model.parameters(), 0.01)"),
}
SCRIPT = """
import collections, copy, ctypes, json, os, pickle, shutil, time
from pathlib import Path
import numpy as np, torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

def wait_at(step):
    '''The test sets the pace, and names the step of the break.'''
    if optimizer.state and os.path.exists('marks/slow'):
        time.sleep(0.15)
    if os.path.exists(f'marks/crash-{{step}}'):
        while not list(Path('run').glob('workers/*/checkpoints/*.pt.*')):
            time.sleep(0.01)
        os._exit(9)
    if os.path.exists(f'marks/stop-{{step}}'):
        print('has reached the break', flush=True)
        while os.path.exists(f'marks/stop-{{step}}'):
            time.sleep(0.01)

def main():
    global optimizer
    model = nn.Sequential(nn.Linear(10, {width}), nn.ReLU(), nn.Linear({width}, 3))
{freeze}
    optimizer = torch.optim.Adam(model.parameters(), 0.01 * (64 / {width}) ** 0.75)
{before}
    best, stale, history, step = float('inf'), 0, [], 0
    for epoch in range(1, {epochs} + 1):
        if epoch == {later_epoch}:
            {later}
        model.train()
        total = 0.0
        for x, y in loader:
            optimizer.zero_grad()
            train_loss = criterion(model(x), (y + (epoch == {spoilt_epoch})) % 3)
            train_loss.backward()
            optimizer.step()
            total += train_loss.item() * len(x)
            step += 1
            wait_at(step)
        model.eval()
        with torch.no_grad():
            {test}
        history.append(loss)
        row = f'{{epoch}},{{total / len(train_y):.4f}},{{loss:.4f}}'
        print('row', row, flush=True)
        is_best = loss < best
        best, stale = (loss, 0) if is_best else (best, stale + 1)
{after}
        if stale == {patience}:
            break
    model.load_state_dict({weights})
    loss = criterion(model(test_x), test_y).item()
    result = dict(loss=loss, best=float(best), history=[*map(float, history)])
    Path('result.json').write_text(json.dumps(result))

torch.manual_seed(0)
x = torch.randn(464, 10)
y = torch.where(torch.rand(464) < 0.3, torch.randint(3, (464,)), x[:, :3].argmax(1))
train_x, train_y, test_x, test_y = x[:64], y[:64], x[64:], y[64:]
loader = DataLoader(TensorDataset(train_x, train_y), 16, shuffle=True)
test_loader = DataLoader(TensorDataset(test_x, test_y), 150)
criterion, each = nn.CrossEntropyLoss(), nn.CrossEntropyLoss(reduction='none')
main()
"""


class Habits(NamedTuple):
    """The ways of one script. Its model soon overfits, so the best one is an early one."""

    test: str = "item"
    best: str = "file"
    log: str = "appended"
    later: str = "nothing"
    patience: int = EPOCHS
    width: int = 64
    spoilt_epoch: int = 0
    """has wrong labels. Later models then improve again, but stay worse than the best"""

    def script(self) -> str:
        prepare, keep, weights = (BEST | UNSEEN)[self.best]
        open_log, write_row = LOGS[self.log]
        freeze, later = LATER[self.later]
        return SCRIPT.format(
            width=self.width,
            spoilt_epoch=self.spoilt_epoch,
            epochs=EPOCHS,
            later_epoch=LATER_EPOCH,
            patience=self.patience,
            freeze=indent(freeze, " " * 4),
            before=indent(f"{prepare}\n{open_log}", " " * 4),
            later=later,
            test=TESTS.get(self.test, UNRECORDED),
            after=indent(f"{keep}\n{write_row}", " " * 8),
            weights=weights,
        )


def habits(later: tuple[str, ...] = tuple(LATER)) -> st.SearchStrategy[Habits]:
    """Draw a script whose later training is one of these."""
    ways = map(st.sampled_from, ([*TESTS], [*BEST], [*LOGS], later, [EPOCHS, 7]))
    return st.builds(Habits, *ways, st.just(64))
