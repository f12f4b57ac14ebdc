"""The *journal* of an unfinished event: what its attempts have requested, and the outcomes in the order of their arrival. Pure.

A *request* is a step, an awaited call or a wait. The journal is a list of entries that only grows. Each is stored as the
msgpack array ``[kind, subject, place, value]``. The *subject* is a step's name, an awaited call's index, or the id of a wait or
an asyncio timer. Later attempts repeat the entries that have a *place*, in the order of their places (``replay_order``). An
entry may be added long after it got its place, as when a failure turns out to have been caught.

The journal also decides whether an error leaves a call *half done*, so that it must be retried or parked, and not ended:

- A call has *done work* once a step has finished, or a call has left that has not failed and was not given up.
- An error is *compensated* once the method has made a step or a call while it handled that error, or after it had caught the
  failed request that raised it. So is an error that is raised `from` a compensated one, and a group of only such errors. The
  error of a compensation itself is not, although its context is.
- A refusal or a compensated error ends a call that has done work, and any other error does not.
- If that call also has changes to commit, its end would discard those and keep the work. Then only its *own refusal* ends it: a
  `TerminalError` that comes neither from a step nor from a child. A step in a `finally` block may have undone nothing.
"""

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from operator import attrgetter
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import MessageTooLarge, TerminalError, UsageError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.commits.calls.outcomes import failure_behind, is_error
from trilogue.commits.chunked_log import packed_in_parts
from trilogue.commits.commit import KEPT_MESSAGE, pack, unpack
from trilogue.commits.long_calls import RENAMED_KIND, REQUEST_KIND, WOKEN_KIND
from trilogue.durable.retries import is_marked_as_own

LARGE_RESULT_BYTES: Final = 1 << 20  # A larger result fits into no commit, and is costly to copy.
ENTRIES_MAX: Final = 900_000
ID_PART_BYTES: Final = 8  # A branch's id has this many bytes for itself, and for each ancestor.
ANY_NAME: Final = ""  # It stands for all arguments where a record cannot tell which ones differ.
_ADVICE_ON_LENGTH: Final = "continue the work in another call"

type Subject = str | int | bytes
CAUSES_MAX: Final = 32  # A chain of causes may be a cycle.
ASKS_OWN_REFUSAL: Final = (
    "The call has done work, and has changes that its end would discard. "
    "To end it, catch this error in the method, undo the work, and `raise TerminalError(…) from error`"
)


class CallTooLong(MessageTooLarge):
    """The call's journal has reached a limit. A retry would reach it again."""


class Kind(IntEnum):
    REQUESTED = REQUEST_KIND  # A `RequestOrigin`.
    RETURNED = 2  # A `StepResult`, or a call's outcome. None if only the called actor has that outcome.
    FAILED = 3  # A step's exception (``recorded_errors``).
    TIMED_OUT = 4  # The seconds after which a timeout cancelled the request.
    CANCELLED = 5  # The seconds after which anything else cancelled it.
    RETRIED = 6  # The step has failed, or the call is void, so the work is due again. For a call: None, or its continuation.
    CALLED = 7  # A `CallRecord`.
    STORED = 8  # The call's seq, or 0 if it was refused. Only in a log; otherwise the commit's `call_seqs` has it.
    CAUGHT = 9  # None. The handler has acted on the call's failure.
    LEFT = 11  # The `CallRecord` of a one-way send that has left before an awaited call.
    SET = 12  # None. The timer was pending when something else was recorded.
    FIRED = 13  # Whether the timer has cancelled a request.
    SHARED_SERIES = 14  # None. Only read. All branches draw from one random series.
    GUESSED = 15  # Only read. A call with other arguments has taken this call's record.
    WAITING = 16  # The due time of a wait, or 0 if it has none.
    WOKEN = WOKEN_KIND  # A wait's `Woken`.
    SECRET = 80  # The type of this wait has a secret, so views mask its signal.
    STOPPED = 18  # The position in the code at which the handler got its stop.
    MESSAGE = KEPT_MESSAGE  # A `KeptMessage`.
    STARTED = 20  # A `CallStart`.
    ABSORBED = 21  # How many cancellations of its branch the step's function has caught without raising them again.
    REVOKED = 22  # The place of a step's recorded failure, or of a timeout, that does not recur.
    MATCHED = 23  # Only read (``old_journals``).
    RUN = 24  # The digests of the agent's name and of the prompt. Its subject is an agent run's id.
    HANDED = 25  # The call's seq. Its start has returned its handle.
    JOINED = 26  # None, or the session and the seq if another event has made the call. A handle's result is awaited.
    USED = 27  # A `CallRecord` that describes a use of a handle (``children.handles``). Its subject is that use's step.
    CONTINUES = 28  # The index of the void call that this call continues.
    INTERRUPTED = 29  # {class: group} of the called actors. An attempt has failed while calls were outstanding.
    CHANGED = 30  # None. The actor's state has changed since the entries before this one (``premises``).
    CHOSEN = 31  # An operator's `Choice` about the entries before this one.
    BASIS = 32  # None and `StoredInputs`, if the step's origin has others, or for one of the step's failures.
    ACCEPTED = 33  # The names of the arguments that differ, True for all, or False if it is gone. For "": if a choice is open.
    GIVEN_UP = 40  # The subjects and the places of the failures that have made the handler give up the call (``giving_up``).
    LATE = 41  # Its task's earlier cancellations. The step's thread has returned its result after the step was cancelled.
    ALTERED = 50  # What the step has changed (``step_changes``). None stands for the state.
    DIGESTS = 51  # Of the values that steps may have changed (``step_changes``).
    ADDED = 60  # The general names of new operations that may run within the past, until the next choice or its end.
    PATCHED = 70  # A patch's answer, or None if that is forgotten. For "": the stamp of the code (``code_changes``).
    RENAMED = RENAMED_KIND  # The kind of an operation, a later name, and its recorded name (``code_changes``).


FAILURES: Final = (Kind.FAILED, Kind.TIMED_OUT, Kind.CANCELLED)
# Every request reads these many times, and a global is several times faster to read than an enum's attribute.
REQUESTED: Final = Kind.REQUESTED
RETURNED: Final = Kind.RETURNED
_SET: Final = Kind.SET
_CONTINUES: Final = Kind.CONTINUES
_OF_CHOICES: Final = Kind.ACCEPTED, Kind.CHOSEN, Kind.CHANGED, Kind.ADDED
_REPEATABLE: Final = frozenset({*FAILURES, Kind.CALLED, Kind.LEFT, Kind.REVOKED, *_OF_CHOICES, Kind.PATCHED, Kind.RENAMED})
"""These kinds may occur several times for one subject."""


class RequestOrigin(NamedTuple):
    """The branch that made a request, the time since that branch's previous outcome, and the request's ``premises``."""

    branch: bytes
    waited_ms: int
    is_inserted: bool = False  # True if it is new work within the recorded past.
    handles_error: bool = False  # True for a step or a call that began while the method handled an error.
    asks_once: int | None = None  # True. A stored request without it takes signals as a queue (``commits.long_calls``).
    arguments: int | None = None  # This and the next two are a step's `StoredInputs`.
    digest: bytes | None = None
    preview: str = ""


class StepResult(NamedTuple):
    """An encoded result. A stored one may have its type annotation apart, as `mark`."""

    packed: bytes
    mark: Any = None


class KeptMessage(NamedTuple):
    """A copy of the event's message, which retention may remove while the event waits."""

    sender_id: str
    stored_at_us: int
    body: bytes
    headers: bytes
    sent_at_us: int | None = None  # `Event.sent_at_us`, if it was noted.


class CallRecord(NamedTuple):
    """What identifies a call or a send in later attempts. A stored record may have only the first three fields."""

    session: str
    method: str
    digest: bytes  # Of the arguments.
    branch: bytes | None = None
    shape: bytes = b""  # Of the arguments as text. In a stored record, it may omit times and UUIDs.
    name: str = ""
    preview: str = ""  # The beginning of the arguments, for error messages.
    after: Subject | None = None  # Unused.
    canonical: bytes | None = None  # A digest of the arguments' contents, or b"" if equal arguments have equal `digest`s.


@dataclass(slots=True, eq=False)
class JournalEntry:
    """One fact about the event. Its `place` is 0 if its order does not matter."""

    kind: int
    subject: Subject
    place: int = 0
    value: Any = None
    recorded_form: bytes | None = None  # The `Recorder` keeps the stored form of a small new entry here, until a log has it.

    def packed(self) -> bytes:
        return self.packed_if_small() or b"".join(self.result_parts())

    def packed_if_small(self) -> bytes | None:
        if type(self.value) is StepResult and len(self.value.packed) > LARGE_RESULT_BYTES:
            return None
        return pack((self.kind, self.subject, self.place, self.value))

    def result_parts(self) -> list[bytes | memoryview]:
        """Return the stored form of a step's result in parts, without copying that result."""
        start = pack((self.kind, self.subject, self.place, (None, None))).removesuffix(2 * pack(None))
        return [start, *packed_in_parts(self.value.packed), pack(self.value.mark)]


def entry_of(packed: bytes) -> JournalEntry:
    """Decode an entry, ignoring fields from later versions."""
    kind, subject, place, value, *_ = unpack(packed)
    return JournalEntry(kind, subject, place, value)


class CallJournal:
    added: frozenset[str] | None = None  # What the `ADDED` entries in force name, or None if there are none.
    limits = DEFAULT_LIMITS  # A `Recorder` sets those of its worker.

    def __init__(self, entries: Iterable[JournalEntry] = (), size_bytes: int = 0) -> None:
        self.entries: list[JournalEntry] = []
        self.size_bytes = size_bytes
        self.calls: list[CallRecord] = []
        self.left: list[CallRecord] = []
        self.failures: dict[Subject, list[JournalEntry]] = {}
        self.changed: dict[Subject, bool] = {}  # Accepted with other arguments, and whether it had its outcome by then.
        self.changed_names: dict[Subject, set[str]] = {}  # The names of those arguments.
        self.gone: set[Subject] = set()  # Accepted as no longer reached.
        self.is_choice_open = False  # True if the next replay is to accept its differences (``premises``).
        self.requested: dict[Subject, JournalEntry] = {}  # The entries of the kind `REQUESTED`.
        self.patches: dict[Subject, Any] = {}  # The last value of each entry of the kind `PATCHED`.
        self.renamed: dict[tuple[str, str], str] = {}  # The recorded names, by the kind and a later name.
        self.timers = 0
        self._last_place = 0
        self._continued: set[Subject] = set()
        self._revoked: set[tuple[Subject, int]] = set()
        self._single: dict[tuple[int, Subject], JournalEntry] = {}
        for entry in entries:
            self.add(entry)

    def get(self, kind: Kind, subject: Subject) -> JournalEntry | None:
        return self._single.get((kind, subject))

    def next_place(self) -> int:
        self._last_place += 1
        return self._last_place

    def add(self, entry: JournalEntry, size_bytes: int = 0) -> None:
        self.entries.append(entry)
        self.size_bytes += size_bytes
        if entry.place > self._last_place:
            self._last_place = entry.place
        if (kind := entry.kind) not in _REPEATABLE:
            self._single[kind, entry.subject] = entry
            if kind == REQUESTED:
                self.requested[entry.subject] = entry
            elif kind == _SET:
                self.timers += 1
            elif kind == _CONTINUES:
                self._continued.add(entry.value)
        elif kind in FAILURES:
            self.failures.setdefault(entry.subject, []).append(entry)
        elif kind == Kind.REVOKED:
            if failures := [one for one in self.failures.pop(entry.subject, ()) if one.place != entry.value]:
                self.failures[entry.subject] = failures
            self._revoked.add((entry.subject, entry.value))
            self._single.pop((Kind.FIRED, entry.subject), None)
        elif kind == Kind.ACCEPTED and entry.subject != "" and entry.value:
            self.changed[entry.subject] = self.get(RETURNED, entry.subject) is not None
            self.changed_names.setdefault(entry.subject, set()).update([ANY_NAME] if entry.value is True else entry.value)
        elif kind == Kind.ACCEPTED and entry.subject != "":
            self.gone.add(entry.subject)
        elif kind == Kind.ADDED:
            self.added = frozenset(entry.value).union(self.added or ())
        elif kind in _OF_CHOICES:
            self._single[kind, entry.subject] = entry
            self.is_choice_open, self.added = bool(entry.value), None
        elif kind == Kind.PATCHED:
            self.patches[entry.subject] = entry.value
        elif kind == Kind.RENAMED:
            self.renamed[entry.value[0], entry.value[1]] = entry.value[2]
        else:
            records = self.calls if kind == Kind.CALLED else self.left
            is_decoded = type(entry.value) is CallRecord
            records.append(entry.value if is_decoded else CallRecord(*entry.value[: len(CallRecord._fields)]))

    def check_room(self, size_bytes: int, requests: int = 0) -> None:
        limits = self.limits
        if len(self.requested) + requests > limits.journal_requests_max or (requests and len(self.entries) > ENTRIES_MAX):
            raise CallTooLong(f"a call may have {limits.journal_requests_max:,} steps and awaited calls: {_ADVICE_ON_LENGTH}")
        if self.size_bytes + size_bytes > limits.journal_bytes_max:
            text = f"the steps and awaited calls of one call may take {limits.journal_bytes_max:,} bytes"
            raise CallTooLong(f"{text}: {_ADVICE_ON_LENGTH}")

    def origin_of(self, subject: Subject) -> RequestOrigin:
        entry = self.get(Kind.REQUESTED, subject)
        return RequestOrigin(b"", 0) if entry is None else RequestOrigin(*entry.value[: len(RequestOrigin._fields)])

    def inputs_of(self, subject: Subject) -> Sequence[Any]:
        """Return the fields of the `StoredInputs` on which a step's result or failure is based, or will be."""
        entry = self.get(Kind.BASIS, subject)
        return self.origin_of(subject)[-3:] if entry is None else entry.value[1:4]

    def has_given_up(self, index: int) -> bool:
        """Return whether the handler has acted on this call's failure, or on the end of its wait for the call."""
        is_unwanted = index in self.failures and self.get(Kind.HANDED, index) is None
        return is_unwanted or (self.get(Kind.CAUGHT, index) is not None and not self.is_void(index))

    def is_void(self, subject: Subject) -> bool:
        """Return whether this is a failed call that later attempts make again."""
        return isinstance(subject, int) and self.get(Kind.RETRIED, subject) is not None

    def is_repeated_afresh(self, subject: Subject) -> bool:
        """Return whether this is a void call that has left nothing to continue."""
        return self.is_void(subject) and not self._single[Kind.RETRIED, subject].value

    def chain_of(self, index: int) -> list[int]:
        """Return the index of a call, followed by those of the void calls that it continues, the newest first."""
        chain = [index]
        while (entry := self.get(Kind.CONTINUES, chain[-1])) is not None:
            chain.append(entry.value)
        return chain

    def in_order(self) -> list[JournalEntry]:
        """Return what the next attempt must repeat."""
        return sorted(filter(self._is_repeated, self.entries), key=attrgetter("place"))

    def _is_repeated(self, entry: JournalEntry) -> bool:
        if not entry.place or entry.subject in self.gone:
            return False
        if self.is_void(entry.subject):  # A replay must come to it, and continue it.
            return entry.kind == REQUESTED and not (entry.subject in self._continued or self.is_repeated_afresh(entry.subject))
        if entry.kind in (Kind.FAILED, Kind.FIRED) and (entry.subject, entry.place) in self._revoked:
            return False
        failures = self.failures.get(entry.subject)
        was_too_late = entry.kind == Kind.RETURNED and failures is not None and failures[-1].place > entry.place
        return not was_too_late


def has_done_work(journal: CallJournal, ignored_steps: Container[str] = ()) -> bool:
    """Return whether a step has finished, or a call has left that has neither failed nor been given up."""
    returned = (one.subject for one in journal.entries if one.kind == RETURNED)
    has_step = any(isinstance(name, str) and name not in ignored_steps for name in returned)
    return has_step or bool(journal.left) or any(_may_have_effect(journal, index) for index in range(len(journal.calls)))


def _may_have_effect(journal: CallJournal, index: int) -> bool:
    if (returned := journal.get(RETURNED, index)) is not None:
        return not is_error(returned.value or b"")
    return not (journal.is_void(index) or journal.has_given_up(index))


def is_own_refusal(error: BaseException, of_steps: Container[int]) -> bool:
    """Return whether the method itself has refused its call. `of_steps` has the ids of the refusals that steps have raised."""
    if id(error) in of_steps or failure_behind(error) is not None:
        return False
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return isinstance(error, TerminalError) or is_marked_as_own(error) or any(is_own_refusal(one, of_steps) for one in members)


class Compensations:
    def __init__(self) -> None:
        self.caught: list[BaseException] = []  # The errors of requests after which the method has gone on.
        self._compensated: dict[int, BaseException] = {}  # By their ids, because an exception need not be hashable.

    def work_requested(self, handled: BaseException | None) -> None:
        """Note a step or a call. `handled` is the error that its task is handling."""
        if handled is not None:
            self.caught.append(handled)
        while self.caught:
            if id(error := self.caught.pop()) not in self._compensated:
                self._compensated[id(error)] = error
                self.caught += error.exceptions if isinstance(error, BaseExceptionGroup) else ()

    def replaced(self, error: BaseException, copy: BaseException) -> BaseException:
        """Note that the method gets this copy of a step's error, which an inner step may have compensated. Return it."""
        if self.covers(error):
            self._compensated[id(copy)] = copy
        return copy

    def covers(self, error: BaseException | None, depth: int = 0) -> bool:
        if error is None or depth > CAUSES_MAX:
            return False
        if id(error) in self._compensated:
            return True
        if isinstance(error, BaseExceptionGroup) and all(self.covers(one, depth + 1) for one in error.exceptions):
            return True
        # The worker reports a mistake in a compensation with the error that was being handled as its cause.
        return not isinstance(error, UsageError) and self.covers(error.__cause__, depth + 1)
