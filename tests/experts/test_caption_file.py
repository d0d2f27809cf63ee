"""Captions are encoded once, stored without padding, and read by sample."""

from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decent.errors import TaskError
from decent.experts.data import cache
from decent.experts.data.decoding import ignore_message
from decent.experts.encoding import caption_file
from decent.experts.encoding.caption_file import (
    CaptionEmbeddings,
    CaptionsRecord,
    split_captions,
    warn_of_long_captions,
    write_captions,
)
from experts.encoders import Fake

TEXTS = st.lists(
    st.text("aé红 \n", max_size=9).map(lambda text: text.rstrip("\0")), min_size=1, max_size=20
)


def write(folder: Path, texts: list[str], encoder: Fake, as_bytes: bool = False) -> None:
    array = np.array([text.encode() for text in texts] if as_bytes else texts)
    record = CaptionsRecord("data", "encoder", width=4, pooled=8)
    write_captions(folder, array, encoder.encode, record, ignore_message)


@given(texts=TEXTS, as_bytes=st.booleans())
def test_each_sample_has_its_caption(
    texts: list[str], as_bytes: bool, tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder = tmp_path_factory.mktemp("captions")
    encoder = Fake()
    write(folder, texts, encoder, as_bytes)
    distinct = {caption for text in texts for caption in split_captions(text)}
    assert sorted(encoder.asked) == sorted(distinct - {""})
    found = CaptionEmbeddings(folder, "encoder")
    assert found.sizes == (max(1, *(len(each.split()) for each in distinct)), 4, 8)
    encoder.sizes = found.sizes
    expected = encoder([split_captions(text)[0] for text in texts])
    assert torch.equal(found.read(np.arange(len(texts))), expected)
    assert torch.equal(found.read(np.array([len(texts) - 1])), expected[-1:])
    assert found.read(np.arange(0)).shape == (0, *expected.shape[1:])


def test_one_of_several_captions_is_drawn(tmp_path: Path) -> None:
    encoder = Fake()
    write(tmp_path, ["one\n\n three \n", "three"], encoder)
    found = CaptionEmbeddings(tmp_path, "encoder")
    one, three = Fake()(["one", "three"])[:, :2]
    torch.manual_seed(0)
    drawn = found.read(np.zeros(200, np.int64), draw=True)
    is_one = (drawn == one).flatten(1).all(1)
    assert ((drawn == three).flatten(1).all(1) == ~is_one).all()
    assert 60 < is_one.sum() < 140
    assert torch.equal(found.read(np.array([1]), draw=True)[0], three)


def test_interrupted_encoding_continues(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    texts = [f"{'x' * k} {k}" for k in range(100)]
    whole = Fake()
    (tmp_path / "whole").mkdir()
    write(tmp_path / "whole", texts, whole)
    monkeypatch.setattr(cache, "SAVE_S", 0.0)

    class Interrupted(Fake):
        def encode(self, given: list[str]) -> object:
            if len(self.asked) > 50:
                raise KeyboardInterrupt
            return super().encode(given)

    first = Interrupted()
    with pytest.raises(KeyboardInterrupt):
        write(tmp_path, texts, first)
    with pytest.raises(TaskError):
        CaptionEmbeddings(tmp_path, "encoder")
    second = Fake()
    write(tmp_path, texts, second)
    assert first.asked + second.asked == whole.asked
    rows = np.arange(100)
    expected = CaptionEmbeddings(tmp_path / "whole", "encoder").read(rows)
    assert torch.equal(CaptionEmbeddings(tmp_path, "encoder").read(rows), expected)
    third = Fake()
    write(tmp_path, texts, third)
    assert third.asked == []


def test_captions_of_other_data_are_encoded_again(tmp_path: Path) -> None:
    write(tmp_path, ["one"], Fake())
    other = Fake()
    record = CaptionsRecord("other", "encoder", width=4, pooled=8)
    write_captions(tmp_path, np.array(["two"]), other.encode, record, ignore_message)
    assert other.asked == ["two"]
    with pytest.raises(TaskError):
        CaptionEmbeddings(tmp_path, "another encoder")


def test_files_have_equal_captions_once(tmp_path: Path) -> None:
    write(tmp_path, ["a red shoe", "a blue shoe"] * 5000, Fake())
    rows = np.load(tmp_path / caption_file.ROWS)
    assert rows.shape == (8, 8)
    assert rows.dtype == np.float16
    assert (tmp_path / caption_file.INDEX).stat().st_size < 130_000


@pytest.mark.parametrize(
    ("lengths", "said"),
    [
        ([5] * 200, []),
        ([5] * 199 + [6], []),
        ([5] * 199 + [80], ["the longest has 80"]),
        ([5] * 198 + [99, 99], ["2 captions are truncated to 99", "the longest has 99"]),
        ([5, 80], []),
    ],
)
def test_long_captions_are_remarked(lengths: list[int], said: list[str]) -> None:
    remarks = list[str]()
    warn_of_long_captions(np.array(lengths), 99, lambda text, lasting: remarks.append(text))
    assert len(remarks) == len(said)
    assert all(part in remark for part, remark in zip(said, remarks, strict=True))
