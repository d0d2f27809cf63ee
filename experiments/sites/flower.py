"""Train the three labs with Flower: a server and three clients, which talk over gRPC.

    python -m sites.flower tune STRATEGY                   writes settings.json
    python -m sites.flower train STRATEGY SPLIT SETTINGS   writes model.pt

It runs with a Python that has Flower and torch, and does not import decent.
"""

import importlib
import json
import multiprocessing
import socket
import sys
import time
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from flwr.client import NumPyClient, start_client
from flwr.common import NDArrays, ndarrays_to_parameters
from flwr.server import ServerConfig, start_server
from flwr.server.strategy import FedAdam, FedAvg
from sites.scripts.three_labs import PASSES, RATE, accuracy_of, make_loader, make_model
from sites.search import Settings, climb

HOST = "127.0.0.1"
PORT = 8080
LABS = 3
TUNING_SPLITS = (4, 5)
CHOICES = {
    "rounds": (8, 32, 128),
    "site rate": (0.25, 0.5, 1, 2, 4, 8, 16, 32),
    "server rate": (0.001, 0.003, 0.01, 0.03, 0.1),
    "momentum": (0.0, 0.5, 0.9),
}
"""The site rate is a factor of the script's."""
STARTS = {
    "FedAvg": {"site rate": 2, "rounds": 128},
    "FedAdam": {"server rate": 0.01, "site rate": 4, "momentum": 0.5, "rounds": 128},
}


def arrays_of(model: torch.nn.Module) -> NDArrays:
    return [each.numpy() for each in model.state_dict().values()]


def load_arrays(model: torch.nn.Module, arrays: NDArrays) -> None:
    model.load_state_dict(dict(zip(model.state_dict(), map(torch.tensor, arrays), strict=True)))


class Lab(NumPyClient):
    """Makes an equal share of the script's steps in each round, and keeps its optimizer's state."""

    def __init__(self, split: int, site: int, settings: Settings) -> None:
        loader = make_loader(split, site)
        self._model = make_model()
        self._samples = len(loader.dataset)
        self._steps = PASSES * len(loader)
        self._batches = (batch for _ in range(PASSES) for batch in loader)
        self._optimizer = torch.optim.AdamW(self._model.parameters(), RATE * settings["site rate"])
        self._schedule = torch.optim.lr_scheduler.CosineAnnealingLR(self._optimizer, self._steps)
        self._rounds = settings["rounds"]

    def fit(self, parameters: NDArrays, config: dict[str, Any]) -> tuple[NDArrays, int, dict]:
        load_arrays(self._model, parameters)
        while self._schedule.last_epoch < self._steps * config["round"] // self._rounds:
            pixels, labels = next(self._batches)
            self._optimizer.zero_grad()
            torch.nn.functional.cross_entropy(self._model(pixels), labels).backward()
            self._optimizer.step()
            self._schedule.step()
        return arrays_of(self._model), self._samples, {}


def run_client(split: int, site: int, settings: Settings) -> None:
    lab = Lab(split, site, settings)
    while not _server_listens():
        time.sleep(0.05)
    start_client(server_address=f"{HOST}:{PORT}", client=lab.to_client(), insecure=True)


def _server_listens() -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, PORT)) == 0


def run_server(name: str, settings: Settings) -> None:
    model = make_model()

    def save_last(round: int, arrays: NDArrays, config: dict[str, Any]) -> None:
        if round == settings["rounds"]:
            load_arrays(model, arrays)
            torch.save(model.state_dict(), "model.pt")

    options = {
        "min_fit_clients": LABS,
        "min_available_clients": LABS,
        "accept_failures": False,
        "fraction_evaluate": 0.0,
        "evaluate_fn": save_last,
        "on_fit_config_fn": lambda round: {"round": round},
        "initial_parameters": ndarrays_to_parameters(arrays_of(model)),
    }
    if name == "FedAvg":
        strategy = FedAvg(**options)
    else:
        rate = settings["server rate"]
        strategy = FedAdam(eta=rate, beta_1=settings["momentum"], tau=1e-3, **options)
    config = ServerConfig(num_rounds=settings["rounds"])
    start_server(server_address=f"{HOST}:{PORT}", config=config, strategy=strategy)


def train(name: str, split: int, settings: Settings, start_method: str = "spawn") -> None:
    """Run the server and the clients to their end."""
    context = multiprocessing.get_context(start_method)
    processes = [context.Process(target=run_server, args=(name, settings), daemon=True)]
    for site in range(LABS):
        arguments = split, site, settings
        processes.append(context.Process(target=run_client, args=arguments, daemon=True))
    for each in processes:
        each.start()
    for each in processes:
        each.join(600)
        if each.exitcode != 0:
            sys.exit("a process of Flower has failed")


def tune(name: str) -> Settings:
    """Return the best settings on other splits than the reported ones."""
    importlib.import_module("torch._dynamo")  # which each fork would import for its optimizer

    def accuracy(split: int, settings: Settings) -> float:
        train(name, split, settings, "fork")
        model = make_model()
        model.load_state_dict(torch.load("model.pt"))
        found = accuracy_of(model)
        print("tried", split, settings, found, flush=True)
        return found

    def mean_accuracy(settings: Settings) -> float:
        return fmean(accuracy(split, settings) for split in TUNING_SPLITS)

    return climb(mean_accuracy, STARTS[name], CHOICES)


if __name__ == "__main__":
    if sys.argv[1] == "tune":
        Path("settings.json").write_text(json.dumps(tune(sys.argv[2])))
    else:
        train(sys.argv[2], int(sys.argv[3]), json.loads(sys.argv[4]))
