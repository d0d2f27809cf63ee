"""All that machines send each other, and digests of its schemas.

A type that one of these contains is found by itself. A new kind of request, document or published
file has to be added here.
"""

import hashlib
import json
from typing import Any

import msgspec
from msgspec import inspect

from decent.compat import FORMAT
from decent.experts.remote import protocol as experts
from decent.files.records import WorkerResult
from decent.launcher import short_status
from decent.launcher.agreement import LaunchSettings
from decent.launcher.friends import data, invitation, upload
from decent.launcher.servers import MachineMessage
from decent.launcher.sites.checks import SiteDigests
from decent.runtime.shared.endpoints import Endpoint
from decent.runtime.training_process import schedulers
from decent.runtime.training_process.common_start import FirstModel
from decent.transport.keyring import Handover
from decent.transport.local_network import Announcement
from decent.transport.rendezvous_server import RendezvousRequest, Response
from decent.worker.wire import frames, messages

PUBLISHED = {
    "terms.json": LaunchSettings,
    "endpoint.json": Endpoint,
    "initial.json": FirstModel,
    "site.json": SiteDigests,
    "ready.json": dict[str, bool],
    "alive.txt": str,
    "result.json": WorkerResult,
    "schedulers.json": schedulers.SchedulerStepCounts,
    "checkpoints.json": dict[str, list[Any]],
}
"""the files that workers publish, with their types"""
OF_MACHINES = [
    RendezvousRequest,
    Response,
    MachineMessage,
    invitation.InvitationCode,
    invitation.OfferedRun,
    Announcement,
    Handover,
]
OF_MACHINES += [data.DataFile, upload.FileRequest]


def describe(info: Any) -> Any:
    """Return what `msgspec.inspect` says of a type, without the names of classes and docstrings."""
    if isinstance(info, inspect.Metadata):
        return describe(info.type)
    if isinstance(info, inspect.EnumType):
        return {each.name: each.value for each in info.cls}
    if isinstance(info, inspect.Field):
        default = info.default
        if info.default_factory is not msgspec.NODEFAULT:
            default = info.default_factory()
        stated = [] if default is msgspec.NODEFAULT else [msgspec.to_builtins(default)]
        return [info.encode_name, describe(info.type), info.required, *stated]
    if isinstance(info, inspect.Type):
        facts = msgspec.structs.asdict(info)
        facts.pop("cls", None)
        stated = {
            name: describe(fact)
            for name, fact in facts.items()
            if fact is not None and fact is not False  # a later msgspec may know further ones
        }
        return [type(info).__name__, stated]
    if isinstance(info, tuple):
        return [describe(each) for each in info]
    return info


def digits_of(types: list[Any], *constants: Any) -> int:
    """Return six digits that change with the schema of any of these types, and with a constant."""
    described = [describe(inspect.type_info(each)) for each in types]
    text = json.dumps([described, constants], sort_keys=True)
    return int.from_bytes(hashlib.sha256(text.encode()).digest()) % 10**6


def _subclasses(base: type) -> list[type]:
    found = [each for child in base.__subclasses__() for each in (child, *_subclasses(child))]
    return [each for each in found if each.__module__ == base.__module__]


def digits_of_workers() -> int:
    """Return the digits of the messages of workers and of served experts."""
    kinds = [
        sorted(classes, key=lambda each: each.__struct_config__.tag)
        for classes in (messages.message_classes(), _subclasses(experts.ExpertMessage))
    ]
    return digits_of([frames.Header, *kinds[0], *kinds[1]])


def digits_of_machines() -> int:
    """Return the digits of all that machines send, which includes the messages of their workers."""
    constants = [*PUBLISHED], FORMAT, invitation.VERSION, frames.VERSION, digits_of_workers()
    return digits_of([*OF_MACHINES, *PUBLISHED.values()], *constants, short_status.PROGRESS.format)
