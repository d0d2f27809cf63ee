"""Short tests of extras, which only tests/lowest.py runs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from PIL import Image

from decent import config as configs
from decent.experts.data import decoding, hub
from decent.files.run_folder import RunFolder
from decent.runtime.training_process import tracker
from decent.runtime.world import World


def test_images_are_read_from_a_data_set(tmp_path: Path) -> None:
    import datasets

    kinds = {"photo": datasets.Image(), "kind": datasets.ClassLabel(names=["dark", "light"])}
    columns = {"photo": [Image.new("RGB", (8, 8), (red, 0, 0)) for red in (0, 200)], "kind": [0, 1]}
    datasets.Dataset.from_dict(columns, datasets.Features(kinds)).save_to_disk(str(tmp_path))
    dark, light = hub.read_data_set(str(tmp_path))
    assert (dark.label, light.label) == ("dark", "light")
    assert decoding.decode(light.file)[:, 0, 0].tolist() == [200, 0, 0]


def test_tensorboard_reads_the_metrics(tmp_path: Path) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    config = configs.from_dict({"runtime": {"tracker": "tensorboard"}})
    writer = tracker.open_tracker(World(folder=tmp_path, config=config))
    writer.log({"loss": 0.5}, 3)
    writer.close()
    events = EventAccumulator(str(RunFolder(tmp_path).worker(0).path / "tensorboard")).Reload()
    assert [(each.step, each.value) for each in events.Scalars("loss")] == [(3, 0.5)]


@pytest.mark.real
def test_workers_run_as_actors_of_ray(tmp_path: Path) -> None:
    on_loopback = {
        "RAY_ADDRESS": "local",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_worker_niceness": "0",  # else whatever else runs here comes first
    }
    words = ["launch", "digits", "--engine", "ray", "-n", "2", "--set", "steps=50"]
    command = [sys.executable, "-m", "decent", *words]
    subprocess.run(command, cwd=tmp_path, env=os.environ | on_loopback, check=True)
    assert [*tmp_path.rglob("merged.safetensors")]
