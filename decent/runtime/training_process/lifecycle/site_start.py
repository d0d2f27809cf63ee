"""Tell the launcher what a site's rows mean, and whether it has a batch (see `launcher.sites`)."""

import gc
from collections import defaultdict
from contextlib import suppress
from typing import Any

from torch import nn
from torch.utils.data import DataLoader, RandomSampler

from decent.errors import TaskError
from decent.files.digests import digest_of
from decent.files.records import EMPTY
from decent.files.run_folder import RunFolder
from decent.files.writing import write_stored
from decent.model import row_names
from decent.model.row_names import VOCABULARY, is_from
from decent.runtime.shared.patching import wrap_attribute
from decent.runtime.world import World

TOKENS = 1024
"""tokens that share a digest, so that none can be guessed from it"""
ENDLESS = 10_000
"""After so many passes in a row over empty loaders, a script is waiting for a batch in vain."""


def watch_loaders(world: World) -> None:
    """Report why a loader has no batch, unless one that shuffles, as for training, has some."""
    has_batches = False
    empty_passes = 0

    def create(original: Any, loader: DataLoader[Any], *arguments: Any, **options: Any) -> None:
        nonlocal has_batches
        original(loader, *arguments, **options)
        why = _why_empty(loader)
        if not has_batches and (why or isinstance(loader.sampler, RandomSampler)):
            has_batches = not why
            world.report({"no_batch": why})

    def iterate(original: Any, loader: DataLoader[Any]) -> Any:
        nonlocal empty_passes
        empty_passes = empty_passes + 1 if _why_empty(loader) else 0
        if empty_passes > ENDLESS:
            raise TaskError(f"the script waits for a batch, but {_why_empty(loader)}")
        return original(loader)

    wrap_attribute(DataLoader, "__init__", create)
    wrap_attribute(DataLoader, "__iter__", iterate)


def _why_empty(loader: DataLoader[Any]) -> str:
    with suppress(Exception):  # a stream has no length, and a sampler may be the script's
        samples = len(loader.sampler)  # type: ignore[arg-type]
        if not samples:
            return EMPTY
        if loader.drop_last and samples < (loader.batch_size or 1):
            return (
                f"drop_last leaves nothing of its {samples} samples in batches of "
                f"{loader.batch_size}. Use drop_last=False, a smaller batch, or more data"
            )
    return ""


def publish_names(world: World, model: nn.Module) -> int:
    """Publish digests of this site's labels and tokens. Return its samples; 0 if unknown."""
    assert world.folder is not None
    gc.collect()
    objects = gc.get_objects()
    kinds = {type(each): each for each in objects}.items()
    tokenizers = {kind for kind, each in kinds if _is_tokenizer(each)}
    data_sets = {kind for kind, each in kinds if row_names.is_data_set(each)}
    loaders = [each for each in objects if issubclass(type(each), DataLoader)]
    # Without a first step to observe, the largest data set that is shuffled is taken to train.
    shuffled = [e.dataset for e in loaders if isinstance(vars(e).get("sampler"), RandomSampler)]
    candidates = shuffled or [each for each in objects if type(each) in data_sets]
    training = world.training_data() or sorted(candidates, key=_length)[-1:]

    found = [*row_names.names_in_model(model)]
    found += [names for data in training for names in row_names.names_in_data(data)]
    for tokenizer in (each for each in objects if type(each) in tokenizers):
        tokens = sorted((row, token) for token, row in tokenizer.get_vocab().items())
        starts = range(0, len(tokens), TOKENS)
        found.append((VOCABULARY, {k: repr(tokens[k : k + TOKENS]) for k in starts}))

    rows = defaultdict[tuple[str, int], set[str]](set)
    for kind, names in found:
        for row, name in names.items():
            rows[kind, row].add(name)
    digests = defaultdict[str, dict[str, str]](dict)
    own_names = {}
    for (kind, row), each in rows.items():
        name = " or ".join(map(repr, sorted(each)))
        digest = digest_of([f"{world.run} {name}".encode()]).hex()[:12]
        digests[kind][str(row)] = digest
        if kind != VOCABULARY:
            own_names[digest] = name
    folder = RunFolder(world.folder).worker(world.me)
    write_stored(folder.names, {"names": own_names})
    write_stored(folder.site, {"run": world.run, "digests": digests})
    return sum(map(_length, training))


def _is_tokenizer(value: Any) -> bool:
    is_wrapped = is_from(value, "transformers", "PreTrainedTokenizerBase")
    return is_wrapped or is_from(value, "tokenizers", "Tokenizer")


def _length(data: Any) -> int:
    with suppress(Exception):  # `len` runs code of the script
        return len(data)
    return 0
