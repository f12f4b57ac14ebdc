"""What a gateway knows about one room, and each stream's `RoomPosition` in it. No I/O. Rules:

1. A room's fields describe it up to `head`. Each counted place has the unread count at that seq, so a new message only adds to
   it.
2. To count (``direct.read_positions``), the room keeps the senders of its newest messages.
3. A new revision may mean an edit, or that the session was deleted and begun again. The messages after it are therefore *held*
   until ``loading`` has looked. If there are too many, or some are missing, the room is reset and each place gets a row.
4. An event is encoded once, for all places. A place that may not see all of it gets a row instead. No event has a call.
"""

from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from itertools import filterfalse
from typing import Final, Protocol

from trilogue import wire
from trilogue.actors.protocol.delivery.fan_out import cost_of_messages
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.format.read_positions import NO_SETTINGS, RoomSettings
from trilogue.actors.protocol.format.records import NO_PROPERTIES, Properties
from trilogue.actors.protocol.messages import Edit, Message
from trilogue.actors.protocol.provenance import shown_time_us
from trilogue.client.direct.read_positions import COUNTED_MESSAGES_MAX, CountedRoom, is_quiet, senders_of, unread_among
from trilogue.gateway.auth.access import is_call
from trilogue.gateway.responses import json_of
from trilogue.gateway.sync import events, summary

IDLE_SENDERS_MAX: Final = 32
_ROW: Final = (
    b'{"session":%b,"first_seq":%d,"last_seq":%d,"revision":%d,"life":%d,"position":%d,"unread":%d,%b"write":%b,"last":%b}'
)


class Outlet(Protocol):
    """A member's stream, as its rooms and its read positions see it."""

    member: str
    depth: int  # The number of a room's newest messages among which unread ones are counted.

    def offer(self, place: RoomPosition, event: bytes | None, suffix: bytes = b"") -> None:
        """Send an event to a current place. Send a row instead if `event` is None, or if the reader is slow."""

    def offer_signal(self, place: RoomPosition, event: bytes) -> None:
        """Send a signal, unless the reader is slow."""

    def outdated(self, place: RoomPosition) -> None:
        """Send nothing about the place until it is `counted`."""

    def counted(self, place: RoomPosition, has_changed: bool) -> None:
        """Handle the place's new count."""

    def moved(self, sessions: Collection[str] | None) -> None:
        """Handle newly loaded read positions, which may differ in these sessions, or in any if None."""

    def fail(self, error: TrilogueError) -> None:
        """End the stream."""


@dataclass(slots=True, eq=False, repr=False)
class RoomPosition:
    """One stream's state in one room. While it `is_current`, the client has been told everything up to the room's head."""

    outlet: Outlet
    room: Room
    joined_at: int  # A moment (``loading``). The first row must reflect all trims before it.
    hidden_upto: int = 0  # The last seq that the member's grant hides.
    position: int = 0  # The read position for which `unread` is counted.
    next_position: int = 0  # The newest known read position.
    settings: RoomSettings = NO_SETTINGS
    unread: int = 0
    is_capped: bool = False
    is_current: bool = False
    is_shown: bool = False

    @property
    def counted_after(self) -> int:
        return max(self.position, self.hidden_upto)

    @property
    def last_at_us(self) -> int:
        return self.room.last_at_us if self._preview_seq else 0

    @property
    def _preview_seq(self) -> int:
        return self.room.last_seq if self.hidden_upto < self.room.last_seq else 0

    def tag(self, may_write: bool, is_actor: bool) -> int:
        room = self.room
        flags = self.is_capped, room.properties.closed, room.is_deleted, is_actor, may_write
        settings = self.settings.muted, self.settings.hides(self._preview_seq)
        return summary.tag_of(room.name, [*self._numbers(), *flags, *(settings if any(settings) else ())])

    def row(self, may_write: bool, is_actor: bool) -> bytes:
        room = self.room
        flags = b'"unread_capped":true,' if self.is_capped else b""
        flags += b'"closed":true,' if room.properties.closed else b""
        flags += b'"deleted":true,' if room.is_deleted else b""
        flags += b'"actor":true,' if is_actor else b""
        flags += b'"muted":true,' if self.settings.muted else b""
        flags += b'"hidden":true,' if self.settings.hides(self._preview_seq) else b""
        last = room.last if self._preview_seq else events.NO_MESSAGE
        return _ROW % (json_of(room.name), *self._numbers(), flags, b"true" if may_write else b"false", last)

    def _numbers(self) -> tuple[int, ...]:
        room = self.room
        first_seq = min(max(room.first_seq, self.hidden_upto + 1), room.head + 1)
        return first_seq, room.head, room.properties.revision, room.properties.life, self.position, self.unread


@dataclass(slots=True, eq=False, repr=False)
class Room(CountedRoom):
    """One session (a `Watcher`). It calls `_schedule(room, is_urgent)` when it needs ``loading``."""

    name: str
    _schedule: Callable[[Room, bool], None]
    heard: int | None = None
    is_subscribed: bool = False
    is_loaded: bool = False
    properties: Properties = NO_PROPERTIES
    last: bytes = events.NO_MESSAGE  # The preview: the last message that is not quiet.
    last_at_us: int = 0
    last_seq: int = 0
    places: dict[RoomPosition, None] = field(default_factory=dict)
    waiting: dict[RoomPosition, None] = field(default_factory=dict)  # The places that need a count.
    checked_at: int = 0  # The moment at which `first_seq` was requested.
    changed_at: int | None = None  # `heard` at the first revision that has not been looked at.
    _held: list[Message] | None = field(default_factory=list)  # None unless messages are being held.
    _held_bytes: int = 0
    # `CountedRoom` sets these.
    first_seq: int = field(init=False)
    head: int = field(init=False)
    senders: list[str | None] = field(init=False)

    def __post_init__(self) -> None:
        super().__init__(self.name)

    @property
    def is_deleted(self) -> bool:
        """Whether the session was deleted, and has not begun again."""
        return self.properties.was_deleted and not self.properties.exists_at(self.head)

    # ------------------------------------------------------------------ called by ``subscriptions``

    def subscribed(self) -> None:
        self.is_subscribed = True
        self.hold()
        self._schedule(self, False)

    def changed(self) -> None:
        self.hold()
        self._schedule(self, True)

    def delivered(self, messages: list[Message]) -> None:
        if self._held is None:
            new = messages if messages[0].seq > self.head else [one for one in messages if one.seq > self.head]
            if not new or self._append(new, new[-1].seq):
                return
            self.hold()
        assert self._held is not None
        if self._held_bytes > events.EVENT_BYTES_MAX:
            self._held = []
            self._held_bytes = 0
        self._held += messages
        self._held_bytes += cost_of_messages(messages)
        if self.is_loaded and self.changed_at is not None:
            self._schedule(self, True)

    def signalled(self, signal: wire.Signalled) -> None:
        event = events.signal_event(signal)
        for place in self.places:
            if place.is_shown:
                place.outlet.offer_signal(place, event)

    # ------------------------------------------------------------------ called by streams

    def recount(self, place: RoomPosition) -> int:
        """Count the place's unread messages, now or later. Return how many messages must be read for that."""
        missing = self.missing_for(place)
        if self._held is None and self.checked_at > place.joined_at and not missing:
            self.waiting.pop(place, None)
            self.count(place)
        else:
            self.waiting[place] = None
            self._schedule(self, place.is_current)
        return missing

    def leave(self, place: RoomPosition) -> None:
        del self.places[place]
        self.waiting.pop(place, None)

    # ------------------------------------------------------------------ called by ``loading``

    def missing_for(self, place: RoomPosition) -> int:
        """Return how many more senders a count for the place needs."""
        position = max(place.next_position, place.hidden_upto)
        return max(0, min(self.available_after(position), place.outlet.depth) - len(self.senders))

    def count(self, place: RoomPosition) -> None:
        outlet = place.outlet
        before = place.position, place.unread, place.is_capped
        place.position = place.next_position
        place.unread, place.is_capped = self.unread(outlet.member, place.counted_after, outlet.depth)
        outlet.counted(place, before != (place.position, place.unread, place.is_capped))

    def hold(self) -> None:
        if self._held is None:
            self._held = []
        if self.changed_at is None:
            self.changed_at = self.heard or 0

    def pass_held(self) -> bool:
        """Send the held messages that precede any unexamined revision. Return False if some are missing."""
        assert self._held is not None
        upto = (self.heard or 0) if self.changed_at is None else self.changed_at
        if upto > self.head and not self._append([one for one in self._held if self.head < one.seq <= upto], upto):
            return False
        self._held = [one for one in self._held if one.seq > self.head]
        self._held_bytes = cost_of_messages(self._held)
        return True

    def stop_holding(self) -> None:
        """Send the held messages, and hold no more, unless the session must be looked at again."""
        if not self.pass_held():
            self.hold()
        elif self.changed_at is None:
            self._held = None

    def reset(self, properties: Properties, head: int, last: Message | None) -> None:
        """Continue from this state, with the preview `last`."""
        self.is_loaded = True
        self.properties = properties
        self.head = head
        self.first_seq = max(self.first_seq, properties.after + 1)
        self.senders = senders_of([last] if last and last.seq == head else [])
        self._set_last(last if last and last.seq >= self.first_seq else None)
        self._outdate()

    def trimmed(self, first_seq: int) -> None:
        if first_seq > self.first_seq:
            self.first_seq = first_seq
            if first_seq > self.last_seq:
                self._set_last(None)
            self._outdate()

    def edited(self, properties: Properties, edits: list[Edit], last: Message | None) -> None:
        """Apply edits of messages up to `head`. `last` is the new preview, if they concern that."""
        event = events.edits_event(self.name, self.properties.revision, properties, edits)
        self.properties = properties
        if last is not None:
            self._set_last(last)
        erased = [one.seq for one in edits if one.body is None]
        for seq in erased:
            if self.head - seq < len(self.senders):
                self.senders[seq - self.head - 1] = None
        newest_erased, oldest = max(erased, default=0), min(one.seq for one in edits)
        for place in self.places:
            if place.is_current:
                place.outlet.offer(place, event if place.hidden_upto < oldest else None)
            is_affected = place.position < newest_erased and place.unread
            if last is not None or (is_affected and not place.is_current):
                place.outlet.outdated(place)
                self.waiting[place] = None
            elif is_affected:
                self.waiting[place] = None

    def forget_senders(self) -> None:
        """Free the senders that only a rare count needs."""
        del self.senders[:-IDLE_SENDERS_MAX]

    # ------------------------------------------------------------------ internals

    def _set_last(self, message: Message | None, whole: bytes | None = None) -> None:
        self.last = (
            events.NO_MESSAGE if message is None or is_call(message) else events.preview(self.properties, message, whole)
        )
        self.last_seq, self.last_at_us = (0, 0) if message is None else (message.seq, shown_time_us(message))

    def _outdate(self) -> None:
        for place in self.places:
            place.outlet.outdated(place)
        self.waiting |= self.places

    def _append(self, messages: list[Message], upto: int) -> bool:
        """Add the messages from `head` + 1 to `upto`, and offer them to the places. Return False if some are missing."""
        before = self.head
        if len(messages) != upto - before:
            return False
        listed = None if any(map(is_call, messages)) else events.encoded(self.properties, messages)
        prefix = None if listed is None or self.is_deleted else events.messages_prefix(self.name, listed)
        senders = senders_of(messages)
        self.head = upto
        former_seq = self.last_seq
        if (last := next(filterfalse(is_quiet, reversed(messages)), None)) is not None:
            self._set_last(last, listed if len(messages) == 1 else None)
        self.senders += senders
        del self.senders[:-COUNTED_MESSAGES_MAX]
        sent_by = Counter(senders)
        visible = len(senders) - sent_by[None]
        read_before = max(before, self.first_seq - 1)
        for place in self.places:
            outlet = place.outlet
            is_visible = place.hidden_upto <= before
            if is_visible and place.position <= before == read_before:
                place.unread += visible - sent_by.get(outlet.member, 0)
            else:  # The position, the grant or a trim has overtaken this delivery.
                place.unread += unread_among(senders[max(place.counted_after, read_before) - before :], outlet.member)
            if place.is_current:
                settings = place.settings
                comes_back = settings is not NO_SETTINGS and settings.hides(former_seq) != settings.hides(self.last_seq)
                event = prefix if is_visible and not comes_back else None
                outlet.offer(place, event, events.unread_suffix(place.unread, place.is_capped))
        return True
