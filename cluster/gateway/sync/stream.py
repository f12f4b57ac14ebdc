"""One member's response to `GET /v1/sync`. Rules:

1. The member's rooms are the readable sessions in which it has a grant or a read position. Losing one takes effect at once.
2. The stream opens with all rows, newest first. Deep counts wait until the order is known, so that recent rooms come early.
3. A slow reader holds a bounded queue of events. Beyond that, a room only becomes *due* for a row, which is encoded when it can
   be sent. Due rooms take turns, so a busy room starves no other.
4. The stream's task waits only for its socket and its rate limits, never for the system, so it always sends its keep-alives.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from itertools import islice
from typing import Final

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.cluster.gateway.authentication import AdmittedRequest
from trilogue.cluster.gateway.live import LiveReader
from trilogue.cluster.gateway.responses import BadRequest
from trilogue.cluster.gateway.sync import events
from trilogue.cluster.gateway.sync.room import COUNTED_MESSAGES_MAX, Place
from trilogue.cluster.gateway.sync.rooms import Rooms

SILENCE_S_MAX: Final = 4.0
EVENT_ROWS_MAX: Final = 100
JOINING_ROOMS_MAX: Final = 500
QUEUE_BYTES_MAX: Final = 256 * 1024
SIGNALS_QUEUE_BYTES_MAX: Final = 16 * 1024
COUNTED_MESSAGES_MIN: Final = 100
STREAM_COUNTED_MESSAGES_MAX: Final = 300_000
"""A stream's rooms share this many messages as the depth of their counts."""
REQUEST_ROOMS: Final = 100
"""This many joined rooms count as one request, and so do `COUNTED_MESSAGES_MAX` messages that are read for counts."""


class SyncStream:
    """An `Outlet` and a `PositionListener`. The response must have begun. `error` says why it has ended early, if it has."""

    def __init__(self, call: AdmittedRequest, reader: LiveReader, rooms: Rooms) -> None:
        self.member = call.rights.name
        self.depth = COUNTED_MESSAGES_MAX
        self.error: BadRequest | TrilogueError | None = None
        self._call = call
        self._access = call.access
        self._reader = reader
        self._rooms = rooms
        self._clock = asyncio.get_running_loop().time
        self._sent_at_s = self._clock()
        self._places: dict[str, Place] = {}
        self._due: dict[Place, None] = {}
        self._queue: list[bytes] = []
        self._queue_bytes = 0
        self._owed_requests = 0.0
        self._has_rooms = False  # Whether the opening has listed the rooms, so that later changes must be applied.
        self._is_ready = False
        self._opened_at = rooms.now()
        self._positions = rooms.follow(self.member, self)

    async def run(self, hello: bytes) -> None:
        """Send events until the reader ends."""
        try:
            with self._access.watching(self._access_changed):
                self._enqueue(hello)
                await self._open()
                await self._until(lambda: False)
        finally:
            for place in self._places.values():
                self._rooms.leave(place)
            self._places.clear()
            self._due.clear()
            self._rooms.unfollow(self._positions, self)

    def keep_alive(self, now_s: float) -> None:
        """Send a comment if the stream has been silent for long."""
        if now_s - self._sent_at_s >= SILENCE_S_MAX and not self._queue:
            self._enqueue(events.COMMENT)

    # ------------------------------------------------------------------ called by rooms and positions

    def position_in(self, session: str) -> int:
        return self._positions.known.of(session)

    def offer(self, place: Place, event: bytes | None, suffix: bytes = b"") -> None:
        if event is None or self._queue_bytes > QUEUE_BYTES_MAX:
            self._make_due(place)
        else:
            self._queue += event, suffix
            self._queue_bytes += len(event) + len(suffix)
            self._reader.wake()

    def offer_signal(self, event: bytes) -> None:
        if self._queue_bytes <= SIGNALS_QUEUE_BYTES_MAX:
            self._enqueue(event)

    def outdated(self, place: Place) -> None:
        place.is_current = False
        self._due.pop(place, None)

    def counted(self, place: Place, has_changed: bool) -> None:
        if not place.is_current:
            self._make_due(place)
        elif has_changed:
            prefix = events.read_prefix(place.room.name, place.position)
            self.offer(place, prefix, events.unread_suffix(place.unread, place.is_capped))

    def moved(self, sessions: Collection[str] | None) -> None:
        if self._has_rooms:
            self._update({*self._places, *self._positions.known.sessions()} if sessions is None else sessions)
        self._reader.wake()

    def fail(self, error: BadRequest | TrilogueError) -> None:
        self.error = self.error or error
        self._reader.end()

    # ------------------------------------------------------------------ the member's rooms

    def _is_room(self, session: str) -> bool:
        is_joined = session in self._access.granted or self._positions.known.has(session)
        return is_joined and not session.startswith(HIDDEN) and self._access.may("read", session)

    def _access_changed(self, sessions: Collection[str]) -> None:
        if self._has_rooms:
            for place in filter(None, map(self._places.get, sessions)):
                if place.is_current:
                    self._make_due(place)
            self._update(sessions)

    def _update(self, sessions: Collection[str]) -> None:
        """Join, leave or recount each of these sessions, as needed (rule 1)."""
        moment = self._rooms.now() if self._is_ready else self._opened_at
        for session in sessions:
            place = self._places.get(session)
            if not self._is_room(session):
                if place is not None:
                    self._leave(place)
            elif place is None:
                self._join(session, moment)
            elif place.position != self.position_in(session):
                self._recount(place)

    def _join(self, session: str, moment: int) -> None:
        try:
            place = self._rooms.join(self, session, moment)
        except BadRequest as error:
            self.fail(error)
            return
        self._places[place.room.name] = place
        self._owed_requests += 1 / REQUEST_ROOMS
        self._recount(place)

    def _leave(self, place: Place) -> None:
        del self._places[place.room.name]
        self.outdated(place)
        self._rooms.leave(place)
        if place.is_shown:
            self._enqueue(events.event(b"removed", {"session": place.room.name}))
        self._reader.wake()

    def _recount(self, place: Place) -> None:
        self._owed_requests += place.room.recount(place) / COUNTED_MESSAGES_MAX

    def _make_due(self, place: Place) -> None:
        place.is_current = False
        self._due[place] = None
        self._reader.wake()

    # ------------------------------------------------------------------ opening

    async def _open(self) -> None:
        """Apply rule 2."""
        await self._until(lambda: self._positions.loaded_at > self._opened_at)
        sessions = [*filter(self._is_room, {*self._access.granted, *self._positions.known.sessions()})]
        self._has_rooms = True
        depth = max(COUNTED_MESSAGES_MIN, min(COUNTED_MESSAGES_MAX, STREAM_COUNTED_MESSAGES_MAX // max(len(sessions), 1)))
        self.depth = depth if len(sessions) <= EVENT_ROWS_MAX else 1
        for at in range(0, len(sessions), JOINING_ROOMS_MAX):
            if not self._reader.is_over:
                self._update(some := sessions[at : at + JOINING_ROOMS_MAX])
                await self._until_due([*filter(None, map(self._places.get, some))])
        is_shallow, self.depth = self.depth < depth, depth
        places = sorted(self._places.values(), key=lambda place: (-place.room.last_at_us, place.room.name))
        for at in range(0, len(places), EVENT_ROWS_MAX):
            batch = places[at : at + EVENT_ROWS_MAX]
            for place in batch:
                if is_shallow and place.is_capped and place in place.room.places and not self._reader.is_over:
                    self.outdated(place)
                    self._recount(place)
            await self._until_due(batch)
            self._enqueue_rows([place for place in batch if place in self._due])
        self._enqueue(events.READY)
        self._due = {**self._due}  # A dict keeps its largest size.
        self._is_ready = True

    async def _until_due(self, places: list[Place]) -> None:
        """Send events until each of these places is due or has been left."""
        if not self._reader.is_over:
            await asyncio.sleep(0)  # Rooms that are already loaded need no waiting, but other requests need their turn.
        await self._until(lambda: all(place in self._due or place not in place.room.places for place in places))

    # ------------------------------------------------------------------ sending

    def _enqueue(self, event: bytes) -> None:
        self._queue.append(event)
        self._queue_bytes += len(event)
        self._reader.wake()

    def _enqueue_rows(self, places: list[Place]) -> None:
        for place in places:
            del self._due[place]
            place.is_current = place.is_shown = True
        if places:
            self._enqueue(events.rooms_event([place.row(self._access.may("write", place.room.name)) for place in places]))

    async def _until(self, is_done: Callable[[], bool]) -> None:
        """Send events until `is_done()`, or until the reader ends. What is queued at the start is sent in any case."""
        reader, call = self._reader, self._call
        budget = call.account.budget
        must_send = bool(self._queue)
        while not reader.is_over and (must_send or not is_done()):
            if self._due and self._is_ready:
                self._enqueue_rows([*islice(self._due, EVENT_ROWS_MAX)])
            if not self._queue:
                await reader.wait()
                continue
            body = b"".join(self._queue)
            self._queue.clear()
            self._queue_bytes = 0
            must_send = False
            await call.send({"type": "http.response.body", "body": body, "more_body": True})
            now_s = self._sent_at_s = self._clock()
            budget.spend(call.rights, now_s, requests=int(self._owed_requests), size_bytes=len(body))
            self._owed_requests %= 1
            del body
            if wait_s := budget.wait_s(now_s):
                await self._pause(wait_s)

    async def _pause(self, seconds: float) -> None:
        """Wait for the member's rate limits, and send only keep-alives meanwhile."""
        while seconds > SILENCE_S_MAX and not self._reader.is_over:
            await self._reader.pause(SILENCE_S_MAX)
            await self._call.send({"type": "http.response.body", "body": events.COMMENT, "more_body": True})
            self._sent_at_s = self._clock()
            seconds -= SILENCE_S_MAX
        await self._reader.pause(seconds)
