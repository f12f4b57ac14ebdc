"""Reads what rooms need besides their deliveries: properties, edits, the first seq, the last message and senders. Rules:

1. A room is read only after it is subscribed to, so nothing is missed. It has one *pass* at a time, which serves all its
   places.
2. Each partition has two queues, so that edits and read positions do not wait behind opening streams, or behind another
   partition. A queue passes over a batch of rooms at once, with one request for all their first seqs.
3. Nothing reports a trim. A place's first row waits for a first seq that was requested after it joined, and `check` asks again.
   *Moments* are increasing numbers that order these events.
4. A pass that fails for now is repeated. After any other error, the room's streams end.
"""

import asyncio
import itertools
import logging
from collections import OrderedDict
from functools import partial
from typing import Final

from trilogue.actors.protocol.errors import TrilogueError, Unavailable
from trilogue.actors.protocol.format.records import Properties
from trilogue.actors.runtime.clocks import EPOCH
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.direct.read_positions import BATCH_ROOMS_MAX, may_hold_receipts, preview_of, read_senders
from trilogue.client.parts import ClientParts
from trilogue.gateway.sync.room import Room

logger = logging.getLogger(__name__)

RETRY_S: Final = 0.5


class RoomLoader:
    def __init__(self, parts: ClientParts, tasks: Tasks) -> None:
        self.moments = itertools.count(1)
        self._parts = parts
        self._tasks = tasks
        self._queues: dict[tuple[int, bool], OrderedDict[Room, None]] = {}  # By log and urgency. Each has a task.
        self._passing: dict[Room, bool] = {}  # Whether the next pass is urgent.
        self._unchecked: set[Room] = set()

    def schedule(self, room: Room, is_urgent: bool) -> None:
        if room in self._passing:
            self._passing[room] |= is_urgent
        elif room.is_subscribed:
            key = self._parts.links.known_layout.log_of(room.name), is_urgent
            if key not in self._queues:
                self._queues[key] = OrderedDict()
                self._tasks.spawn(self._run(key), "the loading of rooms")
            self._queues[key][room] = None

    def check(self, room: Room) -> None:
        """Look for a trim, and free the room's older senders."""
        if room not in self._passing:
            room.forget_senders()
        self._unchecked.add(room)
        self.schedule(room, False)

    def forget(self, room: Room) -> None:
        room.is_subscribed = False
        self._unchecked.discard(room)

    def _needs_check(self, room: Room) -> bool:
        return room in self._unchecked or any(place.joined_at > room.checked_at for place in room.waiting)

    def _needs_pass(self, room: Room) -> bool:
        return room.is_subscribed and (room.changed_at is not None or bool(room.waiting) or room in self._unchecked)

    async def _run(self, key: tuple[int, bool]) -> None:
        queue = self._queues[key]
        _, is_urgent = key
        while queue:
            taken = [queue.popitem(last=False)[0] for _ in range(min(len(queue), BATCH_ROOMS_MAX))]
            rooms = [room for room in taken if room not in self._passing and self._needs_pass(room)]
            self._passing |= dict.fromkeys(rooms, is_urgent)
            errors = await self._pass_all(rooms)
            if any(errors):
                await asyncio.sleep(RETRY_S)
            for room, error in zip(rooms, errors, strict=True):
                if error is not None:
                    self._failed(room, error)
        del self._queues[key]

    async def _pass_all(self, rooms: list[Room]) -> list[BaseException | None]:
        try:
            await self._check_all([*filter(self._needs_check, rooms)])
        except TrilogueError as error:
            return [error] * len(rooms)
        busy = [room for room in rooms if self._needs_pass(room)]
        for room in {*rooms}.difference(busy):
            del self._passing[room]
        errors = dict(zip(busy, await asyncio.gather(*map(self._pass, busy), return_exceptions=True), strict=True))
        return [*map(errors.get, rooms)]

    def _failed(self, room: Room, error: BaseException) -> None:
        if not isinstance(error, Unavailable) and room.places:
            logger.warning("room %r cannot be read: %r", room.name, error)
            for place in room.places:
                place.outlet.fail(error if isinstance(error, TrilogueError) else Unavailable("a room cannot be read"))
        self._end_pass(room)

    def _end_pass(self, room: Room) -> None:
        is_urgent = self._passing.pop(room)
        if self._needs_pass(room):
            self.schedule(room, is_urgent)

    async def _check_all(self, rooms: list[Room]) -> None:
        moment = next(self.moments)
        found = await self._parts.history.seek([room.name for room in rooms], EPOCH)
        self._unchecked.difference_update(rooms)
        for room in rooms:
            room.checked_at = moment
            room.trimmed(found[room.name].first_available)

    async def _pass(self, room: Room) -> None:
        if (changed_at := room.changed_at) is not None:
            room.changed_at = None
            try:
                await self._look(room)
            except Exception:
                room.changed_at = changed_at
                raise
            room.stop_holding()
        places = [place for place in room.waiting if place.joined_at < room.checked_at]
        needs = [len(room.senders) + room.missing_for(place) for place in places]
        await read_senders(self._parts.history, room, max(needs, default=0))
        for place, need in zip(places, needs, strict=True):
            # A place whose position has gone back meanwhile needs another pass.
            if place in room.waiting and (len(room.senders) < need or not room.missing_for(place)):
                del room.waiting[place]
                room.count(place)
        room.waiting = {**room.waiting}  # A dict keeps its largest size.
        self._end_pass(room)

    async def _look(self, room: Room) -> None:
        state = await self._parts.mutations.look(room.name)
        if room.is_loaded and await self._continue(room, state.properties):
            return
        head = max(state.head, room.head, (room.heard or 0) if room.changed_at is None else room.changed_at)
        room.reset(state.properties, head, await preview_of(self._parts.history, room, head))

    async def _continue(self, room: Room, properties: Properties) -> bool:
        """Send the held messages and the new edits. Return False if the room must be reset instead."""
        known = room.properties
        if properties.revision <= known.revision:
            return room.pass_held()
        if properties._replace(revision=known.revision) != known:
            return False
        bulk = self._parts.bulk
        edits, more = await bulk.with_stores_of(room.name, partial(bulk.edits, after=(room.name, known.revision)))
        if more is not None or not edits or not room.pass_held() or any(one.seq > room.head for one in edits):
            return False
        if may_hold_receipts(room.name) and any(one.body is not None for one in edits):
            return False  # A new body may change whether its message counts.
        last = None
        if any(one.seq >= room.last_seq for one in edits) and not (
            last := await preview_of(self._parts.history, room, room.head)
        ):
            return False
        room.edited(properties, edits, last)
        return True
