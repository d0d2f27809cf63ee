"""A run folder gets copies of live files and of logs, and is tried before a run begins."""

import errno
import os
import shutil
import stat
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import decent
from decent.errors import ConfigError
from decent.files import copies, digests
from decent.files.run_folder import RunFolder
from decent.files.writing import write_atomic, write_secret


def until(condition: Callable[[], bool]) -> None:
    end_s = time.perf_counter() + 30
    while not condition():
        assert time.perf_counter() < end_s
        time.sleep(0.01)


def test_the_run_folder_follows_the_live_one(tmp_path: Path) -> None:
    stored = RunFolder(tmp_path)
    for path in (stored.worker(0).terms, stored.worker(0).endpoint):
        write_atomic(path, b"earlier")
    with copies.live_folder(tmp_path):
        live = RunFolder(tmp_path)
        assert not any(path.is_relative_to(tmp_path) for path in live.live_files())
        assert live.worker(0).terms.read_bytes() == b"earlier"
        with copies.live_folder(tmp_path):
            assert RunFolder(tmp_path).live == live.live
        live.worker(0).endpoint.unlink()
        write_secret(live.relays, b"token")
        for data in (b"first", b"second"):
            with digests.updating_digest(live.worker(7).result):
                write_atomic(live.worker(7).result, data)
            assert [each.me for each in live.existing_workers()] == [0, 7]
            until(stored.worker(7).result.exists)
    assert not live.live.exists()
    assert RunFolder(tmp_path).live == tmp_path
    assert not stored.worker(0).endpoint.exists()
    assert stored.worker(7).result.read_bytes() == b"second"
    assert digests.check_digest(stored.worker(7).result)
    assert os.name == "nt" or stat.S_IMODE(stored.relays.stat().st_mode) == 0o600


def test_a_live_folder_that_the_system_empties_is_filled_again(tmp_path: Path) -> None:
    terms = RunFolder(tmp_path).worker(0).terms
    write_atomic(terms, b"terms")
    with copies.live_folder(tmp_path):
        live = RunFolder(tmp_path)
        live.live.rename(emptied := live.live.with_suffix(".old"))
        shutil.rmtree(emptied)
        until(live.worker(0).terms.exists)
    assert terms.read_bytes() == b"terms"


@given(st.lists(st.tuples(st.floats(0, 2), st.integers(0, 3000)), min_size=1), st.floats(0, 1))
def test_a_lost_log_is_put_back_as_it_was_at_the_last_checkpoint(
    tmp_path_factory: pytest.TempPathFactory, changes: list[tuple[float, int]], uploaded: float
) -> None:
    """Between checkpoints the log is cut and grows. The bucket has an earlier one, or none."""
    run = tmp_path_factory.mktemp("run")
    worker = RunFolder(run).worker(0)
    versions = [b""]
    for number, (kept, lines) in enumerate(changes):
        new = "".join(f"{number} {line}\n" for line in range(lines)).encode()
        versions.append(versions[-1][: int(kept * len(versions[-1]))] + new)
        write_atomic(worker.log, versions[-1])
        copies.save_logs(worker, worker.log, worker.trace)
    worker.log.unlink()
    if earlier := versions[int(uploaded * (len(versions) - 1))]:
        worker.log.write_bytes(earlier)
        os.utime(worker.log, (0, 0))
    copies.restore_logs(run)
    assert worker.log.read_bytes().startswith(versions[-1])
    assert not worker.trace.exists()


@pytest.mark.parametrize("later", [b"one\ntwo\n", b"new"], ids=["longer", "rotated"])
def test_a_log_that_has_lasted_stays(tmp_path: Path, later: bytes) -> None:
    worker = RunFolder(tmp_path).worker(0)
    write_atomic(worker.trace, b"one\n")
    copies.save_logs(worker, worker.trace)
    os.utime(worker.saved_logs / worker.trace.name, (0, 0))
    worker.trace.write_bytes(later)
    copies.restore_logs(tmp_path)
    assert worker.trace.read_bytes() == later


@pytest.mark.parametrize("linked", ["saved_logs", "saved_logs/log.txt"])
def test_no_link_is_followed(tmp_path: Path, linked: str) -> None:
    worker = RunFolder(tmp_path / "run").worker(0)
    other = tmp_path / "saved_logs" / "log.txt"
    write_atomic(other, b"private")
    write_atomic(worker.log, b"log")
    (worker.path / linked).parent.mkdir(exist_ok=True)
    (worker.path / linked).symlink_to(tmp_path / linked)
    copies.save_logs(worker, worker.log)
    worker.log.unlink()
    copies.restore_logs(tmp_path / "run")
    assert other.read_bytes() == b"private"
    assert not worker.log.exists()


@pytest.mark.parametrize(
    ("refused", "number", "said"),
    [
        ("a+b", errno.EPERM, "cannot be extended"),
        ("rb", errno.EBUSY, "cannot be extended"),
        ("wb", errno.ENOSPC, "No space left"),
    ],
)
def test_a_folder_that_cannot_hold_a_log_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refused: str, number: int, said: str
) -> None:
    real = Path.open

    def opening(path: Path, mode: str = "r", *rest: Any, **options: Any) -> Any:
        if mode == refused and path.is_relative_to(tmp_path):
            raise OSError(number, os.strerror(number))
        return real(path, mode, *rest, **options)

    monkeypatch.setattr(Path, "open", opening)
    with pytest.raises(ConfigError, match=said):
        decent.run(out=tmp_path / "run", workers=2)
    assert [*tmp_path.iterdir()] == []
