"""Finds the records that earlier attempts have left of an attempt's waits. Pure. Each record is taken once. Rules:

1. A wait's subject has its kind, its branch, its number among that branch's waits with its name, and the name. So a loop may
   repeat a name, and branches that share a name keep their outcomes in whatever order they arrive.
2. A wait without a record of its own takes the first record with its name that no other branch comes for, because pools and
   changed code move waits between branches.
3. A renamed wait may have records under several names, as in a loop that has seen two releases. The oldest record comes first.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from typing import Final

from trilogue.durable.replay.journal import ID_PART_BYTES, CallJournal, JournalEntry, Kind

SLEEP: Final = b"sleep"
SIGNAL: Final = b"signal"

WaitName = tuple[bytes, bytes]
"""The kind of a wait, and its name."""


def wait_name(kind: bytes, name: str) -> WaitName:
    """Return a wait's name as its subject has it."""
    return kind, name.encode(errors="surrogatepass")


def name_of(subject: bytes) -> WaitName:
    """Return the kind and the name in a wait's subject."""
    kind, _, name = subject.split(b" ", 2)
    return kind, name


def wait_named_by(subject: bytes) -> tuple[bool, str]:
    """Return whether the wait with this subject is a sleep, and its name (rule 1)."""
    kind, name = name_of(subject)
    return kind == SLEEP, name.decode(errors="replace")


class WaitMatcher:
    """Gives the waits of one attempt their subjects."""

    def __init__(self, journal: CallJournal) -> None:
        self._journal = journal
        self._counts = Counter[tuple[WaitName, bytes]]()
        self._taken: set[bytes] = set()
        self._untaken: dict[WaitName, OrderedDict[bytes, int]] = {}  # With their positions in the journal.
        for at, entry in enumerate(journal.entries):
            if entry.kind == Kind.WAITING and isinstance(entry.subject, bytes):
                self._untaken.setdefault(name_of(entry.subject), OrderedDict())[entry.subject] = at

    def oldest_among(self, kind: bytes, names: Iterable[str]) -> str | None:
        """Return the name that has the oldest record left, if any has one (rule 3)."""
        left = ((self._untaken.get(wait_name(kind, name)), name) for name in names)
        return min(((next(iter(records.values())), name) for records, name in left if records), default=(0, None))[1]

    def own_subject(self, name: WaitName, branch: bytes) -> bytes:
        """Return the subject of the branch's next wait with this name (rule 1)."""
        kind, text = name
        while True:
            self._counts[name, branch] += 1
            subject = b"%s %s%d %s" % (kind, branch[-ID_PART_BYTES:].hex().encode(), self._counts[name, branch], text)
            if subject not in self._taken:
                return subject

    def may_be_moved(self, subject: bytes) -> bool:
        """Return whether the wait has no record of its own, while one with its name is left."""
        untaken = self._untaken.get(name_of(subject), ())
        return bool(untaken) and subject not in untaken

    def moved(self, name: WaitName, is_ahead: Callable[[JournalEntry], bool], next_entry: JournalEntry | None) -> bytes | None:
        """Apply rule 2. The replay has reached `next_entry`, and `is_ahead` says whether it has yet to pass an entry."""
        for subject in self._untaken.get(name, ()):
            requested = self._journal.get(Kind.REQUESTED, subject)
            if requested is None or requested is next_entry:
                return subject
            if is_ahead(requested):
                break
            if subject not in self._journal.failures:  # A cancelled wait's branch may have been cancelled earlier this time.
                return subject
        return None

    def take(self, subject: bytes) -> None:
        """Note that a wait has this subject."""
        self._taken.add(subject)
        if untaken := self._untaken.get(name_of(subject)):
            untaken.pop(subject, None)
