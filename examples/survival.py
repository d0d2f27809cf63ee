"""Six regions fit one Cox model of survival with breast cancer. Each reads only its own patients.

    decent launch -n 6 --compare --private examples/survival.py FOLDER

FOLDER is flamby/datasets/fed_tcga_brca in a clone of FLamby (du Terrail and others, arXiv
2210.04620). The data are from The Cancer Genome Atlas, and have terms of their own.
"""

import argparse
import csv
import time
from pathlib import Path

import torch
from torch import Tensor, nn

import decent

BATCH = 8


def read_patients(folder: Path, part: str) -> Tensor:
    """Return a row for each patient of a part, such as "train_0": features, death, and days."""
    with open(folder / "dataset_creation_scripts" / "train_test_split.csv") as file:
        ids = {row["pid"] for row in csv.DictReader(file) if row["fold2"] == part}
    with open(folder / "brca.csv") as file:
        rows = [[*map(float, row[1:])] for row in csv.reader(file) if row[0] in ids]
    if not rows:
        raise SystemExit(f"{folder} has no part {part}: start at most 6 workers")
    patients = torch.tensor(rows)
    patients[:, 0] = (patients[:, 0] - 60) / 15  # the age; all other features are 0 or 1
    return patients


def cox_loss(model: nn.Module, patients: Tensor) -> Tensor:
    """Return the negative partial log-likelihood, as a mean over the patients."""
    patients = patients[patients[:, -1].argsort(descending=True)]
    risk = model(patients[:, :-2])[:, 0]
    return ((risk.logcumsumexp(0) - risk) * patients[:, -2]).mean()


@torch.no_grad()
def c_index(model: nn.Module, patients: Tensor) -> float:
    """Return the share of the pairs in which the patient who died first has the higher risk."""
    risk = model(patients[:, :-2])
    died = patients[:, -2:-1].bool()
    days = patients[:, -1:]
    is_first = died & ((days < days.T) | ((days == days.T) & ~died.T))
    return float(((risk - risk.T).sign()[is_first].mean() + 1) / 2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--steps", type=int, default=500)
    args = parser.parse_args()

    region = decent.world().me
    train = read_patients(args.folder, f"train_{region}")
    test = read_patients(args.folder, f"test_{region}")
    model = nn.Linear(train.shape[1] - 2, 1, bias=False)
    optimizer = torch.optim.Adam(model.parameters(), args.lr)
    with decent.Gossip(model, optimizer, steps=args.steps, samples=len(train)) as gossip:
        gossip.log(c_index=c_index(model, test))
        for _ in gossip.range():
            loss = cox_loss(model, train[torch.randperm(len(train))[:BATCH]])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            gossip.step(loss=loss)
            time.sleep(0.01)  # else so small a model would be trained before its first exchanges
    gossip.log(c_index=c_index(model, test))


if __name__ == "__main__":
    main()
