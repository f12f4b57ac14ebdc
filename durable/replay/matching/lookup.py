"""Gives a call, a one-way send, a use of a handle or an agent's run its record, among those with its target. Rules:

1. A request takes the record with its name, or else the first one with equal arguments. Each is taken once, and for good.
2. It takes the record of its own branch at once. Any other must wait until the replay cannot proceed without it, because the
   record's own branch may yet come. That covers pools, which move work between branches, and names that a deploy has added.
3. If no record has its arguments, and the replay is stalled, the request *replaces* one with its target. This is a
   difference (``premises``). Once an operator has accepted it, the record goes to its branch's next request from then on.
4. If a request with a name has replaced a record whose own request has come too, it is *added*, and takes none without a name.
"""

from collections import deque
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass

from trilogue.durable.replay.journal import CallJournal, CallRecord, Kind, Subject
from trilogue.durable.replay.matching.call_records import digest_of, same_arguments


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
    """A recorded request."""

    subject: Subject = ""
    is_comparable: bool = True  # False if other `keys` say nothing about the arguments.
    taker: Wanted | None = None

    def may_go_to(self, wanted: Wanted) -> bool:
        """Return whether it is free, and has the request's target, and no other name."""
        is_renamed = self.call.name and wanted.call.name and self.call.name != wanted.call.name
        return self.taker is None and self.target == wanted.target and not is_renamed

    def equals(self, wanted: Wanted) -> bool:
        """Return whether the request has the record's target and arguments."""
        return self.target == wanted.target and not {*self.keys}.isdisjoint(wanted.keys)

    def differs_from(self, wanted: Wanted) -> bool:
        """Return whether the request is known to have other arguments."""
        if not self.is_comparable or self.equals(wanted):
            return False
        return not self.call.digest or same_arguments(self.call, wanted.call) is False


@dataclass(slots=True, eq=False)
class Wanted(Described):
    """A request that looks for its record."""

    record: Record | None = None

    @property
    def addition(self) -> bytes:
        """The subject of the entry which says that this request is added."""
        return b"added " + digest_of(repr((self.target, self.call.name)).encode())


def wanted_for(call: CallRecord, *, is_one_way: bool = False) -> Wanted:
    """Return the request that a call or a send makes."""
    return Wanted(call, [*filter(None, (call.canonical, call.digest))], is_one_way)


def record_for(subject: Subject, call: CallRecord, *, is_one_way: bool = False) -> Record:
    """Return the record of a call or a send."""
    call = call._replace(branch=None) if is_one_way else call
    return Record(call, [call.canonical or call.digest], is_one_way, subject, bool(call.digest))


class Lookup:
    """The records of one attempt."""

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
        """Append a record."""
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
