"""Queues one stream's events, and writes them to its response. Rules:

1. Events that are queued in one loop iteration are written together, in the next one.
2. Waking a task costs more than a small write. So while the stream's task is idle, `Flusher` writes for it, if the server
   allows that (`WRITE_NOW`) and the socket has room.
3. Such writes are charged to the member later: the task writes again after `UNPAID_BYTES_MAX`, and then waits for the rate
   limits.
4. A comment is sent after `SILENCE_S_MAX` without a write, also while the stream waits for the rate limits.
5. A long poll writes once, at its end.
"""

import asyncio
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from typing import Final

from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.responses import COMMENT, WRITE_NOW
from trilogue.gateway.sessions.live import LiveReader

SILENCE_S_MAX: Final = 4.0
UNPAID_BYTES_MAX: Final = 16 * 1024


class Flusher:
    """Flushes all outputs that have new events, in one callback."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._outputs: list[Output] = []

    def add(self, output: Output) -> None:
        if not self._outputs:
            self.loop.call_soon(self._flush)
        self._outputs.append(output)

    def _flush(self) -> None:
        outputs, self._outputs = self._outputs, []
        now_s = self.loop.time()
        for output in outputs:
            output.flush(now_s)


@dataclass(slots=True, eq=False, repr=False)
class Output:
    _call: AdmittedRequest
    _reader: LiveReader
    _flusher: Flusher
    is_poll: bool = field(kw_only=True)
    queued_bytes: int = 0
    unpaid_requests: float = 0.0  # Work that is charged with the task's next write.
    _owners: list[object] = field(default_factory=list)  # One for each event, which has two parts in the queue.
    _queue: list[bytes] = field(default_factory=list)
    _is_idle: bool = False
    _unpaid_bytes: int = 0
    _unpaid_bytes_max: int = field(init=False)
    _sent_at_s: float = field(init=False)
    _write_now: Callable[[bytes], bool] | None = field(init=False)

    def __post_init__(self) -> None:
        self._unpaid_bytes_max = min(UNPAID_BYTES_MAX, self._call.rights.bytes_per_s)
        self._sent_at_s = self._flusher.loop.time()
        self._write_now = None if self.is_poll else self._call.scope.get(WRITE_NOW)

    def add(self, event: bytes, suffix: bytes = b"", owner: object = None) -> None:
        """Queue an event. It stays shared with other streams until it is written."""
        if not self._queue or self.is_poll:
            self._flusher.add(self)
        self._queue += event, suffix
        self._owners.append(owner)
        self.queued_bytes += len(event) + len(suffix)

    def withdraw(self, owners: Container[object]) -> None:
        for k, owner in enumerate(self._owners):
            if owner in owners:
                self._queue[2 * k : 2 * k + 2] = b"", b""
        self.queued_bytes = sum(map(len, self._queue))

    def keep_alive(self, now_s: float) -> None:
        if now_s - self._sent_at_s >= SILENCE_S_MAX and not self._queue:
            self.add(COMMENT)

    def flush(self, now_s: float) -> None:
        if not self._is_idle or not self._queue or self._reader.is_over:
            return
        unpaid_bytes = self._unpaid_bytes + self.queued_bytes
        may_write = unpaid_bytes <= self._unpaid_bytes_max and self.unpaid_requests < 1
        if may_write and self._write_now is not None and self._write_now(b"".join(self._queue)):
            self._queue.clear()
            self._owners.clear()
            self.queued_bytes = 0
            self._unpaid_bytes = unpaid_bytes
            self._sent_at_s = now_s
        else:
            self._reader.wake()

    async def write_or_wait(self) -> None:
        """Write the queue and wait for the rate limits. If the queue is empty, wait until the reader is woken."""
        if not self._queue or self.is_poll:
            self._is_idle = True
            try:
                await self._reader.wait()
            finally:
                self._is_idle = False
            return
        await self.write()
        wait_s = self._call.account.budget.wait_s(self._sent_at_s)
        while wait_s > SILENCE_S_MAX and not self._reader.is_over:
            await self._reader.pause(SILENCE_S_MAX)
            await self._send(COMMENT)
            wait_s -= SILENCE_S_MAX
        await self._reader.pause(wait_s)

    async def write(self) -> None:
        size_bytes = self._unpaid_bytes + self.queued_bytes
        await self._send(self._take())
        requests, self.unpaid_requests = divmod(self.unpaid_requests, 1)
        self._call.account.budget.spend(self._call.rights, self._sent_at_s, requests=int(requests), size_bytes=size_bytes)

    def _take(self) -> bytes:
        body = b"".join(self._queue)
        self._queue.clear()
        self._owners.clear()
        self.queued_bytes = self._unpaid_bytes = 0
        return body

    async def _send(self, body: bytes) -> None:
        await self._call.send({"type": "http.response.body", "body": body, "more_body": True})
        self._sent_at_s = self._flusher.loop.time()
