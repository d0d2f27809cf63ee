"""Fuzzing beyond the header: payloads of every codec, frames that refer to shared memory, and the
files with the workers' addresses."""

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import numpy as np
import pytest

from decent.errors import ConfigError, ProtocolError
from decent.files.writing import write_json
from decent.runtime.shared.endpoints import Endpoint, Endpoints
from decent.transport.shared import ArenaLocation, PeerArena, SharedPayloads, machine_id
from decent.transport.zeromq import ZeroMQ
from decent.worker.codes import codecs

from . import mutations
from .mutations import Tally

CODECS = [
    codecs.get("exact"), codecs.get("fp32"), codecs.get("bf16"), codecs.get("fp16"),
    codecs.get("int8", block=16), codecs.get("topk", share=0.02), codecs.get("topk", share=0.4),
    codecs.get("topk", share=0.4, bits=3),
]  # fmt: skip
SIZES = [1, 7, 64, 501]
SHARE = mutations.share()
near = pytest.mark.skipif(not machine_id(), reason="no anonymous shared memory on this system")


def payloads(random: Random, valid: list[np.ndarray], count: int) -> Iterator[np.ndarray]:
    """Generate payloads of any size and content. Many are similar to a valid one."""
    for _ in range(count):
        data = bytearray(random.choice(valid).tobytes())
        match random.randrange(5):
            case 0:
                data = bytearray(random.randbytes(len(data)))
            case 1:
                data = bytearray(random.randbytes(random.randrange(2 * len(data) + 2)))
            case 2:
                data = data[: random.randrange(len(data) + 1)]
            case _:
                for _ in range(random.randrange(1, 9)):
                    data[random.randrange(len(data))] = random.randrange(256)
        yield np.frombuffer(bytes(data), np.uint8)


@pytest.mark.parametrize("dtype", ["<f4", "<f8"])
@pytest.mark.parametrize("codec", CODECS, ids=lambda codec: codec.title)
def test_a_codec_decodes_values_or_raises(codec: Any, dtype: str) -> None:
    random, tally = Random(mutations.seed()), Tally(f"payloads to {codec.title}, {dtype}")
    kind = np.dtype(dtype)
    for size in SIZES:
        values = np.random.default_rng(size).normal(size=size).astype(kind)
        asked = codec.encode_request(values, np.zeros_like(values))
        valid = [
            asked.payload,
            codec.encode_request(values).payload,
            codec.encode_reply(values, asked).payload,
        ]
        for number, payload in enumerate(payloads(random, valid, round(SHARE * 400))):
            answer = asked if number % 2 else None
            try:
                said = codec.decode_message(payload, size, kind, answer)
            except ProtocolError as error:
                tally.refused(error)
                continue
            where = np.arange(size) if said.where is None else said.where
            assert said.values.dtype == kind
            assert said.values.shape == where.shape
            assert (np.diff(where) > 0).all()
            assert 0 <= where[0] <= where[-1] < size
            tally.count("taken")
    tally.show()


def beside() -> tuple[SharedPayloads, SharedPayloads]:
    """Workers 0 and 1; the first has put a payload."""
    places: dict[int, ArenaLocation | None] = {}
    there, here = (SharedPayloads(4096, [peer], 4, places.get) for peer in (1, 0))
    places.update({0: there.arena.location, 1: here.arena.location})
    return there, here


@near
def test_a_place_in_shared_memory_gives_its_payload_or_nothing() -> None:
    random, tally = Random(mutations.seed()), Tally("marks that name shared memory")
    there, here = beside()
    sent = np.frombuffer(np.random.default_rng(0).bytes(1000), np.uint8)
    good = there.outgoing(1, False, (0, 1), sent)
    assert good is not None
    for _ in range(round(SHARE * 10_000)):
        slot, generation, size = (
            word if random.random() < 0.5 else random.choice([0, 1, 2**52, 2**53 - 1, word + 1])
            for word in good
        )
        found = here.find(random.choice([0, 0, 0, 1, 2, None]), (slot, generation, size))
        tally.count("nothing" if found is None else "what is there")
        if found is not None:
            assert (slot, generation) == good[:2]
            assert bytes(found[0])[:1000] == bytes(sent[:size])
            assert found[0].size == size <= 4096
            assert found[1]()
    tally.show()
    again = here.find(0, good)
    assert again is not None
    assert bytes(again[0]) == bytes(sent)


@near
def test_a_connection_without_a_name_does_not_close_anothers_memory() -> None:
    """Such a connection closed the memory of worker 0."""
    there, here = beside()
    mark = there.outgoing(1, False, (0, 0), np.zeros(100, np.uint8))
    assert mark is not None
    assert here.find(0, mark) is not None
    opened = here._opened[0]
    assert here.find(None, mark) is None
    assert here._opened[0] is opened


NONSENSE: list[Any] = [
    None, True, -1, 0, 7, 2**70, 1.5, "", "x", "../../0", [], [1], {}, {"a": 1}, "tcp://", "tcp://x",
    "tcp://127.0.0.1:999999", "ipc://", "inproc://zeromq.zap.01", "tcp://\0:1", "x" * 300, "é" * 40,
]  # fmt: skip


@near
def test_the_location_of_memory_may_be_invalid(tmp_path: Path) -> None:
    random, tally = Random(mutations.seed()), Tally("places of shared memory")
    endpoints, file = Endpoints(tmp_path), tmp_path / "workers/0/endpoint.json"
    there, _ = beside()
    assert there.arena.location is not None
    good = msgspec.to_builtins(there.arena.location)
    reading, writing = os.pipe()
    for _ in range(round(SHARE * 1_000)):
        bad = dict(good)
        for name in random.sample(sorted(bad), random.randrange(1, 3)):
            bad[name] = random.choice([*NONSENSE, reading, writing, 0, 1, 2])
        known = random.choice([bad, bad, bad, random.choice(NONSENSE) or {}])
        write_json(file, {"arena": known})
        place = endpoints.find(0).arena
        if place is None:
            tally.count("no place")
            continue
        with suppress(OSError, ValueError):
            tally.count("looked at")
            PeerArena(place)
    for each in (reading, writing):
        os.close(each)
    tally.show()


@near
def test_a_pipe_in_place_of_the_file_does_not_block(tmp_path: Path) -> None:
    """The process has ended, and another one may have its id now."""
    os.mkfifo(tmp_path / "pipe")
    fd = os.open(tmp_path / "pipe", os.O_RDWR)
    fifo = os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)
    os.close(fd)
    place = ArenaLocation(machine_id(), os.getpid(), fifo, 4, 4096)
    with pytest.raises(OSError, match="is not memory shared by a worker"):
        PeerArena(place)
    os.close(fifo)


def test_an_invalid_file_counts_as_missing(tmp_path: Path) -> None:
    endpoints, tally = Endpoints(tmp_path), Tally("endpoint.json")
    transport = ZeroMQ("run/1/1", "tcp://127.0.0.1:*", 4096)
    endpoints.publish(0, Endpoint("tcp://127.0.0.1:5555"))
    file = tmp_path / "workers" / "0" / "endpoint.json"
    texts = [json.dumps(each) for each in NONSENSE] + ["{", "[" * 5000, '{"address": NaN}', "\0"]
    whole = [
        json.dumps({"address": a, "arena": b, "key": a}) for a in NONSENSE for b in NONSENSE[::5]
    ]
    for text in [*texts, *whole, "x" * 200_000]:
        file.write_text(text)
        found = endpoints.find(0)
        assert found.arena is None or isinstance(found.arena, ArenaLocation)
        assert found.key is None or isinstance(found.key, str)
        assert 0 <= found.epoch < 2**62
        if not found.address:
            tally.count("no address yet")
            continue
        with suppress(ConfigError):
            transport.dial(0, found.address)
            tally.count("dialled")
            continue
        tally.count("ConfigError")
        assert not transport.has_route_to(0)
    file.write_bytes(b"\xff\xfe")
    assert endpoints.find(0) == Endpoint()
    file.unlink()
    file.mkdir()
    assert endpoints.find(0) == Endpoint()
    transport.close(0)
    tally.show()
