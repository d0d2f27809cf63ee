"""Trains the networks of an ensemble's folder, as a task of `decent`'s workers.

    [task]
    name = "decent.experts.task:Expert"
    folder = "runs/ensemble"            written by `decent experts partition`
    expert = 3                          or another of these names

    3, "expert_3"   a flow on cluster 3 alone        "common"     the flow that experts start from
    "router"        p(k | x_t, t, c)                 "student"    a flow taught by the experts
    "dense", "dense_time"       flows on all data, with the ensemble's FLOPs and with its time

With schedule = "never" and merge = "apart", a worker trains one network by itself. The result is
the same to the bit on any machine, whatever else is trained and however often training is
interrupted, because everything random depends only on the ensemble's seed and the network's name.
Worker k trains expert k, unless there is one worker and `expert` is set. `decent experts train`
starts such workers.

Otherwise all workers divide the samples and exchange models, and the merged model is stored. Steps
and batch size are those of the run; everything else is taken from the ensemble's settings. Only
networks that are trained alone have weights that are averaged over time.

Networks for images draw previews meanwhile (`previews`), which do not influence the training.
"""

import warnings
from collections.abc import Iterator
from functools import cached_property, partial
from itertools import count
from pathlib import Path
from typing import Any, ClassVar

import msgspec
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from decent.config import Config, MergeTable, RuntimeTable, ScheduleTable, TaskTable
from decent.errors import ConfigError, InputWarning, ModelError, TaskError
from decent.experts.data.cache import LazyRows
from decent.experts.folder import manifest, start, store
from decent.experts.folder.partition import Partition, open_partition
from decent.experts.model import flow
from decent.experts.model import settings as reading
from decent.experts.model.flow import Model
from decent.experts.model.networks import example_condition
from decent.experts.model.records import (
    BASELINES,
    COMMON,
    ROUTER,
    SINGLE_MODELS,
    STUDENT,
    NetworkRecord,
    expert_name,
    is_trained,
    read_record,
)
from decent.experts.model.sampling import draw_from_experts
from decent.experts.model.settings import RouterTable, Settings, TrainingTable
from decent.experts.training.budget import baseline_steps, multiply_adds
from decent.experts.training.evaluation import PairedLoss, held_out_samples
from decent.experts.training.previews import Previews, PreviewTrainer, has_previews
from decent.experts.training.recipes import describe_untrained, training_table
from decent.learning import Trainer
from decent.learning.recipe import FlatAdamW
from decent.learning.shards import divide_evenly
from decent.model.modules import evaluation_mode

CHECKPOINT_EVERY = 500
"""steps between checkpoints"""
DRAWN_PER_EXPERT = 500
"""samples that the router of a changed ensemble learns from by default"""


def training_config(
    folder: Path,
    name: str,
    steps: int | None = None,
    batch_size: int | None = None,
    from_experts: int = 0,
    device: str = "cpu",
) -> Config:
    """Return the configuration of a run in which one worker trains `name`.

    It follows the settings in the ensemble's `folder`, except for the arguments that are given.
    """
    chosen = reading.read_settings(folder)
    table = training_table(chosen, name)
    _check_can_train(folder, name)
    batch_size = batch_size or table.batch_size
    if name in BASELINES and not steps:
        steps = baseline_steps(open_partition(folder), name, batch_size)
    options = {"folder": str(folder), "expert": name, "from_experts": from_experts}
    return Config(
        seed=chosen.seed,
        workers=1,
        steps=steps or table.steps,
        batch_size=batch_size,
        task=TaskTable(name=f"{__name__}:Expert", options=options),
        schedule=ScheduleTable(name="never"),
        merge=MergeTable(name="apart"),
        runtime=RuntimeTable(device=device, checkpoint_every=CHECKPOINT_EVERY),
    )


def _check_can_train(folder: Path, name: str) -> None:
    """Raise ConfigError if `name` would be trained on a partition that the ensemble has left."""
    if name != ROUTER and (folder / manifest.FILE).exists():
        manifest.read(folder).check_unchanged(f"training {name}")


def check_has_common(folder: Path) -> None:
    """Raise ConfigError if the experts in `folder` would not use a common model."""
    if not reading.read_settings(folder).common_steps:
        raise ConfigError(
            f"the experts of {folder} are set to train without a common model",
            remedy=f"give a number of steps under [common] in {folder / reading.FILE}",
        )


class Expert:
    """The task of training one network of an ensemble, such as an expert or the router."""

    name: ClassVar[str] = "expert"

    def __init__(
        self,
        folder: str,
        expert: int | str | None = None,
        from_experts: int = 0,
        seed: int = 0,
    ) -> None:
        """Set up the training of the network `expert` of the ensemble in `folder`.

        `from_experts` is the number of samples that the experts draw for the router, instead of
        using the data.
        """
        self.folder = Path(folder).resolve()
        self.seed = seed
        self.device = "cpu"
        self._given = expert
        self._from_experts = from_experts
        if expert is not None:
            known = [*map(expert_name, range(self._partition.manifest.experts))]
            known += [ROUTER, *SINGLE_MODELS]
            if self.which not in known:
                raise ConfigError(
                    f"there is no {self.which} in {folder}",
                    remedy=f"choose one of {', '.join(known)}",
                )
            _check_can_train(self.folder, self.which)
            if self.which == COMMON:
                check_has_common(self.folder)

    @cached_property
    def which(self) -> str:
        """The name of the network that is trained."""
        if self._given is None:
            raise ConfigError(
                "task.expert is missing",
                remedy="set the expert that all workers train together, or set "
                'schedule = "never" and merge = "apart", so that each worker trains its own',
            )
        return self._given if isinstance(self._given, str) else expert_name(self._given)

    def alone(self, config: Config, worker: int, workers: int, device: str) -> Trainer:
        """Return the trainer of a worker that trains by itself.

        Raises ConfigError unless there is one worker for each expert, and if the run has an
        optimizer, because the ensemble's settings determine it.
        """
        if config.optimizer is not None:
            raise ConfigError(
                "independently trained experts always use AdamW with the ensemble's settings",
                remedy="remove [optimizer]",
            )
        own = self
        experts = manifest.read(self.folder).experts
        if self._given is None:
            if workers != experts:
                raise ConfigError(
                    f"{self.folder} has {experts} experts, but there are {workers} workers",
                    remedy=f"set workers = {experts}",
                )
            own = Expert(str(self.folder), worker, seed=self.seed)
        elif workers > 1:
            raise ConfigError(
                f"task.expert = {self._given} cannot be trained by {workers} independent workers",
                remedy='leave it out, or set schedule = "poisson" and merge = "mean"',
            )
        own.device = device
        table = own._table
        trainer = PreviewTrainer(
            own,
            worker=0,
            workers=1,
            seed=own._settings.seed,
            batch_size=config.batch_size,
            optimizer=partial(FlatAdamW, lr=table.lr, weight_decay=table.weight_decay),
            recipe=msgspec.structs.replace(table, steps=config.steps),
            device=device,
            named=("experts", own.which),
        )
        trainer.previews = own._previews
        trainer.preview_every = own._settings.sampling.preview_every
        return trainer

    @cached_property
    def _partition(self) -> Partition:
        return open_partition(self.folder)

    @property
    def _settings(self) -> Settings:
        return self._partition.settings

    @cached_property
    def _table(self) -> TrainingTable:
        return training_table(self._settings, self.which)

    @cached_property
    def _log_pi(self) -> Tensor | None:
        """The log of each cluster's fraction of the data [K] if batches are balanced, else None."""
        if isinstance(self._table, RouterTable) and self._table.balanced:
            return torch.tensor(self._partition.manifest.pi).log()
        return None

    @cached_property
    def _record(self) -> NetworkRecord:
        """The description of the untrained network: its architecture, shapes and options."""
        return describe_untrained(self._partition, self.which)

    @cached_property
    def _common_digest(self) -> str:
        """The digest of the common model that this network starts from; empty if there is none."""
        if not self.which.startswith("expert_") or not self._settings.common_steps:
            return ""
        if not is_trained(self.folder, COMMON):
            warnings.warn(
                "the common model is not trained, so the experts start without it. First run "
                f"`decent experts train {self.folder} --common`, or set common.steps = 0",
                InputWarning,
                stacklevel=1,
            )
            return ""
        return read_record(self.folder / COMMON).digest

    # model and data

    def model(self) -> nn.Module:
        """Return the network as it is before training."""
        module = start.build_network(self._record, self._table.start)
        if self._common_digest:
            common, record = store.load(self.folder / COMMON, digest=self._common_digest)
            place = f"{COMMON} of {self._partition.manifest.arrays}"
            if record.place != place or not record.has_architecture_of(self._record):
                raise ModelError(
                    f"{self.folder / COMMON} was trained with another network or other data",
                    remedy=f"run `decent experts train {self.folder} --common --again`",
                )
            module.load_state_dict(common.state_dict())
        return module

    def data(self, worker: int, workers: int) -> TensorDataset:
        """Return a worker's share of the samples: latents, clusters, and conditions if any."""
        if not 0 <= worker < workers:
            raise TaskError(f"there is no worker {worker}, only 0 to {workers - 1}")
        tensors = self._samples
        if workers > 1:
            share = torch.from_numpy(divide_evenly(len(tensors[0]), workers, self.seed)[worker])
            tensors = [
                each.subset(share) if isinstance(each, LazyRows) else each[share]
                for each in tensors
            ]
        return TensorDataset(*tensors)

    @cached_property
    def _samples(self) -> list[Any]:
        """The training data: latents [n, *Z], clusters [n], and labels or captions if used."""
        divided = self._partition
        if self.which == ROUTER and (self._from_experts or divided.manifest.members):
            return self._draw_expert_samples()
        which = divided.manifest.training()
        if self.which.startswith("expert_"):
            which = divided.manifest.indices(int(self.which.removeprefix("expert_")))
        clusters = torch.from_numpy(divided.manifest.clusters()[which])
        samples = [LazyRows(divided.varied_latents, which), clusters]
        conditions = divided.lazy_labels(which)
        if conditions is not None:
            samples.append(conditions)
        return samples

    def _draw_expert_samples(self) -> list[Tensor]:
        """Generate the router's training data with the experts, so no real data are needed."""
        pipeline = store.open_pipeline(self.folder, self.device)
        if self._settings.data.text:
            raise ConfigError(
                "a router that gets captions cannot be trained with --from-experts",
                remedy="train it on the data, without --from-experts",
            )
        counts = pipeline.manifest.label_counts if self._settings.data.conditional else None
        if counts == ():
            raise ConfigError(
                "--from-experts needs to know how many samples of each label each expert has, but "
                f"{self.folder}/manifest.json has no label_counts",
                remedy="partition again, or train the router on the data",
            )
        shape = pipeline.latent.shape
        seed = self._settings.seed
        drawn = self._from_experts or DRAWN_PER_EXPERT * len(pipeline.pi)
        return draw_from_experts(pipeline.experts, pipeline.pi, drawn, shape, seed, counts)

    def batches(self, data: TensorDataset, size: int) -> Iterator[list[Tensor]]:
        """Yield batches without end, drawn from torch's global generator."""
        if self._log_pi is not None:
            rows = balanced(data.tensors[1], size)
        else:
            rows = (torch.randint(len(data), (size,)) for _ in count())
        return ([each[chosen] for each in data.tensors] for chosen in rows)

    def loss(self, model: Model, batch: list[Tensor]) -> Tensor:
        """Return the loss of the network on a batch."""
        x, clusters, *given = batch
        labels = given[0] if given else None
        if self.which == ROUTER:
            return flow.router_loss(model, x, clusters, labels, self._table, self._log_pi)
        if self.which == STUDENT:
            return flow.student_loss(model, x, clusters, labels, self._table, self._experts)
        return flow.expert_loss(model, x, labels, self._table)

    @cached_property
    def _experts(self) -> list[Model]:
        return [*store.open_pipeline(self.folder, self.device).experts]

    # evaluation and result

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Return an expert's loss on the held-out samples of its cluster; empty without any."""
        if self._paired_loss is None:
            return {}
        with evaluation_mode(model):
            return {"loss": self._paired_loss(model).mean().item()}

    @cached_property
    def _paired_loss(self) -> PairedLoss | None:
        if not self.which.startswith("expert_"):
            return None
        try:
            x, given, clusters = held_out_samples(self._partition)
        except TaskError:
            return None
        if clusters is None:
            return None
        own = clusters == int(self.which.removeprefix("expert_"))
        return PairedLoss(x[own], None if given is None else given[own], self.seed)

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Return AdamW with the ensemble's settings."""
        table = self._table
        return torch.optim.AdamW(
            model.parameters(), lr=table.lr, weight_decay=table.weight_decay, fused=True
        )

    def keep(self, model: nn.Module, trainer: Trainer) -> None:
        """Store the trained network."""
        condition = example_condition(self._record.classes, **self._partition.text)
        common = self._common_digest
        first = Path(self._table.start)
        if not common and first.name == COMMON and is_trained(first.parent, COMMON):
            common = read_record(first).digest  # that of another ensemble
        record = msgspec.structs.replace(
            self._record,
            ema=None if trainer.recipe is None else trainer.recipe.ema or None,
            steps=trainer.steps,
            batch_size=trainer.batch_size,
            workers=trainer.workers,
            common=common,
            seed=trainer.seed,
            loss=trainer.loss,
            seconds=round(trainer.seconds, 3),
            multiply_adds=multiply_adds(model, self._record.shape, condition),
        )
        store.save(self.folder / self.which, model, record)
        if self._previews is not None:
            self._previews.draw(model, trainer.steps, trainer.seconds, last=True)

    @cached_property
    def _previews(self) -> Previews | None:
        """The generator of preview images; None for a router or for data that are not images."""
        divided = self._partition
        if self.which == ROUTER or not has_previews(divided.settings, divided.manifest.shape):
            return None
        conditions = self._samples[2] if len(self._samples) > 2 else None
        return Previews(divided, self.which, self._record.prediction, conditions)


def balanced(clusters: Tensor, size: int) -> Iterator[Tensor]:
    """Yield endless batches of `size` indices, sampling all `clusters` [n] equally often."""
    members = [(clusters == k).nonzero()[:, 0] for k in range(int(clusters.max()) + 1)]
    sizes = torch.tensor([len(rows) for rows in members])
    while True:
        chosen = torch.randint(len(sizes), (size,))
        places = (torch.rand(size) * sizes[chosen]).long()
        yield torch.stack([members[k][i] for k, i in zip(chosen, places, strict=True)])
