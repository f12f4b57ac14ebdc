"""One member's response to `GET /v1/sync`. Rules:

1. The member's rooms are the readable sessions in which it has a grant or a read position. Losing one takes effect at once.
2. The stream opens with all rows, newest first. Deep counts wait until the order is known, so that recent rooms come early.
3. A slow reader holds a bounded queue of events. Beyond that, a room only becomes *due* for a row, which is encoded when it can
   be sent. Due rooms take turns, so a busy room starves no other.
4. The stream's task waits only for its socket and its rate limits, never for the system, so it always sends its keep-alives.
5. Only a few streams take a step of their opening in each loop iteration. Otherwise thousands that reconnect at once would
   block the loop until the gateway's grants lapse, which would end them again.
6. A long poll has a *cursor*: a digest of all rows. If that is outdated, the poll returns the rows at once. Otherwise it
   returns the next events. So any gateway can serve the next poll, and only signals are missed between two.
7. A device that sends a summary (``summary``) gets only the rows that it lacks. They come in small events, bucket by bucket, so
   whatever arrives before a cut is not sent again. A device without rooms gets the newest ones first. A poll with an outdated
   cursor returns nothing to such a device, which then sends its summary.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Collection, Iterator
from functools import partial
from hashlib import blake2b
from itertools import islice
from typing import Final

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.client.direct.read_positions import COUNTED_MESSAGES_MAX, depth_for
from trilogue.client.rooms import is_of_actor, is_room
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.responses import BadRequest, query_of
from trilogue.gateway.sessions.live import LiveReader
from trilogue.gateway.sync import events, summary
from trilogue.gateway.sync.output import Flusher, Output
from trilogue.gateway.sync.room import RoomPosition
from trilogue.gateway.sync.rooms import Rooms

POLL_S: Final = 10.0  # Proxies often allow a response 15 s.
EVENT_ROWS_MAX: Final = 100
SMALL_EVENT_ROWS_MAX: Final = 20
JOINING_ROOMS_MAX: Final = 500
TURNS_PER_ITERATION_MAX: Final = 8
QUEUE_BYTES_MAX: Final = 256 * 1024
SIGNALS_QUEUE_BYTES_MAX: Final = 16 * 1024
REQUEST_ROOMS: Final = 100
"""This many joined rooms count as one request, and so do `COUNTED_MESSAGES_MAX` messages that are read for counts."""


class OpeningQueue:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[tuple[asyncio.Future[None], LiveReader]] = deque()

    def ask(self, reader: LiveReader) -> asyncio.Future[None]:
        """Return a future that completes when it is the caller's turn. `reader` is then woken."""
        if not self._waiting:
            self._loop.call_soon(self._give)
        turn: asyncio.Future[None] = self._loop.create_future()
        self._waiting.append((turn, reader))
        return turn

    def _give(self) -> None:
        for _ in range(min(len(self._waiting), TURNS_PER_ITERATION_MAX)):
            turn, reader = self._waiting.popleft()
            turn.set_result(None)
            reader.wake()
        if self._waiting:
            self._loop.call_soon(self._give)


class SyncStream:
    """An `Outlet`. The response must have begun. `error` says why it has ended early, if it has."""

    def __init__(
        self, call: AdmittedRequest, reader: LiveReader, rooms: Rooms, flusher: Flusher, turns: OpeningQueue, system: str
    ) -> None:
        self._cursor = dict(query_of(call.request)).get("cursor")  # Only a long poll has one.
        self._buckets = summary.buckets_of(call.request.headers, system)  # None unless the device can send a summary.
        self._hello = events.event(b"hello", {"member": call.rights.name, "system": system})
        self.member = call.rights.name
        self.depth = COUNTED_MESSAGES_MAX
        self.error: BadRequest | TrilogueError | None = None
        self.output = Output(call, reader, flusher, is_poll=self._cursor is not None)
        self._access = call.access
        self._reader = reader
        self._rooms = rooms
        self._turns = turns
        self._places: dict[str, RoomPosition] = {}
        self._due: dict[RoomPosition, None] = {}
        self._has_rooms = False  # Whether the opening has listed the rooms, so that later changes must be applied.
        self._is_ready = False
        self._opened_at = rooms.now()
        self._positions = rooms.follow(self.member, self)

    async def run(self) -> None:
        try:
            with self._access.watching(self._access_changed):
                self.output.add(self._hello)
                await self._open()
                await (self._until(lambda: False) if self._cursor is None else self._poll())
        finally:
            for place in self._places.values():
                self._rooms.leave(place)
            self._places.clear()
            self._due.clear()
            self._rooms.unfollow(self._positions, self)

    # ------------------------------------------------------------------ called by rooms and positions

    def offer(self, place: RoomPosition, event: bytes | None, suffix: bytes = b"") -> None:
        if event is None or self.output.queued_bytes > QUEUE_BYTES_MAX:
            self._make_due(place)
        else:
            self.output.add(event, suffix, place)

    def offer_signal(self, place: RoomPosition, event: bytes) -> None:
        if self.output.queued_bytes <= SIGNALS_QUEUE_BYTES_MAX:
            self.output.add(event, owner=place)

    def outdated(self, place: RoomPosition) -> None:
        place.is_current = False
        self._due.pop(place, None)

    def counted(self, place: RoomPosition, has_changed: bool) -> None:
        if not place.is_current:
            self._make_due(place)
        elif has_changed:
            prefix = events.read_prefix(place.room.name, place.position)
            self.offer(place, prefix, events.unread_suffix(place.unread, place.is_capped))

    def moved(self, sessions: Collection[str] | None) -> None:
        if self._has_rooms:
            self._update({*self._places, *self._positions.known.positions} if sessions is None else sessions)
        self._reader.wake()

    def classes_changed(self, names: Collection[str]) -> None:
        """Send new rows for the sessions of these added or removed actor classes."""
        self._access_changed([session for session in self._places if session.partition("/")[0] in names])

    def fail(self, error: BadRequest | TrilogueError) -> None:
        self.error = self.error or error
        self._reader.end()

    # ------------------------------------------------------------------ the member's rooms

    def _is_room(self, session: str) -> bool:
        return is_room(session, self._access.granted, self._positions.known, partial(self._access.may, "read"))

    def _access_changed(self, sessions: Collection[str]) -> None:
        if self._has_rooms:
            for place in filter(None, map(self._places.get, sessions)):
                if place.is_current:
                    self._make_due(place)
            self._update(sessions)

    def _update(self, sessions: Collection[str]) -> None:
        moment = self._rooms.now() if self._is_ready else self._opened_at
        withdrawn = set()
        for session in sessions:
            place = self._places.get(session)
            if place is not None and place.settings != (settings := self._positions.known.settings_of(session)):
                place.settings = settings
                if place.is_current:
                    self._make_due(place)
            if not self._is_room(session):
                if place is not None:
                    self._leave(place)
                    withdrawn.add(place)
            elif place is None:
                self._join(session, moment)
            elif place.hidden_upto != (hidden_upto := self._access.hidden_upto(session)):
                place.hidden_upto, place.next_position = hidden_upto, self._positions.known.of(session)
                withdrawn.add(place)
                self.outdated(place)
                self._recount(place)
            elif place.next_position != (position := self._positions.known.of(session)):
                place.next_position = position
                self._recount(place)
        if withdrawn:
            self.output.withdraw(withdrawn)

    def _join(self, session: str, moment: int) -> None:
        try:
            place = self._rooms.join(self, session, moment)
        except BadRequest as error:
            self.fail(error)
            return
        self._places[place.room.name] = place
        place.hidden_upto, place.next_position = self._access.hidden_upto(session), self._positions.known.of(session)
        place.settings = self._positions.known.settings_of(session)
        self.output.unpaid_requests += 1 / REQUEST_ROOMS
        self._recount(place)

    def _leave(self, place: RoomPosition) -> None:
        del self._places[place.room.name]
        self.outdated(place)
        self._rooms.leave(place)
        if place.is_shown:
            self.output.add(events.event(b"removed", {"session": place.room.name}))
        self._reader.wake()

    def _recount(self, place: RoomPosition) -> None:
        self.output.unpaid_requests += place.room.recount(place) / COUNTED_MESSAGES_MAX

    def _make_due(self, place: RoomPosition) -> None:
        place.is_current = False
        self._due[place] = None
        self._reader.wake()

    # ------------------------------------------------------------------ opening

    async def _open(self) -> None:
        await self._until(lambda: self._positions.loaded_at > self._opened_at)
        sessions = [*filter(self._is_room, {*self._access.granted, *self._positions.known.positions})]
        self._has_rooms = True
        depth = depth_for(len(sessions))
        self.depth = depth if len(sessions) <= EVENT_ROWS_MAX else 1
        for at in range(0, len(sessions), JOINING_ROOMS_MAX):
            if await self._take_turn():
                self._update(some := sessions[at : at + JOINING_ROOMS_MAX])
                await self._until_due([*filter(None, map(self._places.get, some))])
        is_shallow, self.depth = self.depth < depth, depth
        if self._buckets and not self._cursor:
            await self._send_differences(self._buckets, is_shallow)
        else:
            await self._send_all(is_shallow)
        if self._cursor is None:
            self.output.add(self._ready)
        self._due = {**self._due}  # A dict keeps its largest size.
        self._is_ready = True

    @property
    def _ready(self) -> bytes:
        return events.RESUMED if self._buckets else events.READY

    async def _send_all(self, is_shallow: bool) -> None:
        places = _newest_first(self._places.values())
        if is_resumable := self._buckets is not None and not self._cursor:
            places[EVENT_ROWS_MAX:] = sorted(places[EVENT_ROWS_MAX:], key=lambda place: summary.rank_of(place.room.name))
        for at in range(0, len(places), EVENT_ROWS_MAX):
            batch = places[at : at + EVENT_ROWS_MAX]
            await self._count_fully(batch, is_shallow)
            if self._cursor is None or is_resumable:
                self._enqueue_rows([place for place in batch if place in self._due])

    async def _send_differences(self, buckets: list[int], is_shallow: bool) -> None:
        for batch in _in_buckets(self._places.values(), len(buckets)):
            await self._count_fully([place for places in batch.values() for place in places], is_shallow)
            if self._reader.is_over:
                return
            rows, outdated = [], []
            for index, places in batch.items():
                due = [place for place in places if place in self._due]
                self._show(due)
                tags = {place.room.name: place.tag(*self._flags(place)) for place in due}
                difference = summary.compare(index, buckets[index], tags)
                rows += [self._places[session] for session in difference.sessions]
                outdated += [difference.outdated] if difference.outdated else []
            self._add_rows(rows)
            if outdated:
                self.output.add(events.event(b"outdated", outdated))

    async def _count_fully(self, places: list[RoomPosition], is_shallow: bool) -> None:
        """Send events until each of these places has been left, or is due for a row whose count is no longer shallow."""
        for place in places:
            if is_shallow and place.is_capped and place in place.room.places and not self._reader.is_over:
                self.outdated(place)
                self._recount(place)
        await self._take_turn()
        await self._until_due(places)

    async def _poll(self) -> None:
        await self._until(lambda: all(place.is_current or place in self._due for place in reversed(self._places.values())))
        is_current, before_bytes = bool(self._cursor) and self._digest() == self._cursor, self.output.queued_bytes
        if is_current:
            self._show([*self._due])
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self._until(lambda: bool(self._due) or self.output.queued_bytes != before_bytes)
        if self._reader.is_over:
            return
        cursor = ""
        if is_current or not self._cursor or self._buckets is None:
            self._enqueue_rows(_newest_first(self._due))
            self.output.add(b"" if is_current else self._ready)
            cursor = self._digest() if all(place.is_current for place in self._places.values()) else ""
        self.output.add(events.event(b"polled", {"cursor": cursor}))
        await self.output.write()

    def _digest(self) -> str:
        digest = blake2b(self._hello, digest_size=12)
        for session in sorted(self._places):
            digest.update(self._row(self._places[session]))
        return digest.hexdigest()

    async def _take_turn(self) -> bool:
        """Send events until the opening may take its next step. Return False if the reader has ended instead."""
        if not self._reader.is_over:
            turn = self._turns.ask(self._reader)
            await self._until(turn.done)
        return not self._reader.is_over

    async def _until_due(self, places: list[RoomPosition]) -> None:
        await self._until(lambda: all(place in self._due or place not in place.room.places for place in reversed(places)))

    # ------------------------------------------------------------------ sending

    def _show(self, places: list[RoomPosition]) -> None:
        for place in places:
            del self._due[place]
            place.is_current = place.is_shown = True

    def _enqueue_rows(self, places: list[RoomPosition]) -> None:
        self._show(places)
        self._add_rows(places)

    def _add_rows(self, places: list[RoomPosition]) -> None:
        size = EVENT_ROWS_MAX if self._buckets is None else SMALL_EVENT_ROWS_MAX
        for at in range(0, len(places), size):
            self.output.add(events.rooms_event([*map(self._row, places[at : at + size])]))

    def _row(self, place: RoomPosition) -> bytes:
        return place.row(*self._flags(place))

    def _flags(self, place: RoomPosition) -> tuple[bool, bool]:
        return self._access.may("write", place.room.name), is_of_actor(place.room.name, self._rooms.class_names)

    async def _until(self, is_done: Callable[[], bool]) -> None:
        """Send events until `is_done()`, or until the reader ends. What is queued at the start is sent in any case."""
        must_send = self.output.queued_bytes > 0 and self._cursor is None
        while not self._reader.is_over and (must_send or not is_done()):
            if self._due and self._is_ready and self._cursor is None:
                self._enqueue_rows([*islice(self._due, EVENT_ROWS_MAX)])
            must_send = False
            await self.output.write_or_wait()


def _newest_first(places: Collection[RoomPosition]) -> list[RoomPosition]:
    return sorted(places, key=lambda place: (-place.last_at_us, place.room.name))


def _in_buckets(places: Collection[RoomPosition], count: int) -> Iterator[dict[int, list[RoomPosition]]]:
    """Yield all `count` buckets with their places, in batches of about `EVENT_ROWS_MAX` places."""
    buckets: list[list[RoomPosition]] = [[] for _ in range(count)]
    for place in places:
        buckets[summary.bucket_of(summary.rank_of(place.room.name), count)].append(place)
    batch, size = {}, 0
    for index, bucket in enumerate(buckets):
        batch[index] = bucket
        size += len(bucket)
        if size >= EVENT_ROWS_MAX or index == count - 1:
            yield batch
            batch, size = {}, 0
