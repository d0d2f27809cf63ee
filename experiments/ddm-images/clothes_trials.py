"""Train one ensemble or one baseline, as `decent experts` does, and measure it.

Results are stored in runs/ddm-images, by the trial and the code of `decent.experts`, so an
interrupted experiment continues.
"""

import shutil
import time
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
import xxhash
from clothes_gossip import train_by_gossip
from clothes_judge import CACHE, Judge

from decent import experts
from decent.experts.folder import manifest, store
from decent.experts.folder.partition import Partition, open_partition, partition
from decent.experts.model import settings
from decent.experts.model.flow import Model
from decent.experts.model.records import BASELINES, COMMON, ROUTER, expert_name
from decent.experts.model.sampling import sample
from decent.experts.task import training_config
from decent.experts.training import budget
from decent.experts.training.evaluation import PairedLoss, held_out_samples
from decent.files.writing import folder_lock, read_json, write_json
from decent.learning import Trainer
from decent.system.tuning import keep_freed_memory

Figures = dict[str, Any]
BATCH = 250
"""samples that are drawn or tested at a time"""
load_judge = cache(Judge)


@dataclass(frozen=True)
class Trial:
    """One training. Its other settings are those of the included `recipe`."""

    seed: int
    lr: float
    batch_size: int
    samples: int
    """seen by the common model and all experts together"""
    drawn: int
    """images for the Fréchet distance. With 0, the loss is that of held-out training images"""
    judge_epochs: int
    recipe: str = "clothes"
    model: str = "experts"
    """or the name of a baseline"""
    experts: int = 8
    method: str = "features"
    common_share: float = 0.5
    gossip_rate: float = 0.0
    """If it is set, one worker for each expert trains the common model. They gossip as in
    `decent experts run --hosts`, at so many times its rate."""
    overrides: tuple[str, ...] = ()
    strategies: tuple[str, ...] = ()
    """further strategies to draw with"""

    def partition_keys(self) -> list[str]:
        return [
            f"seed={self.seed}",
            f"partition.experts={self.experts}",
            f"partition.method={self.method}",
            f"data.validation={0.0 if self.drawn else 0.1}",
        ]

    def training_keys(self) -> list[str]:
        steps = self.samples / self.batch_size
        return [
            f"common.steps={round(steps * self.common_share)}",
            f"expert.steps={round(steps * (1 - self.common_share) / self.experts)}",
            f"expert.lr={self.lr}",
            f"expert.batch_size={self.batch_size}",
            "sampling.preview_every=0",
            *self.overrides,
        ]

    def load_settings(self) -> settings.Settings:
        return settings.load(self.recipe, [*self.partition_keys(), *self.training_keys()])


def folder_of(trial: Trial) -> Path:
    return _folder_for(f"{trial}{trial.load_settings()}")


def run_trial(trial: Trial) -> Figures:
    """Return the loss, the distance and the cost of a trial; train it unless it is stored."""
    torch.set_num_threads(1)
    keep_freed_memory()
    folder = folder_of(trial)
    result = folder / "result.json"
    if not result.is_file():
        shutil.copytree(_partitioned(trial), folder, dirs_exist_ok=True)
        settings.write(trial.load_settings(), folder)
        divided = open_partition(folder)
        if trial.model in BASELINES:
            write_json(result, _run_baseline(trial, divided))
        else:
            write_json(result, _run_ensemble(trial, divided))
    return dict(read_json(result))


def plan_budget(trial: Trial) -> budget.Budget:
    """Return what an ensemble costs if one machine trains its common model."""
    divided = replace(open_partition(_partitioned(trial)), settings=trial.load_settings())
    return budget.ensemble_budget(budget.ensemble_records(divided))


def _folder_for(description: str) -> Path:
    digest = xxhash.xxh3_64(description.encode())
    for path in sorted(Path(experts.__path__[0]).rglob("*.py")):
        digest.update(path.read_bytes())
    folder = CACHE / digest.hexdigest()
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def _partitioned(trial: Trial) -> Path:
    """Return a folder with the trial's clusters, which other trials share."""
    chosen = settings.load("clothes", trial.partition_keys())
    folder = _folder_for(f"{chosen.seed}{chosen.data}{chosen.partition}")
    with folder_lock(folder, wait=True):
        if not (folder / manifest.FILE).is_file():
            partition(chosen, folder)
    return folder


def _run_baseline(trial: Trial, divided: Partition) -> Figures:
    seconds = _train(divided.folder, trial.model)
    model, record = store.load(divided.folder / trial.model)
    cost = budget.network_budget(record)
    assert cost is not None
    return _measure(trial, divided, model) | cost._asdict() | {"seconds": seconds}


def _run_ensemble(trial: Trial, divided: Partition) -> Figures:
    folder = divided.folder
    common_s = 0.0
    waits = 0.0
    if trial.gossip_rate:
        waits = train_by_gossip(divided, trial.experts, trial.gossip_rate)
    elif trial.common_share:
        common_s = _train(folder, COMMON)
    experts_s = max(_train(folder, expert_name(k)) for k in range(trial.experts))
    seconds = max(common_s + experts_s, _train(folder, ROUTER))
    pipeline = store.open_pipeline(folder)
    figures = _measure(trial, divided, pipeline.ensemble())
    figures |= budget.ensemble_budget(budget.ensemble_records(divided))._asdict()
    figures |= {"seconds": None if trial.gossip_rate else seconds, "waits": waits}
    figures["strategies"] = {
        name: _measure_strategy(trial, divided, pipeline, name) for name in trial.strategies
    }
    return figures


def _train(folder: Path, name: str) -> float:
    """Train a network in this process, and return the processor's seconds for its steps."""
    run = training_config(folder, name)
    trainer = Trainer.of(run, 0, 1)
    begun_s = time.process_time()
    for _ in range(run.steps):
        trainer.step()
    seconds = time.process_time() - begun_s
    trainer.keep()
    return seconds


def _measure(trial: Trial, divided: Partition, model: Model) -> Figures:
    x, labels, _ = held_out_samples(divided)
    figures = {"loss": PairedLoss(x, labels)(model, BATCH).mean().item()}
    if trial.drawn:
        figures["distance"] = _distance(trial, divided, model)
    return figures


def _measure_strategy(
    trial: Trial, divided: Partition, pipeline: store.Pipeline, name: str
) -> Figures:
    model = pipeline.ensemble(name)
    distance = partial(_distance, trial, divided, model)
    return {
        "with the class": distance(),
        "experts per step": model.active,
        "without the class": distance(with_class=False),
    }


def _distance(trial: Trial, divided: Partition, model: Model, with_class: bool = True) -> float:
    labels = torch.arange(trial.drawn) % divided.manifest.classes if with_class else None
    shape = (trial.drawn, *divided.shape)
    drawn = sample(model, shape, divided.settings.sampling.steps, condition=labels, batch=BATCH)
    return load_judge(trial.judge_epochs).distance(divided.latent.decode(drawn.x))
