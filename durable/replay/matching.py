"""Finds the records that earlier attempts have left of an attempt's requests, unless those are steps. Pure.

**A call,** a one-way send, a use of a handle or an agent's run looks among the records with its target, which describe the
arguments by digests. So `gather(bank.pay(1), bank.pay(2))` gets the right results even if a replay makes the calls in the other
order.

- A request takes the record with its name, or else the first one with equal arguments. Each is taken once, permanently.
- It takes the record of its own branch at once. Any other must wait until the replay cannot proceed without it, because the
  record's own branch may yet come. That covers pools, which move work between branches, and names that a deploy has added.
- If no record has its arguments, and the replay is stalled, the request *replaces* one with its target. This is a difference
  (``premises``). Once an operator has accepted it, the record goes to its branch's next request from then on.
- If a request with a name has replaced a record whose own request has come too, it is *added*, and takes none without a name.

**A wait** looks among the records with its name. Each is taken once.

- A wait's subject has its kind, its branch, its number among that branch's waits with its name, and the name. So a loop may
  repeat a name, and branches that share a name keep their outcomes in whatever order they arrive.
- A wait without a record of its own takes the first record with its name that no other branch comes for, because pools and
  changed code move waits between branches.
- A renamed wait may have records under several names, as in a loop that has seen two releases. The oldest record comes first.
"""

import re
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from msgpack import unpackb

from trilogue.commits.calls.call_messages import Arguments
from trilogue.commits.calls.large_values import DetachedArguments
from trilogue.commits.commit import pack
from trilogue.durable.replay.journal import ID_PART_BYTES, CallJournal, CallRecord, JournalEntry, Kind, Subject
from trilogue.values.class_changes.names import without_names

PREVIEW_CHARACTERS_MAX: Final = 100
_NUMBER_BYTES_MAX: Final = 9
_NUMBER_STARTS: Final = frozenset(  # The first bytes of msgpack's integers, floats, booleans and nil.
    bytes([first]) for first in (*range(0x80), 0xC0, 0xC2, 0xC3, *range(0xCA, 0xD4), *range(0xE0, 0x100))
)
SLEEP: Final = b"sleep"
SIGNAL: Final = b"signal"

WaitName = tuple[bytes, bytes]
"""The kind of a wait, and its name."""


def digest_of(data: bytes) -> bytes:
    return blake2b(data, digest_size=8).digest()


def call_record(session: str, method: str, arguments: Arguments, branch: bytes, name: str = "") -> CallRecord:
    canonical, text = b"", ""
    for parameter, value in arguments.items():
        if len(value) > _NUMBER_BYTES_MAX or value[:1] not in _NUMBER_STARTS:
            from trilogue.values.comparing.digests import describe  # It imports pydantic, which is slow to load.

            canonical, text = describe(arguments.take_whole() if type(arguments) is DetachedArguments else arguments)
            arguments = {key: without_names(one) if isinstance(one, bytes) else one for key, one in arguments.items()}
            break
        text += f"{', ' if text else ''}{parameter}={unpackb(value)}"
    digest = digest_of(pack(arguments))
    return CallRecord(session, method, digest, branch, digest, name, text[:PREVIEW_CHARACTERS_MAX], None, canonical)


def message_record(session: str, body: bytes, branch: bytes) -> CallRecord:
    return CallRecord(session, "", digest := digest_of(body), branch, digest, "", f"{len(body):,} bytes", None, b"")


def same_arguments(recorded: CallRecord, present: CallRecord) -> bool | None:
    """Return whether a call has the arguments of a record, or None if the record cannot tell."""
    if recorded.digest == present.digest or (recorded.canonical and recorded.canonical == present.canonical):
        return True
    return None if recorded.canonical is None and present.canonical else False


def arguments_in(preview: str) -> dict[str, str]:
    _, *parts = re.split(r"(?:^|, |\()([\w.]+)=", preview)
    return {name: shown.rstrip(")") for name, shown in zip(parts[::2], parts[1::2], strict=True)}


def label_of(call: CallRecord) -> str:
    if not call.session:
        return call.preview
    if not call.method:
        return f"a message to {call.session!r}"
    arguments = call.preview or ("" if call.digest == digest_of(pack({})) else "…")
    return f"the call {call.method}({arguments}) to {call.session!r}"


@dataclass(slots=True, eq=False)
class Described:
    """A request. `keys` are digests of its arguments, the most telling one first. One in common makes two requests equal."""

    call: CallRecord
    keys: Sequence[bytes]
    is_one_way: bool = False

    @property
    def target(self) -> Hashable:
        """What a record must have in common with it."""
        return self.call.session, self.call.method, self.is_one_way


@dataclass(slots=True, eq=False)
class Record(Described):
    subject: Subject = ""
    is_comparable: bool = True  # False if other `keys` say nothing about the arguments.
    taker: Wanted | None = None

    def may_go_to(self, wanted: Wanted) -> bool:
        is_renamed = self.call.name and wanted.call.name and self.call.name != wanted.call.name
        return self.taker is None and self.target == wanted.target and not is_renamed

    def equals(self, wanted: Wanted) -> bool:
        return self.target == wanted.target and not {*self.keys}.isdisjoint(wanted.keys)

    def differs_from(self, wanted: Wanted) -> bool:
        if not self.is_comparable or self.equals(wanted):
            return False
        return not self.call.digest or same_arguments(self.call, wanted.call) is False


@dataclass(slots=True, eq=False)
class Wanted(Described):
    record: Record | None = None

    @property
    def addition(self) -> bytes:
        """The subject of the entry which says that this request is added."""
        return b"added " + digest_of(repr((self.target, self.call.name)).encode())


def wanted_for(call: CallRecord, *, is_one_way: bool = False) -> Wanted:
    return Wanted(call, [*filter(None, (call.canonical, call.digest))], is_one_way)


def record_for(subject: Subject, call: CallRecord, *, is_one_way: bool = False) -> Record:
    call = call._replace(branch=None) if is_one_way else call
    return Record(call, [call.canonical or call.digest], is_one_way, subject, bool(call.digest))


class Lookup:
    def __init__(self, journal: CallJournal) -> None:
        self.records: dict[Subject, Record] = {}
        self._journal = journal
        self._queues: dict[Hashable, deque[Record]] = {}  # By a target and a trait, in the order of their requests.
        for index in _calls_in_order(journal):
            self.add(record_for(index, journal.calls[index]))
        self.sends = [record_for(b"send %d" % at, call, is_one_way=True) for at, call in enumerate(journal.left)]
        for record in self.sends:  # ``premises`` removes those that are settled.
            self.add(record)

    def add(self, record: Record) -> None:
        self.records[record.subject] = record
        call = record.call
        traits: list[Hashable] = ["any", ("name", call.name)]
        for key in record.keys:
            traits += [key, (key, call.branch, call.name)]
        if record.subject not in self._journal.gone:
            traits.append(("next", call.branch))
        for trait in traits:
            self._queues.setdefault((record.target, trait), deque()).append(record)

    def left_for(self, wanted: Wanted, trait: Hashable = "any") -> Iterator[Record]:
        """Yield the records that the request could take or replace."""
        if wanted.call.name and self._journal.gone and wanted.addition in self._journal.gone:
            trait = "name", wanted.call.name
        queue = self._queues.get((wanted.target, trait), deque())
        while queue and queue[0].taker is not None:
            queue.popleft()
        return (one for one in queue if one.may_go_to(wanted))

    def _first(self, wanted: Wanted, trait: Hashable) -> Record | None:
        return next(self.left_for(wanted, trait), None)

    def own(self, wanted: Wanted) -> Record | None:
        """Return the record that the request takes at once."""
        call = wanted.call
        if call.name and (named := self._first(wanted, ("name", call.name))) is not None:
            return named
        if (record := self.next(wanted)) and record.subject in self._journal.changed and record.call.name == call.name:
            return record
        key = next((one for one in wanted.keys if self._first(wanted, one)), None)
        return self._first(wanted, (key, call.branch, call.name))

    def equal(self, wanted: Wanted) -> Record | None:
        """Return the first record with the request's arguments, in any branch."""
        return next(filter(None, (self._first(wanted, key) for key in wanted.keys)), None)

    def next(self, wanted: Wanted) -> Record | None:
        """Return the first record of the request's branch, whatever its arguments."""
        return self._first(wanted, ("next", wanted.call.branch))


def _calls_in_order(journal: CallJournal) -> list[int]:
    """Return the indexes of the calls. One that continues or repeats a void call stands in its place."""
    order: dict[int, int] = {}  # Each call's first predecessor, or itself.
    repeatable: dict[Hashable, list[int]] = {}  # The void calls that have left nothing to continue.
    for entry in journal.entries if journal.calls else ():
        if not isinstance(index := entry.subject, int) or entry.kind not in (Kind.CALLED, Kind.RETRIED):
            continue
        call = journal.calls[index]
        same = repeatable.setdefault((call.session, call.method, call.name or call.canonical or call.digest), [])
        if entry.kind == Kind.RETRIED:
            same += [index] * (not entry.value)
        elif (continues := journal.get(Kind.CONTINUES, index)) is not None:
            order[index] = order.pop(continues.value, index)
        elif same:
            same.remove(former := min(same, key=lambda one: (journal.calls[one].branch != call.branch, order.get(one, one))))
            order[index] = order.pop(former, index)
        else:
            order[index] = index
    return sorted(order, key=order.__getitem__)


def wait_name(kind: bytes, name: str) -> WaitName:
    return kind, name.encode(errors="surrogatepass")


def name_of(subject: bytes) -> WaitName:
    kind, _, name = subject.split(b" ", 2)
    return kind, name


def wait_named_by(subject: bytes) -> tuple[bool, str]:
    kind, name = name_of(subject)
    return kind == SLEEP, name.decode(errors="replace")


class WaitMatcher:
    def __init__(self, journal: CallJournal) -> None:
        self._journal = journal
        self._counts = Counter[tuple[WaitName, bytes]]()
        self._taken: set[bytes] = set()
        self._untaken: dict[WaitName, OrderedDict[bytes, int]] = {}  # With their positions in the journal.
        for at, entry in enumerate(journal.entries):
            if entry.kind == Kind.WAITING and isinstance(entry.subject, bytes):
                self._untaken.setdefault(name_of(entry.subject), OrderedDict())[entry.subject] = at

    def oldest_among(self, kind: bytes, names: Iterable[str]) -> str | None:
        left = ((self._untaken.get(wait_name(kind, name)), name) for name in names)
        return min(((next(iter(records.values())), name) for records, name in left if records), default=(0, None))[1]

    def own_subject(self, name: WaitName, branch: bytes) -> bytes:
        kind, text = name
        while True:
            self._counts[name, branch] += 1
            subject = b"%s %s%d %s" % (kind, branch[-ID_PART_BYTES:].hex().encode(), self._counts[name, branch], text)
            if subject not in self._taken:
                return subject

    def may_be_moved(self, subject: bytes) -> bool:
        untaken = self._untaken.get(name_of(subject), ())
        return bool(untaken) and subject not in untaken

    def moved(self, name: WaitName, is_ahead: Callable[[JournalEntry], bool], next_entry: JournalEntry | None) -> bytes | None:
        """Take another branch's record. The replay has reached `next_entry`, and `is_ahead` says if it has yet to pass one."""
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
        self._taken.add(subject)
        if untaken := self._untaken.get(name_of(subject)):
            untaken.pop(subject, None)
