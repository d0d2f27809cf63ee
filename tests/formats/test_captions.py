"""An ensemble with captions that the release 3ad193f stored, with a vector for each caption.

Its text encoder is small, with random weights, and knows the words "a red blue shoe". Next to it
are samples that the release drew.
"""

from pathlib import Path

import numpy as np
import pytest
from cli.conftest import decent
from safetensors.numpy import load_file

from decent.experts.folder.partition import open_partition
from formats.conftest import Stored

DRAWN = ["-n", "4", "--steps", "3", "--seed", "1", "--guidance", "2", "--text", "a red shoe"]


def test_samples_of_a_text_are_those_that_the_release_drew(stored: Stored, tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    out = tmp_path / "samples.safetensors"
    done = decent("experts", "sample", stored("3ad193f", "captions"), *DRAWN, "-o", out)
    assert done.exit_code == 0, done.output
    expected = load_file(stored("3ad193f", "captions.safetensors"))["x"]
    np.testing.assert_allclose(load_file(out)["x"], expected, atol=1e-5)


def test_its_captions_are_vectors(stored: Stored) -> None:
    divided = open_partition(stored("3ad193f", "captions"))
    assert divided.text == {"text": 8}
    red, blue = divided.labels(np.arange(2))
    assert red.shape == blue.shape == (8,)
    assert not np.allclose(red, blue)
    assert np.allclose(divided.labels(np.array([4, 7])), [red, blue])
