"""Serves experts to callers on other machines: what `decent experts serve` runs on an expert host.

One loop receives the requests that have arrived, checks them, and does a turn's work for the next
client in turn. That work is one forward pass, of as many rows as the expert computes in `TURN_S`.
Invalid requests are refused with a reason, and no message from the network ends the loop.

No client can delay the others, however much it asks or however slowly it reads. Each client has a
queue with a limited number of rows. Answers that a client does not read wait in its queue, and its
requests wait with them; after `PATIENCE_S` the queue is deleted.

Captions are kept for later requests of any client, up to `CAPTION_BYTES`. The caller is asked for
those that are missing when a request's turn comes.

On loopback nothing is encrypted unless a key is given. On other interfaces everything is encrypted
and only the allowed keys can connect, unless `insecure` is set.
"""

import math
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from decent.errors import ConfigError, ModelError, PeerError, describe_exception
from decent.experts.folder import manifest, store
from decent.experts.model.captions import caption_shape
from decent.experts.model.ensemble import EulerSteps
from decent.experts.model.flow import AsVelocity, Model
from decent.experts.model.records import expert_name
from decent.experts.remote import protocol
from decent.experts.remote.protocol import (
    Answer,
    CallerHello,
    Caption,
    Captioned,
    ExpertMessage,
    MissingCaptions,
    Rejection,
    Velocity,
    Welcome,
)
from decent.files.keys import is_key
from decent.transport.configured import is_local
from decent.transport.curve import CurveEncryption, new_keys, read_key_pair
from decent.transport.zeromq import ZeroMQ

TURN_S = 0.01
"""intended duration of a forward pass, and so the time that other clients wait for their turn"""
FIRST_ROWS = 16
"""rows of an expert's first forward pass, before its speed is known"""
AT_ONCE = 64
"""largest number of requests that are received between two turns"""
NOTE_EVERY_S = 60.0
PATIENCE_S = 60.0
"""time after which the queue of a client that does not read is deleted"""
FEW = 4
"""messages that the transport buffers for each client: each may be large"""
UNREAD = 256
"""the most unsent messages for a client; all except the first are refusals, which are small"""
CAPTION_BYTES = 2**30
"""size of all captions that are kept; those that were not used for the longest time are dropped"""
FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
Frames = list[Any]


class ServedExpert(NamedTuple):
    """An expert that the server offers: its model, weight digest and input shapes."""

    model: Model
    digest: str
    shape: tuple[int, ...]
    """shape of one sample"""
    classes: int = 0
    """if above 0, the condition is a label in −1 … classes − 1"""
    caption: tuple[int, ...] = ()
    """shape of one caption, if the condition is captions"""


class ServerCounters:
    """Counts what a server has done."""

    requests = 0
    rows = 0
    forwards = 0
    refused = 0
    last_refusal = ""

    def __str__(self) -> str:
        text = f"{self.requests} requests, {self.rows} rows, {self.forwards} forward passes"
        if self.refused:
            text += f", {self.refused} refused, the last because: {self.last_refusal}"
        return text


@dataclass
class ClientQueue:
    """One client's pending requests and unsent replies."""

    work: deque[tuple[int, Iterator[None]]] = field(default_factory=deque)
    """for each request its rows, and an iterator that does one turn's work at a time"""
    unsent: deque[Frames] = field(default_factory=deque)
    stuck_since_s: float = 0.0
    """since when the client has accepted no message; 0 if it accepts them"""

    @property
    def rows(self) -> int:
        """The number of rows in all requests of the queue."""
        return sum(rows for rows, _ in self.work)


class CaptionStore:
    """An LRU cache of caption embeddings by digest, of at most `limit` bytes."""

    def __init__(self, limit: int = CAPTION_BYTES) -> None:
        self._limit = limit
        self._captions: OrderedDict[str, Tensor] = OrderedDict()
        self._bytes = 0

    def add(self, caption: Tensor) -> None:
        """Keep a caption, and drop others if there are too many."""
        digest = protocol.caption_digest(caption)
        if digest in self._captions:
            return
        self._captions[digest] = caption
        self._bytes += caption.nbytes
        while self._bytes > self._limit:
            self._bytes -= self._captions.popitem(last=False)[1].nbytes

    def missing_digests(self, digests: Sequence[str]) -> tuple[str, ...]:
        """Return the `digests` that are not in the cache."""
        return tuple(digest for digest in digests if digest not in self._captions)

    def stack_embeddings(self, digests: Sequence[str], shape: tuple[int, ...]) -> Tensor:
        """Stack the cached embeddings for `digests`, plus a last row of −1 for "no caption"."""
        for digest in digests:
            self._captions.move_to_end(digest)
        known = [self._captions[digest].float() for digest in digests]
        return torch.stack([*known, torch.full(shape, -1.0)])


class Server:
    """Answers requests for `experts`, which are given by number, over `transport`."""

    def __init__(
        self,
        experts: Mapping[int, ServedExpert],
        transport: ZeroMQ,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self.experts = dict(experts)
        self.counts = ServerCounters()
        self.address = transport.address
        self._transport = transport
        self._clock = clock
        self.queues: dict[bytes, ClientQueue] = {}
        """the queues of clients that wait for something, the next in turn first"""
        self._captions = CaptionStore()
        self._turn_rows = dict.fromkeys(self.experts, FIRST_ROWS)
        """rows that each expert computes in a turn"""

    def run(self, note: Callable[[str], None]) -> None:
        """Answer requests until interrupted. `note` gets the counts now and then."""
        noted = str(self.counts)
        next_s = self._clock() + NOTE_EVERY_S
        while True:
            self.serve_once(1.0)
            if self._clock() >= next_s and str(self.counts) != noted:
                noted = str(self.counts)
                next_s = self._clock() + NOTE_EVERY_S
                note(noted)

    def serve_once(self, wait_s: float) -> None:
        """Serve one client for one turn, then read requests; if idle, wait up to `wait_s`."""
        if not self._serve_next_client():
            self._transport.poller.poll(int(1000 * (TURN_S if self.queues else wait_s)))
        for refusal in self._transport.refusals():
            self._count_refusal(refusal.why)
        until_s = self._clock() + TURN_S
        for arrival in self._transport.receive(AT_ONCE):
            self._receive(arrival.route, arrival.frames)
            if self._clock() >= until_s:
                break

    def _serve_next_client(self) -> bool:
        """Do a turn's work for the next client that has any. Return whether there was one."""
        for client in list(self.queues):
            queue = self.queues.pop(client)
            self.queues[client] = queue  # now the last in turn
            self._flush(client, queue)
            can_work = bool(queue.work and not queue.unsent)
            if can_work:
                _, turns = queue.work[0]
                if next(turns, queue) is queue:  # the request is finished
                    queue.work.popleft()
            is_stuck = queue.unsent and self._clock() - queue.stuck_since_s > PATIENCE_S
            if is_stuck or not (queue.work or queue.unsent):
                del self.queues[client]
            if can_work:
                return True
        return False

    def _flush(self, client: bytes, queue: ClientQueue) -> None:
        """Send as many messages as the client accepts."""
        while queue.unsent and self._transport.answer(client, queue.unsent[0]):
            queue.unsent.popleft()
            queue.stuck_since_s = 0.0
        if queue.unsent and not queue.stuck_since_s:
            queue.stuck_since_s = self._clock()

    def _receive(self, client: bytes, frames: Frames) -> None:
        """Check a message, and answer it or add it to the client's queue."""
        message = ExpertMessage()
        try:
            message, tensors = protocol.decode(frames)
            if isinstance(message, CallerHello):
                served = tuple((k, expert.digest) for k, expert in self.experts.items())
                self._send(client, Welcome(message.seq, experts=served))
                return
            if isinstance(message, Caption):
                shapes = {expert.caption for expert in self.experts.values()}
                self._captions.add(check_caption(tensors, shapes))
                return
            if not isinstance(message, Velocity):
                raise PeerError(f"a server does not accept the message {type(message).__name__}")
            x, t, condition = check_request(message, tensors, self.experts)
            queue = self.queues.setdefault(client, ClientQueue())
            if queue.rows and queue.rows + len(x) > protocol.MAX_WAITING_ROWS:
                raise PeerError(
                    f"queue full: more than {protocol.MAX_WAITING_ROWS} of your rows would wait"
                )
            queue.work.append((len(x), self._answer_request(client, message, x, t, condition)))
        except PeerError as error:
            self._refuse_request(client, message, str(error))

    def _answer_request(
        self, client: bytes, request: Velocity, x: Tensor, t: Tensor, condition: Tensor | None
    ) -> Iterator[None]:
        """Work on a request turn by turn, and send the answer at the end."""
        steps = EulerSteps(request.steps, request.h, request.guidance)
        ask = partial(self._run_expert, request.expert)
        parts = list[Tensor]()
        done = 0
        try:
            if isinstance(request, Captioned):
                if missing := self._captions.missing_digests(request.captions):
                    self._send(client, MissingCaptions(request.seq, captions=missing))
                    return
                shape = self.experts[request.expert].caption
                captions = self._captions.stack_embeddings(request.captions, shape)
            while done < len(x):
                rows = slice(done, done + self._turn_rows[request.expert])
                own = None if condition is None else condition[rows]
                if own is not None and isinstance(request, Captioned):
                    own = captions[own]  # −1 is the last one
                for step, mean in enumerate(steps.means(ask, x[rows], t[rows], own), start=1):
                    if step < steps.steps or done + len(mean) < len(x):
                        yield
                parts.append(mean)
                done += len(mean)
        except Exception as error:  # the model may be a user's code, the inputs a stranger's
            reason = f"expert {request.expert} failed: {describe_exception(error)}"
            self._refuse_request(client, request, reason)
            return
        self.counts.requests += 1
        self.counts.rows += len(x)
        self._send(client, Answer(request.seq), {"u": torch.cat(parts)})

    @torch.inference_mode()
    def _run_expert(self, k: int, x: Tensor, t: Tensor, condition: Tensor | None) -> Tensor:
        """Return expert k's velocity, with the type and device of x.

        The time that it takes adjusts the number of rows in a turn.
        """
        model = self.experts[k].model
        like = next(model.parameters(), x) if isinstance(model, nn.Module) else x
        begin_s = self._clock()
        own = None if condition is None else condition.to(like.device)
        answer: Tensor = model(x.to(like), t.to(like), own).to(x)
        duration_s = self._clock() - begin_s
        rows = self._turn_rows[k]
        if duration_s > 2 * TURN_S:
            self._turn_rows[k] = max(1, rows // 2)
        elif duration_s < TURN_S / 2 and len(x) >= rows:
            self._turn_rows[k] = min(2 * rows, protocol.MAX_ROWS)
        self.counts.forwards += 1
        return answer

    def _refuse_request(self, client: bytes, message: ExpertMessage, reason: str) -> None:
        self._count_refusal(reason)
        self._send(client, Rejection(message.seq, reason=reason[:500]))

    def _count_refusal(self, reason: str) -> None:
        self.counts.refused += 1
        self.counts.last_refusal = " ".join(reason.split())[:200]

    def _send(
        self, client: bytes, message: ExpertMessage, tensors: protocol.Tensors | None = None
    ) -> None:
        """Send a message now, or as soon as the client accepts it."""
        queue = self.queues.setdefault(client, ClientQueue())
        if len(queue.unsent) < UNREAD:
            queue.unsent.append(protocol.encode(message, tensors))
        self._flush(client, queue)


def check_request(
    request: Velocity, tensors: Mapping[str, Tensor], experts: Mapping[int, ServedExpert]
) -> tuple[Tensor, Tensor, Tensor | None]:
    """Return x, t and condition of a request.

    Raises PeerError, with a reason for the caller, if they do not fit the expert.
    """
    expert = experts.get(request.expert)
    if expert is None:
        raise PeerError(f"expert {request.expert} is not served here, only {sorted(experts)}")
    if request.digest != expert.digest:
        raise PeerError(
            f"expert {request.expert} has the digest {expert.digest} here, not {request.digest}"
        )
    if tensors.keys() - {"condition"} != {"x", "t"}:
        raise PeerError(
            f"the request has tensors {sorted(tensors)} instead of x, t, and optionally condition"
        )
    x = tensors["x"]
    t = tensors["t"]
    condition = tensors.get("condition")
    rows = x.shape[:1]
    shape = tuple(x.shape)
    if shape[1:] != expert.shape or not rows or not 1 <= rows[0] <= protocol.MAX_ROWS:
        raise PeerError(
            f"x has the shape {shape}, not 1 to {protocol.MAX_ROWS} rows of {expert.shape}"
        )
    if x.dtype not in FLOATS:
        raise PeerError(f"x is of type {x.dtype}, not floats")
    if not x.isfinite().all():
        raise PeerError("x has values that are not finite")
    if t.shape != rows or t.dtype != x.dtype:
        raise PeerError(f"t is {t.dtype} {tuple(t.shape)}, which does not fit x, {x.dtype} {shape}")
    if not ((t - (request.steps - 1) * request.h > -0.01) & (t <= 1)).all():
        raise PeerError("invalid request: a time is outside 0 … 1")
    if not math.isfinite(request.guidance):
        raise PeerError(f"guidance = {request.guidance} is not finite")
    if isinstance(request, Captioned) != bool(expert.caption) and condition is not None:
        needed = "captions" if expert.caption else "labels"
        raise PeerError(f"expert {request.expert} takes {needed} as its condition")
    if condition is not None:
        if condition.shape != rows or condition.dtype != torch.int64:
            raise PeerError(
                f"condition is {condition.dtype} {tuple(condition.shape)}, not a label for each of "
                f"{rows[0]} rows"
            )
        known = expert.classes
        what = "label"
        if isinstance(request, Captioned):
            known = len(request.captions)
            what = "caption's number"
        if not ((condition >= -1) & (condition < known)).all():
            raise PeerError(f"invalid request: a {what} is outside −1 … {known - 1}")
    return x, t, condition


def check_caption(tensors: Mapping[str, Tensor], shapes: Collection[tuple[int, ...]]) -> Tensor:
    """Return the caption in a message. Raises PeerError unless finite and of a known shape."""
    caption = tensors.get("caption")
    if caption is None or caption.dtype not in FLOATS or len(tensors) != 1:
        raise PeerError(f"the message has tensors {sorted(tensors)} instead of one caption")
    if tuple(caption.shape) not in shapes or not caption.dim():
        raise PeerError(f"a caption has the shape {tuple(caption.shape)}, which no expert takes")
    if not caption.isfinite().all():
        raise PeerError("a caption has values that are not finite")
    return caption


# start-up


def make_encryption(
    listen: str, key: Path | None = None, allow: Sequence[str] = (), insecure: bool = False
) -> CurveEncryption | None:
    """Return the encryption for the address `listen`, which admits the keys in `allow`.

    An empty `allow` admits every key. The result is None if nothing is encrypted. Raises
    ConfigError for invalid keys, and for an address that strangers could reach.
    """
    for each in allow:
        if not is_key(each):
            raise ConfigError(
                f"--allow {each}: not a valid public key",
                remedy="give the 40 characters that `decent keygen` prints",
            )
    if insecure and (key or allow):
        raise ConfigError("--insecure cannot be combined with --key or --allow")
    if insecure or (is_local(listen) and not key and not allow):
        return None
    if not is_local(listen) and not allow:
        raise ConfigError(
            f"--listen {listen} can be reached from other machines, so it needs --allow",
            remedy="create a key pair with `decent keygen` where samples are drawn, and allow its "
            "public key; --insecure admits everyone, without encryption",
        )
    own = read_key_pair(key) if key else new_keys()
    return CurveEncryption(own, lambda shown: 0 if not allow or shown in allow else None)


def load_experts(
    folder: Path, numbers: Sequence[int], device: str = "cpu", threads: int = 1
) -> dict[int, ServedExpert]:
    """Load experts of the ensemble in `folder`, as velocities.

    Raises ModelError if one is missing or damaged, or if their samples have different shapes.
    """
    if len(set(numbers)) > protocol.MAX_EXPERTS:
        raise ConfigError(
            f"{len(set(numbers))} experts are too many for one address",
            remedy=f"serve at most {protocol.MAX_EXPERTS}",
        )
    torch.set_num_threads(threads)
    served = {}
    divided = manifest.read(folder) if (folder / manifest.ARRAYS).is_file() else None
    for number in numbers:
        module, record = store.load(folder / expert_name(number), device)
        labels = divided.own_labels(number) if divided else []
        model = AsVelocity(store.with_labels(module, labels), record.prediction).eval()
        classes = len(labels) or record.classes
        text = record.options.get("text")
        caption = caption_shape(text) if text else ()
        served[number] = ServedExpert(model, record.digest, record.shape, classes, caption)
    if len(shapes := {each.shape for each in served.values()}) > 1:
        raise ModelError(
            f"{folder} has experts for samples of different shapes, {sorted(shapes)}",
            remedy="serve experts of one ensemble",
        )
    return served


@contextmanager
def open_server(
    experts: Mapping[int, ServedExpert], listen: str, curve: CurveEncryption | None = None
) -> Iterator[Server]:
    """Open a server at the address `listen`, and close it at the end.

    Raises ConfigError if the address is in use.
    """
    largest = max(protocol.frame_bytes(each.shape, each.caption) for each in experts.values())
    transport = ZeroMQ("experts", listen, largest, curve, FEW)
    try:
        yield Server(experts, transport)
    finally:
        transport.close(linger_ms=0)
