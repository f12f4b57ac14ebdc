"""The types that the ``dispatcher`` exchanges with its worker: in-memory session state, call results and effects."""

from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from trilogue.actors.protocol.delivery.contests import Begun
from trilogue.actors.protocol.format.handler_sessions import LogKind, OpenWaits, Results, Stall
from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.invariants import violated
from trilogue.commits.calls.call_messages import StoredEvent
from trilogue.commits.calls.continuations import Continuation, FailedChild
from trilogue.commits.chunked_log import LogsWrite
from trilogue.commits.commit import Claim, HandlerCommit, Parked, Send
from trilogue.commits.failures import CallError, EndedCall
from trilogue.commits.long_calls import Timeouts
from trilogue.commits.state_log import StateWrite, StoredState
from trilogue.commits.timers import Timers
from trilogue.durable.call_machine import CallMachine, WaitReport
from trilogue.durable.replay.call_values import ValueWrite
from trilogue.durable.workers.rules.parties import PartyLoad
from trilogue.durable.workers.rules.phases import BLOCKED, IDLE, READY, RUNNING, TRANSITIONS, Phase
from trilogue.values.collections.references import State

if TYPE_CHECKING:
    from trilogue.durable.handlers.group import Handler

_RUN_FIELDS: Final = len(Run._fields)
_new = tuple.__new__


def named_run(item: Sequence[Any]) -> Run:
    """Name the fields of a run, without the keys and headers that may follow them."""
    return _new(Run, item if len(item) == _RUN_FIELDS else item[:_RUN_FIELDS])


class PendingRun(NamedTuple):
    first_seq: int
    sender_id: str
    stored_at_us: int
    bodies: list[bytes]
    size_bytes: int
    headers: Sequence[bytes] = ()  # The packed headers of each message; empty if no message has headers.
    sent_at_us: Sequence[int] = ()  # Empty unless the messages were imported (``provenance``).
    is_erased: bool = False  # An erased message has a run of its own.


class CommitWaiter(Protocol):
    """The future on which a running call waits for a commit. The dispatcher only passes it on."""

    def done(self) -> bool:
        """Return whether the call has stopped waiting."""

    def set_result(self, is_stored: bool, /) -> None:
        """Let the call continue."""


@dataclass(slots=True)
class CallResult:
    """The progress that a handler call reports to the dispatcher. It covers the work since the call's previous report.

    If `waiter` is set, the call waits for a `ResumeCallEffect`.
    """

    cursor: int
    state: State
    timers: Timers
    steps: Mapping[str, bytes]
    steps_timer: str
    sends: Sequence[tuple[str, Content]]
    results: Results  # The outcomes of an actor's awaited calls among the finished events.
    failure: Parked | None = None
    waiter: CommitWaiter | None = None
    is_claim: bool = False  # True if the call only needs to claim the session.
    attempts_max: int | None = None  # Set if this kind of failure allows fewer attempts than the retry policy.
    error: BaseException | None = None  # The exception behind `failure`. It is set only if a caller waits for the outcome.
    cause: CallError | None = None  # Describes that exception, even if no caller waits.
    is_outdated: bool = False  # True if the event has not begun, because only other code can read its call.
    is_half_done: bool = False  # True if the call has done work, and its error must not end it (``replay.journal``).
    must_park: bool = False  # True if its last attempt parks the session, although it has a caller or a dead letter.
    is_restart: bool = False  # True if the event must start again, because a failure in its journal was revoked.
    awaited_positions: Collection[int] = ()  # The positions in `sends` of calls that the unfinished event awaits.
    forgets: bool = False  # True if the last finished event has forgotten the session.
    stored: StoredState | None = None  # The dispatcher sets this once it has written the state's chunks.
    journal: Sequence[bytes] = ()  # New entries for the log of the unfinished event. That log ends when `steps` is empty.
    seqs_logged: int = 0  # That log has the seqs of this many awaited calls, so the commit's `call_seqs` can omit them.
    waits: WaitReport | None = None
    is_stopped: bool = False  # True if the event has ended because of its stop.
    is_undoing: bool = False  # True if it has failed because a request has failed after its stop.
    deaths: int = 0  # What the claim counts, unless `is_claim`.
    failing: Sequence[Any] = ()  # The claim's `failing`.
    stall: Stall | None = None  # The claim's `stall`.
    is_repeating: bool = False  # True if a stalled call awaits a child again that has failed, so it is still stalled.
    values: Sequence[ValueWrite] = ()  # The large values to which `sends` and `results` refer, until they are written.
    logs_state: bool = False  # True if the sends leave the commit no room for the state.
    acted_on: Sequence[FailedChild] = ()  # The failures on which the call has acted, until they are closed.
    journal_end: Sequence[Any] = ()  # The commit's `journal_end`.
    open_waits: OpenWaits | None = None  # The commit's `open_waits`, or None if the attempt has not come to them.

    def without_changes(self) -> CallResult:
        """Return a claim that only repeats where this result has left the call."""
        unchanged = CallResult(self.cursor, self.state, self.timers, self.steps, self.steps_timer, (), {}, None, self.waiter)
        unchanged.is_claim = True
        unchanged.seqs_logged = self.seqs_logged
        return unchanged


class Claiming(Enum):
    ON_DEMAND = auto()  # Before the first step, or when the call turns out to be slow.
    FIRST = auto()  # Before the handler runs, because it may kill the worker.
    NEVER = auto()  # An unresponsive worker holds the claim. Both workers run the call, and the first to commit wins.


class ForeignClaims(NamedTuple):
    """What a worker has found out about other workers' claims on a session. A claim is identified by its commit's number."""

    watched: int = -1  # The claim whose end the session waits for.
    watched_us: int = 0  # When this worker first saw it.
    dead: int = -1  # The claim whose worker has died.
    expired: int = -1  # The claim that has timed out.
    singly_upto: int = 0  # Messages up to this seq may have killed a worker, so they get one call each.


_NO_CLAIMS: Final = ForeignClaims()


class RunningContinuation(NamedTuple):
    """The session's next message, which has its inheritance."""

    seq: int
    continuation: Continuation


@dataclass(slots=True, eq=False, repr=False)
class HandledSession:
    """A worker's in-memory state for one session. Only the dispatcher and its pure parts modify it."""

    session: str
    name: str  # The session that holds the commits.
    sender: str  # The sender name of the handler's messages.
    handler: Handler
    phase: Phase = IDLE  # Only `enter` and `unblock` change it.

    # the commit
    commit: HandlerCommit | None = None  # Message `number` of session `name`, or None if it is not loaded.
    number: int = 0
    commit_bytes: int = 0
    # While the session is busy: the state of a commit that has a manifest, and that of the commit being written.
    stored: StoredState | None = None
    next_stored: StoredState | None = None
    is_new: bool = False  # True if no commit is stored, and `commit` only holds the starting cursor.
    is_stale: bool = False  # True if the commit must be reloaded, because a wake-up has fired since it was loaded.
    fired_us: int = 0  # Due time of the latest timer wake-up that has fired.
    claims: ForeignClaims = _NO_CLAIMS

    # the messages
    begins_after: int | None = None  # The seq before the first message that this worker has seen.
    begins_above: int | None = None  # A frame that precedes that message, if it arrived since the session became busy.
    head: int = 0  # The last known seq.
    waiting: list[PendingRun] = field(default_factory=list)  # Messages to be handled, as consecutive runs without gaps.
    waiting_bytes: int = 0

    # the turn (``scheduler``)
    party: PartyLoad | None = None  # The one that had the turn, or whose call runs in a task.
    source_key: Hashable = ()  # Of the source that had the last turn. It is empty if only alarms have woken the session.
    is_active: bool = False
    is_prompt: bool = False  # True if the session's work goes before that of others.
    has_had_call: bool = False  # True if the handler was called since the session's turn began.
    yields: bool = False  # True if the last call with several messages let the event loop run.

    # the call
    machine: CallMachine | None = None  # Set until the call's last report. A call continues while its session is blocked.
    # The last message and the last timer whose events have begun since the session became busy.
    begun_seq: int = 0
    begun_timer: Begun | None = None
    called_us: int = 0  # When the call began.
    results: list[CallResult] = field(default_factory=list)  # The reports that wait to be committed.
    timed_out: Timeouts = field(default_factory=dict)  # That of the report whose commit is being written.
    echoes: int = 0  # Number of consecutive commits whose events were all caused by the handler itself.

    # the commit's sends
    unsent: Sequence[Send] = ()
    sends_in_flight: int = 0
    refused: bool = False  # True if one of the sends was refused.
    # The seqs of the stored sends, by target and identity, while calls need them.
    first_seqs: dict[tuple[str, int], int] = field(default_factory=dict)

    # failures
    tries: int = 0
    delay_ms: int = 0
    failed_us: int = 0  # When the event first failed.
    # The time at which a timer first failed, and the last seq that was searched for a message that cancels it.
    searched_for_us: int = 0
    searched_upto: int = 0
    continuing: RunningContinuation | None = None

    @property
    def is_blocked(self) -> bool:
        return self.phase in BLOCKED

    def enter(self, phase: Phase) -> None:
        if phase not in TRANSITIONS[self.phase]:
            violated("session {!r} cannot go from phase {} to {}", self.session, self.phase.name, phase.name)
        self.phase = phase

    def unblock(self, phase: Phase) -> None:
        """Leave `phase`, whose response has arrived. Raise `InvariantBroken` if the session is in another phase."""
        if self.phase is not phase:
            violated("session {!r} got a response for phase {} in phase {}", self.session, phase.name, self.phase.name)
        if self.machine is None:
            self.phase = READY  # It may follow any blocked phase.
        else:
            self.enter(RUNNING)


class LoadCommitEffect(NamedTuple):
    """Read the session's newest commit, and its last seq if `with_head` is set. Respond with `Dispatcher.loaded`."""

    handled: HandledSession
    with_head: bool


class ReadMessagesEffect(NamedTuple):
    """Read the messages with `after` < seq <= `upto`, or a prefix of them. Respond with `Dispatcher.read`."""

    handled: HandledSession
    after: int
    upto: int


class SearchMessagesEffect(NamedTuple):
    """Read like `ReadMessagesEffect`, to find a message that cancels a failing timer. Respond with `FailedCalls.searched`."""

    handled: HandledSession
    after: int
    upto: int


class CallHandlerEffect(NamedTuple):
    """Call the handler on a timer or on these messages, starting from `commit`. Respond with `Dispatcher.call_reported`."""

    handled: HandledSession
    commit: HandlerCommit
    timer: str
    runs: Sequence[PendingRun]
    machine: CallMachine
    claiming: Claiming = Claiming.ON_DEMAND
    deaths: int = 0  # Number of workers that have died during this event.
    state: State | None = None  # The state, unless the commit itself holds it.
    journal: Sequence[bytes] = ()  # All logged entries of the unfinished event.

    @property
    def timer_body(self) -> bytes:
        return self.commit.timer_body(self.timer)


class LoadLogEffect(NamedTuple):
    """Read the commit's log of this kind. Respond with `Dispatcher.log_loaded`."""

    handled: HandledSession
    commit: HandlerCommit
    kind: LogKind


class WriteChunksEffect(NamedTuple):
    """Write the chunks of `write.appends` for the commit after `number`. Respond with `Dispatcher.chunks_written`."""

    handled: HandledSession
    number: int
    write: StateWrite | LogsWrite
    waiter: CommitWaiter | None = None


class WriteValuesEffect(NamedTuple):
    """Write the large values of the session's next commit. Respond with `Dispatcher.values_written`."""

    handled: HandledSession
    values: Sequence[ValueWrite]


class TrimLogsEffect(NamedTuple):
    """Trim the spent chunks of record logs (`trim_spent`). Respond with `Dispatcher.logs_trimmed`."""

    handled: HandledSession


class CancelCallEffect(NamedTuple):
    """Cancel the session's call, whose results can no longer be committed. Respond with `Dispatcher.call_reported`."""

    handled: HandledSession


class SignalCallEffect(NamedTuple):
    """Notify the session's call that its machine has new signals. There is no response event."""

    handled: HandledSession


class EndDelaysEffect(NamedTuple):
    """Let the failing steps of the session's call run again now. There is no response event."""

    handled: HandledSession


class CheckCommitEffect(NamedTuple):
    """Get the newest commit's number, and whether the claim's worker is alive. Respond with `Dispatcher.checked`."""

    handled: HandledSession
    claim: Claim | None


class DeletePastEffect(NamedTuple):
    """Delete the messages up to `cursor` and the commits up to `number`. Respond with `Dispatcher.past_deleted`."""

    handled: HandledSession
    cursor: int
    number: int


class KeepFailureEffect(NamedTuple):
    """Write the work of a call that `commit` will end, with these `sends`. Respond with `FailedCalls.kept`."""

    handled: HandledSession
    ended: EndedCall
    commit: HandlerCommit
    sends: Sequence[tuple[str, Content]]


class CloseFailuresEffect(NamedTuple):
    """Close the failures of the session's children. Respond with `FailedCalls.closed`."""

    handled: HandledSession
    children: Sequence[FailedChild]


class PublishNoteEffect(NamedTuple):
    """Publish the `failure_note` of a stored commit. Respond with `FailedCalls.published`."""

    handled: HandledSession
    commit: HandlerCommit


class FindChainEffect(NamedTuple):
    """Find what is kept of the chain that the next message continues. Respond with `FailedCalls.chain_found`."""

    handled: HandledSession
    event: StoredEvent
    continuation: Continuation


class WarnEffect(NamedTuple):
    """Report a probable mistake in a handler, once per `key`. There is no response event."""

    key: str
    text: str


class ResumeCallEffect(NamedTuple):
    """Notify a waiting call whether its step was stored. If it was not, the call must abort."""

    waiter: CommitWaiter
    is_stored: bool


class WriteCommitEffect(NamedTuple):
    """Write `body`, the packed `commit`, as the session's commit `number`. Respond with `Dispatcher.commit_written`."""

    handled: HandledSession
    number: int
    body: bytes
    commit: HandlerCommit
    waiter: CommitWaiter | None


class SendEffect(NamedTuple):
    """Write the messages of a stored commit's `send` to `session`. Respond with `Dispatcher.sent`."""

    session: str
    sender_id: str
    first_n: int
    bodies: list[Content]
    handled: HandledSession
    send: Send


class RebaseEffect(NamedTuple):
    """Read the commit that has replaced `superseded` during a call. Respond with `Dispatcher.rebase`."""

    handled: HandledSession
    superseded: HandlerCommit
    lost: HandlerCommit | None  # The commit that could not be written because of the newer one, and its waiter.
    waiter: CommitWaiter | None


class DelayEffect(NamedTuple):
    """Wait for `ms` milliseconds. Respond with `Dispatcher.delay_ended`."""

    handled: HandledSession
    ms: int


class TrimSessionEffect(NamedTuple):
    """Trim a session on a best-effort basis. There is no response event."""

    session: str
    before: int


class LoadCheckpointEffect(NamedTuple):
    """Read the newest message of the checkpoint session. Respond with `PartitionProgress.checkpoint_loaded`."""

    session: str


class WriteCheckpointEffect(NamedTuple):
    """Write `body` as checkpoint `number`. Respond with `Dispatcher.checkpoint_written`."""

    session: str
    number: int
    body: bytes
    trims: list[TrimSessionEffect]  # Of the alarms that are obsolete once the checkpoint is stored.
    suspended: Sequence[str] = ()  # These sessions must first be added to the ``bookkeeping.session_lists``.


class WriteBookmarksEffect(NamedTuple):
    """Store `bodies`, the bookmarks of `sessions`, in the span's alarms. Respond with `PartitionProgress.bookmarks_written`."""

    span: int
    sessions: list[str]
    bodies: list[bytes]


class LoadAlarmsEffect(NamedTuple):
    """Load the alarms of the first non-empty span from `first` to `last`. Respond with `PartitionProgress.alarms_loaded`."""

    first: int
    last: int


class ReadFramesEffect(NamedTuple):
    """Read the feed's runs of frames `above` + 1 to `upto` from a store, or a prefix. Respond with `Dispatcher.frames_read`."""

    above: int
    upto: int


WriteEffect = WriteCommitEffect | SendEffect | WriteCheckpointEffect
type Effect = (
    LoadCommitEffect
    | ReadMessagesEffect
    | CallHandlerEffect
    | WriteChunksEffect
    | WriteValuesEffect
    | LoadLogEffect
    | TrimLogsEffect
    | CancelCallEffect
    | SignalCallEffect
    | EndDelaysEffect
    | CheckCommitEffect
    | DeletePastEffect
    | KeepFailureEffect
    | PublishNoteEffect
    | CloseFailuresEffect
    | FindChainEffect
    | WarnEffect
    | ResumeCallEffect
    | WriteEffect
    | RebaseEffect
    | SearchMessagesEffect
    | DelayEffect
    | TrimSessionEffect
    | LoadCheckpointEffect
    | WriteBookmarksEffect
    | LoadAlarmsEffect
    | ReadFramesEffect
)
