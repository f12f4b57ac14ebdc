"""What a commit knows about its state's past: its *trail* for a rebuild, and where an import has taken it from. Pure.

The trail has what a rebuild needs besides the session's messages. It is copied into every commit, so it must be small and
bounded. It changes only when a timer fires or an event is skipped.

A run of a repeating schedule fires two timers, `NAME` and then `!NAME` (``handlers.scheduled_calls``), which count as one. So a
trail can have up to twice `TIMERS_MAX` entries.

A commit that an import has placed (``data_tools.importing.states``) keeps more:

- An imported message has the sender id and the time of its import. If it was still waiting in the old system, the commit says
  how it had arrived there. It then runs as it would have: with its sends, its replies, its restrictions and its time.
- An event from the old system gets the stamp (``setbacks``) that it had there, so its keys stay the same.
- Workers drop all this once no waiting or failed call needs it.
"""

from collections import Counter
from collections.abc import Sequence
from enum import IntEnum
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.ids import IMPORTED_ID, OUTBOX_ID_HEX_DIGITS, RELAYED, has_epochs, is_handler_id, is_imported_id

SKIPPED_RANGES_MAX: Final = 16
TIMERS_MAX: Final = 16
ARRIVALS_MAX: Final = 4_096


class Trail(NamedTuple):
    """The history of a state. It was empty after message `after`, and reflects all later messages except the skipped ones."""

    after: int
    skipped: Sequence[Sequence[int]] = ()  # The earliest ranges of skipped messages, each as [first seq, last seq].
    more_skipped: int = 0  # A digest of the ranges that `skipped` has no room for, or 0 if there are none.
    # [cursor, name, due_us] for each past timer, in order. `due_us` is 0 for a skipped timer. The field is None if there were
    # too many timers.
    timers: Sequence[Sequence[Any]] | None = ()
    causes: Sequence[Any] = ()  # [index in `timers`, cause] for each scheduled call that has had a cause.


def trail_of(stored: Sequence[Any]) -> Trail:
    return Trail(*stored[: len(Trail._fields)])


def with_skipped(stored: Sequence[Any] | None, first: int, last: int) -> Sequence[Any] | None:
    """Return the trail with messages `first` to `last` marked as handled without effect. An unknown trail stays unknown."""
    if stored is None or first > last:
        return stored
    trail = trail_of(stored)
    ranges = trail.skipped
    if ranges:
        previous_first, previous_last = ranges[-1]
        if previous_last + 1 == first:
            return trail._replace(skipped=[*ranges[:-1], (previous_first, last)])
    if len(ranges) < SKIPPED_RANGES_MAX:
        return trail._replace(skipped=[*ranges, (first, last)])
    return trail._replace(more_skipped=digest_with(trail.more_skipped, first, last))


def with_timer(stored: Sequence[Any] | None, cursor: int, name: str, due_us: int, cause: int = 0) -> Sequence[Any] | None:
    """Add a timer that fired after message `cursor`. A `due_us` of 0 means that it was skipped."""
    if stored is None or (earlier := (trail := trail_of(stored)).timers) is None:
        return stored
    timers = [*earlier, (cursor, name, due_us)]
    if len(timers) > TIMERS_MAX and _count_runs(timers) > TIMERS_MAX:
        return Trail(trail.after, timers=None)
    return trail._replace(timers=timers, causes=[*trail.causes, (len(earlier), cause)] if cause else trail.causes)


def _count_runs(timers: Sequence[Sequence[Any]]) -> int:
    """Count the timers, except for each `!NAME` that follows its own `NAME`."""
    unpaired = Counter[str]()
    runs = 0
    for _, name, _ in timers:
        if name.startswith("!") and unpaired[name[1:]]:
            unpaired[name[1:]] -= 1
        else:
            unpaired[name] += 1
            runs += 1
    return runs


def digest_with(digest: int, first: int, last: int) -> int:
    """Extend a digest of seq ranges by the range `first` to `last`. Digests are stored, so this function must never change."""
    return int.from_bytes(blake2b(f"{digest} {first} {last}".encode(), digest_size=8).digest(), "little") or 1


class SenderKind(IntEnum):
    """All that a worker infers from a sender id, besides the sender's name. The values are stored."""

    CLIENT = 0
    HANDLER = 1
    MUTATION = 2
    IMPORT = 3

    @classmethod
    def of(cls, sender_id: str) -> SenderKind:
        if is_handler_id(sender_id):
            return cls.HANDLER
        return cls.MUTATION if has_epochs(sender_id) else cls.IMPORT if is_imported_id(sender_id) else cls.CLIENT

    @property
    def outbox_id(self) -> str:
        return _OUTBOX_IDS[self]


_OUTBOX_IDS: Final = {
    SenderKind.CLIENT: "f" * OUTBOX_ID_HEX_DIGITS,
    SenderKind.HANDLER: "2".zfill(OUTBOX_ID_HEX_DIGITS),
    SenderKind.MUTATION: RELAYED.ljust(OUTBOX_ID_HEX_DIGITS, "0"),
    SenderKind.IMPORT: IMPORTED_ID,
}

type Arrivals = Sequence[Sequence[int]]
"""[last seq, `SenderKind`, stored_at_us] for each run of the waiting messages, in order."""


class Moved(NamedTuple):
    """The order of the fields is the stored format."""

    source: str  # The id of the old system.
    number: int  # The commit that the import has written. A later one shows that this system has changed the state.
    version: int  # The number of the commit in the old system.
    digest: bytes  # Of all that was imported with the commit.
    upto: int  # The session's last imported seq.
    setbacks: Sequence[int] = ()  # Those of the old system, followed by its salt if it has one (``handlers.keys``).
    arrivals: Arrivals = ()
    until_us: int = 0  # A failed call from the old system may be resumed until this time.

    def after(self, cursor: int, now_us: int) -> Moved | None:
        """Return what a commit with this cursor still needs."""
        arrivals = [one for one in self.arrivals if one[0] > cursor]
        return self._replace(arrivals=arrivals) if arrivals or now_us < self.until_us else None
