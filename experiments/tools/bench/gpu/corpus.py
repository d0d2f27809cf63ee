"""Write a corpus that needs no download: `corpus.py FILE VOCABULARY SOURCES`.

It consists of so many Python files of the installed libraries, so it depends on their versions.
"""

import importlib.util
import random
import sys
from itertools import islice
from pathlib import Path

import numpy as np
from tokenizers import ByteLevelBPETokenizer

LIBRARIES = "matplotlib", "networkx", "numpy", "scipy", "sklearn", "sympy", "torch"
MIN_CHARACTERS = 1000
MAX_CHARACTERS = 40_000
"""Longer files are cut, so that generated tables do not fill the corpus."""
TOKENIZER_SOURCES = 1500
"""The vocabulary is learned from this many files."""
HELD_OUT_SHARE = 0.04


def read_sources(count: int) -> list[str]:
    """Return the texts of `count` random files."""
    files: list[Path] = []
    for name in LIBRARIES:
        spec = importlib.util.find_spec(name)
        assert spec is not None
        files += sorted(Path(str(spec.origin)).parent.rglob("*.py"))
    random.Random(0).shuffle(files)
    texts = (file.read_text("utf-8", errors="replace")[:MAX_CHARACTERS] for file in files)
    return [*islice((text for text in texts if len(text) > MIN_CHARACTERS), count)]


def write_corpus(file: Path, vocabulary: int, sources: int) -> None:
    texts = read_sources(sources)
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(texts[:TOKENIZER_SOURCES], vocabulary, show_progress=False)
    ids = [np.array(each.ids, np.uint16) for each in tokenizer.encode_batch(texts)]
    held_out = int(HELD_OUT_SHARE * len(ids))
    np.savez(file, test=np.concatenate(ids[:held_out]), train=np.concatenate(ids[held_out:]))


if __name__ == "__main__":
    write_corpus(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
