"""A small language model for all tests of this folder."""

from pathlib import Path
from typing import Any

import pytest

TEXTS = [
    "The cat sat on the mat. The dog ran to the cat, and the cat ran up the tree.\n" * 9,
    "def add(a, b):\n    return a + b\n\n\ndef double(a):\n    return add(a, a)\n" * 9,
]


@pytest.fixture(scope="session")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a language model of 40,000 parameters."""
    from small_language_model import make_base

    from decent.model.devices import torch_threads

    folder = tmp_path_factory.mktemp("base")
    with torch_threads(1):
        make_base(folder, TEXTS)
    return folder


@pytest.fixture(scope="session")
def tokenizer(base: Path) -> Any:
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(base)
