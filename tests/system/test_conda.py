"""The Python of conda is built for an old C library, and so lacks some functions of Linux."""

import os

import pytest

from decent.system import memory


def test_memory_is_shared_without_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    descriptor = memory.create_shared_memory(4096)
    memory.map_descriptor(descriptor, 4096)[:2] = b"hi"
    assert memory.map_memory(memory.machine_id(), os.getpid(), descriptor, 4096)[:2] == b"hi"
    assert not os.get_inheritable(descriptor)
    os.close(descriptor)
