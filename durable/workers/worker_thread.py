"""Runs a worker in a thread of its own, with its own client and event loop.

A restore from a backup ends the client, and with it the worker and all that it has cached. A new worker then takes its place.

A *watchdog* reports a call that blocks the worker's event loop, so that the call's share stays with that worker, and the status
names it. The other shares move on, as those of any unresponsive worker do. It also answers the worker's contests, so that calls
can still be cancelled. It has a thread and connections of its own, but code that holds the global interpreter lock stops it
too.

A loop that lags although it passes from call to call is only *busy*, as with a large fan-out. Its worker keeps all its shares,
because moving its running calls would add to the load.
"""

import asyncio
import contextlib
import logging
import os
import socket
import threading
import time
from concurrent import futures
from concurrent.futures import Future
from functools import partial
from typing import Final

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.errors import ClientClosed, NotAuthorized, ProofOfLoss, ProtocolError, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.actors.runtime.green_threads import require_real_threads
from trilogue.actors.runtime.loop_thread import end_other_tasks
from trilogue.client.client import Client, is_restored, parts_of, successor_of
from trilogue.client.connection.routes import RESTORED
from trilogue.client.ownership import new_loop
from trilogue.durable.handlers.group import Group
from trilogue.durable.replay.step_runs import StepWrapper
from trilogue.durable.workers.calls.handler_tasks import session_of
from trilogue.durable.workers.worker import HandlerWorker

LOOK_S: Final = 0.75
POLL_ITERATIONS: Final = 6  # About how many iterations of the loop a worker needs to answer its feed.
BUSY_S_MAX: Final = 60.0
BLOCKED_S_MAX: Final = 600.0
"""After this time a call counts as hung, and its share moves, so that the share's other sessions continue."""
_watchdogs: set[Watchdog] = set()
logger = logging.getLogger(f"{HANDLER_LOGS}.worker")

OUTAGE_NOTICE_S: Final = 5.0
SIGNAL_LOOK_S: Final = 0.5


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


class WorkerThread:
    """A worker with its own client and thread.

    The future `ready` resolves when the worker has started, and `ended` when it has exited. Both futures also report errors.
    """

    def __init__(
        self, group: Group, client: Client, place: int = 0, places: int = 1, wrap_step: StepWrapper | None = None
    ) -> None:
        require_real_threads("a worker")
        self.ready: Future[None] = Future()
        self.ended: Future[None] = Future()
        self._loop = new_loop()
        self._is_stopping = False
        self.cluster: str | None = None  # The system's id, once the worker is ready.
        slot = WorkerSlot(group.name, f"{socket.gethostname()}:{os.getpid()}", place, places)
        self._worker = HandlerWorker(group, client, slot, wrap_step)
        threading.Thread(target=self._run, name="trilogue-worker", daemon=True).start()

    def stop(self) -> None:
        """Ask the worker to stop after its pending commits, and return immediately."""
        with contextlib.suppress(RuntimeError):  # The loop is already closed.
            self._loop.call_soon_threadsafe(self._stop)

    def retire(self, timeout_s: float) -> None:
        """Stop the worker, and wait until it starts no more calls. Running calls finish in the background."""
        retired = threading.Event()
        self.ended.add_done_callback(lambda _: retired.set())

        def stop() -> None:
            self._stop()
            self._loop.call_later(DEFAULT_LIMITS.wait_look_ms / 1000, retired.set)

        with contextlib.suppress(RuntimeError):  # The loop is already closed.
            self._loop.call_soon_threadsafe(stop)
            retired.wait(timeout_s)

    def wait_until_ready(self) -> None:
        _wait_for(self.ready)

    def wait(self) -> None:
        _wait_for(self.ended)

    def _stop(self) -> None:
        self._is_stopping = True
        self._worker.stop()

    def _run(self) -> None:
        work = self._loop.create_task(self._work_and_clean_up())
        try:
            with contextlib.closing(self._loop):
                while not work.done():
                    # asyncio stops the loop if a task raises one of these exceptions. The handler that awaits the task gets the
                    # exception too, so just resume the loop.
                    with contextlib.suppress(SystemExit, KeyboardInterrupt):
                        self._loop.run_until_complete(work)
        except BaseException as error:
            if not self.ready.done():
                self.ready.set_exception(error)
            else:
                logger.exception("a worker of %s has failed", self._worker.group.name)
            self.ended.set_exception(error)
        else:
            if not self.ready.done():
                self.ready.set_exception(ClientClosed("the worker was stopped before it had started"))
            self.ended.set_result(None)

    async def _work_and_clean_up(self) -> None:
        try:
            await self._work_through_restores()
        finally:
            await end_other_tasks()  # A call's cancellation does not reach its tasks under `asyncio.wait` or `as_completed`.

    async def _work_through_restores(self) -> None:
        while True:
            worker = self._worker
            try:
                await self._work()
            except Exception:
                if not is_restored(worker.client):
                    raise
            if self._is_stopping or not is_restored(worker.client):
                return
            logger.warning("%s: the system was restored from a backup, so the worker starts again", worker.group.name)
            self._worker = HandlerWorker(worker.group, successor_of(worker.client), worker.slot, worker.wrap_step)

    async def _work(self) -> None:
        worker = self._worker
        notice = self._loop.call_later(OUTAGE_NOTICE_S, worker.note_outage, "it does not respond; see `trilogue status`")
        is_open = await worker.unless_stopped(worker.client.open())
        notice.cancel()
        if is_open:
            async with contextlib.AsyncExitStack() as stack:
                stack.push_async_exit(worker.client)
                await worker.run(partial(self._on_ready, stack))

    def _on_ready(self, stack: contextlib.AsyncExitStack) -> None:
        stack.callback(Watchdog(self._worker).stop)
        routes = parts_of(self._worker.client).links.routes
        routes.restores.listeners.append(partial(self._worker.stop, ProofOfLoss(RESTORED)))
        self.cluster = routes.cluster
        if not self.ready.done():
            self.ready.set_result(None)


def _wait_for(future: Future[None]) -> None:
    # A thread that starts a step's thread can receive the process's signal. Python handles it only when the main thread wakes.
    while not future.done():
        futures.wait([future], SIGNAL_LOOK_S)
    future.result()
