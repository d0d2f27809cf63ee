"""A digest detects every change of a file."""

import errno
import shutil
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.errors import DamagedFile
from decent.files import digests


@given(st.binary(min_size=1, max_size=99), st.data())
def test_any_change_is_detected(
    tmp_path_factory: pytest.TempPathFactory, data: bytes, drawn: st.DataObject
) -> None:
    path = tmp_path_factory.mktemp("digest") / "file.bin"
    with digests.updating_digest(path):
        path.write_bytes(data)
    assert digests.check_digest(path)
    bit = drawn.draw(st.integers(0, 8 * len(data) - 1))
    flipped = bytearray(data)
    flipped[bit // 8] ^= 1 << bit % 8
    cut = data[: drawn.draw(st.integers(0, len(data) - 1))]
    for other in (bytes(flipped), cut, data + b"\0"):
        path.write_bytes(other)
        with pytest.raises(DamagedFile, match=r"file\.bin was changed after it was written"):
            digests.check_digest(path)
    path.write_bytes(data)
    assert digests.check_digest(path)


def test_an_interrupted_write_leaves_no_wrong_digest(tmp_path: Path) -> None:
    path = tmp_path / "a"
    with digests.updating_digest(path):
        path.write_bytes(b"old")

    def killed() -> None:
        with digests.updating_digest(path):
            path.write_bytes(b"new")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        killed()
    assert not digests.check_digest(path)
    assert digests.read_digest(path) is None


@pytest.mark.parametrize("text", [b"", b"\xff\n", b"0" * 32 + b"  other\n", b"x" * 50_000])
def test_an_invalid_digest_is_refused(tmp_path: Path, text: bytes) -> None:
    path = tmp_path / "a"
    path.write_bytes(b"data")
    digests.digest_path(path).write_bytes(text)
    with pytest.raises(DamagedFile, match="is not the digest of a"):
        digests.check_digest(path)


def test_a_missing_file_is_no_error_of_the_digest(tmp_path: Path) -> None:
    path = tmp_path / "a"
    assert not digests.check_digest(path)
    path.write_bytes(b"data")
    digests.write_digest(path)
    path.unlink()
    assert not digests.check_digest(path)
    digests.remove_with_digest(path)
    assert not list(tmp_path.iterdir())


@pytest.mark.skipif(shutil.which("xxh128sum") is None, reason="xxhash's tools are not here")
def test_xxh128sum_accepts_the_digests(tmp_path: Path) -> None:
    path = tmp_path / "some file"
    path.write_bytes(b"data" * 1000)
    digests.write_digest(path)
    subprocess.run(
        ["xxh128sum", "--check", digests.digest_path(path).name], cwd=tmp_path, check=True
    )


def test_a_file_on_a_full_disk_has_no_digest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(path: Path, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    path = tmp_path / "a"
    with digests.updating_digest(path):
        path.write_bytes(b"old")
    monkeypatch.setattr(digests, "write_atomic", full)
    with digests.updating_digest(path):
        path.write_bytes(b"new")
    assert path.read_bytes() == b"new"
    assert digests.read_digest(path) is None
