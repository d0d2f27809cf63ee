from collections.abc import Iterator

import pytest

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
