"""From images with captions to samples of a text: the models get the captions, and what is drawn
depends on the text."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from cli.conftest import decent
from PIL import Image
from safetensors.torch import load_file

from decent.experts.encoding import texts
from decent.experts.folder import partition, store
from decent.experts.task import Expert
from decent.experts.training import side_by_side
from experts import encoders
from experts.conftest import ensemble

SIZES = {"tokens": 3, "width": 4, "pooled": 8}


@pytest.fixture
def photos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Images with captions, some in files of their own, some in one for all."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(texts, "TextEncoder", encoders.Fake)
    Path("clip").mkdir()
    folder = Path("photos")
    folder.mkdir()
    lines = []
    for k in range(40):
        text = f"a {('red', 'blue')[k % 2]} shoe"
        Image.new("RGB", (8, 8), (5 * k, 0, 9) if k % 2 else (0, 0, 5 * k)).save(
            folder / f"{k}.png"
        )
        if k < 20:
            (folder / f"{k}.txt").write_text(f"{text}\n")
        else:
            lines.append(json.dumps({"file_name": f"{k}.png", "text": text}))
    (folder / "metadata.jsonl").write_text("\n".join(lines))
    return folder


def test_from_captions_to_samples(photos: Path) -> None:
    network = "mlp", {"width": 8, "depth": 1, "text": SIZES}
    given = "data.source=photos", "data.text=transformers:clip"
    home = ensemble(Path("ensemble"), *given, expert=network, router=network)
    shutil.rmtree(photos)
    red, blue = encoders.Fake()(["a red shoe", "a blue shoe"])
    names = sorted(f"{k}.png" for k in range(40))
    expected = torch.stack([(red, blue)[int(name[:-4]) % 2] for name in names])
    divided = partition.open_partition(home)
    torch.testing.assert_close(divided.labels(np.arange(40)), expected)
    assert divided.text == {"text": SIZES}
    for which in (0, "router"):
        task = Expert("ensemble", which)
        model = task.model()
        assert model.conditioning.text.in_features == 8
        task.loss(model, next(task.batches(task.data(0, 1), 64))).backward()
        assert model.leave.weight.grad.any()
    drawn = []
    for text in ("a red shoe", "a blue shoe", ""):
        line = ["experts", "sample", "ensemble", "-n", "2", "--guidance", "2", "--text", text]
        done = decent(*line, "-o", "drawn.safetensors")
        assert done.exit_code == 0, done.output
        drawn.append(load_file("drawn.safetensors")["x"])
    for first, second in ((0, 1), (0, 2), (1, 2)):
        assert not torch.allclose(drawn[first], drawn[second], atol=0.01)
    given = {}
    models = {"probe": lambda x, t, condition: given.update(captions=condition) or x}
    rows, _ = side_by_side.draw_panels(divided, store.open_pipeline(home), models)
    assert {*rows} == {"a red shoe", "a blue shoe"}
    torch.testing.assert_close(given["captions"][:: side_by_side.COLUMNS], encoders.Fake()(rows))


def test_captions_are_encoded_once_for_all_partitions(
    photos: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[str] = []
    encode = encoders.Fake.encode
    monkeypatch.setattr(
        encoders.Fake, "encode", lambda self, given: asked.extend(given) or encode(self, given)
    )
    line = ["--set", "data.text=transformers:clip", "--set", "data.latent=none"]
    line += ["--set", "partition.features=pixels", "--set", "partition.fine=8"]
    for source, folder in ((photos, "first"), ("first/settings.toml", "second")):
        done = decent("experts", "partition", source, "-o", folder, *line)
        assert done.exit_code == 0, done.output
    assert sorted(asked) == ["a blue shoe", "a red shoe"]
    assert Path("first/captions.npy").samefile("second/captions.npy")


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("partition photos --set data.text=transformers:clip", "3.png has no caption"),
        ("partition photos --set data.text=clip", '"transformers:PATH"'),
        ("partition digits --set data.text=transformers:clip", "digits has no captions"),
    ],
)
def test_missing_captions_are_reported(photos: Path, line: str, said: str) -> None:
    (photos / "3.txt").unlink()
    done = decent("experts", *line.split(), "-o", "ensemble")
    assert done.exit_code == 2
    assert said in done.stderr.splitlines()[-1]
