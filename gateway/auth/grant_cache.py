"""Keeps the grants of a gateway's active members current. Rules:

1. Grants are *confirmed* as of a time if they reflect every change that was acked before it. They count for `LEASE_S` after
   that time. Only this gateway's monotonic clock is used.
2. One long poll for each partition names the members whose grants have changed (``session.members``). Each response
   confirms all the other members at once, so an idle member costs nothing.
3. A member is *behind* from when its grants may have changed until they have been read again. Meanwhile, the long poll does not
   confirm it. After a takeover or a division, all members of the partition are behind.
4. A member without requests stays cached for `IDLE_S`, while all such members have at most `IDLE_GRANTS_MAX` grants.
5. A long poll reports the position up to which all changed members have been read again, because a deletion waits for that.
6. A grant of an actor's session allows less (``access``). So no grant counts before the catalogue has been read, and a class
   that is added or removed changes the grants of its actors.
"""

import asyncio
import contextlib
import math
from collections import OrderedDict
from collections.abc import Collection
from typing import Final, Protocol

from trilogue import wire
from trilogue.actors.protocol.errors import TrilogueError, Unavailable
from trilogue.actors.protocol.format.grants import GrantTable, grants_session
from trilogue.actors.runtime.tasks import Tasks, shielded
from trilogue.client.connection.routes import Divided
from trilogue.client.direct.grants import ask_grants
from trilogue.client.parts import ClientParts
from trilogue.client.rooms import is_of_actor
from trilogue.durable.catalogue.entries import CATALOGUE, catalogue_of
from trilogue.wire import GrantsResponse

LEASE_S: Final = 4.5
TICK_S: Final = 0.25
"""The interval at which leases are checked. Together with `LEASE_S`, it stays within the documented 5 seconds."""
POLL_MS: Final = 750
UNAPPLIED_POLL_MS: Final = 50
POLL_PATIENCE_S: Final = 0.5
"""A long poll that is this late is replaced by an ordinary request, which notices if the partition has moved."""
POLL_PAUSE_S: Final = 0.02
RETRY_S: Final = 0.25
FIRST_READS_AT_ONCE_MAX: Final = 512
IDLE_S: Final = 60.0
IDLE_GRANTS_MAX: Final = 500_000
MEMBER_WEIGHT_GRANTS: Final = 16
"""A cached member needs as much memory as this many grants."""


class GrantListener(Protocol):
    """An open request of a member."""

    def grants_changed(self, sessions: Collection[str]) -> None: ...

    def grants_lapsed(self) -> None: ...


class MemberGrants:
    __slots__ = ("confirmed_s", "is_due", "is_reading", "listeners", "next_read", "reads", "session", "table", "watch")

    def __init__(self, session: str) -> None:
        self.session = session
        self.table = GrantTable()
        self.listeners: set[GrantListener] = set()
        self.watch: _Watch | None = None
        self.confirmed_s = -math.inf  # By the member's own last read.
        self.is_due = False  # Whether another read must begin.
        self.is_reading = False
        self.reads = 0  # How many have begun.
        self.next_read: asyncio.Future[TrilogueError | None] | None = None

    def as_of_s(self) -> float:
        """Return the event loop time as of which the grants are confirmed."""
        if self.watch is None or self in self.watch.behind:
            return self.confirmed_s
        return max(self.confirmed_s, self.watch.confirmed_s)


class _Watch:
    """The cached members of one partition, by the names of their sessions."""

    def __init__(self, log: int) -> None:
        self.log = log
        self.members: dict[str, MemberGrants] = {}
        self.behind: set[MemberGrants] = set()
        self.unapplied: dict[MemberGrants, int] = {}  # {member: its `reads` when it last changed}
        self.confirmed_s = -math.inf


class GrantCache:
    def __init__(self, parts: ClientParts, tasks: Tasks, answer_s: float) -> None:
        self._parts = parts
        self._links = parts.links
        self._grants = parts.grants
        self._class_names: frozenset[str] | None = None
        self._tasks = tasks
        self._answer_s = answer_s
        self._loop = asyncio.get_running_loop()
        self._members: dict[str, MemberGrants] = {}
        self._watches: dict[int, _Watch] = {}
        self._idle = OrderedDict[MemberGrants, tuple[float, int]]()  # {member: (since when, its weight)}
        self._idle_weight = 0
        self._first_reads = asyncio.Semaphore(FIRST_READS_AT_ONCE_MAX)
        self._is_ticking = False

    def attach(self, name: str, listener: GrantListener) -> MemberGrants:
        """Return the member's entry, which stays current until `detach`. Raises `InvalidSender`."""
        session = grants_session(name)
        if (member := self._members.get(session)) is None:
            member = self._members[session] = MemberGrants(session)
        _, weight = self._idle.pop(member, (0.0, 0))
        self._idle_weight -= weight
        member.listeners.add(listener)
        if not self._is_ticking:
            self._is_ticking = True
            self._tasks.spawn(self._tick(), "the leases of grants")
        return member

    def detach(self, member: MemberGrants, listener: GrantListener) -> None:
        member.listeners.discard(listener)
        if not member.listeners:
            weight = MEMBER_WEIGHT_GRANTS + len(member.table.levels)
            self._idle[member] = self._loop.time(), weight
            self._idle_weight += weight

    def is_confirmed(self, member: MemberGrants) -> bool:
        return self._loop.time() < member.as_of_s() + LEASE_S

    def is_actor(self, session: str) -> bool:
        return is_of_actor(session, self._class_names or ())

    async def refresh(self, member: MemberGrants) -> None:
        """Wait until the grants reflect all changes before this call. Raises `Unavailable`."""
        try:
            async with asyncio.timeout(self._answer_s):
                while True:
                    member.next_read = member.next_read or self._loop.create_future()
                    self._read_soon(member)
                    if (error := await shielded(member.next_read)) is not None:
                        raise type(error)(*error.args)
                    if self.is_confirmed(member):
                        return
        except TimeoutError:
            raise Unavailable(f"session {member.session!r} cannot be read in time") from None

    # ------------------------------------------------------------------ reading one member

    def _read_soon(self, member: MemberGrants) -> None:
        member.is_due = True
        if not member.is_reading:
            member.is_reading = True
            self._tasks.spawn(self._keep_reading(member), "a member's grants")

    async def _keep_reading(self, member: MemberGrants) -> None:
        while member.is_due and self._members.get(member.session) is member:
            done, member.next_read = member.next_read or self._loop.create_future(), None
            member.is_due = False
            try:
                await self._read(member)
            except TrilogueError as error:
                done.set_result(error)
                member.is_due = member.is_due or isinstance(error, Unavailable)
                await asyncio.sleep(RETRY_S)
            else:
                done.set_result(None)
        member.is_reading = False

    async def _read(self, member: MemberGrants) -> None:
        if self._class_names is None:
            await self._tasks.share("the classes of granted actors", self._read_classes)
        if member.watch is None:
            layout = await self._links.layout()
            if self._members.get(member.session) is not member:
                return
            self._join(member, layout.log_of(member.session))
        began_s = self._loop.time()
        member.reads += 1
        head = await self._grants.confirmed_head(member.session)
        async with self._first_reads if head and not member.table.upto else contextlib.nullcontext():
            member.table, changed = await self._grants.read(member.session, member.table, head)
        member.confirmed_s = max(member.confirmed_s, began_s)
        if (watch := member.watch) is not None:
            if watch.unapplied.get(member, 0) < member.reads:
                watch.unapplied.pop(member, None)
            if not member.is_due:
                watch.behind.discard(member)
        if changed:
            for listener in [*member.listeners]:
                listener.grants_changed(changed)

    # ------------------------------------------------------------------ the actor classes

    async def _read_classes(self) -> int:
        catalogue = await catalogue_of(self._parts)
        before, self._class_names = self._class_names, frozenset(catalogue.entries)
        if before is None:
            self._tasks.spawn(self._watch_classes(catalogue.number), "the watch of actor classes")
        elif changed := before ^ self._class_names:
            for member in [*self._members.values()]:
                if sessions := [session for session in member.table.levels if is_of_actor(session, changed)]:
                    for listener in [*member.listeners]:
                        listener.grants_changed(sessions)
        return catalogue.number

    async def _watch_classes(self, number: int) -> None:
        while True:
            with contextlib.suppress(TrilogueError):  # Such as a trim, which also follows a change.
                async with self._parts.subscriptions.subscribe(CATALOGUE, number, None, None) as subscription:
                    await subscription.batch()
            try:
                number = await self._read_classes()
            except TrilogueError:
                await asyncio.sleep(RETRY_S)

    # ------------------------------------------------------------------ watching a partition

    def _join(self, member: MemberGrants, log: int) -> None:
        if (watch := self._watches.get(log)) is None:
            watch = self._watches[log] = _Watch(log)
            self._tasks.spawn(self._watch(watch), "the grants of a partition")
        member.watch = watch
        watch.members[member.session] = member
        watch.behind.add(member)

    def _fall_behind(self, member: MemberGrants, watch: _Watch) -> None:
        member.confirmed_s = member.as_of_s()
        watch.behind.add(member)
        watch.unapplied[member] = member.reads
        self._read_soon(member)

    async def _watch(self, watch: _Watch) -> None:
        position: wire.GrantsPosition | None = None
        applied: wire.GrantsPosition | None = None
        may_wait = False
        while watch.members:
            asked_s = self._loop.time()
            applied = applied if watch.unapplied else position
            try:
                response = await self._changes(watch, position, applied, may_wait)
            except Divided:
                break
            except TrilogueError, TimeoutError:
                await asyncio.sleep(0 if may_wait else RETRY_S)
                may_wait = False
                continue
            position, may_wait = response.position, True
            for session in watch.members if response.changed is None else response.changed:
                if (member := watch.members.get(session)) is not None:
                    self._fall_behind(member, watch)
            watch.confirmed_s = asked_s + response.waited_ms / 1000
            if response.changed:
                await asyncio.sleep(POLL_PAUSE_S)
        del self._watches[watch.log]
        for member in watch.members.values():
            self._fall_behind(member, watch)
            self._join(member, self._links.known_layout.log_of(member.session))

    async def _changes(
        self, watch: _Watch, position: wire.GrantsPosition | None, applied: wire.GrantsPosition | None, may_wait: bool
    ) -> GrantsResponse:
        log, wait_ms = watch.log, UNAPPLIED_POLL_MS if watch.unapplied else POLL_MS
        link = self._links.link(log)
        if not may_wait or link.connection is None:
            return await ask_grants(self._links, log, position, [])
        async with asyncio.timeout(POLL_MS / 1000 + POLL_PATIENCE_S):
            request = wire.Grants(log, position, wait_ms, [], applied)
            return await link.poll(wait_ms, request)

    # ------------------------------------------------------------------ leases and eviction

    async def _tick(self) -> None:
        while self._members:
            await asyncio.sleep(TICK_S)
            oldest_s = self._loop.time() - LEASE_S
            for watch in self._watches.values():
                for member in watch.members.values() if watch.confirmed_s <= oldest_s else watch.behind:
                    if member.as_of_s() <= oldest_s:
                        for listener in [*member.listeners]:
                            listener.grants_lapsed()
            self._evict()
        self._is_ticking = False

    def _evict(self) -> None:
        while self._idle:
            member, (since_s, weight) = next(iter(self._idle.items()))
            if self._idle_weight <= IDLE_GRANTS_MAX and self._loop.time() < since_s + IDLE_S:
                return
            del self._idle[member]
            del self._members[member.session]
            self._idle_weight -= weight
            if (watch := member.watch) is not None:
                del watch.members[member.session]
                watch.behind.discard(member)
                watch.unapplied.pop(member, None)
                member.watch = None
