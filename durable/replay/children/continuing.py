"""Lets a later attempt continue the calls whose failures the handler has not acted on (``continuations``). Rules:

1. The record of such a call is *void*, and has the argument for its continuation. A new call to the same method of the same
   actor takes that if it has the same name, or else the same arguments. Other times or UUIDs give a warning.
2. With other arguments, it takes the only such record if that is from its own branch. As for any last record, nothing shows
   whether it is the same call, so this gives a warning. If the failed call then comes after all, this code cannot continue.
3. A failed attempt ends the journal with an *interruption*. The next attempt first voids the calls that have failed since.
   Otherwise each child of a `gather` could end one more attempt with an old error.
4. If a continuation has failed without running, the next one continues the same failure.
5. If a deploy has made the call one-way, it continues a record only with equal arguments.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Hashable, Iterator, Mapping, Sequence
from typing import Any, Final

from trilogue.actors.protocol.format.handler_sessions import STOPPED_OUTCOME, class_of
from trilogue.client.calls.call_messages import OutgoingCall
from trilogue.client.calls.continuations import continuation_in
from trilogue.client.commits.commits import listed_seqs
from trilogue.durable.replay.journal import CallJournal, CallRecord, JournalEntry, Kind
from trilogue.durable.replay.matching.call_records import label_of
from trilogue.durable.replay.recorder import Recorder

_ADVICE: Final = "give the call a name, with options(name=…)"
FindContinuations = Callable[[Mapping[tuple[str, str], Collection[int]]], Awaitable[Mapping[tuple[str, int], bytes]]]


class VoidCalls:
    """The void records that no call has continued yet."""

    def __init__(self, journal: CallJournal, warn: Callable[[str, str], None], refuse: Callable[[str], Exception]) -> None:
        self._refuse = refuse
        self._journal = journal
        self._warn = warn
        self._given_away: dict[Hashable, CallRecord] = {}  # The calls with other arguments, by what they have taken.
        taken = {one.value: one.subject for one in journal.entries if one.kind == Kind.CONTINUES}
        for index, taker in taken.items():
            self._note_taker(index, journal.calls[int(taker)])
        self._open = {index for index in range(len(journal.calls)) if index not in taken and argument_of(journal, index)}
        self._by_trait: dict[Hashable, dict[int, None]] = {}
        for index in sorted(self._open):
            for trait in _all_traits(journal.calls[index]):
                self._by_trait.setdefault(trait, {})[index] = None

    def take_equal(self, call: CallRecord) -> bytes | None:
        """Return the argument with which a one-way call continues a record, if one has its arguments (rule 5)."""
        found = self._by_trait.get((call.session, call.method, call.digest))
        return argument_of(self._journal, self._taken(next(iter(found)), call)) if found else None

    def has_alike(self, call: CallRecord) -> bool:
        """Return whether a record has the call's name or arguments (rule 1)."""
        return any(map(self._by_trait.get, _traits(call)))

    def take(self, calls: Sequence[CallRecord]) -> list[int | None]:
        """Return the index of the record that each of these concurrent new calls continues (rules 1 and 2)."""
        taken: list[int | None] = [None] * len(calls)
        for traits in zip(*map(_traits, calls), strict=True):
            for at, trait in enumerate(traits):
                if taken[at] is None and (found := self._by_trait.get(trait)):
                    taken[at] = self._taken(next(iter(found)), calls[at])
        for at, call in enumerate(calls):
            if taken[at] is None and (taker := self._given_away.get((call.session, call.method, call.digest, call.name))):
                text = f"{label_of(call)} may be the failed call whose steps {label_of(taker)} has continued"
                raise self._refuse(f"{text}: check what each has done, and give this one a name if it must run as a new call")
            if taken[at] is None and (found := self._by_trait.get((call.session, call.method, call.name))):
                taken[at] = self._take_by_place(call, found)
        return taken

    def _take_by_place(self, call: CallRecord, indexes: Collection[int]) -> int | None:
        failed = self._journal.calls[index := next(iter(indexes))]
        if len(indexes) == 1 and failed.branch == call.branch:
            return self._taken(index, call)
        text = f"{label_of(call)} counts as new, although {label_of(failed)} has failed"
        self._warn(f"not continued {call.method}", f"{text}: if it is the same call, its steps run again, so {_ADVICE}")
        return None

    def _note_taker(self, index: int, call: CallRecord) -> bool:
        """Return whether only a guess gives the record to this call."""
        failed = self._journal.calls[index]
        if is_guess := failed.digest != call.digest and not (call.name and call.name == failed.name):
            self._given_away[failed.session, failed.method, failed.digest, failed.name] = call
        return is_guess

    def _taken(self, index: int, call: CallRecord) -> int:
        if self._note_taker(index, call):
            text = f"{label_of(call)} continues the steps of {label_of(self._journal.calls[index])}, which has failed"
            self._warn(f"continued {call.method}", f"{text}: if it is another call, {_ADVICE}")
        self._open.remove(index)
        for trait in _all_traits(self._journal.calls[index]):
            del self._by_trait[trait][index]
        return index

    def __bool__(self) -> bool:
        return bool(self._open or self._given_away)


def _traits(call: CallRecord) -> list[Hashable]:
    """Return what a record may have in common with the call, strongest first. A deploy may add or remove a name."""
    own = call.session, call.method
    named = (*own, "name", call.name) if call.name else None
    return [named, (*own, call.digest, call.branch), (*own, call.digest), (*own, call.shape, call.branch), (*own, call.shape)]


def _all_traits(call: CallRecord) -> set[Hashable]:
    return {*filter(None, _traits(call)), (call.session, call.method, call.name)}


def argument_of(journal: CallJournal, index: int) -> bytes | None:
    """Return the argument for the continuation of a void record, if it has one."""
    entry = journal.get(Kind.RETRIED, index)
    return None if entry is None else entry.value or None


def as_recorded(journal: CallJournal, index: int, call: OutgoingCall) -> OutgoingCall:
    """Return the call with what it continues, if its record says that."""
    entry = journal.get(Kind.CONTINUES, index)
    return call if entry is None else call._replace(continued=argument_of(journal, entry.value))


def voiding(journal: CallJournal, index: int, outcome: bytes) -> JournalEntry:
    """Return the entry that voids a call with this outcome (rules 1 and 4)."""
    argument, earlier = continuation_in(outcome), journal.get(Kind.CONTINUES, index)
    if argument is None and earlier is not None and outcome != STOPPED_OUTCOME:
        argument = argument_of(journal, earlier.value)
    return JournalEntry(Kind.RETRIED, index, 0, argument or None)


def _outstanding(journal: CallJournal) -> Iterator[int]:
    for index in range(len(journal.calls)):
        if journal.get(Kind.RETURNED, index) is None and not journal.is_void(index) and index not in journal.failures:
            yield index


def outstanding_calls(journal: CallJournal, call_seqs: Sequence[Any]) -> Iterator[tuple[int, str, int | None]]:
    """Yield the index, the session and the seq, if that is known, of each call whose outcome the journal lacks."""
    for index in _outstanding(journal):
        yield index, journal.calls[index].session, recorded_seq(journal, call_seqs, index)


def recorded_seq(journal: CallJournal, call_seqs: Sequence[Any], index: int) -> int | None:
    """Return the seq of a call, if that is known. `call_seqs` is as in the commit."""
    if (stored := journal.get(Kind.STORED, index)) is not None:
        return int(stored.value)
    first, listed = listed_seqs(call_seqs)
    seq = listed[index - first] if 0 <= index - first < len(listed) else None
    return seq if isinstance(seq, int) else None


def note_interruption(recorder: Recorder, groups: Mapping[str, str]) -> None:
    """Apply rule 3 to a failed attempt. `groups` has the groups of the classes that it has called."""
    journal = recorder.journal
    if any(True for _ in _outstanding(journal)) and journal.entries[-1].kind != Kind.INTERRUPTED:
        earlier = journal.get(Kind.INTERRUPTED, "")
        recorder.add(JournalEntry(Kind.INTERRUPTED, "", 0, {**({} if earlier is None else earlier.value), **groups}))


async def void_failed_since(recorder: Recorder, call_seqs: Sequence[Any], own_group: str, find: FindContinuations) -> None:
    """Apply rule 3 before an attempt begins. `call_seqs` is as in the commit."""
    journal = recorder.journal
    if not journal.entries or (interruption := journal.entries[-1]).kind != Kind.INTERRUPTED:
        return
    indexes: dict[tuple[str, int], int] = {}
    calls: dict[tuple[str, str], list[int]] = {}
    for index, session, seq in outstanding_calls(journal, call_seqs):
        if seq is not None:
            indexes[session, seq] = index
            calls.setdefault((interruption.value.get(class_of(session), own_group), session), []).append(seq)
    for call, argument in (await find(calls)).items() if calls else ():
        recorder.add(JournalEntry(Kind.RETRIED, indexes[call], 0, argument))
