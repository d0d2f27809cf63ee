import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from decent.launcher.rendezvous import RendezvousAddress
from launcher.homes import CannotMakeHomes, Homes
from launcher.jobs import Job, alive
from launcher.two_machines import Machine


@pytest.fixture
def job(tmp_path: Path) -> Iterator[Job]:
    """Return a run. When its test is over, none of its workers may be left."""
    made = Job(tmp_path)
    yield made
    left = [status["pid"] for status in made.seen if "pid" in status and alive(status["pid"])]
    assert left == []


@pytest.fixture
def three() -> Iterator[Homes]:
    """Three homes and a public host."""
    made = Homes(f"d{os.getpid()}-")
    try:
        made.build(3)
    except CannotMakeHomes as error:
        made.remove()
        pytest.skip(f"no network namespaces with routers: {error}")
    yield made
    made.remove()


@pytest.fixture
def pair(tmp_path: Path, place: RendezvousAddress) -> Iterator[list[Machine]]:
    """Two machines, which have yet to be started."""
    machines = [Machine(tmp_path / name, me, place) for me, name in enumerate("ab")]
    yield machines
    for machine in machines:
        machine.kill()
