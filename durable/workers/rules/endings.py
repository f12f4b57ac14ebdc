"""How the ``dispatcher`` ends an actor's failed call, and continues it (``commits.failures``). Pure.

- *Keeping.* An actor's call that ends with an error is *kept*: its work is written, and then the commit with its note. Nothing
  else runs until that note is published. A refusal without a journal is not kept while its kind comes too often.
- *Inheritance.* A continuation runs in a handler call of its own. It first gets the journal and the signals of its chain's
  newest failure. If the chain is settled, it gets that outcome instead, and does not run. A signal that is stored while the
  failure is being committed joins its note. The failures of children on which a call has acted are closed before that call's
  next commit.
- *Lost chains.* If nothing is kept of its chain, a continuation fails, because steps or the whole call may have taken effect.
  Only a recent failure without a journal is known to have had none, unless it was imported. A withdrawn chain
  (``commit_io.erased_failures``) is lost too.
- *Settling.* The commit that ends a continuation in any other way than by an error settles its chain. But if the continuation
  was cancelled before it began, it continues nothing. Neither does a parent's continuation of a call that was called off.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.errors import TerminalError
from trilogue.actors.protocol.ids import is_imported_id
from trilogue.commits.calls.call_messages import StoredEvent
from trilogue.commits.calls.continuations import NOT_CONTINUABLE, Continuation, continuable, continuation_of
from trilogue.commits.calls.outcomes import Cancellation, cancelled_outcome, describe_error
from trilogue.commits.commit import NO_LOGS, HandlerCommit, pack
from trilogue.commits.failures import FailureNote, NoteKind, Shelf, unpack_note
from trilogue.commits.long_calls import STOP, CallSignal, stop_of

REFUSAL_INTERVAL_US: Final = 1_000_000  # After a burst, one refusal of its kind is kept in this time.
REFUSAL_KINDS_MAX: Final = 1_024


class RefusalRates:
    """Decides which refusals without a journal are kept (*keeping*). Keeping one costs several writes."""

    def __init__(self, burst_max: int) -> None:
        self._burst_max = burst_max
        self._paid_us = BoundedCache[tuple[str, ...], int](REFUSAL_KINDS_MAX)  # When each kind has its whole burst again.

    def admits(self, kind: tuple[str, ...], now_us: int) -> bool:
        """Count a refusal, and return whether it is kept."""
        paid_us = max(now_us, self._paid_us.get(kind, 0)) + REFUSAL_INTERVAL_US
        if paid_us > now_us + self._burst_max * REFUSAL_INTERVAL_US:
            return False
        self._paid_us.put(kind, paid_us)
        return True


class InheritedWork(NamedTuple):
    """What a continuation takes over from a failure. The fields are as in a commit."""

    steps: Mapping[str, bytes] = {}
    entries: Sequence[bytes] = ()
    call_seqs: Sequence[Any] = ()
    signals: Sequence[CallSignal] = ()


class RunningContinuation(NamedTuple):
    """The session's next message, which has its inheritance."""

    seq: int
    continuation: Continuation


def inheriting(commit: HandlerCommit, inherited: InheritedWork) -> HandlerCommit:
    """Return the commit whose next message has its inheritance (*inheritance*), which may be `commit` itself."""
    seq, known = commit.cursor + 1, {*commit.taken, *(one.token for one in commit.signals)}
    moved = (stop_of(seq) if one.name == STOP else one._replace(seq=seq) for one in inherited.signals)
    if signals := [*{one.token: one for one in moved if one.token not in known}.values()]:
        commit = commit._replace(signals=[*signals, *commit.signals])
    if inherited.steps:
        logs = (commit.logs or NO_LOGS)._replace(new_entries=inherited.entries) if inherited.entries else commit.logs
        commit = commit._replace(steps=inherited.steps, steps_timer="", call_seqs=inherited.call_seqs, logs=logs)
    return commit


def without_chain(session: str, sender_id: str, continuation: Continuation, now_us: int) -> InheritedWork | TerminalError:
    """Return an empty inheritance if a continuation may run although nothing is kept of its chain, or why not."""
    if is_imported_id(sender_id):
        text = f"an imported continuation of a call to {session!r} does not run, because that call has not failed here"
        return TerminalError(f"{text}: it has taken effect when it ran again, or was not imported")
    # Within the shorter period, the note that would say that the chain has ended cannot have expired.
    if not continuation.has_journal and now_us < continuation.failed_us + Shelf.REFUSALS.kept_us:
        return InheritedWork()
    return lost_chain(session, continuation)


def lost_chain(session: str, continuation: Continuation) -> TerminalError:
    call = f"call {continuation.failed_seq}" if continuation.failed_seq else "scheduled call"
    text = f"the failed {call} to {session!r} cannot be continued, because its journal has expired or was deleted"
    return TerminalError(f"{text}: a new call would repeat its steps under a new key")


class ResumedLongAgo(TerminalError):
    """A parent needs the outcome of a failed child that an operator has already resumed, but that outcome has expired."""

    def __init__(self, session: str, continuation: Continuation) -> None:
        text = f"an operator has resumed the failed call {continuation.failed_seq} to {session!r}, and its result has expired"
        super().__init__(f"{text}: it may have taken effect, and a new call would repeat its steps under a new key")


def outcome_of_lost(error: TerminalError, continuation: Continuation) -> bytes:
    """Return the outcome of a continuation that must not run. After a resumption, the parent makes no new call."""
    packed = continuation.packed() if isinstance(error, ResumedLongAgo) else NOT_CONTINUABLE
    return continuable(describe_error(TerminalError(str(error))).to_outcome(), packed, is_lost=True)


def called_off(failure: FailureNote) -> FailureNote:
    """Return a note with the outcome that a parent gets for continuing a call that was called off (*settling*)."""
    why = Cancellation.STOPPED if failure.continuation.has_journal else Cancellation.REQUESTED
    return failure.followed_by(NoteKind.CLOSED)._replace(outcome=cancelled_outcome(why))


def with_late_signals(commit: HandlerCommit, added: Sequence[CallSignal]) -> HandlerCommit:
    """Return the commit with those of these new signals in its note that are for the call that it ends as failed."""
    note = None if commit.failure_note is None else unpack_note(commit.failure_note)
    if note is None or note.kind != NoteKind.FAILED or not (late := [one for one in added if one.seq == note.seq]):
        return commit
    return commit._replace(failure_note=pack(note._replace(signals=(*note.signals, *late))))


def cancelling(commit: HandlerCommit, event: StoredEvent) -> HandlerCommit:
    """Return the commit that passes this cancelled message, with a note if that settles a chain."""
    if (continuation := continuation_of(event)) is None:
        return commit
    return commit._replace(failure_note=pack(FailureNote(NoteKind.CANCELLED, continuation, event.seq)))


def settling(commit: HandlerCommit, last: HandlerCommit, running: RunningContinuation) -> HandlerCommit:
    """Return the commit after `last`, which passes the continuation, with a note if that settles its chain."""
    if commit.failure_note is not None or last.cursor >= running.seq:
        return commit
    return commit._replace(failure_note=pack(FailureNote(NoteKind.SETTLED, running.continuation, running.seq)))
