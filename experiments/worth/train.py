"""The script of one real worker: `train.py SETTINGS`, with the settings as JSON.

It trains a `problem` of the benchmark, or a large model: "gpt2", or "synthetic" with so many
`values`. All hosts share two cores, so each step waits until `step_s` have passed, as if another
device computed it. The measures are logged for the merged model.
"""

from __future__ import annotations

import json
import os
import re
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

import torch
from problems import Learner, problem_of
from torch import nn

import decent
from decent.tasks.text import LIBRARY


class Gpt2:
    """Fine-tunes all parameters of GPT-2 on one source file of Python's library."""

    def __init__(self) -> None:
        from transformers import AutoModelForCausalLM, AutoTokenizer

        name = "openai-community/gpt2"
        text = (LIBRARY / "argparse.py").read_text()
        tokens = torch.tensor(AutoTokenizer.from_pretrained(name)(text, verbose=False)["input_ids"])
        self._windows = torch.split(tokens, 32)[:-1]
        self.model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 2e-5, fused=True)

    def step(self) -> None:
        window = self._windows[torch.randint(8, len(self._windows), ())]
        self.optimizer.zero_grad(set_to_none=False)
        self.model(window[None], labels=window[None]).loss.backward()
        self.optimizer.step()

    def test_loss(self) -> float:
        windows = torch.stack(self._windows[:8])
        with torch.no_grad():
            return float(self.model(windows, labels=windows).loss)


class Synthetic:
    """Adds noise to so many values, and needs no other memory."""

    def __init__(self, values: int) -> None:
        self._noise = 1e-4 * torch.randn(10**7)
        self.model = nn.ParameterList(200 * self._noise for _ in range(values // 10**7))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1.0)

    def step(self) -> None:
        self._noise = self._noise.roll(1)
        for parameter in self.model:
            parameter.grad = self._noise
        self.optimizer.step()

    def test_loss(self) -> float:
        return 0.0


class Memory(threading.Thread):
    """Finds the `peak` of the bytes that this process and its children use together."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.peak = 0

    def run(self) -> None:
        while True:
            children = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
            texts = [Path(f"/proc/{pid}/status").read_text() for pid in ("self", *children)]
            private = sum(_bytes("RssAnon", text) for text in texts)
            self.peak = max(self.peak, private + max(_bytes("RssShmem", text) for text in texts))
            time.sleep(0.05)


def _bytes(field: str, status: str) -> int:
    found = re.search(rf"{field}:\s*(\d+) kB", status)
    return 1024 * int(found[1]) if found else 0


def main(settings: dict[str, Any]) -> None:
    me = int(os.environ["WORTH_WORKER"])
    memory = Memory()
    learner: Any
    if settings["problem"] in ("gpt2", "synthetic"):
        learner = Gpt2() if settings["problem"] == "gpt2" else Synthetic(settings["values"])
        test_loss = learner.test_loss
        first_loss = test_loss()
        memory.start()
        torch.manual_seed(0)  # all workers begin with the same model
        for _ in range(3):  # to find the memory of the script alone
            learner.step()
        torch.manual_seed(1 + me)
    else:
        problem = problem_of(settings["problem"])
        learner = Learner(problem, settings["lr"], settings["steps"], settings["seed"], me)
        test_loss = lambda: problem.test_loss(learner.model)  # noqa: E731
        first_loss = test_loss()
    alone = memory.peak

    gossip = decent.Gossip(learner.model, learner.optimizer, steps=settings["steps"])
    began_s = time.monotonic()
    computing_s = 0.0
    is_killed = me >= settings["workers"] - settings.get("killed", 0)
    for step in range(settings["steps"]):
        if is_killed and step == settings["steps"] // 2:
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(max(0.0, settings["step_s"] - computing_s))  # the update comes at the step's end
        start_s = time.monotonic()
        learner.step()
        computing_s = time.monotonic() - start_s
        gossip.step()
    trained_s = time.monotonic()
    gossip.merge()
    merged_s = time.monotonic()
    model_bytes = 4 * sum(each.numel() for each in learner.model.parameters())
    gossip.log(
        copies=(memory.peak - alone) / model_bytes,
        train_s=trained_s - began_s,
        merge_s=merged_s - trained_s,
        first_loss=first_loss,
        loss=test_loss(),
    )


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
