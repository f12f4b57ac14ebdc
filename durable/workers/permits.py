"""A worker's side of the caps on concurrent calls. ``protocol.delivery.permits`` describes the table that grants the permits.

- Each call of an async method or handler waits for its own permit, in a pool (``rules.parties``) that has only what the table
  grants. The permit is returned when the call ends, and while the call only waits (``task_machine``).
- A non-async method needs no permit. It waits only if an earlier call of the same actor is waiting for a permit.
- A running call continues even if the worker loses its connection to the table. After reconnecting, the worker reports that it
  holds the permit.
- The uses of named limits (``limit_uses``) are declared on the same connection, at the same times.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from itertools import chain, islice, takewhile
from typing import Final

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.delivery.permits import HOST_PARTITION
from trilogue.actors.protocol.errors import ClientClosed, Unavailable, UsageError
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.connection.links import Links, PartitionLink
from trilogue.client.connection.routes import Divided
from trilogue.commits.calls.call_messages import unpack_call
from trilogue.durable.handlers.group import Group, Handler
from trilogue.durable.workers.limit_uses import LimitUses
from trilogue.durable.workers.rules.effects import CallHandlerEffect
from trilogue.durable.workers.rules.parties import NO_PATH, PartyLoad, PlacePool, PlaceTicket, TicketState, TurnPath
from trilogue.durable.workers.rules.pending_events import runs_up_to
from trilogue.wire import LimitSettings

PLAIN_EVENTS_MAX: Final = 256  # The most non-async method calls in one handler call, if the class has a concurrency cap.
NAMED_LIMITS_MAX: Final = 10_000


class AwaitedPool:
    def __init__(self, pool: PlacePool) -> None:
        self.pool = pool
        self._waiters: dict[PlaceTicket, asyncio.Future[None]] = {}

    @contextlib.asynccontextmanager
    async def holding(self, path: TurnPath) -> AsyncIterator[None]:
        await self.take(ticket := PlaceTicket(path))
        try:
            yield
        finally:
            self.release(ticket)

    async def take(self, ticket: PlaceTicket) -> None:
        if not self.pool.request(ticket):
            await self.wait(ticket)

    async def wait(self, ticket: PlaceTicket) -> None:
        """Wait for the place that the ticket has just requested. The wait is cancelled if the ticket is released."""
        self._waiters[ticket] = granted = asyncio.get_running_loop().create_future()
        try:
            await granted
        except asyncio.CancelledError:
            self.release(ticket)
            raise

    def lend(self, ticket: PlaceTicket) -> None:
        self.pool.lend(ticket)
        if self.pool.queued:
            self.wake()

    def release(self, ticket: PlaceTicket) -> None:
        self.pool.release(ticket)
        if ticket in self._waiters:
            self._waiters.pop(ticket).cancel()
        if self.pool.queued:
            self.wake()

    def wake(self) -> None:
        for ticket in self.pool.grant():
            if (granted := self._waiters.pop(ticket, None)) is not None and not granted.done():
                granted.set_result(None)


class _CappedClass:
    def __init__(self, name: str, cap: int, lends: bool | None) -> None:
        self.name = name
        self.cap = cap
        self.lends = lends
        self.pool = PlacePool(0, party_max=cap)
        self.places = AwaitedPool(self.pool)
        self.received = 0  # Permits granted on the current connection.


class Permit:
    """One call's permit. As a context manager, it is held during the block."""

    def __init__(self, capped: _CappedClass, path: TurnPath, on_change: Callable[[_CappedClass], None]) -> None:
        self.is_lendable = capped.lends  # The class's `lend_permits`.
        self._places = capped.places
        self._ticket = PlaceTicket(path)
        self._on_change = partial(on_change, capped)

    @property
    def is_held(self) -> bool:
        return self._ticket.state is TicketState.HOLDING

    @property
    def is_wanted(self) -> bool:
        """Whether a call of this worker waits for a permit, and could have this one if it were lent."""
        return self._places.pool.queued > 0

    async def acquire(self) -> None:
        self._on_change()
        try:
            await self._places.take(self._ticket)
        except asyncio.CancelledError:
            self._on_change()
            raise

    def lend(self) -> None:
        """Return the permit, but not for a further call of the same party, which would only have to wait too."""
        if self.is_held:
            self._places.lend(self._ticket)
            self._on_change()

    def release(self) -> None:
        if self._ticket.state is not TicketState.NOTHING:
            self._places.release(self._ticket)
            self._on_change()

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.release()


class Permits:
    """One worker's permits, for all its partitions. `token` identifies the worker to the permit table."""

    def __init__(self, group: Group, links: Links, token: bytes, limits: Limits, tasks: Tasks) -> None:
        self._links = links
        self._token = token
        self._limits = limits
        self._by_pattern: dict[str, _CappedClass] = {}
        for one in group.handlers:
            if one.concurrency is not None:
                self._by_pattern[one.pattern] = _CappedClass(f"{group.name}:{one.pattern}", one.concurrency, None)
            elif (runner := one.runner) is not None and runner.concurrency is not None:
                name = f"{group.name}/{runner.interface.name}"
                self._by_pattern[one.pattern] = _CappedClass(name, runner.concurrency, runner.lend_permits)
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

    def for_body(self, handler: Handler, body: bytes, party: PartyLoad | None = None) -> Permit | None:
        """Return the permit that the call with this body needs, if any. A read-only call has no party."""
        capped = self._by_pattern.get(handler.pattern)
        if capped is None or handler.runner is None or not handler.runner.may_wait(body):
            return None
        if party is None:
            return Permit(capped, NO_PATH, self._note_change)
        call = unpack_call(body) if party.source.is_awaited else None
        return Permit(capped, party.path_through(() if call is None else call.chain), self._note_change)

    def for_effect(self, effect: CallHandlerEffect, party: PartyLoad) -> tuple[CallHandlerEffect, Permit | None]:
        """Return the handler call to run, and the permit that it needs.

        If the first events call non-async methods, the returned call has only those events, and needs no permit (None).
        """
        handler, cursor = effect.handled.handler, effect.commit.cursor
        if (runner := handler.runner) is None:
            capped = self._by_pattern.get(handler.pattern)
            return effect, None if capped is None else Permit(capped, party.path, self._note_change)
        if runner.concurrency is None:
            return effect, None
        if effect.timer:
            return effect, self.for_body(handler, effect.timer_body, party)
        done = cursor + 1 - effect.runs[0].first_seq
        bodies = islice(chain.from_iterable(run.bodies for run in effect.runs), done, done + PLAIN_EVENTS_MAX)
        permit = self.for_body(handler, next(bodies), party)
        if permit is not None:
            return effect, permit
        plain = 1 + sum(1 for _ in takewhile(lambda body: not runner.may_wait(body), bodies))
        return effect._replace(runs=runs_up_to(effect.runs, cursor + plain)), None

    def held_back(self) -> Iterator[str]:
        """Describe the parties whose calls wait, although permits may be free."""
        for pattern, capped in self._by_pattern.items():
            for path in capped.pool.held_back if capped.pool.lent else ():
                yield f"further work of the sender {path[-1]!r} for {pattern}, whose begun calls have reached the class's cap"

    def uses_of(self, settings: LimitSettings) -> LimitUses:
        """Return this worker's uses of a named limit. Raises `UsageError` if it has used other settings under that name."""
        name = settings.name
        if self._is_closed:
            raise ClientClosed("the worker has stopped")
        if (uses := self._named.get(name)) is None:
            if len(self._named) >= NAMED_LIMITS_MAX:
                raise UsageError(f"a worker can use {NAMED_LIMITS_MAX:,} limits: define each once, at the top level")
            silent_s = (self._limits.feed_silent_ms - self._limits.feed_tick_ms) / 1000
            uses = self._named[name] = LimitUses(settings, silent_s, partial(self._note_use, name))
        elif uses.settings != settings:
            raise UsageError(f"the limit {name} has two definitions: rename one, or restart the worker if you have changed it")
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
        if connection is not self._connection:
            self._connection, changed = connection, {*self._by_name.values()}
            for one in changed:
                one.received = 0
            names = {*self._named}
            for uses in self._named.values():
                uses.reconnected()
        for one in changed:
            connection.send(wire.Permits(one.name, self._token, one.cap, one.pool.held, one.pool.queued, one.received))
        for name in names:
            for declared in self._named[name].declarations(self._token):
                connection.send(declared)

    def _on_granted(self, connection: Connection, grant: wire.Granted | wire.UsesGranted) -> None:
        if isinstance(grant, wire.Granted):
            self._granted(grant.name, grant.permits)
        elif connection is self._connection:
            self._named[grant.name].granted(grant)

    def _granted(self, name: str, permits: int) -> None:
        capped = self._by_name[name]
        capped.received += permits
        capped.pool.size = capped.pool.held + permits
        capped.places.wake()
        if capped.pool.held < capped.pool.size:  # The calls that requested the remaining permits were cancelled.
            self._note_change(capped)
        capped.pool.size = 0

    def _note_change(self, capped: _CappedClass) -> None:
        self._declare_soon()
        self._changed.add(capped)
        self._is_wanted.set()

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
                await link.ask(connection, lambda _: None, wire.Ping())
                is_limited = any(uses.is_active for uses in self._named.values())
                if not is_limited and not any(one.pool.held or one.pool.queued for one in self._by_name.values()):
                    self._is_wanted.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._limits.feed_tick_ms / 1000):
                    await self._links.after(layout)
