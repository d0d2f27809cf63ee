"""Folders of images: every kind comes out as a viewer shows it, what is none is told of, and the
commands of docs/diffusion.md lead from one to a picture."""

import re
import shlex
import shutil
import sys
import tarfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cli.conftest import decent
from PIL import Image, ImageDraw
from safetensors.numpy import save_file

from decent.errors import TaskError
from decent.experts.data import archives, decoding, hub, metadata, sources
from decent.experts.folder import manifest, partition
from decent.experts.model import settings

RED, WHITE = (255, 0, 0), (255, 255, 255)
PAGE = Path(__file__).resolve().parents[2] / "docs" / "diffusion.md"


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty folder, the current one."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


def transparent(mode: str) -> Image.Image:
    """Red, and nothing in the right half."""
    image = Image.new("RGBA", (8, 8), RED)
    image.paste((0, 0, 0, 0), (4, 0, 8, 8))
    return image.convert(mode)


def turned() -> tuple[Image.Image, Image.Exif]:
    """White above red, stored on its side as a camera does it."""
    image = Image.new("RGB", (8, 8), WHITE)
    image.paste(RED, (0, 4, 8, 8))
    exif = Image.Exif()
    exif[0x0112] = 6
    return image.transpose(Image.Transpose.ROTATE_90), exif


@pytest.mark.parametrize(
    ("image", "name", "first", "last"),
    [
        (Image.new("L", (8, 8), 51), "a.png", (51,) * 3, (51,) * 3),
        (Image.new("1", (8, 8), 1), "a.png", WHITE, WHITE),
        (Image.new("RGB", (8, 8), RED).quantize(4), "a.gif", RED, RED),
        (Image.new("CMYK", (8, 8), (0, 255, 255, 0)), "a.tiff", RED, RED),
        (Image.fromarray(np.full((8, 8), 0x33FF, np.uint16)), "a.png", (51,) * 3, (51,) * 3),
        (Image.fromarray(np.full((8, 8), 0x33FF, np.int32)), "a.tiff", (51,) * 3, (51,) * 3),
        (transparent("RGBA"), "a.png", RED, WHITE),
        (transparent("RGBA").quantize(4), "a.png", RED, WHITE),
        (turned(), "a.png", WHITE, RED),
        (Image.new("RGB", (1, 1), RED), "a.png", RED, RED),
        (Image.new("RGB", (1, 900), RED), "a.webp", RED, RED),
        (Image.new("RGB", (4000, 3000), RED), "a.jpg", RED, RED),
    ],
)
def test_images_are_read_as_viewers_show_them(
    tmp_path: Path, image: object, name: str, first: tuple[int, ...], last: tuple[int, ...]
) -> None:
    image, exif = image if isinstance(image, tuple) else (image, Image.Exif())
    image.save(tmp_path / name, exif=exif)
    found = decoding.decode(tmp_path / name, 4)
    assert (found.shape, found.dtype) == ((3, 4, 4), np.uint8)
    np.testing.assert_allclose(found[:, 0, 0], first, atol=2)
    np.testing.assert_allclose(found[:, -1, -1], last, atol=2)


def save(path: Path, colour: object = RED, size: tuple[int, int] = (8, 8)) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.new("RGB", size, colour).save(path)


def gather(photos: Path, tell: decoding.Tell = decoding.ignore_message) -> None:
    decoding.write_image_archive(
        decoding.find_images(photos, tell), photos.name, photos.parent / "x.npz", tell
    )


def test_folders_are_labels_and_other_files_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    photos, told = tmp_path / "photos", list[str]()
    for name in ("dog/old/b.png", "dog/a.png", "cat/c.png", ".trash/x.png", "cat/.hidden.png"):
        save(photos / name, (len(name), 0, 0))
    save(photos / "cat" / "large.png", size=(20, 20))
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 40)  # 64 are warned of, 400 an error
    (photos / "cat" / "cut.png").write_bytes((photos / "cat" / "c.png").read_bytes()[:45])
    for name in ("README.txt", "z.txt", "empty/none.txt"):
        (photos / name).parent.mkdir(exist_ok=True)
        (photos / name).write_text("")
    gather(photos, lambda text, lasting=False: told.append(text))
    data = sources.load(str(tmp_path / "x.npz"))
    assert isinstance(data.x, np.memmap)
    assert data.x[:, 0, 0, 0].tolist() == [len("cat/c.png"), len("dog/a.png"), len("dog/old/b.png")]
    assert (data.names, data.labels.tolist()) == (("cat", "dog"), [0, 1, 1])
    assert any("3 .txt" in text for text in told)
    assert all(word in told[-1] for word in ("2 of 5", "cat/cut.png (", "cat/large.png ("))
    save(photos / "beside.png")
    gather(photos)
    assert sources.load(str(tmp_path / "x.npz")).labels is None


def test_an_interrupted_import_leaves_no_files(tmp_path: Path) -> None:
    for k in range(3):
        save(tmp_path / "photos" / f"{k}.png")

    def interrupt(text: str) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        gather(tmp_path / "photos", interrupt)
    save(tmp_path / "photos" / "3.png", size=(8, 9))
    with pytest.raises(TaskError, match=r"3\.png has 8 × 9 pixels, .*8 × 8.*options\.size=32"):
        gather(tmp_path / "photos")
    assert [path.name for path in tmp_path.iterdir()] == ["photos"]


def test_an_ensemble_keeps_its_images(here: Path) -> None:
    draw = np.random.default_rng(0).integers(0, 256, (20, 3), dtype=np.uint8)
    for k, colour in enumerate(draw):
        save(here / "photos" / f"{k}.png", tuple(map(int, colour)))
    chosen = settings.load("photos", ["data.latent=pca:2", "partition.method=random"])
    partition.partition(chosen, here / "ensemble")
    (here / "photos").rename("elsewhere")
    data = partition.open_partition(here / "ensemble").data
    assert (data.name, data.shape) == ("photos", (3, 8, 8))


def test_tar_files_of_webdataset_are_read(here: Path) -> None:
    for k in range(30):
        save(here / f"in/{k // 20}/{k:03}.png", (k, 0, 0))
        (here / f"in/{k // 20}/{k:03}.cls").write_text(f"{k % 3}\n")
        (here / f"in/{k // 20}/{k:03}.txt").write_text(f"shade {k}")
    Path("shards").mkdir()
    for part in "01":
        with tarfile.open(f"shards/{part}.tar", "w") as tar:
            tar.add(f"in/{part}", ".")
    items = archives.read_archives(archives.find_archives(Path("shards")))
    decoding.write_image_archive(items, "shards", Path("x.npz"), captions=True)
    data = sources.load("x.npz")
    shades = data.x[:, 0, 0, 0].tolist()
    assert sorted(shades) == list(range(30))
    assert [data.names[label] for label in data.labels] == [str(shade % 3) for shade in shades]
    assert data.texts.tolist() == [f"shade {shade}".encode() for shade in shades]


def test_further_zip_files_are_not_ignored_in_silence(here: Path) -> None:
    save(here / "photos/0.png", (0, 0, 0))
    paths = [Path(shutil.make_archive(name, "zip", "photos")) for name in "ab"]
    said = []
    archives.read_archives(paths, lambda text, lasting=False: said.append(text))
    assert "only a.zip is read, of 2 archives" in said[0]


def test_zip_and_tar_files_are_read_like_folders(here: Path) -> None:
    for part, k, kind in (
        (part, k, kind) for part in ("train", "test") for k in range(3) for kind in ("a", "b")
    ):
        save(here / f"photos/{part}/{kind}/{k}.png", (k, 0, 0))
    (here / "photos/train/a/0.txt").write_text("a first one")
    for form in ("zip", "tar", "gztar"):
        shutil.make_archive("packed", form, "photos")
    expected = [item._replace(file=b"") for item in decoding.find_images(here / "photos")]
    assert [item.test for item in expected] == [True] * 6 + [False] * 6
    for name in ("packed.zip", "packed.tar", "packed.tar.gz"):
        found = [*archives.read_archives([Path(name)])]
        assert all(
            decoding.decode(item.file() if callable(item.file) else item.file).size
            for item in found
        )
        plain = [item._replace(file=b"", name=item.name.removeprefix(f"{name}/")) for item in found]
        assert sorted(plain) == expected
        decoding.write_image_archive(found, name, Path("x.npz"))
        data = sources.load("x.npz")
        assert (len(data), len(data.test)) == (6, 6)
        assert data.test.labels.tolist() == [0, 0, 0, 1, 1, 1]


@pytest.mark.parametrize(
    ("others", "expected"),
    [(["old.tar", "embeddings.npy"], 3), (["a.npy", "b.npy", "c.npy", "d.npy"], 40)],
)
def test_what_a_folder_has_most_of_is_used(here: Path, others: list[str], expected: int) -> None:
    for k in range(3):
        save(here / f"photos/{k}.png", (k, 0, 0))
    for name in others:
        if name.endswith(".npy"):
            np.save(here / "photos" / name, np.random.default_rng(0).normal(size=(10, 4)))
        else:
            tarfile.open(here / "photos" / name, "w").close()
    chosen = settings.load("photos", ["data.latent=none"])
    assert len(partition.read_data(chosen, here / "ensemble")) == expected


@pytest.mark.parametrize(("white", "dtype"), [(1, "f4"), (255, "f4"), (1, "f8")])
def test_the_range_of_floats_must_be_said(here: Path, white: int, dtype: str) -> None:
    bytes_ = np.random.default_rng(0).integers(0, 256, (20, 1, 8, 8), dtype=np.uint8)
    np.savez("bytes.npz", x=bytes_)
    np.savez("floats.npz", x=(bytes_ / 255 * white).astype(dtype))
    few = ["data.latent=none", "partition.method=random", "partition.experts=2"]
    with pytest.raises(TaskError, match=rf"range = \[0, {white}\]"):
        partition.partition(settings.load("floats.npz", few), here / "one")
    chosen = settings.load("floats.npz", [*few, f"data.options.range=[0, {white}]"])
    partition.partition(chosen, here / "two")
    rows = partition.open_partition(here / "two").data.rows(slice(0, 20))
    np.testing.assert_allclose(rows, sources.load("bytes.npz").rows(slice(0, 20)), atol=1e-6)


def test_data_sets_of_hugging_face_are_read(tmp_path: Path) -> None:
    datasets = pytest.importorskip("datasets")
    kinds = datasets.Image(), datasets.ClassLabel(names=["dark", "light"]), datasets.Value("string")
    features = datasets.Features(dict(zip(("photo", "kind", "text"), kinds, strict=True)))
    rows = [(Image.new("RGB", (8, 8), (40 * k, 0, 0)), k // 3, f"shade {k}") for k in range(6)]
    columns = dict(zip(features, map(list, zip(*rows, strict=True)), strict=True))
    made = datasets.Dataset.from_dict(columns, features=features)
    datasets.DatasetDict({"train": made, "few": made.select([4])}).save_to_disk(tmp_path)
    found = [*hub.read_data_set(str(tmp_path))]
    assert [(item.label, item.text) for item in found[2:4]] == [
        ("dark", "shade 2"), ("light", "shade 3"),
    ]  # fmt: skip
    assert decoding.decode(found[5].file)[:, 0, 0].tolist() == [200, 0, 0]
    assert len([*hub.read_data_set(str(tmp_path), split="few")]) == 1
    with pytest.raises(TaskError, match=r"no split 'test'.*train, few"):
        next(hub.read_data_set(str(tmp_path), split="test"))


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("empty", "empty contains no images"),
        ("texts", "texts contains no images"),
        ("heic", "pip install pillow-heif"),
        ("~/nothing", "~/nothing: No such file or directory"),
        ("one --set partition.experts=10", "partition.experts = 10 is more than the 9 samples"),
        ("one --set data.options.sise=8", "Did you mean size"),
        ("one --set data.options.size=-1", "size = -1"),
        ("one --set expert.network=dit", "samples are [64]"),
        ("x.npy", "Transpose them"),
        ("latents.npy --set expert.network=dit", "Set data.latent = 'none'"),
        (
            "one --set data.latent=pca:2 --set partition.method=labels",
            "one has no labels",
        ),
        ("parts", "parts/b.npy has samples float64[5], but a.npy has samples float64[4]"),
        ("cut.tar", "cut.tar: unexpected end of data"),
        ("end.tar", "end.tar: unexpected end of data"),
        ("cut.safetensors", "cut.safetensors: "),
        ("datasets:nothing/here", "pip install datasets"),
    ],
)
def test_invalid_folders_exit_with_2(
    here: Path, monkeypatch: pytest.MonkeyPatch, line: str, said: str
) -> None:
    Path("empty").mkdir()
    for k in range(9):
        save(Path(f"one/cat/{k}.png"), (k, 0, 0))
    Path("texts").mkdir()
    Path("texts/a.txt").write_text("no image")
    np.save("x.npy", np.zeros((200, 16, 16, 3), np.uint8))
    np.save("latents.npy", np.random.default_rng(0).standard_normal((200, 4, 4, 8)))
    Path("parts").mkdir()
    for name, size in (("a", 4), ("b", 5)):
        np.save(f"parts/{name}.npy", np.eye(size))
    with tarfile.open("whole.tar", "w", format=tarfile.GNU_FORMAT) as tar:
        tar.add("one")
    whole = Path("whole.tar").read_bytes()
    last = whole.rfind(b"one/cat/8.png")  # where the last header begins
    Path("end.tar").write_bytes(whole[:last])
    Path("cut.tar").write_bytes(whole[: last + 550])
    Path("heic").mkdir()
    Path("heic/IMG_0001.HEIC").write_bytes(b"\0\0\0\x24ftypheic")
    save_file({"x": np.eye(9)}, "cut.safetensors")
    Path("cut.safetensors").write_bytes(Path("cut.safetensors").read_bytes()[:-8])
    monkeypatch.setitem(sys.modules, "datasets", None)
    before = sorted(here.rglob("*"))
    done = decent("experts", "partition", *line.split(), "-o", "ensemble")
    assert done.exit_code == 2
    assert said in done.stderr.splitlines()[-1]
    assert sorted(here.rglob("*")) == before


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(300)  # a process for each network, on whatever the machine has left
def test_the_commands_of_the_documentation_work(here: Path) -> None:
    """Its own commands and settings, with a few steps in place of many."""
    for k in range(120):
        image = Image.new("RGB", (40, 30), (k, 0, 90))
        pen, box = ImageDraw.Draw(image), (5 + k % 7, 5, 25 + k % 7, 25)
        kind = ("circle", "square", "line")[k % 3]
        {"circle": pen.ellipse, "square": pen.rectangle, "line": pen.line}[kind](box, fill=WHITE)
        (here / "photos" / kind).mkdir(parents=True, exist_ok=True)
        image.save(here / "photos" / kind / f"{k}.png")
    section = PAGE.read_text().split("## From a folder of images to a grid\n")[1].split("\n## ")[0]
    [table, console] = re.findall(r"```\w+\n(.*?)```", section, re.S)
    Path("photos.toml").write_text(table)
    for line in console.splitlines():
        few = ["--set", "expert.steps=3", "--set", "router.steps=3", "--set", "partition.fine=16"]
        done = decent(*shlex.split(line)[1:], *(few if "partition" in line else []))
        assert done.exit_code == 0, done.output
    with Image.open("out.png") as image:
        assert image.size == (3 * (6 * 24 + 5),) * 2
    assert manifest.read(Path("ensemble")).names == ("circle", "line", "square")


@pytest.mark.parametrize(
    ("value", "lines"),
    [(" a shoe ", ["a shoe"]), (["a shoe", "red\nshoe "], ["a shoe", "red shoe"]), (None, [])],
)
def test_a_table_may_have_several_captions_for_an_image(value: Any, lines: list[str]) -> None:
    assert metadata.cell_as_caption(value).splitlines() == lines
