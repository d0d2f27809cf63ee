"""The strict device itself: it catches missing waits, and its counts are right."""

import functools
import inspect
import multiprocessing
import os
import site
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from pathlib import Path

import pytest
import torch
from torch import Tensor

from decent.model.device_copies import StreamCopies

pytestmark = pytest.mark.real
MEMORY_BYTES = 600_000_000
LAG_S = 0.25
"""Checks for work that is not yet complete have this much time, which suffices on a busy CPU."""


@pytest.fixture(scope="module")
def process(strict: Path) -> Iterator[Executor]:
    """A process with the device, which torch can only get while it is imported."""
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn, site.addsitedir, (str(strict),)) as executor:
        executor.submit(os.putenv, "STRICT_MEMORY_BYTES", str(MEMORY_BYTES)).result()
        yield executor


def on_device(test: Callable[..., None]) -> Callable[..., None]:
    """Make `test` run in the process that has the device."""

    @functools.wraps(test)
    def submit(process: Executor, **arguments: object) -> None:
        process.submit(_run, test.__name__, arguments).result()

    given = inspect.signature(test).parameters.values()
    added = inspect.Parameter("process", inspect.Parameter.POSITIONAL_OR_KEYWORD)
    submit.__signature__ = inspect.Signature([added, *given])
    return submit


def _run(name: str, arguments: dict[str, object]) -> None:
    torch.strict.synchronize()
    torch.strict.reset_counts()
    try:
        globals()[name].__wrapped__(**arguments)
    except pytest.fail.Exception as error:  # it cannot be pickled
        raise AssertionError(str(error)) from error


def ones(size: int = 4) -> Tensor:
    return torch.ones(size, device="strict")


def pinned(size: int = 4) -> Tensor:
    return torch.zeros(size, pin_memory=True)


def new_stream() -> torch.Stream:
    return torch.strict.Stream(torch.device("strict"))


def poll(is_complete: Callable[[], object]) -> None:
    end_s = time.monotonic() + 10
    while not is_complete():
        assert time.monotonic() < end_s
        time.sleep(0.001)


def assert_counts(**expected: int) -> None:
    """Check the counts since the last call. Those of copies and waits are 0 unless given."""
    expected = {"bytes_to_device": 0, "bytes_to_host": 0, "drains": 0, "side_waits": 0} | expected
    counts = torch.strict.counts()
    assert {name: getattr(counts, name) for name in expected} == expected, counts
    torch.strict.reset_counts()


# missing waits


@on_device
def test_work_is_queued_and_completes_by_itself() -> None:
    computing = torch.strict.current_stream()
    event = torch.strict.Event()
    torch.strict.sleep(LAG_S)
    ones()
    event.record()
    assert not event.query()
    assert not computing.query()
    assert new_stream().query()
    poll(event.query)
    assert computing.query()
    assert_counts(operations=1)


@pytest.mark.parametrize("wait", ["none", "too early", "stream", "event", "query", "host"])
@on_device
def test_a_download_must_wait_for_the_compute_stream(wait: str) -> None:
    computing = torch.strict.current_stream()
    side = new_stream()
    memory = pinned()
    if wait == "too early":
        side.wait_stream(computing)
    values = ones()
    time.sleep(0.02)  # time alone orders nothing
    match wait:
        case "stream":
            side.wait_stream(computing)
        case "event":
            side.wait_event(computing.record_event())
        case "query":
            poll(computing.query)
        case "host":
            torch.strict.synchronize()
    with torch.strict.stream(side):
        if wait in ("none", "too early"):
            with pytest.raises(RuntimeError, match=r"missing wait: a copy on stream \d+ reads"):
                memory.copy_(values, non_blocking=True)
        else:
            memory.copy_(values, non_blocking=True)
            side.synchronize()
            assert memory.tolist() == [1] * 4


@on_device
def test_the_compute_stream_must_wait_for_an_upload() -> None:
    side = new_stream()
    with torch.strict.stream(side):
        values = pinned().add_(2).to("strict", non_blocking=True)
    for read in (Tensor.sum, Tensor.cpu, lambda values: values[0].item()):
        with pytest.raises(RuntimeError, match=r"missing wait: .* on the compute stream reads"):
            read(values)
    torch.strict.current_stream().wait_stream(side)
    assert values.sum().item() == 8


@on_device
def test_values_must_not_change_during_their_download() -> None:
    side = new_stream()
    values = ones(8)
    side.wait_stream(torch.strict.current_stream())
    with torch.strict.stream(side):
        pinned().copy_(values[:4], non_blocking=True)
    values.sum()
    values[4:].zero_()
    with pytest.raises(RuntimeError, match=r"missing wait: aten::_foreach_mul_ .* writes"):
        torch._foreach_mul_([values[3:]], 2)


@pytest.mark.parametrize("is_recorded", [False, True])
@on_device
def test_freed_memory_is_reused_unless_its_stream_is_recorded(is_recorded: bool) -> None:
    side = new_stream()
    values = ones()
    side.wait_stream(torch.strict.current_stream())
    with torch.strict.stream(side):
        pinned().copy_(values, non_blocking=True)
    if is_recorded:
        values.record_stream(side)
    del values
    if is_recorded:
        ones()
    else:
        with pytest.raises(RuntimeError, match="freed without record_stream"):
            ones()


@on_device
def test_pinned_memory_is_wrong_until_the_download_arrives() -> None:
    floats = pinned()
    integers = pinned().view(torch.int32)
    torch.strict.sleep(LAG_S)
    floats.copy_(ones(), non_blocking=True)
    integers.copy_(ones().int(), non_blocking=True)
    assert floats.isnan().all()
    assert integers.tolist() == [-1] * 4
    poll(lambda: integers.tolist() == [1] * 4)
    assert floats.tolist() == [1] * 4


@on_device
def test_pinned_memory_must_not_change_before_the_host_has_waited_for_the_upload() -> None:
    memory = pinned()
    memory.to("strict", non_blocking=True)
    time.sleep(0.02)
    memory.numpy()[2] = 1
    with pytest.raises(RuntimeError, match="missing wait: the host changed pinned memory"):
        torch.strict.synchronize()


@on_device
def test_a_stream_may_pass_values_through_pinned_memory() -> None:
    memory = pinned()
    memory.copy_(ones(), non_blocking=True)
    values = memory.to("strict", non_blocking=True)
    memory.copy_(values + 1, non_blocking=True)
    torch.strict.synchronize()
    assert memory.tolist() == [2] * 4


@on_device
def test_stream_copies_need_no_wait_but_that_for_their_flag() -> None:
    device = torch.device("strict")
    copies = StreamCopies(device)
    sent = copies.host_memory(4, torch.float32)
    received = copies.host_memory(4, torch.float32)
    for step in range(2):
        torch.strict.sleep(LAG_S)
        values = copies.to_device(sent.fill_(step)) + 1
        has_arrived = copies.to_host([values], [received])
        assert not has_arrived()
        poll(has_arrived)
        assert received.tolist() == [step + 1] * 4
        values.zero_()
    assert_counts(bytes_to_device=2 * 16, bytes_to_host=2 * (16 + 4))


# counts


@on_device
def test_copies_count_their_bytes_and_block_without_pinned_memory() -> None:
    values = torch.ones(4).to("strict")
    assert_counts(bytes_to_device=16, drains=1, operations=1)
    values.copy_(pinned(), non_blocking=True)
    assert_counts(bytes_to_device=16, operations=1)
    pinned().copy_(values, non_blocking=True)
    assert_counts(bytes_to_host=16, operations=1)
    pinned().copy_(values)
    assert_counts(bytes_to_host=16, drains=1)
    torch.empty(4).copy_(values, non_blocking=True)
    assert_counts(bytes_to_host=16, drains=1)
    values[0].item()
    assert_counts(bytes_to_host=4, drains=1)
    values.clone()
    assert_counts(operations=1)


@on_device
def test_an_operation_drains_if_its_shape_depends_on_values() -> None:
    values = ones()
    mask = values > 0
    indices = values.long()
    for read in (values.nonzero, indices.unique, lambda: values[mask], torch.strict.synchronize):
        read()
        assert_counts(drains=1)
    torch.nonzero_static(mask, size=2)
    values[indices] = values[indices]
    assert_counts(drains=0)


@on_device
def test_a_wait_for_a_side_stream_drains_only_if_it_needs_the_latest_work() -> None:
    computing = torch.strict.current_stream()
    side = new_stream()
    values = ones()
    side.wait_stream(computing)
    side.synchronize()
    assert_counts(drains=1)
    side.synchronize()
    assert_counts(side_waits=1)

    values.add_(1)
    side.wait_stream(computing)
    torch.strict.sleep(LAG_S)
    with torch.strict.stream(side):
        assert values.tolist() == [2] * 4
    assert_counts(side_waits=1, bytes_to_host=16)
    assert not computing.query()


def _operations(values: Tensor, integers: Tensor, out: Tensor) -> list[Callable[[], object]]:
    square = values.view(2, 2)
    halves = [out[:4], out[4:]]
    return [
        lambda: integers << 33,
        lambda: integers.view(torch.int32) >> 1,
        lambda: integers & 1,
        lambda: values.addcmul_(values, values, value=0.5),
        lambda: square.sum(1),
        lambda: torch.cat([values, values], out=out),
        lambda: torch.cat([values, values], out=values.new_empty(0)),
        lambda: torch._foreach_copy_(halves, [values, values]),
        lambda: torch._foreach_add_(halves, [values, values], alpha=2),
        lambda: torch._foreach_mul_(halves, 3),
        lambda: torch.mm(square, square.T, out=out[4:].view(2, 2)),
        lambda: values.kthvalue(2),
        lambda: torch.nonzero_static(values, size=5),
        lambda: out.index_add_(0, integers, values),
    ]


@on_device
def test_each_operation_counts_once_and_computes_as_the_cpu_does() -> None:
    on_cpu = [torch.arange(4.0), torch.arange(4), torch.zeros(8)]
    on_strict = [each.to("strict") for each in on_cpu]
    for expected, operation in zip(_operations(*on_cpu), _operations(*on_strict), strict=True):
        torch.strict.reset_counts()
        result = operation()
        assert_counts(operations=1)
        torch.testing.assert_close([result, on_strict], [expected(), on_cpu], check_device=False)


@on_device
def test_views_and_allocations_are_no_operations() -> None:
    values = torch.empty(8, device="strict")
    values.view(torch.int32).reshape(2, 4).T[1:].detach().split(1)
    assert torch.empty_like(values).set_(values).data_ptr() == values.data_ptr()
    values.record_stream(new_stream())
    assert_counts(operations=0)


# memory


@on_device
def test_the_parameters_of_gpt2_fit_once_and_not_twice() -> None:
    backend = torch.strict
    before = backend.memory_reserved()
    values = ones(124_000_000)
    full = before + values.nbytes
    torch._foreach_mul_(values.chunk(148), 2)
    assert values[-1].item() == 2
    with pytest.raises(torch.OutOfMemoryError):
        values.clone()
    assert backend.counts().allocated == backend.memory_reserved(values.device) == full
    assert backend.mem_get_info(values.device) == (MEMORY_BYTES - full, MEMORY_BYTES)
    del values
    assert backend.counts().allocated == before
    assert backend.counts().peak == backend.max_memory_reserved() == full
    backend.reset_counts()
    assert backend.counts().peak == before


@on_device
def test_a_fraction_lowers_the_limit_of_the_device_but_not_of_pinned_memory() -> None:
    assert torch.strict.get_per_process_memory_fraction() == 1
    torch.strict.set_per_process_memory_fraction(0.001)
    try:
        assert torch.strict.get_per_process_memory_fraction() == 0.001
        assert pinned(1_000_000).is_pinned()
        with pytest.raises(torch.OutOfMemoryError):
            ones(1_000_000)
    finally:
        torch.strict.set_per_process_memory_fraction(1.0)
