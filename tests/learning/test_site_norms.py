"""Batch norm at unlike sites gives what it gives on their pooled batches."""

import copy
import pickle
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import batch_norm as plain_batch_norm
from torch.optim.swa_utils import update_bn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from decent import config as configs
from decent.learning.site_norms import EVERY, MAX_AGE, SiteNorms, needs_site_norms
from decent.learning.site_statistics import SiteStatistics
from decent.worker.memos import ReceivedMemo


class WithActivation(nn.BatchNorm1d):
    """Like timm's layers, it calls torch's function itself."""

    def forward(self, x: Tensor) -> Tensor:
        statistics = self.running_mean, self.running_var
        return nn.functional.batch_norm(x, *statistics, self.weight, self.bias, True).relu_()


class Sites:
    """Two sites with copies of `layer`. Each has one batch, and the second is thrice as large."""

    def __init__(self, layer: nn.Module, shape: tuple[int, ...] = (4,)) -> None:
        torch.manual_seed(0)
        for each in layer.parameters():
            nn.init.normal_(each)
        self.batches = [torch.randn(200, 3, *shape), 4 + 2 * torch.randn(600, 3, *shape)]
        self.plain = layer
        self.models = [copy.deepcopy(layer) for _ in self.batches]
        self._memos: list[list[ReceivedMemo]] = [[], []]
        self.norms = [
            SiteNorms(
                self.models[me],
                SiteStatistics(me, partial(self._send, me), partial(self._take, me), 1000),
                partial(len, batch),
            )
            for me, batch in enumerate(self.batches)
        ]

    def _send(self, me: int, content: bytes) -> None:
        self._memos[1 - me].append(ReceivedMemo(me, 0, content))

    def _take(self, me: int) -> list[ReceivedMemo]:
        taken = self._memos[me]
        self._memos[me] = []
        return taken

    def train(self, steps: int, sites: tuple[int, ...] = (0, 1)) -> None:
        for _ in range(steps):
            for me in sites:
                self.models[me](self.batches[me])
                self.norms[me].after_tick()

    def pooled_output(self) -> Tensor:
        """Return the first site's part of the output for the pooled batch."""
        output: Tensor = self.plain(torch.cat(self.batches))
        return output[: len(self.batches[0])]


Make = Callable[..., Sites]
close = partial(assert_close, atol=0.03, rtol=0.02, check_dtype=False)


@pytest.fixture
def make() -> Iterator[Make]:
    plain = nn.functional.batch_norm
    made: list[Sites] = []

    def make_sites(*arguments: Any) -> Sites:
        made.append(Sites(*arguments))
        return made[-1]

    yield make_sites
    for sites in made:
        for each in sites.norms:
            each.close()
    assert nn.functional.batch_norm is plain


LAYERS = {
    "flat": (nn.BatchNorm1d, ()),
    "pictures": (nn.BatchNorm2d, (2, 2)),
    "volumes": (nn.BatchNorm3d, (2, 1, 2)),
    "synchronised": (nn.SyncBatchNorm, (4,)),
    "no momentum": (partial(nn.BatchNorm1d, momentum=None), (4,)),
    "no weights": (partial(nn.BatchNorm1d, affine=False), (4,)),
    "an activation": (WithActivation, (4,)),
}


@pytest.mark.parametrize("name", LAYERS)
def test_outputs_and_buffers_are_those_of_the_pooled_batch(make: Make, name: str) -> None:
    kind, shape = LAYERS[name]
    sites = make(kind(3), shape)
    sites.train(100)
    close(sites.models[0](sites.batches[0]), sites.pooled_output())
    pooled = torch.cat(sites.batches).transpose(0, 1).flatten(1)
    for model in sites.models:
        close(model.running_mean, pooled.mean(1), atol=0.1)
        close(model.running_var, pooled.var(1), atol=0.2)


def test_alike_sites_have_plain_outputs_and_gradients(make: Make) -> None:
    sites = make(nn.BatchNorm1d(3))
    sites.batches[1] = sites.batches[0]
    sites.train(3)
    results = []
    for model in sites.models[0], sites.plain:
        x = (3 + sites.batches[0][:5]).requires_grad_()
        output = model(x)
        results.append([output, *torch.autograd.grad(output.sin().sum(), [x, *model.parameters()])])
    assert_close(*results, atol=1e-4, rtol=1e-4)


def autocast(model: nn.Module, x: Tensor) -> Any:
    with torch.autocast("cpu"):
        return model(x.bfloat16())


def with_default_device(model: nn.Module, x: Tensor) -> Any:
    with torch.device("cpu"):
        return model(x)


CALLS = {
    "autocast": autocast,
    "a default device": with_default_device,
    "checkpointing": partial(checkpoint, use_reentrant=False),
    "reentrant checkpointing": partial(checkpoint, use_reentrant=True),
    "two calls": lambda model, x: (model(x) + model(x)) / 2,
}


@pytest.mark.parametrize("name", CALLS)
def test_ways_to_call_a_model(make: Make, name: str) -> None:
    sites = make(nn.BatchNorm1d(3))
    sites.train(3)
    output = CALLS[name](sites.models[0], sites.batches[0].clone().requires_grad_())
    sites.train(EVERY)  # as another optimizer may step in between
    output.sum().backward()
    expected = sites.pooled_output()
    expected.sum().backward()
    close(output, expected)
    close(sites.models[0].weight.grad, sites.plain.weight.grad)


@pytest.mark.long
@pytest.mark.parametrize("has_run_before", [False, True])
def test_a_compiled_model(make: Make, has_run_before: bool) -> None:
    torch.compiler.reset()
    torch._dynamo.trace_rules.get_torch_obj_rule_map.cache_clear()  # as in a new process
    graphs = []

    def backend(graph: Any, inputs: Any) -> Any:
        graphs.append(graph)
        return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

    sites = make(nn.Sequential(nn.BatchNorm1d(3), nn.ReLU()))
    compiled = torch.compile(sites.models[0], backend=backend, fullgraph=True)
    if has_run_before:
        with patch.object(nn.functional, "batch_norm", plain_batch_norm):
            compiled(sites.batches[0])
    sites.models[0] = compiled
    sites.train(3 * EVERY)
    close(compiled(sites.batches[0]), sites.pooled_output())
    assert len(graphs) == 1 + has_run_before


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64])
def test_a_model_that_is_cast_meanwhile(make: Make, dtype: torch.dtype) -> None:
    sites = make(nn.BatchNorm1d(3))
    sites.train(3)
    expected = sites.pooled_output()
    sites.models[0].to(dtype)
    sites.batches[0] = sites.batches[0].to(dtype)
    sites.train(2 * EVERY)
    close(sites.models[0](sites.batches[0]), expected)


@pytest.mark.filterwarnings("ignore:.*torch.jit.*")
def test_copies_are_plain_models(make: Make) -> None:
    sites = make(nn.BatchNorm1d(3))
    sites.train(3)
    model, x = sites.models[0], sites.batches[0]
    stored = pickle.dumps(model)
    assert b"decent" not in stored
    for each in copy.deepcopy(model), pickle.loads(stored), torch.jit._script.script(model):
        assert_close(each(x), sites.plain(x))
    with pytest.raises(ValueError, match="more than 1 value"):
        model(x[:1, :, :1])


def test_statistics_that_a_script_measures_again_are_pooled(make: Make) -> None:
    sites = make(nn.BatchNorm1d(3))
    sites.train(3)
    update_bn(sites.batches[:1], sites.models[0])
    close(sites.models[0].eval()(sites.batches[0]), sites.pooled_output())


def test_a_meeting_gives_all_the_same_bits_and_keeps_frozen_layers(make: Make) -> None:
    frozen = nn.BatchNorm1d(3).eval()
    frozen.running_mean = torch.rand(3)
    frozen.running_var = torch.rand(3)
    instance = nn.InstanceNorm1d(3, track_running_stats=True)
    sites = make(nn.Sequential(frozen, nn.BatchNorm1d(3), instance))
    sites.train(5)
    sites.train(2, sites=(1,))
    sites.norms[1].meet(7, patience_s=0)  # it has told, and takes its own for lack of patience
    sites.norms[0].meet(7, patience_s=60)
    sites.norms[1]._meeting = 0
    sites.norms[1].meet(7, patience_s=60)
    assert_close(*(each.state_dict() for each in sites.models), atol=0, rtol=0)
    assert_close(sites.models[0][0].state_dict(), frozen.state_dict(), atol=0, rtol=0)


def test_a_layer_that_one_site_uses_is_plain_there(make: Make) -> None:
    sites = make(nn.BatchNorm1d(3))
    for _ in range(3):
        sites.train(1, sites=(0,))
        sites.norms[1].after_tick()
    assert_close(sites.models[0](sites.batches[0]), sites.plain(sites.batches[0]))


def test_a_site_that_has_gone_stops_counting(make: Make) -> None:
    sites = make(nn.BatchNorm1d(3))
    sites.train(3)
    sites.train(EVERY * (MAX_AGE + 1), sites=(0,))
    assert_close(sites.models[0](sites.batches[0]), sites.plain(sites.batches[0]))


@pytest.mark.parametrize("word", ["merge.norm_statistics=local", "averaging=once"])
def test_sites_may_keep_their_own_statistics(word: str) -> None:
    assert needs_site_norms(nn.BatchNorm1d(3), configs.load(None, []))
    assert not needs_site_norms(nn.BatchNorm1d(3), configs.load(None, [word]))
