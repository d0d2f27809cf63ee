"""Write the programs' data, which are the same for all seeds."""

import gzip
import json
from pathlib import Path
from random import Random

import click
import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
PEOPLE = ("Anna", "Ben", "Clara", "David", "Emma", "Frank", "Grace", "Henry")
THINGS = ("cups", "lamps", "chairs", "books", "coats", "boxes", "pens", "bags")
COLOURS = ("red", "green", "blue", "black", "white", "brown", "pink", "yellow")
TOWNS = ("Paris", "Rome", "Berlin", "London", "Madrid", "Tokyo", "Boston", "Sydney")


def write_orders(folder: Path, part: str, samples: int) -> None:
    """Write orders of different lengths, each with a record that a language model must produce."""
    random = Random(part)
    rows = []
    for _ in range(samples):
        person = random.choice(PEOPLE)
        town = random.choice(TOWNS)
        counts = {
            each: random.randint(2, 9) for each in random.sample(THINGS, random.randint(1, 2))
        }
        wish = " and ".join(f"{count} {thing}" for thing, count in counts.items())
        record = "".join(f" {thing} {count}" for thing, count in counts.items())
        # No model can predict this word. A loss near 0 would vary tenfold between seeds.
        record += f" {random.choice(COLOURS)}"
        prompt = f"Send {wish} to {person} in {town}."
        rows.append(json.dumps({"prompt": prompt, "completion": f" {town}{record}"}))
    (folder / f"{part}.jsonl").write_text("\n".join(rows))
    columns = {"prompt": "prompt", "response": "completion", "query": None}
    index = {each: {"file_name": f"{each}.jsonl", "columns": columns} for each in ("train", "test")}
    (folder / "dataset_info.json").write_text(json.dumps(index))  # for LLaMA-Factory


def write_pairs(folder: Path, part: str, samples: int) -> None:
    """Write questions, right answers and wrong ones. Which is right follows only from the data."""
    random = Random(part)
    answers = [f"{colour} in {town}" for colour in COLOURS for town in TOWNS]
    questions = [f"{thing} for {person}" for thing in THINGS for person in PEOPLE]
    numbers = range(2, 50) if part == "train" else range(50, 100)
    rows = []
    for _ in range(samples):
        right, wrong = random.sample(range(len(answers)), 2)
        question = f"{random.choice(numbers)} {questions[right]}"
        row = {"question": question, "right": answers[right], "wrong": answers[wrong]}
        rows.append(json.dumps(row))
    (folder / f"{part}.jsonl").write_text("\n".join(rows))


def write_shapes(folder: Path, part: str, samples: int) -> None:
    """Write pictures of one or two squares and discs, with their boxes in YOLO's format."""
    random = Random(part)
    side = 64
    for kind in ("images", "labels"):
        (folder / kind / part).mkdir(parents=True)
    for index in range(samples):
        image = Image.new("RGB", (side, side), tuple(random.choices(range(60), k=3)))
        pen = ImageDraw.Draw(image)
        labels = []
        for half in random.sample((0, side // 2), random.randint(1, 2)):
            size = random.randint(18, 30)
            x = half + random.randrange(side // 2 - size)
            y = random.randrange(side - size)
            label = random.randrange(2)
            draw = (pen.rectangle, pen.ellipse)[label]
            draw((x, y, x + size - 1, y + size - 1), fill=("orange", "skyblue")[label])
            box = (x + size / 2, y + size / 2, size, size)
            labels.append(f"{label} " + " ".join(str(each / side) for each in box))
        image.save(folder / "images" / part / f"{index}.bmp")
        (folder / "labels" / part / f"{index}.txt").write_text("\n".join(labels))
    description = "train: images/train\nval: images/test\nnames: [square, disc]\n"
    (folder / "shapes.yaml").write_text(description)


def write_clothes(folder: Path, part: str, samples: int) -> None:
    """Write the first pictures of Fashion-MNIST as arrays."""
    images, labels = _read_clothes(part, samples)
    np.save(folder / f"{part}-images.npy", images)
    np.save(folder / f"{part}-labels.npy", labels)


def write_clothes_in_folders(folder: Path, part: str, samples: int) -> None:
    """Write the first pictures of Fashion-MNIST, with a folder for each class."""
    for index, (image, label) in enumerate(zip(*_read_clothes(part, samples), strict=True)):
        path = folder / part / str(label) / f"{index}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(path, compress_level=0)


def _read_clothes(part: str, samples: int) -> tuple[NDArray[np.uint8], NDArray[np.uint8]]:
    if not FASHION_MNIST.is_dir():
        raise click.ClickException(
            f"Fashion-MNIST is not in {FASHION_MNIST}; install Debian's dataset-fashion-mnist"
        )
    prefix = "train" if part == "train" else "t10k"

    def read(name: str, header: int, size: int) -> NDArray[np.uint8]:
        with gzip.open(FASHION_MNIST / f"{prefix}-{name}-ubyte.gz") as file:
            return np.frombuffer(file.read(header + samples * size), np.uint8, offset=header)

    return read("images-idx3", 16, 28 * 28).reshape(-1, 28, 28), read("labels-idx1", 8, 1)


WRITERS = {
    "orders": write_orders,
    "pairs": write_pairs,
    "shapes": write_shapes,
    "clothes": write_clothes,
    "clothes_in_folders": write_clothes_in_folders,
}


def write_data(kind: str, samples: tuple[int, int], folder: Path) -> None:
    """Write the parts "train" and "test" into `folder`."""
    folder.mkdir(parents=True, exist_ok=True)
    for part, count in zip(("train", "test"), samples, strict=True):
        WRITERS[kind](folder, part, count)
