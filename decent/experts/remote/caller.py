"""Experts on other machines, called like functions: (x, t, condition) → velocity.

An event loop in its own thread keeps a connection to each expert host. Whenever a connection is
established, the host is asked which experts it serves, and it gets requests only if these have the
expected weights.

A request goes to the first host of its expert. It goes to the next host if the first is not
connected, refuses, is lost, does not answer before the deadline, or sends an invalid answer; and
after `hedge_s` the next host is asked in addition. Shape, type and finiteness of every answer are
checked. If no host is left, `ExpertLost` is raised. A host has at most
`protocol.MAX_WAITING_ROWS` rows to answer at a time; further requests wait here.
"""

import asyncio
import threading
from collections.abc import Coroutine, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from itertools import count
from typing import Any, Self

import torch
from torch import Tensor

from decent.errors import (
    ConfigError,
    ExpertLost,
    PeerError,
    PeerRefused,
    ProtocolError,
    RuntimeFault,
)
from decent.experts.model.ensemble import EulerSteps
from decent.experts.remote import protocol
from decent.experts.remote.protocol import (
    MAX_ROWS,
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
from decent.transport.requests import Connection

RETRY_S = 0.01
"""interval between attempts to send a message that the connection does not take"""
ABSENT = "does not answer"
Reply = tuple[ExpertMessage, dict[str, Tensor]]


class ExpertHost:
    """A process that serves experts, and the state of the connection to it.

    `experts` are the numbers of the experts that are expected there, with their digests.
    """

    def __init__(
        self, address: str, connection: Connection, experts: dict[int, str], deadline_s: float
    ) -> None:
        self.address = address
        self.connection = connection
        self.experts = experts
        self.problem = ABSENT
        """why the host cannot be asked now; empty if it can"""
        self.is_permanent = False
        """whether the problem will not go away by waiting"""
        self.failed = False
        """whether the last request failed; then other hosts are asked first"""
        self._deadline_s = deadline_s
        self._rows = 0  # rows of requests without an answer
        self._requests: dict[int, asyncio.Future[Reply]] = {}
        self._changed = asyncio.Event()

    async def wait_until_known(self) -> None:
        """Wait until the host can be asked, or has a permanent problem."""
        while self.problem and not self.is_permanent:
            await self._wait_for_change()

    async def watch(self) -> None:
        """Follow the state of the connection, and greet the host whenever it is established."""
        async for problem, is_permanent in self.connection.changes():
            if not problem:
                # a new connection may not take messages at once
                await self._send(protocol.encode(CallerHello()))
            elif is_permanent or self.problem in ("", ABSENT):  # keep the first reason
                self._set_problem(problem, is_permanent)

    async def listen(self) -> None:
        """Handle all messages from the host."""
        async for frames in self.connection.messages():
            try:
                self._receive(*protocol.decode(frames))
            except PeerRefused as error:
                self._set_problem(f"speaks another protocol: {error}", is_permanent=True)
            except ProtocolError as error:
                self._fail_requests(f"sent an invalid message: {error}")

    async def ask(
        self, seq: int, frames: list[bytes], like: Tensor, captions: Mapping[str, Tensor]
    ) -> Tensor:
        """Send a request and return the answer. Raises PeerError if there is none.

        The host may first ask for some of `captions`, which are given by their digests.
        """
        rows = len(like)
        while not self.problem and self._rows and self._rows + rows > protocol.MAX_WAITING_ROWS:
            await self._wait_for_change()
        if self.problem:
            raise PeerError(f"{self.address} {self.problem}")
        if not self.connection.send(frames):
            raise PeerError(f"{self.address} accepts no more requests now")
        self._rows += rows
        try:
            async with asyncio.timeout(self._deadline_s):
                message, tensors = await self._wait_for_reply(seq)
                if isinstance(message, MissingCaptions):
                    for digest in message.captions:
                        await self._send(encode_caption(seq, captions, digest))
                    await self._send(frames)
                    if self.problem:
                        raise PeerError(self.problem)
                    message, tensors = await self._wait_for_reply(seq)
                velocity = checked_answer(message, tensors, like)
        except (TimeoutError, PeerError) as error:
            self.failed = True
            reason = str(error) or f"has not answered in {self._deadline_s:g} s"
            raise PeerError(f"{self.address} {reason}") from None
        finally:
            self._requests.pop(seq, None)
            self._rows -= rows
            self._changed.set()
        self.failed = False
        return velocity

    async def _wait_for_reply(self, seq: int) -> Reply:
        reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._requests[seq] = reply
        return await reply

    async def _send(self, frames: list[bytes]) -> None:
        """Send a message as soon as the connection takes it."""
        while not self.connection.send(frames):
            await asyncio.sleep(RETRY_S)

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def _set_problem(self, problem: str, is_permanent: bool = False) -> None:
        """Record why the host is unavailable and fail its requests. "" marks it as available."""
        self.problem = problem
        self.is_permanent = is_permanent
        self._changed.set()
        if problem:
            self._fail_requests(problem)

    def _fail_requests(self, reason: str) -> None:
        """End all requests that have no answer yet."""
        for reply in self._requests.values():
            if not reply.done():
                reply.set_exception(PeerError(reason))

    def _receive(self, message: ExpertMessage, tensors: dict[str, Tensor]) -> None:
        reply = self._requests.get(message.seq)
        if reply is not None and not reply.done():
            reply.set_result((message, tensors))
        elif isinstance(message, Welcome):
            problem = self._find_mismatch(dict(message.experts))
            self._set_problem(problem, is_permanent=bool(problem))
        elif isinstance(message, Rejection) and not message.seq:
            reason = f"refuses the request: {message.reason}"
            if self.problem:
                self._set_problem(reason, is_permanent=True)
            else:
                self._fail_requests(reason)

    def _find_mismatch(self, served: dict[int, str]) -> str:
        """Return how the served experts differ from the expected ones; empty if they do not."""
        for k, digest in self.experts.items():
            if k not in served:
                return f"does not serve expert {k}, only {sorted(served)}"
            if served[k] != digest:
                return f"serves expert {k} with the digest {served[k]}, not {digest}"
        return ""


class RemoteExperts(list["RemoteExpert"]):
    """Experts 0 … K − 1, and the connections to `hosts` that they share.

    `close`, or the end of a `with` block, ends the connections. After `hedge_s` without an answer
    another host is asked in addition; None: never.
    """

    def __init__(self, hosts: Sequence[ExpertHost], hedge_s: float | None = None) -> None:
        super().__init__()
        self.hosts = list(hosts)
        self.hedge_s = hedge_s
        self.numbers = count(1)
        self._loop = asyncio.new_event_loop()
        self._lock = threading.Lock()
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="remote experts", daemon=True)
        self._thread.start()
        for host in self.hosts:
            self.start(host.watch())
            self.start(host.listen())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def wait_until_known(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` until each expert server is ready or has failed for good.

        Raises ConfigError for a host that has a permanent problem. A host that is not connected
        gets no requests until it is.
        """

        async def wait_for_all() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    for host in self.hosts:
                        await host.wait_until_known()

        self.start(wait_for_all()).result()
        for host in self.hosts:
            if host.is_permanent:
                raise ConfigError(
                    f"{host.address} {host.problem}",
                    remedy="correct the file of hosts, or serve the right experts there",
                )

    def close(self) -> None:
        """End all connections. Requests without an answer fail."""
        with self._lock:
            if not self._closed:
                self._closed = True
                self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    def start[Result](self, work: Coroutine[Any, Any, Result]) -> Future[Result]:
        """Run `work` on the connections' thread."""
        with self._lock:
            if self._closed:
                work.close()
                raise RuntimeFault("the connections to experts are closed")
            return asyncio.run_coroutine_threadsafe(work, self._loop)

    def _run(self) -> None:
        try:
            self._loop.run_forever()
        finally:
            self._loop.run_until_complete(asyncio.sleep(0))  # starts tasks that were just added
            tasks = asyncio.all_tasks(self._loop)
            for task in tasks:
                task.cancel()
            self._loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
            for host in self.hosts:
                host.connection.close()
            self._loop.close()


class RemoteExpert:
    """Expert `number` with the weights of `digest`, served by `hosts`."""

    def __init__(
        self, experts: RemoteExperts, number: int, digest: str, hosts: Sequence[ExpertHost]
    ) -> None:
        self.number = number
        self.digest = digest
        self.hosts = list(hosts)
        self._experts = experts

    def __call__(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        """Return the velocity [N, *S]. Raises the errors that the future of `submit` raises."""
        return self.submit(x, t, condition).result()

    def submit(
        self,
        x: Tensor,
        t: Tensor,
        condition: Tensor | None = None,
        steps: EulerSteps | None = None,
    ) -> Future[Tensor]:
        """Request the velocity at x [N, *S], t [N], with `condition` [N, …]: labels or captions.

        The velocity has the type and device of x. With `steps`, it is the mean velocity over these
        steps. The future raises ExpertLost when no host is left that answers. Raises ConfigError
        for more rows or captions than fit into a request.
        """
        if not 1 <= len(x) <= MAX_ROWS:
            raise ConfigError(
                f"cannot send {len(x)} rows to a remote expert, which takes 1 to {MAX_ROWS}",
                remedy="draw fewer samples at a time",
            )
        tensors = {"x": x, "t": t.to(x)}
        options: dict[str, Any] = {} if steps is None else steps._asdict()
        options |= {"expert": self.number, "digest": self.digest}
        seq = next(self._experts.numbers)
        request = Velocity(seq, **options)
        captions: dict[str, Tensor] = {}
        if condition is not None and condition.is_floating_point():
            captions, condition = deduplicate_captions(condition.cpu())
            request = Captioned(seq, captions=tuple(captions), **options)
        if condition is not None:
            tensors["condition"] = condition
        frames = protocol.encode(request, tensors)
        return self._experts.start(self._ask_replicas(seq, frames, x, captions))

    async def _ask_replicas(
        self, seq: int, frames: list[bytes], like: Tensor, captions: Mapping[str, Tensor]
    ) -> Tensor:
        """Return the first valid answer of the expert's hosts.

        The next host is asked when one has failed, and in addition after `hedge_s`.
        """
        left = sorted(self.hosts, key=lambda host: host.failed)
        reasons = list[str]()
        pending: set[asyncio.Task[Tensor]] = set()
        try:
            while left or pending:
                if left:
                    pending.add(asyncio.create_task(left.pop(0).ask(seq, frames, like, captions)))
                done, pending = await asyncio.wait(
                    pending,
                    timeout=self._experts.hedge_s if left else None,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for task in done:
                    if task.exception() is None:
                        return task.result()
                    reasons.append(str(task.exception()))
        except asyncio.CancelledError:
            raise RuntimeFault("the connections to experts are closed") from None
        finally:
            for task in pending:
                task.cancel()
        raise ExpertLost("; ".join(reasons))


def deduplicate_captions(condition: Tensor) -> tuple[dict[str, Tensor], Tensor]:
    """Deduplicate a batch's caption embeddings. Return them by hash, and each row's index [N].

    The index is −1 for a row without a caption.

    Raises ConfigError for more captions than fit into a request.
    """
    numbers = torch.full((len(condition),), -1)
    captions: dict[str, Tensor] = {}
    places: dict[str, int] = {}
    is_known = (condition.flatten(1) != -1).any(1)
    for row in is_known.nonzero()[:, 0].tolist():
        digest = protocol.caption_digest(condition[row])
        captions.setdefault(digest, condition[row])
        numbers[row] = places.setdefault(digest, len(places))
    if len(captions) > protocol.MAX_CAPTIONS:
        raise ConfigError(
            f"{len(captions)} texts exceed a remote expert's limit of {protocol.MAX_CAPTIONS}",
            remedy="draw fewer samples at a time",
        )
    return captions, numbers


def encode_caption(seq: int, captions: Mapping[str, Tensor], digest: str) -> list[bytes]:
    """Serialise the caption embedding that a server has requested by its hash, `digest`.

    It is sent in half precision if that is lossless. Raises ProtocolError for an unknown hash.
    """
    if digest not in captions:
        raise ProtocolError("asks for a caption that is not in the request")
    caption = captions[digest]
    half = caption.half()
    if torch.equal(half.to(caption), caption):
        caption = half
    return protocol.encode(Caption(seq), {"caption": caption})


def checked_answer(message: ExpertMessage, tensors: dict[str, Tensor], like: Tensor) -> Tensor:
    """Return the velocity of an answer, on the device of `like`.

    Raises PeerError unless it has the shape and type of `like` and all values are finite.
    """
    if isinstance(message, Rejection):
        raise PeerRefused(f"refuses the request: {message.reason}")
    if not isinstance(message, Answer) or list(tensors) != ["u"]:
        raise ProtocolError(
            f"sent an invalid answer: {type(message).__name__} with {len(tensors)} tensors"
        )
    u = tensors["u"]
    if u.shape != like.shape or u.dtype != like.dtype:
        raise ProtocolError(
            f"sent velocities {u.dtype} {tuple(u.shape)} "
            f"instead of {like.dtype} {tuple(like.shape)}"
        )
    if not u.isfinite().all():
        raise ProtocolError("sent velocities that are not finite")
    return u.to(like.device)
