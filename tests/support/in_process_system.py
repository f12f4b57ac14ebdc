"""A whole system in the event loop of a unit test: a real store, real SessionActors, and real clients and workers."""

import asyncio
import contextlib
import functools
import inspect
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from trilogue import wire
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.layout import LAYOUTS_LOG, Layouts
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits, tuned
from trilogue.actors.runtime import process
from trilogue.actors.session import actor as session_actor
from trilogue.actors.store import actor as store_actor
from trilogue.client import Client
from trilogue.client.commit_io import amending
from trilogue.cluster import App
from trilogue.cluster.running.locate import LocatedSystem, ask, connection_to
from trilogue.durable.bookkeeping import session_lists
from trilogue.durable.management import group_status, operator_commands, unfinished_calls
from trilogue.durable.management.timeline import reading as timeline_reading
from trilogue.durable.workers import group_start, worker
from trilogue.durable.workers.awaiting import call_outcomes
from trilogue.testing.in_process import InProcessActors
from virtual_time import monotonic_ns

TOKEN = "the token"
PARTITIONS = 2
DEADLINE_S = 200.0
GENERATION = int(os.environ.get("TRILOGUE_TEST_GENERATION", "0"))
"""Above 0, the system starts as if it had been divided, so that the numbers of its logs differ from those of its partitions."""


class System:
    """A running in-process system. `client` is already open."""

    client: Client

    def __init__(self, limits: Limits = DEFAULT_LIMITS) -> None:
        self.limits = limits

    async def start(self, root: Path) -> None:
        actors = InProcessActors(
            PARTITIONS, TOKEN, cluster="c", host="127.0.0.1", directory=root, generation=GENERATION, limits=self.limits
        )
        self._actors = actors
        await actors.start()
        self.root, self.close = root, actors.close
        self.store_address, self.known = actors.store_address, LocatedSystem(actors.addresses, TOKEN, None)
        self.session_actors = actors._actors[1:]

    def close_files(self) -> None:
        """Call this once the event loop has ended. Otherwise each test's journal would take 64 MiB until pytest exits."""
        self._actors.close_files()

    async def divide(self, partitions: int) -> None:
        """Take the steps of a division, as the Supervisor does. Return when the old logs are dropped."""
        actors = self._actors
        await self._announce(actors.layouts.begun(partitions))
        children = [await actors.start_writer(log) for log in actors.layouts.children.logs]
        await _until_all(children, "is_ready")
        await self._announce(actors.layouts.switched(), *self.session_actors, *children)
        await _until_all(children, "is_verified")
        for parent in self.session_actors:  # A real one would exit.
            parent._log._attempt = None
            await parent._server.close()
        await self._announce(actors.layouts.ended(), *children)
        self.session_actors = children
        self.known = LocatedSystem([await child.ready() for child in children], TOKEN, None)

    async def take_over(self) -> None:
        """Replace each SessionActor with a new one, as the Supervisor does after a crash."""
        for former in self.session_actors:
            former._log._attempt = None
            await former._server.close()
        self.session_actors = [await self._actors.start_writer(log) for log in self._actors.layouts.logs]
        self.known = LocatedSystem([await one.ready() for one in self.session_actors], TOKEN, None)

    async def _announce(self, layouts: Layouts, *writers: session_actor.SessionActor) -> None:
        self._actors.layouts = layouts
        for writer in writers:
            async with connection_to(await writer.ready(), TOKEN) as connection:
                connection.send(wire.Layouts(layouts.numbers))
                await connection.request(wire.Ping())
        text = " ".join(map(str, layouts.numbers))
        await ask(self.store_address, TOKEN, wire.Fence(LAYOUTS_LOG, layouts.step, text, ""))

    def new_client(self, limits: Limits = DEFAULT_LIMITS) -> Client:
        """Return a client with these limits, and with those in which the system differs from the defaults."""
        changes = {name: value for name, value in vars(self.limits).items() if value != getattr(DEFAULT_LIMITS, name)}
        limits = tuned(limits, **changes) if changes else limits
        return Client("alice", address=",".join(self.known.addresses), token=TOKEN, limits=limits)

    @contextlib.asynccontextmanager
    async def working(
        self, app: App, place: int = 0, places: int = 1, *, limits: Limits = DEFAULT_LIMITS, is_rival: bool = False
    ) -> AsyncIterator[asyncio.Task[None]]:
        """Run a worker inside the block. Cancel its task to simulate a kill."""
        ready, client = asyncio.Event(), self.new_client(limits)
        one = worker.HandlerWorker(
            app.group, client, WorkerSlot("rival" if is_rival else app.group.name, f"w{place}", place, places)
        )

        async def work() -> None:
            async with client:
                await one.run(ready.set)

        task = asyncio.create_task(work())
        await ready.wait()
        try:
            yield task
        finally:
            one.stop()
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

    async def bodies(self, session: str) -> list[bytes]:
        return [message.body for message in await self.client.history(session, last=10_000)]


async def _until_all(children: list[session_actor.SessionActor], wanted: str) -> None:
    for child in children:
        while not (status := (await child.status())["inheritance"] or {}).get(wanted):
            assert not status.get("problem"), status
            await asyncio.sleep(0.01)


def in_system(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Turn an async function whose first argument is a `System` into a test. The marker `bounds` sets its limits."""
    names = ["tmp_path", "monkeypatch", "bounds", *list(inspect.signature(test).parameters)[1:]]  # noqa: TID251

    @functools.wraps(test)
    def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bounds: Limits = DEFAULT_LIMITS, **more: Any) -> None:
        ends: list[str] = []
        monkeypatch.setattr(process, "end_process", ends.append)
        for module in (session_actor, store_actor):
            monkeypatch.setattr(module, "settle_process", lambda: None)
        ahead_ns = time.time_ns() - monotonic_ns()
        management = group_status, operator_commands, timeline_reading, unfinished_calls
        for module in (worker, call_outcomes, group_start, amending, session_lists, *management):
            monkeypatch.setattr(module, "wall_us", lambda: (monotonic_ns() + ahead_ns) // 1000)

        system = System(bounds)

        async def bounded() -> None:
            async with asyncio.timeout(DEADLINE_S):
                await system.start(tmp_path)
                async with system.new_client() as system.client:
                    await test(system, **more)

        try:
            asyncio.run(bounded())
        finally:
            system.close_files()
        assert ends == []

    run.__signature__ = inspect.Signature([inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in names])
    return run
