"""Watches the bytes that wait to be sent to one client, and ends a connection whose client has stopped reading.

Invariants:

- A client that keeps reading gets its whole answer, however long that takes.
- A request is in progress until its answer has left the process. So the limits on requests and on their memory count
  it, and neither a drain nor an eviction takes its connection for an idle one.
"""

import asyncio

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dspark import system

_CHECKS_PER_TIMEOUT = 8
_FIRST_FLUSH_POLL_S = 0.001
_MAX_FLUSH_POLL_S = 0.05
_SMALL_WRITE_BYTES = 16 * 1024
"""The size of a write that an empty socket takes at once."""


class SendBuffer:
    """The unsent bytes of one connection, which is aborted once they have not moved for `timeout_s`."""

    def __init__(self, timeout_s: float) -> None:
        self.transports: list[asyncio.Transport] = []
        """The socket's transport, and then that of TLS on top of it. It is empty once the connection is lost."""
        self._timeout_s = timeout_s
        self._timer: asyncio.TimerHandle | None = None

    def watch(self) -> None:
        """Check the client's progress from now on, until the transports hold nothing."""
        if self._timer is None:
            self._check_progress(earlier_bytes=-1, stalled_checks=0)

    def close(self) -> None:
        self.transports = []
        if self._timer is not None:
            self._timer.cancel()

    async def call_and_flush(self, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
        """Call `app` with a `send` that ends the answer only when the transports have written all of it."""

        async def send_and_flush(message: Message) -> None:
            is_last = message["type"] == "http.response.body" and not message.get("more_body")
            if not is_last or len(message.get("body", b"")) + self._count_buffered_bytes() <= _SMALL_WRITE_BYTES:
                await send(message)
                return
            await send({**message, "more_body": True})
            self.watch()
            poll_s = _FIRST_FLUSH_POLL_S
            while self._count_buffered_bytes():  # a transport has no event for that
                await asyncio.sleep(poll_s)
                poll_s = min(2 * poll_s, _MAX_FLUSH_POLL_S)
            await send({"type": "http.response.body"})

        await app(scope, receive, send_and_flush)

    def _count_buffered_bytes(self) -> int:
        return sum(transport.get_write_buffer_size() for transport in self.transports)

    def _check_progress(self, earlier_bytes: int, stalled_checks: int) -> None:
        self._timer = None
        if not (buffered_bytes := self._count_buffered_bytes()):
            return
        # The kernel takes more only when a third of its megabytes has left, so its own queue shows progress sooner.
        socket_transport = self.transports[0]
        unsent_bytes = buffered_bytes + system.count_unsent_bytes(socket_transport.get_extra_info("socket").fileno())
        stalled_checks = stalled_checks + 1 if unsent_bytes == earlier_bytes else 0
        if stalled_checks == _CHECKS_PER_TIMEOUT:
            socket_transport.abort()
            return
        interval_s = self._timeout_s / _CHECKS_PER_TIMEOUT
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(interval_s, self._check_progress, unsent_bytes, stalled_checks)
