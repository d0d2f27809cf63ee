"""The states that a worker needs besides the model's parameters, if it has missed steps.

They are the learning rates, the schedulers, the GradScaler, the model's buffers, the script's past
and the tensors that it holds, and what a framework names, such as its early stopping. They travel
as MessagePack with safetensors, never as a pickle.
"""

import time
import zlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any
from weakref import ref

import msgspec
import numpy as np
import safetensors.torch
import torch
from safetensors import SafetensorError
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from decent.files.script_logs import LogEnds
from decent.learning.optimizer import parameter_groups
from decent.model.buffers import saved_buffers
from decent.model.memory import has_storage
from decent.runtime.training_process.checkpointer import Stateful
from decent.runtime.training_process.schedulers import find_schedulers, set_rate
from decent.user_scripts.fast_forward.held_tensors import HeldTensors
from decent.worker import memos

MOST_BYTES = 1 << 26
"""A state may grow by so much when it is decompressed."""
ROOM = memos.ROOM // 2
"""the bytes for tensors in a state that is not complete"""
TENSOR, TUPLE, UNKNOWN = 1, 2, 3
"""extension types of MessagePack"""
OWN = object()
"""stands for a value that could not be sent, so the receiver keeps its own"""
BEST_ELSEWHERE = (
    "the best model was saved while worker {worker} was not in the run, so its script has the last "
    "one. The best is {path} on the machines that trained then"
)


class State(msgspec.Struct, array_like=True):
    """The states after the optimizer's `step`, before the script has acted on that step."""

    step: int = 0
    rates: list[float] = []
    schedulers: dict[str, Any] = {}
    named: dict[str, Any] = {}
    tensors: list[tuple[str, Any]] = []
    """the buffers, and the tensors that the script holds, the smallest first"""
    lacks_tensors: bool = False
    past: dict[int, bytes] | None = None
    """the rows of `past.Past`; None if they are private, or were not recorded"""
    log_ends: LogEnds | None = None
    """only in checkpoints"""
    time_ns: int = 0
    """of the step, by the clock of this machine's files; 0 in a peer's state"""

    def with_small_tensors(self) -> State:
        """Return this state with the tensors that fit into `ROOM`."""
        count = sum(total <= ROOM for total in accumulate(e.nbytes for _, e in self.tensors))
        lacks = count < len(self.tensors)
        return msgspec.structs.replace(self, tensors=self.tensors[:count], lacks_tensors=lacks)

    def encode(self) -> bytes:
        plain = msgspec.Raw(msgspec.msgpack.encode(self.past))  # which is quicker for many rows
        fields = msgspec.structs.asdict(self) | {"past": plain}
        content = encode([*fields.values()], is_strict=False)
        return zlib.compress(content, 1 if len(content) < memos.ROOM else 0)

    @classmethod
    def decode(cls, content: bytes) -> State | None:
        """Return the state in `content`; None if that is empty or malformed."""
        with suppress(zlib.error, ValueError):
            values = decode(zlib.decompressobj().decompress(content, len(content) + MOST_BYTES))
            return msgspec.convert(values, cls)
        return None


@dataclass
class SavedTrainingState:
    """The script's state, and the reason for undivided batches, as stored in a checkpoint."""

    rates: list[float] = field(default_factory=list)
    whole_because: str = ""
    state: State | None = None
    """None in checkpoints before format 9, which have only the `rates`"""
    complete: Callable[[State], State] = lambda state: state
    """adds to `state` what only checkpoints need"""

    def state_dict(self) -> dict[str, Any]:
        state = self.complete(self.state) if self.state else None
        return {
            "rates": self.rates,
            "whole_because": self.whole_because,
            "state": msgspec.structs.replace(state, tensors=[]).encode() if state else b"-",
            "tensors": state.tensors if state else [],  # which torch writes without a copy
        }

    def load_state_dict(self, stored: dict[str, Any]) -> None:
        self.rates = stored.get("rates", [])
        self.whole_because = stored.get("whole_because", "")
        self.state = State.decode(stored.get("state", b""))
        if self.state is not None:
            self.state.tensors = stored.get("tensors", [])


class NamedStates:
    """Reads and sets the `State` of a script with these optimizers and `modules`.

    Its `held` tensors are looked for in the calls that are under way.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        modules: Sequence[nn.Module],
        named: Mapping[str, Stateful],
        held: HeldTensors | None = None,
        scaler: Stateful | None = None,
    ) -> None:
        self._held = held
        self._unplaced: list[tuple[str, Any]] = []
        self._placed: set[int] = set()  # the ids of the tensors that the latest state has set
        self._scalers = {} if scaler is None else {"GradScaler": scaler}
        self._optimizers = optimizers
        self._named = named
        self._modules = [*map(ref, modules)]  # the script may delete its model
        places = {id(group): place for place, group in enumerate(parameter_groups(optimizers))}
        found = [
            (f"{type(each).__name__} {places[id(each.optimizer.param_groups[0])]}", each)
            for each in find_schedulers(optimizers, watching=True)
        ]
        counts = Counter(name for name, _ in found)
        self._schedulers = {name: each for name, each in found if counts[name] == 1}

    @property
    def in_use(self) -> list[Tensor]:
        """The tensors of the modules and the optimizers."""
        modules = [module for each in self._modules if (module := each()) is not None]
        found = [e for module in modules for e in (*module.parameters(), *module.buffers())]
        found += [each for group in parameter_groups(self._optimizers) for each in group["params"]]
        states = [each.state for each in self._optimizers]
        return found + [each for each in tree_leaves(states) if isinstance(each, Tensor)]

    def complete(self, state: State, with_buffers: bool, with_held: bool) -> State:
        """Add to `state` what would be too costly for every step."""
        tensors = self._buffers() if with_buffers else {}
        if with_held and self._held is not None:
            tensors |= self._held.changed(self.in_use)
        ordered = sorted(tensors.items(), key=lambda each: each[1].nbytes)
        named = state.named | _states_of(self._scalers)
        return msgspec.structs.replace(state, named=named, tensors=ordered)

    def _buffers(self) -> dict[str, Tensor]:
        return {
            f"{number}.{name}": each
            for number, reference in enumerate(self._modules)
            if (module := reference()) is not None
            for name, each in saved_buffers(module).items()
            if has_storage(each) and not each.is_complex()
        }

    def read(self, step: int) -> State:
        """Return the part of the state that is cheap enough for every step."""
        rates = [float(group["lr"] or 0) for group in parameter_groups(self._optimizers)]
        schedulers = _states_of(self._schedulers)
        return State(step, rates, schedulers, _states_of(self._named), time_ns=time.time_ns())

    def place_tensors(self) -> None:
        """Set the tensors of the latest state, as far as the script has them by now."""
        own = self._buffers() | (self._held.find(self.in_use) if self._held else {})
        for name, values in self._unplaced:
            if isinstance(values, Tensor) and name in own and values.shape == own[name].shape:
                with torch.inference_mode(own[name].is_inference()):
                    own[name].detach().copy_(values)
                self._placed.add(id(own[name]))
        self._unplaced = [each for each in self._unplaced if each[0] not in own]

    def find_false_copy(self) -> str | None:
        """Name a copy of the model that was made in a fast-forward, and not set since."""
        return self._held.find_false_copy(self.in_use, self._placed) if self._held else None

    def load(self, state: State, with_schedules: bool) -> None:
        """Set the states. The schedules only fit if the script is at the step of `state`."""
        _load_states({**self._named, **self._scalers}, state.named)
        self._unplaced = state.tensors
        self._placed.clear()
        self.place_tensors()
        if with_schedules:
            _load_states(self._schedulers, state.schedulers)
            for group, rate in zip(parameter_groups(self._optimizers), state.rates, strict=False):
                if group["lr"] is not None:
                    set_rate(group, rate)


def _states_of(objects: Mapping[str, Any]) -> dict[str, Any]:
    """Return the states, with copies of the lists and dictionaries that later steps may change."""
    return {
        name: {k: v.copy() if type(v) in (list, dict) else v for k, v in each.state_dict().items()}
        for name, each in objects.items()
    }


def _load_states(objects: Mapping[str, Any], states: Mapping[str, Any]) -> None:
    for name, each in objects.items():
        if isinstance(theirs := states.get(name), dict):
            own = each.state_dict()
            each.load_state_dict({k: _filled(theirs.get(k, OWN), v) for k, v in own.items()})


def _filled(theirs: Any, own: Any) -> Any:
    """Return `theirs`, with the parts of `own` in place of those that could not be sent."""
    if isinstance(theirs, dict):
        known = own if isinstance(own, dict) else {}
        return {key: _filled(each, known.get(key)) for key, each in theirs.items()}
    if isinstance(theirs, list):
        items = dict(enumerate(own)) if isinstance(own, list) else {}
        return [_filled(each, items.get(place)) for place, each in enumerate(theirs)]
    return own if theirs is OWN else theirs


def encode(value: Any, is_strict: bool = True) -> bytes:
    """Return tensors and plain values, in tuples, lists and dictionaries, as MessagePack.

    Any other value raises TypeError if this `is_strict`, and is otherwise decoded as `OWN`.
    """
    if isinstance(value, Tensor):
        data = safetensors.torch.save({"values": value.detach().cpu().contiguous()})
        value = msgspec.msgpack.Ext(TENSOR, data)
    elif isinstance(value, np.number) and not is_strict:
        value = value.item()
    elif type(value) is tuple:
        with suppress(TypeError):
            value = msgspec.msgpack.Ext(TUPLE, encode([*value]))
        if type(value) is tuple:
            return encode(OWN, is_strict)
    elif type(value) is list:
        value = [msgspec.Raw(encode(each, is_strict)) for each in value]
    elif type(value) is dict and all(type(key) in (str, int) for key in value):
        value = {key: msgspec.Raw(encode(each, is_strict)) for key, each in value.items()}
    elif type(value) not in (str, int, float, bool, type(None), msgspec.Raw):
        if is_strict:
            raise TypeError(f"cannot share a {type(value).__name__}")
        value = msgspec.msgpack.Ext(UNKNOWN, b"")
    return msgspec.msgpack.encode(value)


def decode(content: bytes | memoryview, device: torch.device | str = "cpu") -> Any:
    """Undo `encode`. Raises ValueError if `content` is malformed."""

    def decode_extension(kind: int, data: memoryview) -> Any:
        if kind == TENSOR:
            return safetensors.torch.load(bytes(data))["values"].to(device)
        return tuple(decode(data, device)) if kind == TUPLE else OWN

    try:
        return msgspec.msgpack.decode(content, ext_hook=decode_extension)
    except (msgspec.DecodeError, SafetensorError, KeyError, TypeError, RecursionError) as error:
        raise ValueError(f"malformed values: {error}") from error
