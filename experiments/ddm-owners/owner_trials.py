"""Train the contenders on the pictures of four owners, and measure them.

All results are kept in the folder `runs/ddm-owners`, so an interrupted experiment continues.
"""

import hashlib
import json
import shutil
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from PIL import Image
from safetensors.torch import load_file, save_file
from torch import Tensor
from torch.nn.functional import pad

import decent
from decent.experts.data import sources
from decent.experts.model.strategy import Trajectories
from decent.experts.owners import adapters, ensemble
from decent.experts.owners.base import BasePipeline
from decent.experts.owners.learning import LoraTrainingOptions, train_lora_expert
from decent.experts.owners.mixture import STRATEGY, Mixture
from decent.merge_files.file_merge import merge_models

OWNERS = {"trousers": 1, "pullovers": 2, "sneakers": 7, "bags": 8}
"""their classes in Fashion-MNIST"""
SINGLE = ("pooled", "merged", "together")
"""the contenders that are one adapter"""
STRATEGIES = {"top-1": STRATEGY, "complete": "full", "random expert": "ancestral"}


def pictures_of(label: int, start: int, count: int) -> Tensor:
    """Return some pictures [count, 3, 32, 32] of a class, from −1 to 1."""
    data = sources.load("fashion-mnist")
    rows = (data.labels == label).nonzero().flatten()[start : start + count]
    return pad(data.rows(rows), (2, 2, 2, 2), value=-1).expand(-1, 3, -1, -1)


@dataclass
class Trial:
    """All contenders for one `seed` and learning `rate`. Seed 0 is that of the search."""

    settings: dict[str, Any]
    seed: int
    rate: float

    @cached_property
    def home(self) -> Path:
        known = {k: v for k, v in self.settings.items() if k not in ("rates", "seeds")}
        digest = hashlib.sha256(json.dumps(known, sort_keys=True).encode()).hexdigest()
        return Path("runs/ddm-owners", digest[:8]).resolve()

    @property
    def folder(self) -> Path:
        return self.home / f"{self.seed}-{self.rate}"

    def new_base(self) -> BasePipeline:
        return BasePipeline(self.settings["base"], precision=self.settings["precision"])

    def write_pictures(self) -> None:
        """Write each owner's pictures to a folder."""
        for name, label in OWNERS.items():
            (self.home / "pictures" / name).mkdir(parents=True, exist_ok=True)
            pixels = (pictures_of(label, 0, self.settings["pictures"]) + 1) * 127.5
            for number, each in enumerate(pixels.round().byte().permute(0, 2, 3, 1).numpy()):
                Image.fromarray(each).save(self.home / "pictures" / name / f"{number}.png")

    def held_out(self) -> Tensor:
        """Return pictures [owners, n, 3, 32, 32] that were not trained on. The search has others
        than the results."""
        count = self.settings["held_out"]
        start = self.settings["pictures"] + (count if self.seed else 0)
        return torch.stack([pictures_of(label, start, count) for label in OWNERS.values()])

    # training

    @torch.enable_grad()
    def train(self, name: str) -> Path:
        """Return the folder of an owner's expert, or of one of the `SINGLE` contenders."""
        out = self.folder / name
        if (out / adapters.CARD).exists():
            return out
        settings = self.settings
        seed = 10 * self.seed + [*OWNERS, *SINGLE].index(name)
        steps = settings["steps" if self.seed else "search_steps"]
        lesson = LoraTrainingOptions(steps, settings["batch_size"], self.rate, seed=seed)
        pictures = self.home / "pictures"
        if name in OWNERS:
            train_lora_expert(str(pictures / name), self.new_base(), out, lesson)
        elif name == "pooled":
            train_lora_expert(
                str(pictures), self.new_base(), out, replace(lesson, steps=4 * lesson.steps)
            )
        elif name == "merged":
            experts = [self.train(each) for each in OWNERS]
            merge_models([each / adapters.WEIGHTS for each in experts], out / adapters.WEIGHTS)
            shutil.copy(experts[0] / adapters.CARD, out)
        else:
            shutil.rmtree(self.folder / "run", ignore_errors=True)
            given = [settings["base"], settings["precision"], json.dumps(asdict(lesson)), str(out)]
            result = decent.run(
                Path(__file__).with_name("together.py"),
                self.folder / "run",
                settings={"workers": 4, "work.data": "private", "work.shared": False},
                arguments=[*given, *(str(pictures / each) for each in OWNERS)],
            )
            assert result.ok, result.summary["faults"]
        return out

    @torch.enable_grad()
    def mixture(self, name: str) -> Mixture:
        """Return a contender: "base", "experts", or an adapter."""
        base = self.new_base()
        if name == "base":
            return Mixture(base, [name], torch.ones(1), None)
        if name != "experts":
            return ensemble.open_mixture(self.train(name), base)
        if (self.folder / name / ensemble.FILE).exists():
            return ensemble.open_mixture(self.folder / name, base)
        lesson = ensemble.RouterTrainingOptions(**self.settings["router"])
        return ensemble.combine_experts(
            self.folder / name, base, [*map(self.train, OWNERS)], (), lesson
        )

    # measuring

    @torch.no_grad()
    def losses(self, name: str) -> dict[str, list[float]]:
        """Return the held-out loss for each owner: of a contender, or for "experts" of each
        strategy. An owner's expert is measured on that owner's pictures only."""
        file = self.folder / f"{name}.json"
        if file.exists():
            return json.loads(file.read_text())
        mixture = self.mixture(name)
        pictures = self.held_out()
        noises = torch.randn(pictures.shape, generator=torch.Generator().manual_seed(0))
        timesteps = ((torch.arange(pictures.shape[1]) + 0.5) * 1000 / pictures.shape[1]).floor()
        found: dict[str, list[float]] = {}
        for owner, own, noise in zip(OWNERS, pictures, noises, strict=True):
            if name in OWNERS and name != owner:
                continue
            x = mixture.base.add_noise(own, timesteps, noise).x
            experts = range(len(mixture.names))
            answers = torch.stack([mixture.denoise_with(k, x, timesteps, {}) for k in experts])
            weights = mixture.logits(x, timesteps, {}).softmax(1).T
            mixed = {
                "top-1": answers[weights.argmax(0), range(len(x))],
                "complete": (weights[:, :, None, None, None] * answers).sum(0),
                "random expert": answers,
            }
            for key, answer in (mixed if name == "experts" else {name: answers}).items():
                found.setdefault(key, []).append((answer.float() - noise).square().mean().item())
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(found))
        return found

    def drawn(self, name: str) -> Tensor:
        """Return pictures of a contender or a strategy, all from the same noise."""
        file = self.folder / f"{name}.safetensors"
        if not file.exists():
            mixture = self.mixture("experts" if name in STRATEGIES else name)
            if name == "random expert":
                mixture = replace(mixture, router=None)
            count = self.settings["drawn"]
            generator = torch.Generator().manual_seed(self.seed)
            parts = []
            for start in range(0, count, 16):
                numbers = range(start, min(count, start + 16))
                how = STRATEGIES.get(name, "full")
                denoise = mixture.denoiser(Trajectories.of(self.seed, numbers), how)
                options = {"steps": self.settings["drawing_steps"], "generator": generator}
                parts.append(mixture.base.draw(denoise, len(numbers), ddim=True, **options))
            file.parent.mkdir(parents=True, exist_ok=True)
            save_file({"x": torch.cat(parts).contiguous()}, file)
        return load_file(file)["x"]
