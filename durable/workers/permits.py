"""A worker's side of the caps on concurrent calls. ``protocol.delivery.permits`` describes the table that grants the permits.

1. Each call of an async method waits for its own permit, in order of arrival. The calls of prompt sessions (``backlog``)
   have a queue of their own, which gets every second permit. The permit is returned when the call ends, and while the call only
   waits for other actors.
2. A non-async method needs no permit. It waits only if an earlier call of the same actor is waiting for a permit.
3. A running call continues even if the worker loses its connection to the table. After reconnecting, the worker reports that it
   holds the permit.
4. The uses of named limits (``limit_uses``) are declared on the same connection, at the same times.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice, takewhile
from typing import Any, Final, NamedTuple

from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.delivery.named_limits import LimitSettings, UsesGrant
from trilogue.actors.protocol.delivery.permits import HOST_PARTITION, Declaration
from trilogue.actors.protocol.errors import ClientClosed, Unavailable, UsageError
from trilogue.actors.protocol.format.wire_messages import SINCE, MessageType
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.connection.links import Links, PartitionLink
from trilogue.client.connection.routes import Divided
from trilogue.durable.handlers.group import Group, Handler
from trilogue.durable.workers.effects import CallHandlerEffect
from trilogue.durable.workers.limit_uses import LimitUses
from trilogue.durable.workers.pending_events import runs_up_to

PLAIN_EVENTS_MAX: Final = 256  # The most non-async method calls in one handler call, if the class has a concurrency cap.
NAMED_LIMITS_MAX: Final = 10_000


@dataclass(slots=True, eq=False)
class _CappedClass:
    name: str
    cap: int
    held: int = 0
    received: int = 0  # Permits granted on the current connection.
    # Indexed by `is_prompt`.
    queues: list[OrderedDict[asyncio.Future[None], None]] = field(default_factory=lambda: [OrderedDict(), OrderedDict()])
    was_prompt: bool = False  # Which queue got the last permit.

    @property
    def waiting(self) -> int:
        return sum(map(len, self.queues))

    def pop_waiter(self) -> asyncio.Future[None]:
        if self.queues[not self.was_prompt]:
            self.was_prompt = not self.was_prompt
        return self.queues[self.was_prompt].popitem(last=False)[0]


class Permit(NamedTuple):
    """Waits for a permit of one class, and returns it. As a context manager, it holds the permit during the block."""

    acquire: Callable[[], Awaitable[None]]
    release: Callable[[], None]

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.release()


class Permits:
    """One worker's permits, for all its partitions.

    `token` identifies the worker to the permit table.
    """

    def __init__(
        self, group: Group, links: Links, token: bytes, limits: Limits, tasks: Tasks, warn: Callable[[str, str], None]
    ) -> None:
        self._links = links
        self._token = token
        self._limits = limits
        self._warn = warn
        self._by_pattern = {
            one.pattern: _CappedClass(f"{group.name}/{one.runner.interface.name}", one.runner.concurrency)
            for one in group.handlers
            if one.runner is not None and one.runner.concurrency is not None
        }
        self._by_name = {one.name: one for one in self._by_pattern.values()}
        self._loop = asyncio.get_running_loop()
        self._connection: Connection | None = None  # The connection to which the `received` counters apply.
        self._changed: set[_CappedClass] = set()
        self._named: dict[str, LimitUses] = {}
        self._changed_names: set[str] = set()
        self._is_closed = False
        self._is_wanted = asyncio.Event()
        tasks.spawn(self._keep_declaring(), "trilogue-permits")

    @property
    def _link(self) -> PartitionLink:
        """The link to the permit table, which a division replaces."""
        link = self._links.link(self._links.known_layout.logs[HOST_PARTITION])
        link.on_granted = self._on_granted
        return link

    def for_body(self, handler: Handler, body: bytes, *, is_prompt: bool = True) -> Permit | None:
        """Return the permit that the call with this body needs, if any."""
        capped = self._by_pattern.get(handler.pattern)
        if capped is None or handler.runner is None or not handler.runner.may_wait(body):
            return None
        return Permit(partial(self._acquire, capped, is_prompt=is_prompt), partial(self._release, capped))

    def for_effect(self, effect: CallHandlerEffect) -> tuple[CallHandlerEffect, Permit | None]:
        """Return the handler call to run, and the permit that it needs.

        If the first events call non-async methods, the returned call has only those events, and needs no permit (None).
        """
        handler, cursor = effect.handled.handler, effect.commit.cursor
        if (runner := handler.runner) is None or runner.concurrency is None:
            return effect, None
        if effect.timer:
            return effect, self.for_body(handler, effect.timer_body, is_prompt=effect.handled.is_prompt)
        done = cursor + 1 - effect.runs[0].first_seq
        bodies = islice(chain.from_iterable(run.bodies for run in effect.runs), done, done + PLAIN_EVENTS_MAX)
        permit = self.for_body(handler, next(bodies), is_prompt=effect.handled.is_prompt)
        if permit is not None:
            return effect, permit
        plain = 1 + sum(1 for _ in takewhile(lambda body: not runner.may_wait(body), bodies))
        return effect._replace(runs=runs_up_to(effect.runs, cursor + plain)), None

    def uses_of(self, settings: LimitSettings) -> LimitUses:
        """Return this worker's uses of a named limit."""
        name = settings.name
        if self._is_closed:
            raise ClientClosed("the worker has stopped")
        if (uses := self._named.get(name)) is None:
            if len(self._named) >= NAMED_LIMITS_MAX:
                raise UsageError(f"a worker can use {NAMED_LIMITS_MAX:,} limits: define each once, at the top level")
            silent_s = (self._limits.feed_silent_ms - self._limits.feed_tick_ms) / 1000
            uses = self._named[name] = LimitUses(settings, silent_s, partial(self._note_use, name))
        elif uses.settings != settings:
            self._warn(f"limit {name}", f"the limit {name} has two definitions, of which the first in use applies: rename one")
        return uses

    def close(self) -> None:
        """Return the permits now, or they would stay taken until their heartbeat times out."""
        self._is_closed = True
        for uses in self._named.values():
            uses.close()
        self.declare_changes()

    def declare_changes(self) -> None:
        """Send the changed permit counts to the table.

        Without a connection nothing is sent, because all counts are resent periodically anyway.
        """
        changed, self._changed = self._changed, set()
        names, self._changed_names = self._changed_names, set()
        if not (changed or names) or (connection := self._link.connection) is None:
            return
        if connection.version < SINCE[MessageType.PERMITS]:
            self._warn("permits", f"{connection.peer} is too old for concurrency=, so those calls wait: upgrade trilogue there")
            return
        if connection is not self._connection:
            self._connection, changed = connection, {*self._by_name.values()}
            for one in changed:
                one.received = 0
            names = {*self._named}
            for uses in self._named.values():
                uses.reconnected()
        for one in changed:
            declaration = Declaration(one.name, self._token, one.cap, one.held, one.waiting, one.received)
            connection.send([MessageType.PERMITS, *declaration])
        if names and connection.version < SINCE[MessageType.USES]:
            self._warn("limits", f"{connection.peer} is too old for app.limit, so its uses wait: upgrade trilogue there")
            return
        for name in names:
            for declared in self._named[name].declarations(self._token):
                connection.send([MessageType.USES, *declared])

    async def _acquire(self, capped: _CappedClass, *, is_prompt: bool) -> None:
        granted: asyncio.Future[None] = self._loop.create_future()
        capped.queues[is_prompt][granted] = None
        self._is_wanted.set()
        self._note_change(capped)
        try:
            await granted
        except BaseException:
            capped.queues[is_prompt].pop(granted, None)
            capped.held -= granted.done() and not granted.cancelled()
            self._note_change(capped)
            raise

    def _release(self, capped: _CappedClass) -> None:
        capped.held -= 1
        self._note_change(capped)

    def _on_granted(self, connection: Connection, message: list[Any]) -> None:
        message_type, *items = message
        if message_type == MessageType.GRANTED:
            self._granted(*items)
        elif connection is self._connection:
            grant = UsesGrant(*items)
            self._named[grant.name].granted(grant)

    def _granted(self, name: str, permits: int) -> None:
        capped = self._by_name[name]
        capped.received += permits
        while permits and capped.waiting:
            if not (waiter := capped.pop_waiter()).done():
                waiter.set_result(None)
                capped.held, permits = capped.held + 1, permits - 1
        if permits:  # The calls that requested the remaining permits were cancelled.
            self._note_change(capped)

    def _note_change(self, capped: _CappedClass) -> None:
        self._declare_soon()
        self._changed.add(capped)

    def _note_use(self, name: str) -> None:
        self._declare_soon()
        self._changed_names.add(name)
        self._is_wanted.set()

    def _declare_soon(self) -> None:
        if not (self._changed or self._changed_names or self._is_closed):
            self._loop.call_soon(self.declare_changes)

    async def _keep_declaring(self) -> None:
        while True:
            await self._is_wanted.wait()
            link, layout = self._link, self._links.known_layout
            with contextlib.suppress(Unavailable, Divided):
                connection = await link.readable(self._loop.time() + self._limits.answer_s)
                for one in self._by_name.values():
                    self._note_change(one)
                for name, uses in self._named.items():
                    if uses.is_active:
                        self._note_use(name)
                # The link detects a moved partition quickly only while it waits for a response, so send a ping.
                await link.ask(connection, lambda _: None, MessageType.PING)
                is_limited = any(uses.is_active for uses in self._named.values())
                if not is_limited and not any(one.held or one.waiting for one in self._by_name.values()):
                    self._is_wanted.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._limits.feed_tick_ms / 1000):
                    await self._links.after(layout)
