"""Which names of labels and tokens let sites train together, and what they tell each other."""

from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset

from decent.errors import ModelError
from decent.files.run_folder import RunFolder
from decent.launcher.sites.checks import check_sites
from decent.launcher.worker_process import WorkerProcess
from decent.runtime.training_process.lifecycle.site_start import publish_names
from decent.runtime.world import World

Kind = Callable[[list[str]], Any]


class Pictures(Dataset[int]):
    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)

    def __len__(self) -> int:
        return 10**9  # larger than what other tests have left in memory


def numbered(names: Sequence[str]) -> dict[str, int]:
    return {name: row for row, name in enumerate(names)}


def model(names: list[str]) -> nn.Module:
    inner: Any = nn.Linear(1, 1)
    inner.config = SimpleNamespace(id2label=dict(enumerate(names)))
    return nn.Sequential(inner)


def table(names: list[str], is_list: bool = False) -> Any:
    datasets = pytest.importorskip("datasets")
    label = datasets.ClassLabel(names=names)
    features = datasets.Features(tag=datasets.Sequence(label) if is_list else label)
    return datasets.Dataset.from_dict({"tag": [[0] if is_list else 0]}, features)


def tokenizer(words: list[str], is_wrapped: bool = False) -> Any:
    tokenizers = pytest.importorskip("tokenizers")
    made = tokenizers.Tokenizer(tokenizers.models.WordLevel(numbered(words), unk_token=words[0]))
    if is_wrapped:
        return pytest.importorskip("transformers").PreTrainedTokenizerFast(tokenizer_object=made)
    return made


LABELS: dict[str, Kind] = {
    "id2label": model,
    "classes": lambda names: Pictures(classes=names),
    "array": lambda names: Pictures(classes=np.array(names)),
    "class_to_idx": lambda names: Pictures(class_to_idx=numbered(names)),
    "subset": lambda names: Subset(Subset(Pictures(classes=names), [0]), [0]),
    "concatenated": lambda names: ConcatDataset(
        [Pictures(classes=["cat"]), Pictures(classes=names)]
    ),
    "own wrapper": lambda names: Pictures(base=Pictures(classes=names)),
    "ClassLabel": table,
    "list of ClassLabel": lambda names: table(names, is_list=True),
}


def publish(folder: Path, me: int, kind: Kind, names: list[str]) -> None:
    made = kind(names)
    RunFolder(folder).worker(me).path.mkdir(parents=True)
    world = World(me, 3, "run", folder, training_data=lambda: [made])
    publish_names(world, made if isinstance(made, nn.Module) else nn.Identity())


def refusal(folder: Path, own: Sequence[int], is_late: bool = False) -> str:
    files = RunFolder(folder)
    ready = [WorkerProcess(me, files.worker(me), {"state": "ready", "step": 0}, 0) for me in own]
    try:
        check_sites(files, "run", ready, is_late)
    except ModelError as error:
        return error.message
    return ""


def compare(folder: Path, kind: Kind, *sites: str) -> str:
    for me, names in enumerate(sites):
        publish(folder, me, kind, names.split())
    return refusal(folder, range(len(sites)))


def sent(folder: Path) -> str:
    return "".join(each.site.read_text() for each in RunFolder(folder).existing_workers())


@pytest.mark.parametrize("kind", LABELS)
def test_a_site_that_lacks_a_class_and_numbers_the_rest_anew_is_named(
    tmp_path: Path, kind: str
) -> None:
    text = compare(tmp_path, LABELS[kind], "cat dog fox", "cat fox")
    assert text.endswith("differ: number 1 is 'dog' at worker 0, but 'fox' at worker 1")
    assert "'cat'" not in sent(tmp_path)


def test_sites_differ_in_a_row_that_the_first_one_lacks(tmp_path: Path) -> None:
    text = compare(tmp_path, LABELS["classes"], "cat", "cat dog", "cat fox")
    assert text.endswith("number 1 is 'dog' at worker 1, but 'fox' at worker 2")


def by_common_list(names: list[str]) -> Pictures:
    return Pictures(classes=names, target_transform=lambda k: ["cat", "dog", "fox"].index(names[k]))


@pytest.mark.parametrize(
    ("kind", "other"),
    [
        (LABELS["classes"], "cat dog fox"),
        (LABELS["classes"], "cat dog"),
        (lambda names: Pictures(class_to_idx={n: "cdf".index(n[0]) for n in names}), "cat fox"),
        (by_common_list, "dog fox"),
        (lambda names: Pictures(classes=[*map(len, names)]), "mouse"),
        (lambda names: Pictures(classes=2 * names), "fox cat"),
        (model, "LABEL_0 LABEL_1 LABEL_2"),
    ],
    ids=["equal", "fewer", "gap", "transformed", "numbers", "of each sample", "unnamed"],
)
def test_names_that_agree_pass_and_are_not_sent(tmp_path: Path, kind: Kind, other: str) -> None:
    assert not compare(tmp_path, kind, "cat dog fox", other)
    assert "fox" not in sent(tmp_path)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_vocabularies_are_compared_without_sending_a_token(
    tmp_path: Path, is_wrapped: bool
) -> None:
    words = " ".join(f"word{k}" for k in range(1500))
    sites = f"{words} Meyer Smith", f"{words} Meyer Smith", f"{words} Smith Meyer"
    text = compare(tmp_path, lambda names: tokenizer(names, is_wrapped), *sites)
    assert "vocabularies differ between worker 0, 1 and worker 2, from token 1024" in text
    assert not any(word in sent(tmp_path) for word in ("word", "Meyer", "Smith"))


def test_before_a_first_step_the_shuffled_data_count(tmp_path: Path) -> None:
    for me, names in enumerate([["cat", "dog"], ["cat", "fox"]]):
        loaders = (
            DataLoader(Pictures(classes=["owl"])),
            DataLoader(Pictures(classes=names), 1, True),
        )
        RunFolder(tmp_path).worker(me).path.mkdir(parents=True)
        assert publish_names(World(me, 2, "run", tmp_path), nn.Identity()) == 10**9
        del loaders
    assert "'dog' at worker 0, but 'fox' at worker 1" in refusal(tmp_path, [0, 1])


def test_a_refused_newcomer_does_not_keep_the_next_one_out(tmp_path: Path) -> None:
    for me, names in enumerate(["cat dog", "cat fox", "cat dog"]):
        publish(tmp_path, me, LABELS["classes"], names.split())
        assert bool(refusal(tmp_path, [me], is_late=True)) == (me == 1)
