"""Create, change and open a folder with several LoRA experts and their router.

    ensemble.json         the base, and the names of the experts
    router.safetensors
    experts/NAME/         a copy of each expert's folder, and the examples that it has drawn
    removed/DIGEST/NAME/  an expert that was removed or replaced

A change is first written to .new/, with its ensemble.json last. Only then is anything replaced, and
if that is interrupted, the next reader completes it.

Only adapters in safetensors and cards in JSON are read of an owner's folder.
"""

import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PureWindowsPath
from typing import Any

import msgspec
import torch
from safetensors.torch import load_file, save

from decent.errors import ConfigError, ModelError, did_you_mean
from decent.experts.data.decoding import Tell, ignore_message
from decent.experts.folder.staging import REMOVED, move_files
from decent.experts.owners import adapters
from decent.experts.owners.adapters import CARD, WEIGHTS, ExpertCard
from decent.experts.owners.base import BasePipeline, PictureSize
from decent.experts.owners.mixture import Mixture, adapter_name
from decent.experts.owners.router import RouterExamples, caption_vectors, load_router, train_router
from decent.files import digests
from decent.files.text_files import make_printable, normalise_text
from decent.files.writing import read_stored, write_atomic, write_stored

FILE = "ensemble.json"
ROUTER = "router.safetensors"
EXPERTS = "experts"
NEW = ".new"
EXAMPLES = "examples.safetensors"
VALUES = 2**18
"""the most pixels in a batch of generated pictures, unless a single picture has more"""


class EnsembleIndex(msgspec.Struct, frozen=True):
    """The content of ensemble.json."""

    base: str
    experts: list[str]
    router: str = ""
    """the digest of its file; empty for a single expert"""


@dataclass(frozen=True)
class RouterTrainingOptions:
    """Router training settings: examples per expert, their denoising steps, and training steps."""

    examples: int = 32
    drawing_steps: int = 20
    steps: int = 1000


def is_owners_folder(folder: Path) -> bool:
    """Return whether `folder` holds a LoRA expert, or an ensemble of LoRA experts."""
    return any((folder / name).is_file() for name in (FILE, f"{NEW}/{FILE}", CARD, WEIGHTS))


def read_index(folder: Path) -> EnsembleIndex:
    """Return the index of an ensemble; an empty one if there is none yet."""
    if (folder / NEW / FILE).is_file():
        _commit_staged_files(folder)
    return _read_index_file(folder)


def _read_index_file(folder: Path) -> EnsembleIndex:
    if not (folder / FILE).is_file():
        return EnsembleIndex("", [])
    index: EnsembleIndex = read_stored(folder / FILE, "owners", EnsembleIndex)
    for name in index.experts:
        if name in ("", "..") or Path(name).name != name:
            raise ModelError(f"{folder / FILE} is invalid: the expert {name!r} is not a subfolder")
    return index


def name_of_base(folder: Path, experts: Sequence[Path] = ()) -> str:
    """Return the base model's path or hub name, as recorded by the ensemble or by an expert."""
    cards = [adapters.read_card(each) for each in (folder, *experts)]
    names = [*filter(None, [read_index(folder).base, *(card.base for card in cards)])]
    for name in names:
        if os.path.exists(name) or not PureWindowsPath(name).root:  # of either system
            return name
    if names:
        raise ConfigError(
            f"the base model {make_printable(names[0])} does not exist on this machine",
            remedy="give your copy of that model with --base",
        )
    raise ConfigError("no expert records its base model", remedy="give it with --base")


def batch_size(size: PictureSize) -> int:
    """Return how many pictures of this size are drawn at the same time."""
    return max(1, min(16, VALUES // (size.width * size.height)))


def combine_experts(
    folder: Path,
    base: BasePipeline,
    added: Sequence[Path],
    removed: Sequence[str] = (),
    lesson: RouterTrainingOptions = RouterTrainingOptions(),
    tell: Tell = ignore_message,
) -> Mixture:
    """Add and remove experts of the ensemble in `folder`, which may be new, and train its router.

    An expert replaces one of the same name. Raises ModelError or ConfigError for one that does not
    fit, and then changes nothing.
    """
    experts = _choose_experts(folder, added, removed)
    mixture = _load_experts(base, experts)
    new = folder / NEW
    shutil.rmtree(new, ignore_errors=True)
    (new / EXPERTS).mkdir(parents=True)
    try:
        examples = []
        for number, (name, path) in enumerate(experts.items()):
            if path != folder / EXPERTS / name:
                path = _copy_expert(path, new / EXPERTS / name, base)
            if len(experts) > 1:
                examples.append(_router_examples(mixture, number, path, lesson, tell))
        router = train_router(base, examples, lesson.steps, tell) if examples else None
        digest = ""
        if router is not None:
            write_atomic(new / ROUTER, save(router.state_dict()))
            digest = digests.compute_digest(new / ROUTER)
        _keep_leaving_experts(folder, experts, tell)
    except BaseException:
        shutil.rmtree(new, ignore_errors=True)
        raise
    write_stored(new / FILE, msgspec.to_builtins(EnsembleIndex(base.name, [*experts], digest)))
    _commit_staged_files(folder)
    return Mixture(base, mixture.names, mixture.shares, router)


def _keep_leaving_experts(folder: Path, experts: dict[str, Path], tell: Tell) -> None:
    """Copy the experts of `folder` whose weights are not among the new `experts` to removed/."""
    staying = {digests.compute_digest(adapters.find_weights(each)) for each in experts.values()}
    for name in read_index(folder).experts:
        file = folder / EXPERTS / name / WEIGHTS
        if file.is_file() and (digest := digests.compute_digest(file)) not in staying:
            kept = folder / REMOVED / digest[:12] / name
            shutil.copytree(file.parent, kept, dirs_exist_ok=True)
            tell(f"the former expert {name} is kept in {kept}", lasting=True)


def _commit_staged_files(folder: Path) -> None:
    """Move the files staged in .new/ into `folder`. Safe to repeat after an interruption."""
    index = _read_index_file(folder / NEW)
    move_files(folder, f"{NEW}/{EXPERTS}", EXPERTS)
    for name in {*_read_index_file(folder).experts} - {*index.experts}:
        shutil.rmtree(folder / EXPERTS / name, ignore_errors=True)
    if not index.router:
        (folder / ROUTER).unlink(missing_ok=True)
    move_files(folder, NEW, last=FILE)


def find_experts(folder: Path) -> dict[str, Path]:
    """Return the folders of an ensemble's experts by their names, or that of a single expert."""
    experts = {name: folder / EXPERTS / name for name in read_index(folder).experts}
    return experts or {folder.resolve().name: folder}


def open_mixture(folder: Path, base: BasePipeline) -> Mixture:
    """Load the ensemble or single expert in `folder` on top of the pretrained model `base`."""
    experts = find_experts(folder)
    mixture = _load_experts(base, experts)
    if len(experts) < 2:
        return mixture
    with ModelError.about(folder / ROUTER, remedy=f"run `decent experts combine -o {folder}`"):
        if digests.compute_digest(folder / ROUTER) != read_index(folder).router:
            raise ValueError("the router does not match the digest in ensemble.json")
        router = load_router(folder / ROUTER, len(experts))
    return Mixture(base, mixture.names, mixture.shares, router)


def _choose_experts(folder: Path, added: Sequence[Path], removed: Sequence[str]) -> dict[str, Path]:
    """Return the experts that the ensemble will have, by their names."""
    experts = {name: folder / EXPERTS / name for name in read_index(folder).experts}
    for name in map(normalise_text, removed):
        if experts.pop(name.rstrip("/\\"), None) is None:
            remedy = did_you_mean(name, experts) or f"it has {', '.join(experts) or 'none'}"
            raise ConfigError(f"{folder} has no expert {name}", remedy=remedy)
    new: dict[str, Path] = {}
    for path in added:
        name = normalise_text(path.stem if path.is_file() else path.resolve().name)
        if new.setdefault(name, path) is not path:
            raise ConfigError(f"{new[name]} and {path} have the same name", remedy="rename one")
    if not experts | new:
        raise ConfigError(
            f"{folder} would have no experts", remedy="give at least one expert's folder"
        )
    return experts | new


def _load_experts(base: BasePipeline, experts: dict[str, Path]) -> Mixture:
    """Add the adapters of all `experts` to the base, and return them without a router."""
    counts = []
    for number, (name, path) in enumerate(experts.items()):
        file = adapters.find_weights(path)
        card = adapters.read_card(path)
        adapters.check_base(name, card, base)
        adapters.load(base, file, adapter_name(number))
        counts.append(max(0, card.pictures))
    known = [each for each in counts if each] or [1]
    sizes = torch.tensor([each or sum(known) / len(known) for each in counts], dtype=torch.float32)
    return Mixture(base, [*experts], sizes / sizes.sum(), None)


def _copy_expert(path: Path, target: Path, base: BasePipeline) -> Path:
    card = adapters.read_card(path)
    target.mkdir()
    shutil.copyfile(adapters.find_weights(path), target / WEIGHTS)
    card = ExpertCard(base.name, base.fingerprint, card.pictures, card.captions)
    adapters.write_card(target, card)
    return target


def _router_examples(
    mixture: Mixture,
    expert: int,
    folder: Path,
    lesson: RouterTrainingOptions,
    tell: Tell,
) -> RouterExamples:
    """Return an expert's cached samples for training the router. Generate them if too few exist."""
    file = folder / EXAMPLES
    if file.is_file():
        with ModelError.about(file, remedy="remove this file"):
            stored = RouterExamples(**load_file(file))
        if len(stored.latents) >= lesson.examples:
            return stored
    base = mixture.base
    name = mixture.names[expert]
    captions = adapters.read_card(folder).captions or [""]
    size = PictureSize(base.native_side_px, base.native_side_px)
    at_once = min(batch_size(size), -(-lesson.examples // len(captions)))
    generator = torch.Generator().manual_seed(expert)
    latents = []
    vectors = []
    for number, done in enumerate(range(0, lesson.examples, at_once)):
        tell(f"{name} draws examples for the router: {done} of {lesson.examples}")
        caption = captions[number % len(captions)]
        count = min(at_once, lesson.examples - done)
        options: Any = {"steps": lesson.drawing_steps, "ddim": not base.is_flow, "decoded": False}
        denoise = partial(mixture.denoise_with, expert)
        latents.append(base.draw(denoise, count, caption, generator=generator, **options))
        inputs = base.conditioning_inputs(caption, size)
        vectors.append(caption_vectors(inputs, 1).expand(count, -1))
    examples = RouterExamples(torch.cat(latents).half(), torch.cat(vectors))
    write_atomic(file, save({k: each.contiguous() for k, each in examples._asdict().items()}))
    return examples
