"""Streams to full disks, and processes that start without standard streams."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from decent.files import streams


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no such device on this system")
def test_a_failed_write_does_not_stop_the_program() -> None:
    with open("/dev/full", "w") as full:
        lasting = streams.without_write_errors(full)
        for _ in range(9):
            print("χ₁" * 9_999, file=lasting, flush=True)
        assert lasting.encoding == full.encoding


def test_missing_standard_streams_are_opened(tmp_path: Path) -> None:
    script = (
        "import os; from decent.files import streams; streams.open_missing_streams();"
        "fd = os.open('data', os.O_CREAT | os.O_RDWR); os.write(fd, b'%d' % fd);"
        "os.system('echo lost')"
    )
    subprocess.run(
        [sys.executable, "-c", script],
        cwd=tmp_path,
        preexec_fn=lambda: os.closerange(0, 3),
        check=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
    )
    assert int((tmp_path / "data").read_text()) > 2
