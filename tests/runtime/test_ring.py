"""The queue in shared memory gives each entry once, whole and in order."""

import subprocess
import sys
import time
from collections import deque
from random import Random

import numpy as np
from hypothesis import example, given
from hypothesis import strategies as st
from worker.common import examples

from decent.runtime.shared.ring import HEADER, Ring, pack
from decent.system.memory import create_shared_memory, map_descriptor

SIZE = 400
TAKE = -1
acts = st.lists(st.just(TAKE) | st.integers(0, 100) | st.integers(0, SIZE), max_size=60)
"""Each act takes an entry, or puts one with so many bytes."""


def ends(size: int = SIZE) -> tuple[Ring, Ring, bytearray]:
    """Return the writer, the reader and their memory."""
    memory = bytearray(size)
    taken = np.zeros(1, np.int64)
    return Ring(memoryview(memory), taken), Ring(memoryview(memory), taken), memory


def entry_bytes(item: object) -> int:
    return HEADER.size + len(pack(item))


@examples(300)
@given(acts)
@example([90, 90, TAKE, 90, TAKE, 90, 0, TAKE, 90])
def test_it_is_a_queue_that_refuses_only_what_has_no_room(acts: list[int]) -> None:
    writer, reader, _ = ends()
    expected = deque[bytes]()
    largest = 0
    for number, act in enumerate(acts):
        if act == TAKE:
            assert reader.take() == (expected.popleft() if expected else None)
            continue
        item = bytes([number]) * act
        size = entry_bytes(item)
        largest = max(largest, size)
        used = sum(map(entry_bytes, expected))
        if writer.put(pack(item)):
            assert used + size <= SIZE
            expected.append(item)
        elif expected:  # the free memory has two parts, or the end was too short for an entry
            assert used + size + largest > SIZE
        else:
            assert size > SIZE
    assert [*reader.take_all()] == [*expected]


def test_a_full_queue_goes_on_at_its_start() -> None:
    writer, reader, _ = ends(3 * entry_bytes(0))
    assert [writer.put(pack(number)) for number in range(4)] == [True, True, True, False]
    for number in range(3, 20):
        assert reader.take() == number - 3
        assert writer.put(pack(number))
        assert not writer.put(pack(99))
    assert [*reader.take_all()] == [17, 18, 19]


def test_a_queue_without_a_backlog_touches_only_its_start() -> None:
    writer, reader, memory = ends()
    for number in range(100):
        assert writer.put(pack(number))
        assert reader.take() == number
    assert not any(memory[entry_bytes(0) :])


@examples(100)
@given(acts, st.integers(0, 50), st.randoms(use_true_random=False))
def test_an_entry_is_not_taken_before_all_of_its_bytes_are_there(
    acts: list[int], size: int, random: Random
) -> None:
    """The writer's stores become visible in any order."""
    writer, reader, memory = ends()
    for number, act in enumerate(acts):
        if act == TAKE:
            reader.take()
        else:
            writer.put(pack(bytes([number]) * act))
    item = b"\xff" * (1 + size)
    while True:
        before = bytes(memory)
        if writer.put(pack(item)):
            break
        assert reader.take() is not None
    after = bytes(memory)
    changed = [place for place in range(SIZE) if before[place] != after[place]]
    random.shuffle(changed)
    memory[:] = before
    assert item not in [*reader.take_all()]
    for place in changed:
        assert reader.take() is None
        memory[place] = after[place]
    assert [*reader.take_all()] == [item]


ENTRIES = 3000
WRITER = f"""
import sys, time
import numpy as np
from decent.runtime.shared.ring import Ring, pack
from decent.system.memory import map_descriptor

memory = map_descriptor(int(sys.argv[1]), 1 << 16)
ring = Ring(memoryview(memory)[8:], np.frombuffer(memory, np.int64, 1))
for number in range({ENTRIES}):
    data = pack(np.full(number * 37 % 1000, number))
    while not ring.put(data):
        time.sleep(0)
"""


def test_another_process_may_write_at_the_same_time() -> None:
    fd = create_shared_memory(1 << 16)
    memory = map_descriptor(fd, 1 << 16)
    reader = Ring(memoryview(memory)[8:], np.frombuffer(memory, np.int64, 1))
    end_s = time.perf_counter() + 60
    with subprocess.Popen([sys.executable, "-c", WRITER, str(fd)], pass_fds=[fd]) as writer:
        try:
            for number in range(ENTRIES):
                while (item := reader.take()) is None:
                    assert time.perf_counter() < end_s
                    time.sleep(0)
                assert np.array_equal(item, np.full(number * 37 % 1000, number))
            assert writer.wait(60) == 0
        finally:
            writer.kill()
    assert reader.take() is None
