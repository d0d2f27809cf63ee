"""Train one person's expert: a LoRA adapter of a pretrained model, on their own pictures.

Under `decent launch`, the workers train one adapter together instead.
"""

import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import batched, islice
from pathlib import Path

import torch
from torch import Tensor, nn

from decent.errors import RuntimeFault
from decent.experts.data.decoding import Tell, ignore_message
from decent.experts.owners import adapters
from decent.experts.owners.base import BasePipeline, Inputs, PictureSize, join_inputs
from decent.experts.owners.pictures import SizeBucket, encode_captions, read_pictures
from decent.experts.owners.snapshots import ExpertPreviews, folder_of_step
from decent.experts.owners.unfinished import UNFINISHED, TrainingCheckpoint
from decent.learning.recipe import Recipe, learning_rate_factor
from decent.runtime.shared.waiting import format_duration
from decent.runtime.training_process.gossip import Gossip
from decent.runtime.world import here

NO_CAPTION = 0.1
"""the share of the pictures that is trained with the empty caption, which guidance needs"""


@dataclass(frozen=True)
class LoraTrainingOptions:
    """The hyperparameters for training a LoRA expert.

    A `side` of 0 means the base model's resolution. Pictures without a caption get the first of the
    `captions`, which are published. A preview is drawn every `preview_every` steps and at the end,
    and the expert is kept every `save_every` steps; 0 means never.
    """

    steps: int = 1000
    batch_size: int = 4
    lr: float = 1e-3
    rank: int = 8
    side: int = 0
    captions: tuple[str, ...] = ()
    seed: int = 0
    gradient_checkpointing: bool = False
    preview_every: int = 0
    save_every: int = 0


def train_lora_expert(
    source: str,
    base: BasePipeline,
    out: Path,
    lesson: LoraTrainingOptions,
    tell: Tell = ignore_message,
) -> None:
    """Train a LoRA expert on the pictures in `source`, and write it to the folder `out`.

    An interrupted training resumes. The text encoders of `base` are freed, and so is its
    autoencoder if there are no previews.
    """
    caption = next(iter(lesson.captions), "")
    side = lesson.side or base.native_side_px
    buckets = read_pictures(source, base, side, caption, tell)
    needed = {
        (bucket.size, line)
        for bucket in buckets
        for text in bucket.captions
        for line in ("", *text.splitlines())
    }
    inputs = encode_captions(base, needed, tell)
    previews = ExpertPreviews(base, out, caption, side) if lesson.preview_every else None
    base.keep_only_denoiser(and_autoencoder=previews is not None)
    torch.manual_seed(lesson.seed)
    adapters.add_new_adapter(base, lesson.rank)
    if lesson.gradient_checkpointing:
        base.denoiser.enable_gradient_checkpointing()
    adapter = _trainable_module(base.denoiser)
    optimizer = torch.optim.AdamW(adapter.parameters(), lesson.lr, weight_decay=0.0)
    pictures = sum(len(each.latents) for each in buckets)
    facts = asdict(lesson) | {"base": base.name, "pictures": pictures}
    for name in ("gradient_checkpointing", "preview_every", "save_every"):  # these change no result
        del facts[name]
    card = adapters.ExpertCard(base.name, base.fingerprint, pictures, [*lesson.captions])
    unfinished = TrainingCheckpoint(out, optimizer, facts)
    world = here()
    is_alone = world.folder is None  # a run has checkpoints of its own
    is_writer = world.me == min(world.here, default=0)
    done = unfinished.restore() if is_alone else 0
    if done:
        tell(f"resuming after step {done}", lasting=True)
    batches = islice(_batches(buckets, inputs, lesson), done, None)
    for steps in _train(base, adapter, optimizer, batches, lesson, done, tell):
        if is_alone and steps < lesson.steps and optimizer.state:
            unfinished.save_if_due(steps)
        if is_writer and steps < lesson.steps:
            if lesson.save_every and steps % lesson.save_every == 0:
                adapters.save_trained_adapter(base, folder_of_step(out, steps), card)
            if previews is not None and steps % lesson.preview_every == 0:
                previews.draw(steps, tell)
    if is_writer:
        adapters.save_trained_adapter(base, out, card)
        (out / UNFINISHED).unlink(missing_ok=True)
        if previews is not None:
            previews.draw(lesson.steps, tell)


def _batches(
    buckets: Sequence[SizeBucket],
    inputs: dict[tuple[PictureSize, str], Inputs],
    lesson: LoraTrainingOptions,
) -> Iterator[tuple[Tensor, Inputs]]:
    """Yield batches without end, each from one bucket. Each epoch has every picture once."""
    chance = random.Random(f"{lesson.seed} {here().me}")
    while True:
        epoch = []
        for bucket in buckets:
            order = chance.sample(range(len(bucket.latents)), len(bucket.latents))
            epoch += [(bucket, rows) for rows in batched(order, lesson.batch_size, strict=False)]
        for bucket, rows in chance.sample(epoch, len(epoch)):
            captions = [chance.choice(bucket.captions[row].splitlines() or [""]) for row in rows]
            captions = ["" if chance.random() < NO_CAPTION else each for each in captions]
            latents = torch.stack([bucket.latents[row] for row in rows]).float()
            yield latents, join_inputs([inputs[bucket.size, each] for each in captions])


def _train(
    base: BasePipeline,
    adapter: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: Iterator[tuple[Tensor, Inputs]],
    lesson: LoraTrainingOptions,
    done: int,
    tell: Tell,
) -> Iterator[int]:
    """Train the adapter from step `done` on, and yield the step count after each step.

    `Trainer` cannot do this: it has no loss scaling, which float16 needs.
    """
    recipe = Recipe(steps=lesson.steps, warmup=lesson.steps // 10, decay=0.5)
    is_mixed = base.dtype != torch.float32
    scaler = torch.amp.GradScaler(base.device.type, enabled=base.dtype == torch.float16)
    begun_s = time.perf_counter()
    planned = lesson.steps - done
    with Gossip(adapter, optimizer, steps=planned, batch_size=lesson.batch_size) as gossip:
        first = done + gossip.steps
        for number, (latents, inputs) in zip(gossip.range(), batches, strict=False):
            step = done + number
            timesteps = base.random_timesteps(len(latents))
            noised = base.add_noise(latents, timesteps, torch.randn_like(latents))
            with torch.autocast(base.device.type, base.dtype, enabled=is_mixed):
                answer = base.denoise(noised.x, timesteps, inputs)
            errors = (answer.float() - noised.target.to(base.device)).square().flatten(1).mean(1)
            optimizer.zero_grad()
            torch.autograd.backward(scaler.scale(errors.sum() / lesson.batch_size))
            scaler.unscale_(optimizer)
            is_finite = nn.utils.clip_grad_norm_(adapter.parameters(), 1.0).isfinite()
            if not is_finite and scaler.get_scale() <= 1:  # otherwise the scaler skips this step
                remedy = "use --precision float32" if scaler.is_enabled() else "lower --lr"
                raise RuntimeFault(f"step {step}: the gradient is not finite; {remedy}")
            optimizer.param_groups[0]["lr"] = lesson.lr * learning_rate_factor(step, recipe)
            scaler.step(optimizer)
            scaler.update()
            loss = errors.mean().item()
            gossip.step(loss=loss)
            step_s = (time.perf_counter() - begun_s) / (step + 1 - first)
            left = format_duration(step_s * (lesson.steps - step - 1))
            tell(f"step {step + 1} of {lesson.steps}, loss {loss:.3g}, {left} left")
            yield step + 1


def _trainable_module(denoiser: nn.Module) -> nn.Module:
    """Return a module with only the trainable parameters, so frozen ones are not sent or saved."""
    adapter = nn.Module()
    for name, parameter in denoiser.named_parameters():
        if not parameter.requires_grad:
            continue
        *path, last = name.split(".")
        module = adapter
        for part in path:
            if not hasattr(module, part):
                module.add_module(part, nn.Module())
            module = module.get_submodule(part)
        module.register_parameter(last, parameter)
    return adapter
