"""A second fork server, for runs whose scripts use a framework.

Each of their processes would spend most of its time on imports. Tests without this fixture, such as
real/test_pretrained.py, cover frameworks that the script imports itself.
"""

from multiprocessing import forkserver

import pytest

from decent.system.fork_server import PRELOADED

LIBRARIES = ["datasets", "peft", "sklearn.metrics", "torchmetrics", "transformers.modeling_utils"]
SERVER = forkserver.ForkServer()
SERVER.set_forkserver_preload([*LIBRARIES, PRELOADED])


@pytest.fixture
def preloaded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start this test's workers and runs alone from the server that has the `LIBRARIES`."""
    monkeypatch.setattr(forkserver, "ensure_running", SERVER.ensure_running)
    monkeypatch.setattr(forkserver, "connect_to_new_process", SERVER.connect_to_new_process)
