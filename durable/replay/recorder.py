"""Adds entries to a journal, and decides how the next commit stores them. Pure.

A journal moves from the commit to a log once it is large. It never moves back.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.commits.commit import pack
from trilogue.durable.replay.inline_form import NOTES, InlineForm, journal_of
from trilogue.durable.replay.journal import RETURNED, JournalEntry, Kind

INLINE_BYTES_MAX: Final = 32 << 10
_INDECISIVE: Final = frozenset({Kind.REQUESTED, Kind.SET, Kind.STORED, Kind.RETRIED, Kind.MESSAGE, Kind.STARTED, Kind.RUN})
_OF_WORK: Final = frozenset(
    {Kind.RETURNED, Kind.BASIS, Kind.ABSORBED, Kind.LATE, Kind.ALTERED, Kind.CALLED, *_INDECISIVE} - {Kind.SET, Kind.RUN}
)
LOGGED: Final = {NOTES: pack(({}, {}))}  # A commit's `steps` must not be empty while its event is unfinished.


class Recorder:
    """The journal of one attempt. `room_bytes` returns how much the next commit has left for it."""

    is_looking_ahead = False  # If so, it records only work that had begun before (``look_ahead``).

    def __init__(
        self,
        steps: Mapping[str, bytes],
        logged: Sequence[bytes],
        room_bytes: Callable[[], int],
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        self.journal = journal_of(steps, logged)
        self.journal.limits = limits
        self.is_logged = bool(logged)
        self.decisive = 0  # This many entries must be committed before further work begins, because it may depend on them.
        self._room_bytes = room_bytes
        self._steps = steps
        self.count = self.reported = len(self.journal.entries)
        self._inline = InlineForm(self.journal)
        self._logged = self.count if logged else 0  # The number of entries that a log has.
        self._inline_bytes = self.journal.size_bytes  # It also counts what the commit's form has twice.

    def add(self, entry: JournalEntry, *, is_decisive: bool = False) -> JournalEntry:
        """Record the entry, and return it. Most kinds are `decisive` anyway."""
        if self.is_looking_ahead and entry.kind not in _OF_WORK:
            return entry
        packed = entry.recorded_form = entry.packed_if_small()
        size_bytes = sum(map(len, entry.result_parts())) if packed is None else len(packed)
        self.journal.add(entry, size_bytes)
        self.count += 1
        self._inline_bytes += size_bytes
        if entry.kind == RETURNED:
            self._inline_bytes += 2 * len(pack(entry.subject))
        elif entry.kind == Kind.CALLED:
            self._inline_bytes += size_bytes
        if is_decisive or entry.kind not in _INDECISIVE:
            self.decisive = self.count
        return entry

    def report(self) -> tuple[Mapping[str, bytes], Sequence[bytes]]:
        """Return the next commit's `steps`, and the entries that it appends to the log."""
        if self.reported == (count := self.count):
            return self._steps, ()
        self.reported = count
        if not self.is_logged:
            size_bytes = self._inline_bytes
            is_small = count <= self.journal.limits.journal_inline_entries_max and size_bytes <= INLINE_BYTES_MAX
            if is_small and size_bytes <= self._room_bytes():
                self._steps = self._inline.steps()
                return self._steps, ()
            self.is_logged = True
            self._steps = LOGGED
        appended = []
        for entry in self.journal.entries[self._logged :]:
            appended.append(entry.recorded_form or entry.packed())
            entry.recorded_form = None
        self._logged = count
        return self._steps, appended
