"""Compares what readers saw with what writers did. It imports nothing from the product.

Each session has one writer, so every message's seq is known before it is sent. An operation takes effect between the times
`began` and `done`. A reader must see what was done before its request, and may see what had begun before the response.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import NamedTuple


@dataclass
class Version:
    """A message as it was sent, or after an edit."""

    body: bytes
    headers: dict[str, str]
    edit: str
    began: float
    done: float = math.inf


@dataclass
class Removal:
    """A trim or a deletion of the messages up to the seq `upto`."""

    upto: int
    is_deletion: bool
    began: float
    done: float = math.inf


@dataclass
class Policy:
    """Retention rules as (pattern, keep_s, last), and the age limit of other sessions. No writer uses them after `ended`."""

    rules: Sequence[Sequence]
    keep_s: int
    began: float
    ended: float = math.inf


@dataclass
class Session:
    """What a session's writer did. `messages[seq - 1]` lists the versions of a message."""

    messages: list[list[Version]] = field(default_factory=list)
    removals: list[Removal] = field(default_factory=list)
    inside_batches: set[int] = field(default_factory=set)  # the seqs of each batch, except its last

    def begun(self, at: float) -> int:
        return sum(versions[0].began <= at for versions in self.messages)

    def acked(self, at: float) -> int:
        return sum(versions[0].done < at for versions in self.messages)


class Seen(NamedTuple):
    """A message that a reader got at the time `at`."""

    at: float
    session: str
    seq: int
    body: bytes
    headers: dict[str, str]
    edit: str | None  # None if the reader is not told about replacements
    stored_at_us: int


class Gone(NamedTuple):
    """A reader learned at the time `at` that the session's messages up to the seq `upto` are removed."""

    at: float
    session: str
    upto: int


@dataclass
class Reading:
    """One subscription or dataset. It resumes its reader's previous one, unless it is the first."""

    pattern: str
    began: float
    start: str  # "cursor", "now" or "start". With "start", it may silently omit messages that were removed before `opened`.
    opened: float = math.inf
    ended: float = math.inf
    items: list[Seen | Gone] = field(default_factory=list)
    is_complete: bool = False  # whether it was read to its end
    # Whether it must include every message acked before it began. True if it uses the writers' client or the faults are over.
    is_current: bool = False


class Listing(NamedTuple):
    """All pages of a listing, as (session, first seq, last seq)."""

    pattern: str
    began: float
    ended: float
    rows: list[tuple[str, int, int]]


class Search(NamedTuple):
    """A read of a session from a time to its end."""

    session: str
    since_us: int
    began: float
    ended: float
    found: list[Seen]


@dataclass
class Record:
    """Everything that happened in one run. Ages may be wrong by `clock_error_s`."""

    policies: list[Policy]
    clock_error_s: float
    sessions: defaultdict[str, Session] = field(default_factory=lambda: defaultdict(Session))
    readers: defaultdict[str, list[Reading]] = field(default_factory=lambda: defaultdict(list))
    listings: list[Listing] = field(default_factory=list)
    searches: list[Search] = field(default_factory=list)
    gone: list[Gone] = field(default_factory=list)  # from all readers, listings and refused edits

    def expired(self, name: str, policy: Policy, at: float) -> int:
        """Return the last seq that retention may have deleted under this policy by the time `at`."""
        rule = next((one for one in policy.rules if fnmatchcase(name, one[0])), ("*", policy.keep_s, 0))
        (_, keep_s, last), until = rule, min(at, policy.ended)
        if at < policy.began or not (keep_s or last):
            return 0
        return max(0, self.sessions[name].begun(until - keep_s + self.clock_error_s if keep_s else until) - last)

    def removable(self, name: str, at: float, expired_at: float | None = None) -> int:
        """Return the last seq that may be removed at the time `at`, counting retention only until `expired_at` if given."""
        removed = [one.upto for one in self.sessions[name].removals if one.began <= at]
        return max(*(self.expired(name, one, expired_at or at) for one in self.policies), 0, *removed)

    def removed(self, name: str, at: float) -> int:
        """Return the last seq that was known to be removed before the time `at`."""
        reported = [one.upto for one in self.gone if one.session == name and one.at < at]
        return max([0, *reported, *(one.upto for one in self.sessions[name].removals if one.done < at)])

    def overdue(self, rows: Sequence[tuple[str, int, int]], at: float) -> list[str]:
        """Return the listed sessions that still have messages which the last policy deletes by the time `at`."""
        return [name for name, first, _ in rows if first <= self.expired(name, self.policies[-1], at)]


def check(record: Record) -> list[str]:
    """Return the anomalies. Each begins with its kind and a colon."""
    times: dict[tuple[str, int], int] = {}
    found = [f"deleted: {one}" for one in record.gone if one.upto > record.removable(one.session, one.at)]
    reads = [(one.began, one.items) for readings in record.readers.values() for one in readings]
    for began, items in (*reads, *((one.began, one.found) for one in record.searches)):
        removed = {name: record.removed(name, began) for name in {one.session for one in items}}
        for seen in (one for one in items if isinstance(one, Seen)):
            found += _check_content(record, seen, began)
            if seen.seq <= removed[seen.session]:
                found.append(f"returned: {seen.session} {seen.seq} was removed before a read that got it at {seen.at}")
            if times.setdefault((seen.session, seen.seq), seen.stored_at_us) != seen.stored_at_us:
                found.append(f"time: {seen.session} {seen.seq} has two times")
    found += [
        f"time: {name} {seq} is later than the next" for (name, seq), at in times.items() if at > times.get((name, seq + 1), at)
    ]
    for reader, readings in record.readers.items():
        found += (f"{anomaly} (reader {reader})" for anomaly in _check_reader(record, readings))
    for listing in record.listings:
        found += _check_listing(record, listing)
    for search in record.searches:
        found += _check_search(record, search, times)
    return found


def _check_content(record: Record, seen: Seen, asked: float) -> Iterator[str]:
    versions = (record.sessions[seen.session].messages[seen.seq - 1 : seen.seq] or [[]])[0]
    oldest = max((k for k, one in enumerate(versions) if one.done < asked), default=0)
    possible = [one for one in versions[oldest:] if one.began <= seen.at and one.body == seen.body]
    if not any(seen.edit in (None, one.edit) for one in possible):
        yield f"body: {seen.session} {seen.seq} is {seen.body[:30]!r} ({seen.edit}) at {seen.at}"
    elif seen.headers != possible[0].headers:
        yield f"headers: {seen.session} {seen.seq} has {seen.headers} instead of {possible[0].headers}"


def _check_reader(record: Record, readings: Sequence[Reading]) -> Iterator[str]:
    """Check that each message arrives once and in order, unless it is in a reported gap or before the reader's start."""
    passed, excused, delivered = Counter[str](), Counter[str](), Counter[str]()
    for reading in readings:
        sessions = {name: one for name, one in record.sessions.items() if fnmatchcase(name, reading.pattern)}
        for name, session in sessions.items():
            if reading.start == "now":
                passed[name], excused[name] = session.acked(reading.began), session.begun(reading.opened)
            elif reading.start == "start":
                removable = record.removable(name, reading.ended, reading.opened)
                excused[name] = max(excused[name], min(session.begun(reading.opened), removable))
        for item in reading.items:
            name = item.session
            if name not in sessions:
                yield f"foreign: {name} does not match {reading.pattern}"
            elif isinstance(item, Gone):
                passed[name] = max(passed[name], item.upto)
            else:
                if item.seq <= passed[name]:
                    yield f"repeated: {name} {item.seq} after {passed[name]} at {item.at}"
                elif item.seq > max(passed[name], excused[name]) + 1:
                    yield f"skipped: {name} {item.seq} after {passed[name]} at {item.at}"
                passed[name] = delivered[name] = item.seq
        for name, session in sessions.items() if reading.is_complete else ():
            if reading.is_current and max(passed[name], excused[name]) < session.acked(reading.began):
                yield f"incomplete: {name} ends at {passed[name]} in the read that began at {reading.began}"
            elif delivered[name] in session.inside_batches and delivered[name] >= max(passed[name], excused[name]):
                yield f"partial: {name} ends inside a batch, at {passed[name]}"


def _check_listing(record: Record, listing: Listing) -> Iterator[str]:
    names = [name for name, *_ in listing.rows]
    if names != sorted({name for name in names if fnmatchcase(name, listing.pattern)}):
        yield f"listing: {names} for {listing.pattern}"
    for name, first, last in listing.rows:
        session = record.sessions[name]
        if not session.acked(listing.began) <= last <= session.begun(listing.ended):
            yield f"listing: {name} ends at {last} at {listing.ended}"
        if last in session.inside_batches:
            yield f"partial: {name} is listed inside a batch, at {last}"
        if first <= record.removed(name, listing.began):
            yield f"returned: {name} is listed from {first} at {listing.ended}"
        if any(one.is_deletion and one.done < listing.began and one.upto == last for one in session.removals):
            yield f"listing: {name} is listed after its deletion, at {listing.ended}"
    for name, session in record.sessions.items():
        deleted = max((one.upto for one in session.removals if one.is_deletion and one.began <= listing.ended), default=0)
        if name not in names and fnmatchcase(name, listing.pattern) and session.acked(listing.began) > deleted:
            yield f"listing: {name} is missing at {listing.ended}"


def _check_search(record: Record, search: Search, times: dict[tuple[str, int], int]) -> Iterator[str]:
    name, seqs = search.session, [one.seq for one in search.found]
    needed = range(record.removable(name, search.ended) + 1, record.sessions[name].acked(search.began) + 1)
    missing = [seq for seq in needed if times.get((name, seq), -1) >= search.since_us and seq not in seqs]
    is_consecutive = not seqs or seqs == [*range(seqs[0], seqs[-1] + 1)]
    if missing or not is_consecutive or any(one.stored_at_us < search.since_us for one in search.found):
        yield f"since: {name} from {search.since_us} has {seqs}, without {missing}, at {search.ended}"
