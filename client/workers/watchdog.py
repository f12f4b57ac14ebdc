"""Reports a call that blocks its worker's event loop, so that the call's share stays with that worker, and the status names it.

The worker's other shares move on, as those of any unresponsive worker do. The watchdog has a thread and connections of its own,
because the worker's are blocked. Code that holds the global interpreter lock stops it too.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from typing import Final

from trilogue.actors.net.connection import Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.errors import NotAuthorized, ProtocolError, Unavailable
from trilogue.actors.protocol.format.wire_messages import SINCE, MessageType
from trilogue.client.client import parts_of
from trilogue.client.workers.call_tasks import session_of
from trilogue.client.workers.worker import HandlerWorker

LOOK_S: Final = 0.75
BLOCKED_S_MAX: Final = 600.0
"""After this time a call counts as hung, and its share moves, so that the share's other sessions continue."""


class Watchdog:
    """Watches a worker that has started, until `stop` is called. Create it in the worker's event loop."""

    def __init__(self, worker: HandlerWorker) -> None:
        self._worker = worker
        self._links = parts_of(worker.client).links
        self._loop = asyncio.get_running_loop()
        self._stopped = threading.Event()
        threading.Thread(target=self._watch, name="trilogue-watchdog", daemon=True).start()

    def stop(self) -> None:
        """End the thread."""
        self._stopped.set()

    def _watch(self) -> None:
        has_run, asked_s = threading.Event(), 0.0
        has_run.set()
        while not self._stopped.wait(LOOK_S):
            if (session := self._running_session()) is None:
                continue
            if has_run.is_set():
                has_run.clear()
                asked_s = time.monotonic()
                with contextlib.suppress(RuntimeError):  # The loop is already closed.
                    self._loop.call_soon_threadsafe(has_run.set)
            elif time.monotonic() - asked_s < BLOCKED_S_MAX:
                with contextlib.suppress(
                    Unavailable, NotAuthorized, ProtocolError, Refused
                ):  # Without the report, the share moves.
                    asyncio.run(self._report(session))

    def _running_session(self) -> str | None:
        task = asyncio.current_task(self._loop)
        return (task and session_of(task)) or self._worker.inline_session

    async def _report(self, session: str) -> None:
        routes, limits, slot = self._links.routes, self._links.limits, self._worker.slot
        if (route := routes.writers.get(self._links.known_layout.log_of(session))) is None:
            return
        connection = await connect(route.address, routes.trust, on_message=_ignore, on_closed=_ignore, limits=limits)
        with contextlib.closing(connection):
            if connection.version >= SINCE[MessageType.BLOCKED]:
                await connection.request(
                    MessageType.BLOCKED, slot.group, slot.worker, session, timeout_ms=limits.ask_timeout_ms
                )


def _ignore(*_: object) -> None:
    pass
