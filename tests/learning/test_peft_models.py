"""What a run does if peft cannot save an adapter."""

from pathlib import Path

import pytest
from torch import nn

from decent.files.run_folder import ADAPTER, RunFolder
from decent.learning.result import save_merged_model


class Unsavable(nn.Linear):
    """A model that looks like one of peft, and cannot be saved by it."""

    peft_config = {"default": None}  # noqa: RUF012

    def save_pretrained(self, folder: str) -> None:
        raise ValueError("unknown kind")


def test_the_merged_model_is_kept_if_the_adapter_cannot_be_saved(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="unknown kind"):
        save_merged_model(tmp_path, Unsavable(2, 2), [0, 1])
    assert RunFolder(tmp_path).merged.exists()
    assert not (tmp_path / ADAPTER).exists()
