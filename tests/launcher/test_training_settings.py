"""An interrupted training continues if only settings changed that do not concern its network."""

import json
from pathlib import Path

import pytest

from decent.errors import ConfigError
from decent.experts.launch.training_settings import check_unchanged, settings_file
from decent.experts.model import settings
from decent.experts.task import training_config


def write(folder: Path, *overrides: str) -> None:
    settings.write(settings.load(None, ["expert.steps=300", *overrides]), folder)


@pytest.mark.parametrize(
    ("name", "change", "changed"),
    [
        ("expert_0", "sampling.steps=7", ""),
        ("expert_0", "router.lr=0.1", ""),
        ("router", "expert.lr=0.1", ""),
        ("expert_0", "expert.lr=0.1", "expert.lr is now 0.1, and was 0.001"),
        ("dense", "expert.options.width=8", "expert.options.width is now 8, and was None"),
        ("router", "router.balanced=true", "router.balanced"),
        ("student", "expert.steps=400", "steps is now 400"),
        ("expert_0", "seed=1", "seed is now 1"),
        ("expert_0", "data.conditional=true", "data.conditional"),
    ],
)
def test_only_settings_of_the_network_must_stay(
    tmp_path: Path, name: str, change: str, changed: str
) -> None:
    write(tmp_path)
    steps = 300 if name == "dense" else None  # its own number follows from the partition
    check_unchanged(tmp_path, name, training_config(tmp_path, name, steps), resumes=False)
    check_unchanged(tmp_path, name, training_config(tmp_path, name, steps), resumes=True)
    write(tmp_path, change)
    config = training_config(tmp_path, name, steps)
    if not changed:
        check_unchanged(tmp_path, name, config, resumes=True)
        return
    with pytest.raises(ConfigError) as caught:
        check_unchanged(tmp_path, name, config, resumes=True)
    assert changed in str(caught.value)
    check_unchanged(tmp_path, name, config, resumes=False)  # it starts again
    check_unchanged(tmp_path, name, config, resumes=True)


def test_settings_that_are_new_in_this_version_do_not_count_as_changed(tmp_path: Path) -> None:
    write(tmp_path)
    config = training_config(tmp_path, "expert_0")
    check_unchanged(tmp_path, "expert_0", config, resumes=False)
    path = settings_file(tmp_path, "expert_0")
    stored = json.loads(path.read_text())
    del stored["settings"]["expert"]["start"]
    path.write_text(json.dumps(stored))
    check_unchanged(tmp_path, "expert_0", config, resumes=True)
    path.unlink()  # an earlier version stored nothing
    check_unchanged(tmp_path, "expert_0", config, resumes=True)
