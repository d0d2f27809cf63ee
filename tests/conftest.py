"""Settings of all tests.

Property tests draw the same examples each time, so that a pass is a pass; `EXAMPLES=2500 pytest`
searches further, at random.
"""

import atexit
import gc
import os
import socket
import sys
from collections.abc import Generator

os.environ.setdefault("OMP_NUM_THREADS", "1")  # before numpy is imported; tests run side by side

import pytest
from hypothesis import settings

from decent.launcher.rendezvous import RendezvousAddress

pytest_plugins = ["pytester", "suite.plugin", "suite.preloaded"]

os.environ["DECENT_NO_DISCOVERY"] = "1"  # only tests in their own network namespaces turn it on
os.environ["DECENT_SEED"] = "0"  # scripts without a seed would pass or fail by chance
os.environ["DECENT_SITE_SECRET"] = "of the tests"
os.environ["HF_HUB_ETAG_TIMEOUT"] = "300"  # a cache may be slow, and a huge value overflows
more = os.environ.get("EXAMPLES")
providers = sys.modules.get("hypothesis.internal.conjecture.providers")  # not in early versions
if providers and not more:
    # Hypothesis also draws the constants of all modules that are imported by then. The examples
    # would depend on which tests have run before, and no setting turns that off.
    providers._get_local_constants = lambda: providers._local_constants


def pytest_configure(config: pytest.Config) -> None:
    count = int(more or (50 if config.getoption("long") else 15))
    settings.register_profile("ours", deadline=None, derandomize=not more, max_examples=count)
    settings.load_profile("ours")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the imported libraries, which stay until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        atexit.register(gc.unfreeze)  # or triton would report its objects as leaked
        gc.enable()


@pytest.fixture
def place() -> RendezvousAddress:
    """Where workers can meet: a port that is free."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return RendezvousAddress("127.0.0.1", probe.getsockname()[1])
