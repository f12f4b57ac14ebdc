"""The stored forms of failed calls. All are ordinary messages in internal sessions. Pure.

Say call 7 of `Order/1` raises. The worker stores its arguments and journal as its *work*, adds an entry to a list, and commits
the error with a *note*. An operator finds the call through the list, and resumes it as message 12, which inherits that work.
Calls 7 and 12 then form a *chain*.

    $trilogue/states/GROUP:kept-S/SESSION~K     the actor's `FailureNote`s
    $trilogue/states/GROUP:kept-Sd/SESSION~K    the chunks of its `FailedWork`
    $trilogue/parked/GROUP:kept-S:KIND~K        a `ListedFailure` for each failure of one class, method and error type

S is a `Shelf`. These prefixes never expire. A division moves the first two with their actor, and copies the lists.

- A failure's work and its entry in the list are written before the commit that ends the call. They only point.
- *Publishing.* That commit has the failure's note, which alone says that the call has failed. The note is then *published*:
  copied to the actor's notes. No later commit drops it before that. So a reader that reads the commit first misses no note.
- The notes of a chain (``calls.continuations``) mean the same in any order, and may repeat.
- A failure is *open* until a note shows a later call of its chain that was not cancelled. Its shelf says how long it is kept.
- *Closed failures.* A failure is *closed* once it is *called off*, by a cancel or a stop, or once its parent has acted on it.
  No parent continues a call that was called off. An operator may resume any closed call.
- Any note may have signals that the failure's work lacks. A continuation inherits them too. If one is a stop, it compensates.
"""

from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum, StrEnum
from hashlib import blake2b
from itertools import chain
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.format.handler_sessions import PARKED, STATES, class_of, name_in_partition, plain_name
from trilogue.actors.protocol.format.stored_kinds import STORED_KINDS
from trilogue.actors.protocol.ids import is_handler_id, sender_of
from trilogue.actors.protocol.sequencing.restricted_calls import is_of_owner
from trilogue.commits.calls import call_messages
from trilogue.commits.calls.call_messages import Setting, StoredEvent, cause_of_call, setting_of_timer
from trilogue.commits.calls.continuations import Continuation, continuation_of, party_of, without_continuation
from trilogue.commits.calls.large_values import ValueRef, ref_of_call, refs_of_outcomes_in
from trilogue.commits.chunked_log import packed_in_parts
from trilogue.commits.commit import (
    MESSAGE_CHARACTERS_MAX,
    GroupSessionNames,
    HandlerCommit,
    Parked,
    bounded,
    pack,
    unpack,
)
from trilogue.commits.long_calls import STOP, CallSignal

ERRORS_KEPT_DAYS: Final = 30
REFUSALS_KEPT_DAYS: Final = 7
GRACE_US: Final = 3_600 * 1_000_000
"""An expired failure stays this much longer, for a continuation that was stored just before."""
NOTE_BYTES: Final = 1_024
"""About what a failure takes besides its work: its note, its entry, and the records around them."""
NAME_CHARACTERS_MAX: Final = 255


class Shelf(StrEnum):
    """Refusals are kept apart, so that trimming a flood of them removes no error."""

    ERRORS = "e"
    REFUSALS = "r"  # The error was meant for the caller, like a `TerminalError`.

    @property
    def kept_days(self) -> int:
        return ERRORS_KEPT_DAYS if self is Shelf.ERRORS else REFUSALS_KEPT_DAYS

    @property
    def kept_us(self) -> int:
        return self.kept_days * 86_400 * 1_000_000


def all_kept(names: GroupSessionNames) -> str:
    return f"{STATES}{names.group}:kept-"


def notes_of(names: GroupSessionNames, session: str, shelf: Shelf) -> str:
    return name_in_partition(f"{all_kept(names)}{shelf}/{plain_name(session)}", names.partition, names.partitions)


def work_of(names: GroupSessionNames, session: str, shelf: Shelf) -> str:
    return name_in_partition(f"{all_kept(names)}{shelf}d/{plain_name(session)}", names.partition, names.partitions)


def kept_sessions(names: GroupSessionNames, session: str) -> list[str]:
    return [name for kind in STORED_KINDS if kind.is_copy for name in names.sessions_of(kind, session)]


def all_lists(names: GroupSessionNames, shelf: Shelf | None = None) -> str:
    return f"{PARKED}{names.group}:kept-{shelf or ''}"


def shelf_of(names: GroupSessionNames, name: str) -> Shelf:
    of_refusals = all_kept(names) + Shelf.REFUSALS, all_lists(names, Shelf.REFUSALS)
    return Shelf.REFUSALS if name.startswith(of_refusals) else Shelf.ERRORS


class ListedFailure(NamedTuple):
    """Points to a failure that may have been committed. The order of the fields is the stored format."""

    session: str
    method: str  # "" if the class has no such method, so that callers cannot create lists.
    error_type: str
    seq: int
    failed_us: int
    size_bytes: int = 0  # Of its work, including large arguments.

    @property
    def kept_bytes(self) -> int:
        return self.size_bytes + NOTE_BYTES

    def list_name(self, names: GroupSessionNames, shelf: Shelf) -> str:
        kind = blake2b(pack((class_of(self.session), self.method, self.error_type)), digest_size=8).hexdigest()
        return name_in_partition(f"{all_lists(names, shelf)}:{kind}", names.partition, names.partitions)


def unpack_listed(body: bytes) -> ListedFailure:
    """Decode an entry of a list, ignoring fields from later versions."""
    return ListedFailure(*unpack(body)[: len(ListedFailure._fields)])


class NoteKind(IntEnum):
    FAILED = 1  # The call `continuation.failed_seq` has ended with an error, or was skipped.
    RESUMED = 2  # The call `next_seq` continues that call.
    SETTLED = 3  # The call `next_seq` has ended the chain: it has returned, or was stopped.
    CANCELLED = 4  # The call `next_seq` was cancelled before it began, so it continues nothing.
    CLOSED = 5  # The failed call was cancelled or stopped.
    HANDLED = 6  # The failed call's parent has acted on its failure.
    SIGNALLED = 7  # The failed call has got a signal.


class FailureNote(NamedTuple):
    """One fact about a chain. The order of the fields is the stored format."""

    kind: int
    continuation: Continuation
    next_seq: int = 0
    outcome: bytes | None = None  # That of a settled chain. In a commit, the results have it instead.
    method: str = ""
    error_type: str = ""
    message: str = ""
    attempts: int = 0
    is_refusal: bool = False
    may_continue: bool = False  # False if the actor's group had workers that would refuse a continuation.
    work: bytes = b""  # The `ChunkManifest` of the `FailedWork`.
    has_begun: bool = False  # Whether that has steps or signals. A continuation can be skipped before it has inherited any.
    # These let reviews skip reading the work.
    arguments_digest: bytes = b""  # Set if the arguments are a large value.
    has_large_outcomes: bool = False
    has_children: bool = False
    signals: Sequence[CallSignal] = ()  # Those that the failure's work lacks.
    state_digest: bytes = b""  # Of the state from which the call began, if that is known.
    is_expected: bool = False  # Set also for the refusals that are kept among the errors: of continuations and started calls.
    is_awaited: bool = False  # Whether a parent has awaited the call, and not merely started it.
    commit_number: int = 0  # The commit that was to hold this note, or 0 if that is unknown.
    is_started: bool = False  # Whether a handler has made the call, and might never ask for its outcome.

    @property
    def has_refused(self) -> bool:
        """Whether the error was meant for the caller."""
        return self.is_refusal or self.is_expected

    @property
    def shelf(self) -> Shelf:
        return Shelf.REFUSALS if self.is_refusal else Shelf.ERRORS

    @property
    def seq(self) -> int:
        """The newest call of the chain that this note names."""
        return self.next_seq or self.continuation.failed_seq

    def is_kept(self, now_us: int) -> bool:
        return now_us < self.continuation.failed_us + self.shelf.kept_us

    def resumed_by(self, seq: int) -> FailureNote:
        return FailureNote(NoteKind.RESUMED, self.continuation, seq, is_refusal=self.is_refusal)

    def followed_by(self, kind: NoteKind, signals: Sequence[CallSignal] = ()) -> FailureNote:
        """Return a note that closes this failure, or adds signals to it."""
        return FailureNote(kind, self.continuation, is_refusal=self.is_refusal, signals=signals)


def unpack_note(body: bytes) -> FailureNote:
    """Decode a note, ignoring fields from later versions."""
    kind, continuation, *rest = unpack(body)[: len(FailureNote._fields)]
    note = FailureNote(kind, Continuation(*continuation[: len(Continuation._fields)]), *rest)
    signals: Sequence[Any] = note.signals
    return note._replace(signals=tuple(CallSignal(*one[: len(CallSignal._fields)]) for one in signals))


def note_in(commit: HandlerCommit) -> FailureNote | None:
    """Return the commit's note as it is published (*publishing*)."""
    if commit.failure_note is None:
        return None
    note = unpack_note(commit.failure_note)
    return note._replace(outcome=commit.results.get(note.next_seq))


class FailedWork(NamedTuple):
    """What a continuation needs. It is stored as a log of records: the fields before `entries`, and then each entry."""

    body: bytes  # The call as an operator repeats it.
    traceback: str
    steps: Mapping[str, bytes]  # This and `call_seqs` are as in the commit.
    call_seqs: Sequence[Any]
    signals: Sequence[CallSignal]  # Those that the call has not received.
    entries: Sequence[bytes] = ()  # Those of a logged journal.

    def large_outcomes(self) -> list[ValueRef]:
        """Return the references that stand for the children's outcomes in the journal."""
        return [ref for part in (*self.steps.values(), *self.entries) for ref in refs_of_outcomes_in(part)]

    def records(self) -> Iterator[bytes | memoryview]:
        first = msgpack.packb(self[: self._fields.index("entries")], unicode_errors="replace")
        return chain([first], chain.from_iterable(map(packed_in_parts, self.entries)))


def work_in(records: Sequence[Any]) -> FailedWork:
    (body, traceback, steps, call_seqs, signals, *_), *entries = records
    return FailedWork(body, traceback, steps, call_seqs, [CallSignal(*one) for one in signals], entries)


class CallError(NamedTuple):
    type_name: str
    message: str
    is_expected: bool = False


SKIPPED: Final = CallError("Skipped", "an operator has skipped the call")


def error_of(failure: Parked, default_type: str) -> CallError:
    """Return the error of a failure. Without an exception, the reason is the message of an error of the default type."""
    if failure.error_type:
        return CallError(failure.error_type, failure.error_message)
    return CallError(default_type, failure.reason)


class EndedCall(NamedTuple):
    """A failure that is about to be committed. Its `work` lacks the entries that `commit` has in a log or has added."""

    note: FailureNote
    work: FailedWork
    commit: HandlerCommit
    is_known_method: bool = True

    def listed(self, session: str, size_bytes: int) -> ListedFailure:
        note, method = self.note, self.note.method if self.is_known_method else ""
        return ListedFailure(session, method, note.error_type, note.seq, note.continuation.failed_us, size_bytes)


def ended_call(
    commit: HandlerCommit, event: StoredEvent, at_us: int, failure: Parked, error: CallError, now_us: int
) -> EndedCall | None:
    """Describe the unfinished event of `commit`, which was stored or due at `at_us`. Return None if it runs no method."""
    call = call_messages.unpack_call(event.body)
    if call is None or call.kind > call_messages.SEND:
        return None
    party, earlier = party_of(event), continuation_of(event)
    is_restricted = party.is_restricted and not is_of_owner(event.sender_id, event.headers)  # It may have any method.
    first = event.seq, failure.timer, at_us, party.sender or sender_of(event.sender_id), is_restricted
    signals = [one for one in commit.signals if one.seq == event.seq and one.name != STOP]
    has_begun = bool(commit.steps or signals)
    setting = Setting(0, cause_of_call(call, event.sender_id, event.headers)) if event.seq else setting_of_timer(event.body)
    continuation = earlier or Continuation(*first, 0, 0, False, -setting.cause or setting.stamp_us)
    has_journal = has_begun or continuation.has_journal
    continuation = continuation._replace(failed_seq=event.seq, failed_us=now_us, has_journal=has_journal)
    is_started = call.kind == call_messages.CALL and not call.chain and is_handler_id(event.sender_id)
    note = FailureNote(
        NoteKind.FAILED,
        continuation,
        method=bounded(call.method, NAME_CHARACTERS_MAX),
        error_type=bounded(error.type_name, NAME_CHARACTERS_MAX),
        message=bounded(error.message, MESSAGE_CHARACTERS_MAX),
        attempts=failure.attempts,
        # A chain must not lose a later failure before an earlier one.
        is_refusal=error.is_expected and earlier is None and not is_started,
        has_begun=has_begun,
        arguments_digest=b"" if (ref := ref_of_call(call)) is None else ref.digest,
        has_children=bool(commit.call_seqs),
        signals=tuple(one for one in commit.signals if one.seq == event.seq and one.name == STOP),
        state_digest=state_digest_of(commit) if commit.steps else b"",
        is_expected=error.is_expected,
        is_awaited=call.kind == call_messages.CALL and bool(call.chain),
        is_started=is_started,
    )
    has_receivers = call.kind != call_messages.CALL and (earlier is not None or is_handler_id(event.sender_id))
    body = call_messages.pack_call(*without_continuation(call)._replace(detail=call.detail if has_receivers else None))
    return EndedCall(note, FailedWork(body, failure.reason, commit.steps, commit.call_seqs, signals), commit)


def state_digest_of(commit: HandlerCommit) -> bytes:
    """Return what changes with a commit's state. That of a state in a change log also changes when the log is rewritten."""
    return blake2b(commit.state, digest_size=8).digest()


class ActorFailures:
    def __init__(self, session: str) -> None:
        self.session = session
        self.read_upto = dict.fromkeys(Shelf, 0)  # The last seqs that were read.
        self.by_time: dict[tuple[int, int], FailureNote] = {}  # The failures, by their seqs and times.
        self._by_seq: dict[int, FailureNote] = {}
        self._last: dict[Hashable, FailureNote] = {}  # See `last_end`.
        self._next_seqs: dict[Hashable, set[int]] = {}  # The calls of each chain.
        self._cancelled: set[int] = set()
        self._closed: dict[tuple[int, int], set[int]] = {}  # The kinds of the notes that close each failure, as in `by_time`.
        self._signals: dict[Hashable, dict[CallSignal, None]] = {}  # Those of each chain.
        self._origins: dict[int, Hashable] = {}  # By the seqs of the chains' calls.
        self._chains: dict[Hashable, Continuation] = {}
        self._failures: dict[Hashable, dict[int, FailureNote]] = {}  # Those of each chain, by their seqs.

    def add(self, notes: Iterable[FailureNote]) -> None:
        for note in notes:
            origin = note.continuation.origin
            self._next_seqs.setdefault(origin, set()).add(note.seq)
            self._chains[origin] = note.continuation
            self._origins |= dict.fromkeys((note.seq, note.continuation.seq, note.continuation.failed_seq), origin)
            if note.kind == NoteKind.CANCELLED:
                self._cancelled.add(note.seq)
            if note.kind in (NoteKind.CLOSED, NoteKind.HANDLED):
                self._closed.setdefault((note.seq, note.continuation.failed_us), set()).add(note.kind)
            if note.signals:
                self._signals.setdefault(origin, {}).update(dict.fromkeys(note.signals))
            if note.kind == NoteKind.FAILED:
                self.by_time[note.seq, note.continuation.failed_us] = self._by_seq[note.seq] = note
                self._failures.setdefault(origin, {})[note.seq] = note
            if note.kind in (NoteKind.FAILED, NoteKind.SETTLED):
                self._last[origin] = max(note, self._last.get(origin, note), key=_progress_of)

    def add_published(self, shelf: Shelf, first_seq: int, bodies: Sequence[bytes]) -> None:
        """Take in consecutive messages of the actor's notes."""
        self.add(unpack_note(body) for body in bodies if body)

    def failure_of(self, seq: int) -> FailureNote | None:
        return self._by_seq.get(seq) if seq else None

    def is_closed(self, failure: FailureNote) -> bool:
        """Return whether a note closes the failure (*closed failures*). ``management.failed_calls`` knows further reasons."""
        return (failure.seq, failure.continuation.failed_us) in self._closed

    def is_unattended(self, note: FailureNote) -> bool:
        """Return whether a note is an open failure that no caller is known to have expected, or to have acted on."""
        is_unexpected = note.kind == NoteKind.FAILED and (note.is_started or not note.has_refused)
        return is_unexpected and self.next_seq(note) is None and not self.is_closed(note)

    def is_settled(self, failure: FailureNote) -> bool:
        return (last := self.last_end(failure.continuation)) is not None and last.kind == NoteKind.SETTLED

    def is_called_off(self, failure: FailureNote) -> bool:
        return NoteKind.CLOSED in self._closed.get((failure.seq, failure.continuation.failed_us), ())

    def signals_since(self, failure: FailureNote) -> list[CallSignal]:
        """Return the signals that notes have for this failure, and for the later ones of its chain."""
        return [one for one in self._signals.get(failure.continuation.origin, ()) if one.seq >= failure.seq]

    def chain_of(self, seq: int) -> Continuation | None:
        """Return a continuation for the chain of the call with this seq, if a note names that."""
        return self._chains[self._origins[seq]] if seq and seq in self._origins else None

    def newest_failure(self, continuation: Continuation) -> FailureNote | None:
        return max(self.failures_in(continuation), key=lambda failure: failure.seq, default=None)

    def next_seq(self, failure: FailureNote) -> int | None:
        """Return the seq of the call that continues a failure, or None while that is open."""
        return min((seq for seq in self.later_seqs(failure) if seq not in self._cancelled), default=None)

    def later_seqs(self, failure: FailureNote) -> list[int]:
        return [seq for seq in self._next_seqs.get(failure.continuation.origin, ()) if seq > failure.seq]

    def chains(self) -> list[Continuation]:
        return [*self._chains.values()]

    def seqs_of(self, continuation: Continuation) -> set[int]:
        return {continuation.seq, continuation.failed_seq, *self._next_seqs.get(continuation.origin, ())} - {0}

    def failures_in(self, continuation: Continuation) -> list[FailureNote]:
        return [*self._failures.get(continuation.origin, {}).values()]

    def last_end(self, continuation: Continuation) -> FailureNote | None:
        """Return the note that has settled the chain, or else the failure that has got furthest."""
        return self._last.get(continuation.origin)


def _progress_of(note: FailureNote) -> tuple[bool, bool, int]:
    return note.kind == NoteKind.SETTLED, note.has_begun, note.seq
