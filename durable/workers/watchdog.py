"""Reports a call that blocks its worker's event loop, so that the call's share stays with that worker, and the status names it.

The worker's other shares move on, as those of any unresponsive worker do. The watchdog has a thread and connections of its own,
because the worker's are blocked. Code that holds the global interpreter lock stops it too.

It also answers the blocked worker's contests, so that calls can still be cancelled.

A loop that lags although it passes from call to call is only *busy*, as with a large fan-out. Its worker keeps all its shares,
because moving its running calls would add to the load.
"""

import asyncio
import contextlib
import threading
import time
from functools import partial
from typing import Final

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.errors import NotAuthorized, ProtocolError, Unavailable
from trilogue.client.client import parts_of
from trilogue.durable.workers.calls.handler_tasks import session_of
from trilogue.durable.workers.worker import HandlerWorker

LOOK_S: Final = 0.75
POLL_ITERATIONS: Final = 6  # About how many iterations of the loop a worker needs to answer its feed.
BUSY_S_MAX: Final = 60.0
BLOCKED_S_MAX: Final = 600.0
"""After this time a call counts as hung, and its share moves, so that the share's other sessions continue."""
_watchdogs: set[Watchdog] = set()


class Watchdog:
    """Watches a worker that has started, until `stop` is called. Create it in the worker's event loop."""

    def __init__(self, worker: HandlerWorker) -> None:
        self._worker = worker
        self._links = parts_of(worker.client).links
        self._loop = asyncio.get_running_loop()
        self._iterations_left = 0  # Of the current probe of the loop.
        self._stopped = threading.Event()
        self._name = self._links.routes.cluster, worker.slot.group, worker.slot.worker
        _watchdogs.add(self)
        threading.Thread(target=self._run, name="trilogue-watchdog", daemon=True).start()

    def stop(self) -> None:
        """End the thread."""
        _watchdogs.discard(self)
        self._stopped.set()

    def _run(self) -> None:
        with contextlib.closing(asyncio.Runner()) as runner:  # Closing one visits every task of the process, so it is reused.
            self._watch(runner)

    def _watch(self, runner: asyncio.Runner) -> None:
        asked_s = 0.0
        before: object = None
        while not self._stopped.wait(LOOK_S):
            task = asyncio.current_task(self._loop)
            session = (task and session_of(task)) or self._worker.inline_session
            if not self._iterations_left and session is not None:
                self._iterations_left, asked_s = POLL_ITERATIONS, time.monotonic()
                before = task, session, POLL_ITERATIONS
                with contextlib.suppress(RuntimeError):  # The loop is already closed.
                    self._loop.call_soon_threadsafe(self._count_iteration)
            elif self._iterations_left:
                lag_s, is_stuck = time.monotonic() - asked_s, before == (before := (task, session, self._iterations_left))
                if is_stuck and session is not None:
                    runner.run(self._stand_in(session, keeps_share=lag_s < BLOCKED_S_MAX))
                elif lag_s < BUSY_S_MAX:
                    runner.run(self._report_busy())

    def _count_iteration(self) -> None:
        self._iterations_left -= 1
        if self._iterations_left:
            self._loop.call_soon(self._count_iteration)

    async def _report_busy(self) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*(self._visit(log, "") for log in self._links.known_layout.logs)), 2 * LOOK_S)

    async def _stand_in(self, session: str, *, keeps_share: bool) -> None:
        """Visit each partition. A slow one must not delay the next report, because the share would then move."""
        layout = self._links.known_layout
        own = layout.log_of(session)
        others = asyncio.gather(*(self._visit(log, None) for log in layout.logs if log != own))
        await self._visit(own, session if keeps_share else None)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(others, LOOK_S)

    async def _visit(self, log: int, blocking: str | None) -> None:
        routes, limits, slot = self._links.routes, self._links.limits, self._worker.slot
        if (route := routes.writers.get(log)) is None:
            return
        with contextlib.suppress(Unavailable, NotAuthorized, ProtocolError, Refused):  # The worker then counts as silent.
            connection = await connect(route.address, routes.trust, limits=limits)
            with contextlib.closing(connection):
                request = partial(connection.request, timeout_ms=limits.ask_timeout_ms)
                if blocking is not None:
                    await request(wire.Blocked(slot.group, slot.worker, blocking))
                if questions := await request(wire.Begun(slot.group, slot.worker, [])):
                    # The SessionActor cannot tell the workers of one process apart.
                    workers = [one._worker for one in [*_watchdogs] if one._name == self._name]
                    answers = [answer for worker in workers for answer in worker.answers_to(questions)]
                    await request(wire.Begun(slot.group, slot.worker, answers))
