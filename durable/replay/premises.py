"""The one rule for replays: before new work, a replay has reached every recorded operation, with equal arguments.

Otherwise the call is parked with a `Difference`. The same check precedes a wait, and the end of the call.

1. An *operation* is a call, a one-way send that has left, a wait, or a step that has a result or a recorded failure. An
   unfinished step is one only if it began while the method handled an error, because it may have undone earlier work.
2. A replay goes on after a difference, as far as it can without new work, so that the reason names all that it can see.
3. Work that ``stalls`` inserts need not wait for the operations that lie beyond it.
4. Other modules add *doubts* about records, such as a failed call whose journal has expired.
5. An operator's choice to go on anyway is *open* until a replay is complete. The differences that this finds are recorded as
   accepted, and all else is compared as before. If a failure from before the choice recurs and ends the attempt, it is
   revoked, so that its request runs again.
"""

import re
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Final

from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.durable.replay.frames import errors_behind
from trilogue.durable.replay.journal import REQUESTED, RETURNED, CallJournal, CallRecord, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching.call_records import label_of
from trilogue.durable.replay.matching.lookup import Lookup, Record, Wanted
from trilogue.durable.replay.matching.waits import wait_named_by
from trilogue.durable.replay.recorder import Recorder
from trilogue.durable.replay.replay_order import BranchRequest
from trilogue.durable.retries import ASKS_CHOICE, CannotContinue, Difference

REASONS_MAX: Final = 8
_VARYING: Final = re.compile(r"(?<=/)[^\s']+|\w{8,}(?:-\w{4}){3}-\w{12}|(?:\w*\d\w*[-.:@]?)+(?<![-.:@])")  # Keys and ids.


class Premises:
    """What one attempt has found out about its journal. `line` is what it must repeat, and `session` its actor."""

    def __init__(self, recorder: Recorder, line: Iterable[JournalEntry], session: str, *, is_replay: bool) -> None:
        journal = self._journal = recorder.journal
        self.lookup = Lookup(journal)
        self.match_sends: Callable[[], bool] | None = None  # Returns whether all sends so far must have been made again.
        self.unreached = {one.subject: one.place for one in _operations_in(journal, line)}
        self._nested_undoing = dict(_nested_undoing_in(journal)) if is_replay else {}
        self._recorder = recorder
        self._key = session.partition("/")[2]
        self._found: dict[Subject, Difference] = {}
        self._replaced: dict[Hashable, Record] = {}  # By their targets, and the keys that their takers lack.
        self._passed: dict[Hashable, int] = {}  # The last place of a taken record, by its target and its taker's branch.
        self._misplaced: Difference | None = None
        self._doubt = ""
        self._furthest = 0  # The last place of an operation that has been reached.
        self._recurred: list[tuple[BaseException, JournalEntry | None]] = []
        chosen = journal.get(Kind.CHOSEN, "")
        # The entries that precede the operator's last choice to go on.
        self.before_choice = set() if chosen is None else {*journal.entries[: journal.entries.index(chosen)]}

    def reached(self, subject: Subject) -> None:
        """Note that the replay has come to this request."""
        self._furthest = max(self._furthest, self.unreached.pop(subject, 0))
        self._nested_undoing.pop(subject, None)

    def take(self, wanted: Wanted, record: Record | None) -> None:
        """Give a request this record, or note that it is new."""
        for key in wanted.keys if self._replaced and self._misplaced is None else ():
            own = self._replaced.get((wanted.target, key))
            if own and own.taker and (record is None or not own.equals(own.taker)) and not self._is_settled(own.subject):
                self._note_misplaced(own, own.taker)
        if record is None:
            return
        wanted.record, record.taker = record, wanted
        is_operation = record.subject in self.unreached or record.is_one_way or record.subject in self._journal.gone
        series = record.target, wanted.call.branch
        if (place := self.unreached.get(record.subject, 0)) > self._passed.get(series, 0):
            self._passed[series] = place
        if is_operation or record.subject in self._journal.changed:
            if not record.call.name or record.call.name != wanted.call.name:
                self._replaced |= {(record.target, key): record for key in {*record.keys} - {*wanted.keys}}
            if record.differs_from(wanted):
                self.differs(record.subject, label_of(record.call), label_of(wanted.call))

    def _is_settled(self, subject: Subject) -> bool:
        """Return whether a replacement is accepted. A replay that had to await the outcome could not see what follows."""
        return self._journal.changed.get(subject) == (self._journal.get(RETURNED, subject) is not None)

    def _note_misplaced(self, record: Record, taker: Wanted) -> None:
        """Note that a replaced record's own request has come too. To go on would skip one request, and repeat the other."""
        reason, present = f"{self._names_of(record.call)[0]} is recorded, but another one", label_of(taker.call)
        if taker.call.name:
            self._recorder.add(JournalEntry(Kind.ACCEPTED, taker.addition, 0, False))
        else:
            reason, present = f"{reason} without a name", f"{present}, which needs a name before the call can go on anyway"
        self._misplaced = Difference(f"{reason} now comes first", label_of(record.call), present)

    def replaceable_by(self, wanted: Wanted) -> Iterator[Record]:
        """Yield the unreached operations with the request's target, except those before one that its branch has taken."""
        passed = self._passed.get((wanted.target, wanted.call.branch), -1)
        return (one for one in self.lookup.left_for(wanted) if self.unreached.get(one.subject, passed) > passed)

    def differs(self, subject: Subject, recorded: str, present: str) -> None:
        """Note that an operation is requested with other arguments."""
        if subject not in self._journal.changed:
            self._found[subject] = Difference(f"{self._names_of(subject)[0]} has other arguments", recorded, present)

    def doubt(self, subject: Subject, text: str) -> None:
        """Note why no new work may rely on the record of this request, unless an operator has since chosen to go on."""
        if self._journal.get(Kind.RETRIED if self._journal.is_void(subject) else REQUESTED, subject) not in self.before_choice:
            self._doubt = self._doubt or text

    # ------------------------------------------------------------------ the check

    def obstacle_to(self, request: BranchRequest | None, ending: str = "returns") -> CannotContinue | None:
        """Return why the request's work must not begin, or with None, why the method must not end."""
        is_complete = request is None or not (request.is_inserted or request.is_nested)
        missing = [*self.unreached] if is_complete else []
        if request is not None and request.is_nested and not request.handles_error:
            missing = [one for one, branch in self._nested_undoing.items() if branch == request.branch.id]
        if is_complete and self.lookup.sends and (self.match_sends is None or self.match_sends() or request is None):
            self.lookup.sends = [one for one in self.lookup.sends if one.taker is None]
            missing += [one.subject for one in self.lookup.sends if one.subject not in self._journal.gone]
        for subject in self.unreached if self._journal.is_choice_open else ():  # A choice does not cover what has run since.
            origin = self._journal.origin_of(subject)
            if origin.is_inserted and (is_complete or (request is not None and origin.branch == request.branch.id)):
                self.doubt(subject, f"{self._names_of(subject)[1]} has run since the last choice, but is no longer reached")
        if self._journal.is_choice_open and not (self._doubt or self._misplaced):
            self._accept(missing, is_complete)
            return None
        if missing:
            self._note_missing(missing, request, ending)
        return self.obstacle()

    def obstacle(self) -> CannotContinue | None:
        """Return what has been found so far."""
        if self._misplaced is not None:
            return self._misplaced
        if self._found and not self._journal.is_choice_open:
            first, *_ = self._found.values()
            reasons = [*dict.fromkeys(one.reason for one in self._found.values())]
            return Difference("; ".join(reasons[:REASONS_MAX]), first.recorded, first.present)
        return asking_choice(self._doubt) if self._doubt else None

    def _note_missing(self, missing: list[Subject], request: BranchRequest | None, ending: str) -> None:
        is_new = request is not None and request.subject not in self._journal.requested
        kind, present = "", f"the method {ending}"
        if request is not None:
            requested = request.wanted.call if request.wanted else request.subject
            kind, present = self._names_of("" if requested is None else requested)
        for subject in missing:
            reason, recorded = self._names_of(subject)
            is_skipped = self.unreached.get(subject, 0) < self._furthest
            why = f"{kind} now comes first" if is_new and not is_skipped else "the method no longer gets there"
            self._found.setdefault(subject, Difference(f"{reason} is recorded, but {why}", recorded, present))
            if not is_skipped:  # What follows says only how far this call had come.
                break

    def _accept(self, missing: list[Subject], is_complete: bool) -> None:
        for subject, is_changed in [*((one, True) for one in self._found), *((one, False) for one in missing)]:
            self._recorder.add(JournalEntry(Kind.ACCEPTED, subject, 0, is_changed))
            self._nested_undoing.pop(subject, None)
        self._found.clear()
        if is_complete:
            self.unreached.clear()
            self._recorder.add(JournalEntry(Kind.ACCEPTED, "", 0, False))

    def _names_of(self, request: Subject | CallRecord) -> tuple[str, str]:
        """Name a request without what varies from call to call, and in full."""
        if isinstance(request, int):
            request = self._journal.calls[request]
        elif not isinstance(request, CallRecord) and request in self.lookup.records:
            request = self.lookup.records[request].call
        if isinstance(request, CallRecord):
            kind, label = request.method, label_of(request)
            if request.session:
                return f"a call of {kind} to {class_of(request.session)}" if kind else "a message", label
        elif isinstance(request, bytes):
            is_sleep, name = wait_named_by(request)
            kind = label = f"the {'sleep' if is_sleep else 'wait for signal'} {name!r}"
        else:
            kind = label = f"step {request!r}"
        before, quote, name = kind.partition("'")
        name = re.sub(rf"(?<!\w){re.escape(self._key)}(?!\w)", "#", name) if self._key else name
        return _VARYING.sub("#", before + quote + name), label

    # ------------------------------------------------------------------ recorded failures

    def recurs(self, error: BaseException, recorded: JournalEntry, revocation: JournalEntry) -> None:
        """Note that a branch gets the error of a recorded failure, which the entry `revocation` would take back."""
        self._recurred.append((error, revocation if recorded in self.before_choice else None))

    def revoke(self, revocations: Iterable[JournalEntry]) -> None:
        """Take failures back. The method then takes another path, so the next replay accepts what it finds."""
        for entry in (*revocations, JournalEntry(Kind.ACCEPTED, "", 0, True)):
            self._recorder.add(entry)

    def revocations_for(self, error: BaseException) -> list[JournalEntry | None]:
        """Return the entry that revokes each recorded failure behind this error, or None for one that no choice follows."""
        causes = {id(one) for one in errors_behind(error)} if self._recurred else ()
        return [revocation for recurred, revocation in self._recurred if id(recurred) in causes]

    def release(self) -> None:
        """See `Attempt.release`."""
        self._recurred.clear()
        self.match_sends = self._misplaced = None
        for record in self.lookup.records.values():
            record.taker = None


def asking_choice(doubt: str) -> CannotContinue:
    """Return the error for a doubt that an operator can settle."""
    error = CannotContinue(f"{doubt}. {ASKS_CHOICE}")
    error.asks_choice = True
    return error


def _operations_in(journal: CallJournal, line: Iterable[JournalEntry]) -> Iterator[JournalEntry]:
    """Yield the first entry of each operation, in their order."""
    # A call that is made again gets another seq, and so the uses of its handle get other names.
    repeated = {f" {call.session} call " for at, call in enumerate(journal.calls) if journal.is_repeated_afresh(at)}
    seen: set[Subject] = set()
    cut: set[JournalEntry] = set()
    for entry in line:
        subject = entry.subject
        if entry.kind == Kind.STOPPED:  # It may have moved before requests that an attempt has made without getting it.
            cut = {*journal.entries[: journal.entries.index(entry)]}
        if entry.kind not in (REQUESTED, RETURNED) or subject in seen:
            continue
        seen.add(subject)
        if isinstance(subject, str):
            has_ended = journal.get(RETURNED, subject) is not None or subject in journal.failures
            is_stale = journal.get(Kind.USED, subject) is not None and any(one in subject for one in repeated)
            if is_stale or not (has_ended or journal.origin_of(subject).handles_error):
                continue
        if entry not in cut:
            yield entry


def _nested_undoing_in(journal: CallJournal) -> Iterator[tuple[Subject, bytes]]:
    """Yield the steps that began while the function of an unfinished step handled an error, with their branches."""
    outer: dict[bytes, Subject] = {}  # Each branch's last request that is not within a step.
    for subject, entry in journal.requested.items():
        origin = journal.origin_of(subject)
        if entry.place:
            outer[origin.branch] = subject
        elif origin.handles_error and (name := outer.get(origin.branch)):
            is_unfinished = journal.get(RETURNED, name) is None and name not in journal.failures
            if is_unfinished and subject not in journal.gone:
                yield subject, origin.branch
