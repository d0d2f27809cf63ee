"""Both ends decode a chunk to the same values."""

import sys
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decent.worker.codes import codecs
from decent.worker.codes.codecs import Codec
from decent.worker.codes.quantizer import Quantizer
from decent.worker.pairs import halves
from worker.common import examples

SPARSE = [codecs.get("topk", share=share, bits=bits) for share in (0.01, 0.3) for bits in (2, 4, 8)]
KINDS = [codecs.get(name) for name in codecs.CODECS] + SPARSE


def pair(seed: int, size: int, scale: float = 1e-2) -> tuple[Any, Any]:
    """Return the same chunk at two workers whose models are similar."""
    rng = np.random.default_rng(seed)
    ours = rng.normal(size=size).astype(np.float32)
    return ours, ours + scale * rng.normal(size=size).astype(np.float32)


@examples(40)
@given(st.sampled_from(KINDS), st.integers(0, 99), st.integers(1, 3000), st.booleans())
def test_both_ends_decode_the_same_values(codec: Codec, seed: int, size: int, known: bool) -> None:
    """So the differences that they mix are opposite to the bit, with any codec."""
    ours, theirs = pair(seed, size)
    asked = codec.encode_request(ours, np.roll(ours, 1) if known else None)
    heard = codec.decode_message(asked.payload, size, ours.dtype)
    answered = codec.encode_reply(theirs, heard)
    answer = codec.decode_message(answered.payload, size, ours.dtype, asked)
    np.testing.assert_array_equal(heard.values, asked.values)
    np.testing.assert_array_equal(answer.values, answered.values)
    here, there = answer.values - asked.values, heard.values - answered.values
    np.testing.assert_array_equal(here, -there)


@examples(40)
@given(st.integers(0, 99), st.integers(1, 999), st.integers(2, 8), st.integers(1, 300))
def test_the_quantization_error_is_at_most_half_a_step(
    seed: int, size: int, bits: int, block: int
) -> None:
    steps, (values, _) = Quantizer(block, bits), pair(seed, size)
    coded = steps.encode(values)
    assert coded.nbytes == steps.nbytes(size)
    most = np.abs(values).max() / (2 ** (bits - 1) - 1)
    assert np.abs(steps.decode(coded, size) - values).max() <= most / 2 * (1 + 1e-5)


def test_topk_with_4_bits_sends_150_times_less() -> None:
    codec, size = codecs.get("topk", share=0.01, bits=4), 2**20
    ours, theirs = pair(0, size)
    asked = codec.encode_request(ours, theirs)
    sent = asked.payload.nbytes + codec.encode_reply(theirs, asked).payload.nbytes
    assert 2 * ours.nbytes / sent > 150


@pytest.mark.parametrize("bits", [1, 9])
def test_invalid_bits_are_refused(bits: int) -> None:
    with pytest.raises(codecs.ConfigError, match="bits"):
        codecs.get("topk", bits=bits)


@examples(40)
@given(st.integers(0, 2**32 - 1), st.integers(1, 2000))
def test_torch_and_numpy_round_alike(seed: int, size: int) -> None:
    """Also infinite numbers, those that are not numbers, and tiny ones."""
    bits = np.random.default_rng(seed).integers(0, 2**32, size, np.uint32)
    values = bits.view(np.float32)
    wide, narrow = (halves.to_bfloat16(values), halves.to_float16(values))
    back = halves.from_float16(narrow)
    finite = np.nan_to_num(values)
    coded = Quantizer().encode(finite)
    with pytest.MonkeyPatch.context() as patch, np.errstate(all="ignore"):
        patch.delitem(sys.modules, torch.__name__)
        np.testing.assert_array_equal(
            halves.from_bfloat16(halves.to_bfloat16(values)), halves.from_bfloat16(wide)
        )
        np.testing.assert_array_equal(halves.to_float16(values), narrow)
        np.testing.assert_array_equal(halves.from_float16(narrow), back)
        np.testing.assert_array_equal(Quantizer().encode(finite), coded)
