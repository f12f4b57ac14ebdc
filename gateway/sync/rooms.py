"""The rooms and read positions that a gateway's streams share.

Each is followed once, however many streams use it, and for a while after the last one, because clients reconnect.
"""

import contextlib
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final

from trilogue import wire
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.format.read_positions import SEEN, MemberPositions, update_in
from trilogue.actors.protocol.ids import POSITIONS
from trilogue.actors.protocol.messages import Message
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client import Client
from trilogue.client.direct.read_positions import Positions
from trilogue.client.parts import ClientParts
from trilogue.gateway.responses import BadRequest
from trilogue.gateway.sync.loading import RoomLoader
from trilogue.gateway.sync.room import Outlet, Room, RoomPosition
from trilogue.gateway.sync.subscriptions import Subscriptions

PLACES_MAX: Final = 2_000_000
UNUSED_S: Final = 30.0
UNUSED_SESSIONS_MAX: Final = 200_000


class Rooms:
    def __init__(
        self, parts: ClientParts, open_client: Callable[[], Awaitable[Client]], tasks: Tasks, clock: Callable[[], float]
    ) -> None:
        self.class_names: frozenset[str] = frozenset()  # Of the actors.
        self._parts = parts
        self._tasks = tasks
        self._clock = clock
        self._subscriptions = Subscriptions(parts.links, open_client, tasks)
        self._loader = RoomLoader(parts, tasks)
        self._schedule = self._loader.schedule  # One bound method for all rooms.
        self._rooms: dict[str, Room] = {}
        self._members: dict[str, FollowedPositions] = {}
        self._unused = OrderedDict[Room | FollowedPositions, float]()  # The time of the last use, oldest first.
        self._to_check: list[Room] = []
        self._places = 0

    def __len__(self) -> int:
        return len(self._rooms)

    def now(self) -> int:
        """Return a new moment (``loading``)."""
        return next(self._loader.moments)

    def follow(self, member: str, stream: Outlet) -> FollowedPositions:
        """Report the member's positions to a stream until `unfollow`, beginning with a fresh read."""
        if (positions := self._members.get(member)) is None:
            positions = FollowedPositions(member, self._parts.positions, self._tasks, self._loader.moments)
            self._members[member] = positions
            self._subscriptions.add(positions)
        self._unused.pop(positions, None)
        positions.streams.add(stream)
        positions.refresh()
        return positions

    def unfollow(self, positions: FollowedPositions, stream: Outlet) -> None:
        positions.streams.remove(stream)
        if not positions.streams:
            self._unused[positions] = self._clock()

    def join(self, outlet: Outlet, session: str, moment: int) -> RoomPosition:
        """Give a stream that follows its positions a place in a room. Raises `BadRequest`."""
        positions = self._members[outlet.member]
        if positions.places >= (most := self._parts.links.limits.member_rooms_max):
            raise BadRequest(429, f"the streams of {outlet.member} have {most} rooms in all: close some streams")
        if self._places >= PLACES_MAX:
            raise BadRequest(429, "this gateway's streams have too many rooms: try again")
        if (room := self._rooms.get(session)) is None:
            room = self._rooms[session] = Room(session, self._schedule)
            self._subscriptions.add(room)
        self._unused.pop(room, None)
        positions.places += 1
        self._places += 1
        place = RoomPosition(outlet, room, moment)
        room.places[place] = None
        return place

    def leave(self, place: RoomPosition) -> None:
        self._members[place.outlet.member].places -= 1
        self._places -= 1
        place.room.leave(place)
        if not place.room.places:
            self._unused[place.room] = self._clock()

    def drop_unused(self) -> None:
        oldest_s = self._clock() - UNUSED_S
        while self._unused and (next(iter(self._unused.values())) <= oldest_s or len(self._unused) > UNUSED_SESSIONS_MAX):
            unused, _ = self._unused.popitem(last=False)
            self._subscriptions.remove(unused.name)
            if isinstance(unused, Room):
                self._loader.forget(self._rooms.pop(unused.name))
            else:
                del self._members[unused.member]

    def begin_checks(self) -> None:
        """Begin another round of `check_some`, unless one is in progress."""
        self._to_check = self._to_check or [*self._rooms.values()]
        self._subscriptions.place_again()

    def check_some(self, count: int) -> None:
        """Look for trims in the next `count` rooms of the round."""
        for room in self._to_check[-count:]:
            if room.places:
                self._loader.check(room)
        del self._to_check[-count:]

    async def close(self) -> None:
        for room in self._rooms.values():
            self._loader.forget(room)
        await self._subscriptions.close()


class FollowedPositions:
    """The `Watcher` of a member's positions. A delivery only says what has changed; `Positions` interprets the session."""

    def __init__(self, member: str, positions: Positions, tasks: Tasks, moments: Iterator[int]) -> None:
        self.name = POSITIONS + member
        self.heard: int | None = None
        self.known = MemberPositions()
        self.loaded_at = 0  # The moment at which `known` was requested.
        self.streams: set[Outlet] = set()
        self.places = 0  # The number of rooms in all these streams.
        self.member = member
        self._positions = positions
        self._tasks = tasks
        self._moments = moments
        self._changed: set[str] | None = set()  # None stands for all sessions.
        self._is_subscribed = False
        self._is_stale = False
        self._is_loading = False

    def refresh(self) -> None:
        """Load the positions in the background, as soon as their changes are followed."""
        self._is_stale = True
        if self._is_subscribed and not self._is_loading:
            self._is_loading = True
            self._tasks.spawn(self._load(), "a member's read positions")

    def subscribed(self) -> None:
        self._is_subscribed = True
        self.changed()

    def changed(self) -> None:
        self._changed = None
        self.refresh()

    def delivered(self, messages: list[Message]) -> None:
        if not (sessions := {session for message in messages for session in update_in(message.body)} - {SEEN}):
            return
        if self._changed is not None:
            self._changed |= sessions
            if len(self._changed) > len(self.known.positions) + 1:
                self._changed = None
        self.refresh()

    def signalled(self, signal: wire.Signalled) -> None:
        pass

    async def _load(self) -> None:
        try:
            while self._is_stale and self.streams:
                self._is_stale = False
                changed, self._changed = self._changed, set()
                moment = next(self._moments)
                self.known = await retry_until(math.inf, partial(self._positions.load, self.member))
                self.loaded_at = moment
                for stream in self.streams:
                    stream.moved(changed)
                with contextlib.suppress(TrilogueError):  # A member who only connects adds messages too.
                    await self._positions.compact_if_due(self.member, self.known)
        except TrilogueError as error:
            for stream in self.streams:
                stream.fail(error)
        finally:
            self._is_loading = False
