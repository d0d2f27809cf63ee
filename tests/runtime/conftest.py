import math
from collections.abc import Iterator

import pytest

from decent.runtime.training_process import model_sync
from decent.system import helper
from runtime.forks import ForkServer


@pytest.fixture(scope="module")
def forked_communicators() -> Iterator[None]:
    """Let the communicators of a file's tests start quickly."""
    server = ForkServer()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(helper, "_new_interpreter", server.start)
        yield
    server.close()


@pytest.fixture(autouse=True)
def no_step_goes_without(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep one slow moment, such as a garbage collection, from putting off later synchronisations.

    Only those in the test's own process are concerned.
    """
    monkeypatch.setattr(model_sync, "SHORT_S", math.inf)
