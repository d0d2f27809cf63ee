"""A schema of what is sent cannot change unless the protocol's version does."""

from enum import IntEnum
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import pytest

from decent.files.run_folder import WorkerFolder
from decent.transport.versions import PROTOCOL, RecentVersions, Version
from decent.worker.wire import frames

from . import schemas

WIRE = {
    11: 998386,
    12: 658339,
    13: 47797,
    14: 47797,
    15: 170258,
    16: 283805,
    17: 443967,
    18: 835814,
    19: 933094,
    20: 356510,
    21: 28564,
    22: 438893,
    23: 322215,
}
"""the digits of the messages of workers, by `frames.VERSION`. Add entries, and change none"""


def test_the_protocol_ends_with_the_digits_of_its_schemas() -> None:
    line = f"PROTOCOL = {PROTOCOL // 10**6}_{schemas.digits_of_machines():06d}"
    assert schemas.digits_of_machines() == PROTOCOL % 10**6, (
        f"what machines send has changed: write {line} in decent/transport/versions.py, with a "
        "higher number if a release has this one"
    )


def test_the_messages_of_workers_are_those_of_their_version() -> None:
    digits = schemas.digits_of_workers()
    assert WIRE.get(frames.VERSION) == digits, (
        "the messages of workers or experts have changed: raise VERSION in "
        f"decent/worker/wire/frames.py, and add it to WIRE with {digits}"
    )


def test_every_published_file_has_a_schema() -> None:
    assert {path.name for path in WorkerFolder(Path(), 0).published} == {*schemas.PUBLISHED}


def digits(*fields: Any, name: str = "Inner", **options: Any) -> int:
    """Return the digits of a message that contains records with these fields."""
    inner = msgspec.defstruct(name, fields, **options)
    return schemas.digits_of([msgspec.defstruct("Outer", [("records", list[inner] | None)])])


def test_every_change_of_a_schema_changes_its_digits() -> None:
    state = ("state", Literal["waiting"])
    variants = [
        digits(state, ("step", int)),
        digits(("step", int), state),
        digits(state, ("steps", int)),
        digits(state, ("step", float)),
        digits(state, ("step", int | None)),
        digits(state, ("step", int, 0)),
        digits(state, ("step", int, 1)),
        digits(state, ("step", Annotated[int, msgspec.Meta(ge=0)])),
        digits(state, ("step", IntEnum("Step", {"FIRST": 1}))),
        digits(state, ("step", IntEnum("Step", {"FIRST": 2}))),
        digits(state, ("step", int), ("further", list[int], [])),
        digits(state, ("step", int), array_like=True),
        digits(state, ("step", int), forbid_unknown_fields=True),
        digits(state, ("step", int), tag="kind"),
        digits(("state", Literal["waiting", "done"]), ("step", int)),
    ]
    assert len({*variants}) == len(variants)


def test_names_of_classes_and_docstrings_are_not_part_of_a_schema() -> None:
    renamed = digits(("step", int), name="Other", namespace={"__doc__": "A record."})
    assert renamed == digits(("step", int))


def test_versions_are_kept_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0
    monkeypatch.setattr("decent.transport.versions.perf_counter", lambda: now_s)
    recent = RecentVersions(keep_s=3.0)
    assert recent.add(Version("1.0", 1))
    now_s = 2.0
    assert not recent.add(Version("1.1", 1))
    now_s = 5.5
    assert recent.all == []
    assert all(recent.add(Version("1.0", protocol)) for protocol in range(100))
    assert len(recent.all) == 8
