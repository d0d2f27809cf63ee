"""A store on the strict device: what a step costs there, and that it computes as a CPU does.

`pytest -s tests/devices/test_store.py -k steady` prints the costs.
"""

import gc
from contextlib import nullcontext

import numpy as np
import pytest
import torch

from decent.store import placement
from decent.store.workspace import workspace_on
from decent.worker.codes.vectors import UNIT, Coded
from decent.worker.jobs import Code, Term

from .stores import CodedModel, on_device

pytestmark = pytest.mark.real
PEERS = 3
GPT2_VALUES = 124_439_808


def gpt2_shapes(layers: int, words: int) -> list[tuple[int, ...]]:
    norm = [(768,), (768,)]
    attention = [(768, 2304), (2304,), (768, 768), (768,)]
    mlp = [(768, 3072), (3072,), (3072, 768), (768,)]
    return [(words, 768), (1024, 768), *(norm + attention + norm + mlp) * layers, *norm]


def queue_updates(model: CodedModel, own: list[Coded]) -> None:
    """Queue what a replica does with its own update, and with one of each peer."""
    for piece, coded in enumerate(own):
        held = Term(coded.vector, factor=-PEERS * UNIT)
        model.common.apply(piece, [Term(coded.vector, 1)], [held])
    for peer in range(PEERS):
        for piece, coded in enumerate(own):
            terms = [Term(model.coder.decode(piece, coded.layers, coded.payload), 1, UNIT)]
            if peer == 1:  # half of the peers' updates take the place of the own one
                terms.append(Term(coded.vector, factor=-PEERS * UNIT))
            model.common.apply(piece, terms, [] if peer == 1 else None)


@on_device
def test_a_steady_step_of_gpt2_moves_only_its_messages() -> str:
    backend = torch.strict
    workspace_on.cache_clear()
    gc.collect()
    tensors = [torch.empty(shape, device="strict") for shape in gpt2_shapes(12, 50_257)]
    noise = torch.randn(1009).mul_(1e-4).repeat(40_000)

    def train() -> None:
        for each in tensors:
            each.view(-1).add_(noise[: each.numel()].to("strict"))

    for each in tensors:
        each.fill_(0.02)
    model = CodedModel(tensors)
    assert model.store.parameters.size == GPT2_VALUES
    model.common.copy_parameters()
    model.finish()
    train()
    of_script = backend.memory_allocated()
    backend.reset_counts()
    placement.move_to_device(model.store, may_set_aside=False)
    assert not model.store.references[model.common.number].workspace.is_host
    own = model.encode(Code.SIGNS)
    peak = backend.counts().peak
    for _ in range(2):  # the first one may still allocate
        train()
        queue_updates(model, own)
        backend.synchronize()
        backend.reset_counts()
        own = model.encode(Code.SIGNS)
        counts = backend.counts()
        peak = max(peak, counts.peak)

    messages = (1 + PEERS) * sum(each.payload.nbytes for each in own)
    moved = counts.bytes_to_device + counts.bytes_to_host
    beyond = peak - of_script - 4 * GPT2_VALUES
    figures = (
        f"{len(own)} pieces: {moved / 1e6:.1f} MB on the bus, {moved / messages:.3f} times the "
        f"messages; {counts.drains + counts.side_waits} waits; {counts.operations} operations; "
        f"4 bytes for each parameter and {beyond / 1e6:.0f} MB at the peak"
    )
    assert moved <= 1.2 * messages, figures
    assert counts.drains == counts.side_waits == 0, figures
    assert counts.operations <= 400, figures
    assert beyond <= 256e6, figures
    return figures


SHAPES = [(300, 700), (700,), (129, 4, 128), (3,), (1000, 257), (257,)]


@pytest.mark.parametrize("mode", ["float32", "autocast", "bfloat16"])
@pytest.mark.parametrize("code", ["SIGNS", "TWO_BITS", "FACTORS", "LARGEST"])
@on_device
def test_the_device_and_the_cpu_get_the_same_integers(code: str, mode: str) -> None:
    torch.manual_seed(0)
    dtype = torch.bfloat16 if mode == "bfloat16" else torch.float32
    first = [torch.randn(shape).mul_(0.05).to(dtype) for shape in SHAPES]
    models = []
    for device in "cpu", "strict":
        model = CodedModel([each.to(device, copy=True) for each in first], code == "FACTORS")
        model.common.copy_parameters()
        model.finish()
        placement.move_to_device(model.store, may_set_aside=False)
        assert model.store.references[model.common.number].workspace.device.type == device
        models.append(model)
    start = models[0].integers()
    expected = start.astype(np.float64)

    for _ in range(3):
        for model in models:
            for each in model.store.parameters.tensors:
                each += torch.randn(each.shape).mul_(2e-3).to(each)
        before = [model.values() for model in models]
        with (
            torch.autocast("cpu", torch.bfloat16) if mode == "autocast" else nullcontext(),
            torch.autocast("strict", torch.bfloat16) if mode == "autocast" else nullcontext(),
        ):
            sent = [model.encode(Code[code]) for model in models]
            changes = np.zeros((2, start.size))
            for me, model in enumerate(models):
                for origin in me, 1 - me:  # so each gets them in another order
                    for piece, coded in enumerate(sent[origin]):
                        vector = coded.vector
                        if origin != me:
                            vector = model.coder.decode(piece, coded.layers, coded.payload)
                        model.common.apply(piece, [Term(vector, 1, UNIT * (origin != me))])
                        everywhere = np.arange(model.common.size(piece))
                        changes[origin, model.common.spans[piece]] = vector.at(everywhere)
                model.finish()
        assert changes.any(1).all()
        on_cpu, on_strict = (model.integers() for model in models)
        np.testing.assert_array_equal(on_strict, on_cpu)
        # `at` leaves out the rounding of products.
        atol = 2 * (code == "FACTORS")
        np.testing.assert_allclose(on_cpu, expected + changes.sum(0), rtol=0, atol=atol)
        expected = on_cpu.astype(np.float64)
        for me, model in enumerate(models):
            change = model.values() - before[me]
            np.testing.assert_allclose(change, UNIT * changes[1 - me], rtol=0, atol=1e-7)
