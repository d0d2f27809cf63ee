"""Sends requests over ZeroMQ and receives the answers, in an asyncio event loop.

A monitor of the socket reports when the server becomes reachable or unreachable, and why. Requests
are not queued for a server that is unreachable: `send` returns False. ZeroMQ's own pings detect a
lost connection that the network does not report.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import zmq
from zmq.asyncio import Context
from zmq.utils.monitor import recv_monitor_message

from decent.errors import ConfigError
from decent.files.keys import Keys
from decent.transport.curve import (
    BROKEN,
    OVERHEAD,
    PASSED,
    REFUSED,
    CurveEncryption,
    describe_cause,
    handshake_failure_cause,
)
from decent.transport.zeromq import check_port, frame_contents, new_socket

PING_MS, SILENT_MS = 2000, 10_000
WATCHED = PASSED | REFUSED | BROKEN | zmq.EVENT_CONNECT_RETRIED | zmq.EVENT_DISCONNECTED


Change = tuple[str, bool]
"""why the server is unreachable from now on, empty if it is reachable; whether ZeroMQ has given
up"""


class Connection:
    """A connection to the server at `address`.

    If `key` is given, the server has to own that public key, and we show it `keys`. Frames may have
    `frame_bytes`. Raises ConfigError if the address is invalid.
    """

    def __init__(self, address: str, key: str | None, keys: Keys | None, frame_bytes: int) -> None:
        self._dealer = new_socket(Context.instance(), zmq.DEALER, frame_bytes + OVERHEAD)
        self._dealer.setsockopt(zmq.IMMEDIATE, 1)
        self._dealer.setsockopt(zmq.HEARTBEAT_IVL, PING_MS)
        self._dealer.setsockopt(zmq.HEARTBEAT_TIMEOUT, SILENT_MS)
        self._own_key: str | None = None
        if key is not None:
            assert keys is not None
            self._own_key = keys.public
            CurveEncryption(keys, lambda key: None).secure_client(self._dealer, key)
        self._monitor = self._dealer.get_monitor_socket(WATCHED)
        try:
            self._dealer.connect(check_port(address))
        except zmq.ZMQError as error:
            self.close()
            raise ConfigError(
                f"cannot connect to {address[:80]}: {error.strerror}",
                remedy="write an address such as tcp://10.0.0.1:5555",
            ) from None

    def close(self) -> None:
        self._dealer.disable_monitor()  # otherwise the next socket may receive this one's events
        self._monitor.close(linger=0)
        self._dealer.close(linger=0)

    def send(self, frames: list[Any]) -> bool:
        """Send a message; return False if that is not possible now."""
        sent = asyncio.ensure_future(self._dealer.send_multipart(frames, zmq.NOBLOCK, copy=False))
        return sent.exception() is None  # with NOBLOCK it is done at once

    async def messages(self) -> AsyncIterator[list[Any]]:
        """Yield the frames of each message that arrives."""
        while True:
            yield frame_contents(await self._dealer.recv_multipart(copy=False))

    async def changes(self) -> AsyncIterator[Change]:
        """Yield whenever the server becomes reachable or unreachable."""
        while True:
            event = await recv_monitor_message(self._monitor)
            yield self._describe_event(event["event"], event["value"])

    def _describe_event(self, event: int, value: int) -> Change:
        cause = handshake_failure_cause(event, value)
        if cause is not None:
            return describe_cause(cause, self._own_key), cause != "closed"
        if event == PASSED:
            return "", False
        if event == zmq.EVENT_DISCONNECTED:
            return "the connection is lost", False
        return "cannot be reached", False
