"""Subscribes to a large and changing set of sessions, with no task or buffer for any of them.

`Client.subscribe` cannot do that: its sessions are fixed, its buffer holds back credit, and one trim ends it. Rules:

1. Sessions share subscriptions, in *groups*. Deliveries are passed on at once, so their credit is returned at once.
2. A subscription cannot drop a single session. A group is dissolved once most of its sessions are unwanted, and also when its
   subscription ends. Its wanted sessions then join another group, after the last seq that they have heard.
3. Trimmed messages are skipped, and edits are not reported between two subscriptions. `Watcher.subscribed` marks each such
   point.
4. A connection may follow a limited number of sessions. Further sessions use further clients, the *lanes*. The first lane is
   the gateway's own client, which keeps half of that limit for its other readers.
"""

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Any, Final, Protocol

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.errors import ClientClosed, InvalidRange, TrilogueError, Unavailable
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.timing.backoff import reconnect_after_s
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.client.connection.links import Delivery, Links, PartitionLink
from trilogue.client.connection.routes import Divided
from trilogue.client.reading.subscriptions import RemoteSubscription

logger = logging.getLogger(__name__)

GROUP_SESSIONS_MAX: Final = 1_000
LANES_MAX: Final = 64
LANE_RETRY_S: Final = 1.0


class Watcher(Protocol):
    """The receiver of one session's messages. `heard` is the last seq that it got or skipped, and None at first."""

    name: str
    heard: int | None

    def subscribed(self) -> None:
        """Handle the start of a subscription: every later message and revision will be reported."""

    def delivered(self, messages: list[Message]) -> None:
        """Handle new messages, in seq order. The list must not be changed."""

    def changed(self) -> None:
        """Handle a new revision of the session."""

    def signalled(self, signal: wire.Signalled) -> None:
        """Handle a signal."""


class Subscriptions:
    """Keeps each added `Watcher` subscribed. There is at most one for each session."""

    def __init__(self, links: Links, open_client: Callable[[], Awaitable[Client]], tasks: Tasks) -> None:
        self.tasks = tasks
        self._open_client = open_client
        self._clients: list[Client] = []
        self._sessions_max = links.limits.subscriptions_per_connection_max
        self._lanes = [_Lane(self, links, self._sessions_max // 2)]
        self._unplaced: dict[str, Watcher] = {}  # They wait for a new lane.
        self._is_opening = False
        self._is_closed = False
        self.groups: dict[str, _Group] = {}  # By session, from the time of its SUBSCRIBE request.
        self.queues: dict[str, _Partition] = {}  # By session, until then.

    def add(self, watcher: Watcher) -> None:
        """Subscribe in the background. The first lane must know the layout."""
        if self._is_closed:
            return
        for lane in self._lanes:
            if (partition := lane.partition_of(watcher.name)).has_room:
                partition.add(watcher)
                return
        self._unplaced[watcher.name] = watcher
        if not self._is_opening and len(self._lanes) < LANES_MAX:
            self._is_opening = True
            self.tasks.spawn(self._open_lane(), "a further client")

    def remove(self, session: str) -> None:
        self._unplaced.pop(session, None)
        if (partition := self.queues.pop(session, None)) is not None:
            del partition.queue[session]
        if (group := self.groups.pop(session, None)) is not None:
            group.remove(session)

    def place_again(self) -> None:
        unplaced, self._unplaced = self._unplaced, {}
        for watcher in unplaced.values():
            self.add(watcher)

    async def close(self) -> None:
        """End all of `tasks`, and close the further clients."""
        self._is_closed = True
        await self.tasks.end(ClientClosed("this gateway no longer follows rooms"))
        for client in self._clients:
            with contextlib.suppress(TrilogueError):
                await client.close()

    async def _open_lane(self) -> None:
        try:
            if len(self._clients) < len(self._lanes):  # Otherwise an earlier attempt has opened the client.
                self._clients.append(await self._open_client())
            links = parts_of(self._clients[-1]).links
            await links.layout()
            self._lanes.append(_Lane(self, links, self._sessions_max))
        except TrilogueError as error:
            logger.warning("the gateway cannot open a further client for its rooms yet: %s", error)
            await asyncio.sleep(LANE_RETRY_S)
        self._is_opening = False
        self.place_again()


class _Lane:
    """One client's part of the sessions."""

    def __init__(self, owner: Subscriptions, links: Links, sessions_max: int) -> None:
        self.owner = owner
        self.links = links
        self.sessions_max = sessions_max
        self._partitions: dict[int, _Partition] = {}  # By log.
        links.on_signal = self._signalled

    def partition_of(self, session: str) -> _Partition:
        log = self.links.known_layout.log_of(session)
        if (partition := self._partitions.get(log)) is None:
            partition = self._partitions[log] = _Partition(self, log)
        return partition

    def _signalled(self, signal: wire.Signalled) -> None:
        group = self.owner.groups.get(signal.session)
        if group is not None and group.partition.lane is self:  # The first lane may follow the session for another reader.
            group.watchers[signal.session].signalled(signal)


class _Partition:
    """The sessions that a lane follows in one log. A task sends their SUBSCRIBE requests, one at a time."""

    def __init__(self, lane: _Lane, log: int) -> None:
        self.lane = lane
        self.queue: dict[str, Watcher] = {}
        self.subscribed = 0  # The sessions in all groups, wanted or not.
        self._log = log
        self._sessions_max = lane.sessions_max
        self._group: _Group | None = None
        self._is_running = False

    @property
    def has_room(self) -> bool:
        return self.subscribed + len(self.queue) < self._sessions_max

    def add(self, watcher: Watcher) -> None:
        self.queue[watcher.name] = watcher
        self.lane.owner.queues[watcher.name] = self
        if not self._is_running:
            self._is_running = True
            self.lane.owner.tasks.spawn(self._run(), "subscriptions to rooms")

    def _take(self, count: int) -> list[Watcher]:
        watchers = [*islice(self.queue.values(), count)]
        for watcher in watchers:
            del self.queue[watcher.name], self.lane.owner.queues[watcher.name]
        return watchers

    def _place_elsewhere(self) -> None:
        for watcher in self._take(len(self.queue)):
            self.lane.owner.add(watcher)

    async def _run(self) -> None:
        failures = 0
        while self.queue:
            try:
                link = self.lane.links.link(self._log)
                await self._subscribe_some(link, await link.readable(math.inf))
                failures = 0
            except Divided:
                self._place_elsewhere()
            except TrilogueError as error:
                if not isinstance(error, Unavailable):
                    logger.warning("the gateway cannot follow some rooms yet: %s", error)
                await asyncio.sleep(reconnect_after_s(failures, random.random()))
                failures += 1
        self._is_running = False

    async def _subscribe_some(self, link: PartitionLink, connection: Connection) -> None:
        count = min(GROUP_SESSIONS_MAX, self.lane.links.limits.subscribe_sessions_max)
        if not (watchers := self._take(count)):
            return
        group = self._group
        if group is None or not group.accepts(watchers):
            group = self._group = _Group(self, link, connection)
        accepted = self.subscribed
        try:
            await group.subscribe(watchers)
        except TrilogueError as error:
            if isinstance(error, InvalidRange) and not group.is_over:  # The connection follows too many sessions.
                self._sessions_max = accepted + len(watchers) // 2
                self._place_elsewhere()
            group.dissolve()
            raise


class _Group:
    """One subscription (a `DeliveryListener`)."""

    def __init__(self, partition: _Partition, link: PartitionLink, connection: Connection) -> None:
        limits = partition.lane.links.limits
        self.partition = partition
        self.watchers: dict[str, Watcher] = {}
        self.is_over = False
        self._owner = partition.lane.owner
        self._remote = RemoteSubscription(link, connection, self)
        self._unwanted: set[str] = set()
        self._window = limits.credit_messages_max, limits.credit_bytes_max
        self._used_messages = 0
        self._used_bytes = 0

    @property
    def _size(self) -> int:
        return len(self.watchers) + len(self._unwanted)

    def accepts(self, watchers: list[Watcher]) -> bool:
        has_room = not self.is_over and self._size + len(watchers) <= GROUP_SESSIONS_MAX
        return has_room and self._unwanted.isdisjoint(one.name for one in watchers)

    async def subscribe(self, watchers: list[Watcher]) -> None:
        """Add these sessions. After an error, the caller must dissolve the group."""
        credit = (0, 0) if self._size else self._window
        for watcher in watchers:
            self.watchers[watcher.name] = watcher
            self._owner.groups[watcher.name] = self
        self.partition.subscribed += len(watchers)
        seqs = await self._remote.add([(one.name, one.heard) for one in watchers], credit)
        for watcher, after in zip(watchers, seqs, strict=True):
            if watcher.name in self.watchers:
                watcher.heard = max(after, watcher.heard or 0)  # A delivery may have overtaken this task.
                watcher.subscribed()

    def remove(self, session: str) -> None:
        del self.watchers[session]
        self._unwanted.add(session)
        if len(self._unwanted) > len(self.watchers):
            self.dissolve()

    def dissolve(self) -> None:
        """End the subscription, and have its wanted sessions join other groups."""
        if self.is_over:
            return
        self.is_over = True
        self.partition.subscribed -= self._size
        self._remote.close()
        watchers, self.watchers = self.watchers, {}
        for session, watcher in watchers.items():
            del self._owner.groups[session]
            self._owner.add(watcher)

    # ------------------------------------------------------------------ called by the link

    def delivered(self, delivery: Delivery) -> None:
        self._used_messages += len(delivery.messages)
        self._used_bytes += delivery.size_bytes
        window_messages, window_bytes = self._window
        if self._used_messages >= window_messages // 4 or self._used_bytes >= window_bytes // 4:
            self._remote.grant(self._used_messages, self._used_bytes)
            self._used_messages = self._used_bytes = 0
        if (watcher := self.watchers.get(delivery.session)) is not None:
            watcher.heard = delivery.messages[-1].seq
            watcher.delivered(delivery.messages)

    def changed(self, session: str) -> None:
        if (watcher := self.watchers.get(session)) is not None:
            watcher.changed()

    def ended(self, code: int, text: str, *gone: Any) -> None:
        if code == Code.TRIMMED:
            session, first_available = gone
            if (watcher := self.watchers.get(session)) is not None:
                watcher.heard = first_available - 1
        self.dissolve()

    def lost(self) -> None:
        self.dissolve()
