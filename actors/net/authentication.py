"""Runs a connection's ``handshake`` against a deadline, and repeats it when the peer's token has ended."""

import asyncio
from collections.abc import Callable

from trilogue.actors.net.handshake import Handshake


class Authentication:
    """The progress of one connection's handshake. `on_timeout` is called if the peer does not prove a token in time."""

    __slots__ = ("_deadline", "_loop", "_on_timeout", "_timeout_s", "done", "handshake")

    def __init__(self, handshake: Handshake, timeout_ms: int, on_timeout: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self.handshake = handshake
        self.done: asyncio.Future[None] = self._loop.create_future()  # the outcome of the first handshake
        self._timeout_s = timeout_ms / 1000
        self._on_timeout = on_timeout
        self._deadline = self._loop.call_later(self._timeout_s, on_timeout)

    def succeed(self) -> None:
        """Note that the peer has proved a token."""
        self._deadline.cancel()
        if not self.done.done():  # It is done after the first handshake, or if the waiter has cancelled it.
            self.done.set_result(None)

    def fail(self, error: Exception) -> None:
        """Stop waiting for the peer, and pass `error` to whoever awaits the first handshake."""
        self._deadline.cancel()
        if not self.done.done():
            self.done.set_exception(error)
            self.done.exception()  # Mark the exception as retrieved, since the acceptor never awaits it.

    def restart_if_ended(self, tokens: list[str]) -> bool:
        """Return whether the peer must get a new challenge, and set its deadline if so. `tokens` are the system tokens."""
        if not self._deadline.cancelled() or not self.handshake.has_ended(tokens):
            return False
        self._deadline = self._loop.call_later(self._timeout_s, self._on_timeout)
        return True
