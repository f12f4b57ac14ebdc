"""Runs a worker in a thread of its own, with its own client and event loop.

A restore from a backup ends the client, and with it the worker and all that it has cached. A new worker then takes its place.
"""

import contextlib
import logging
import os
import socket
import threading
from concurrent import futures
from concurrent.futures import Future
from functools import partial
from typing import Final

from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.errors import ClientClosed, ProofOfLoss
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.green_threads import require_real_threads
from trilogue.actors.runtime.log_repeats import HANDLER_LOGS
from trilogue.actors.runtime.loop_thread import end_other_tasks
from trilogue.client.client import Client, is_restored, parts_of, successor_of
from trilogue.client.connection.restores import RESTORED
from trilogue.client.ownership import new_loop
from trilogue.durable.handlers.group import Group
from trilogue.durable.replay.step_runs import StepWrapper
from trilogue.durable.workers.watchdog import Watchdog
from trilogue.durable.workers.worker import HandlerWorker

logger = logging.getLogger(f"{HANDLER_LOGS}.worker")

OUTAGE_NOTICE_S: Final = 5.0
SIGNAL_LOOK_S: Final = 0.5


class WorkerThread:
    """A worker with its own client and thread.

    The future `ready` resolves when the worker has started, and `ended` when it has exited. Both futures also report errors.
    """

    def __init__(
        self, group: Group, client: Client, place: int = 0, places: int = 1, wrap_step: StepWrapper | None = None
    ) -> None:
        """Start the thread, which opens `client`."""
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
        """Wait until the worker has started, and raise its error if it failed."""
        _wait_for(self.ready)

    def wait(self) -> None:
        """Wait until the worker has stopped, and raise its error if it failed."""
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
