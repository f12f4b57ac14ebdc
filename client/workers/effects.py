"""The types that the ``dispatcher`` exchanges with its worker: in-memory session state, call results and effects."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.format.handler_sessions import Results
from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.format.records import Run
from trilogue.client.durable.commits import Claim, HandlerCommit, Parked, Send, Timers
from trilogue.client.durable.state_log import LogWrite, StoredState
from trilogue.client.values.collections.references import State

_RUN_FIELDS: Final = len(Run._fields)


def named_run(item: Sequence[Any]) -> Run:
    """Name the fields of a run, without the keys and headers that may follow them."""
    return tuple.__new__(Run, item[:_RUN_FIELDS])


class PendingRun(NamedTuple):
    """A run of messages that are waiting to be handled."""

    first_seq: int
    sender_id: str
    stored_at_us: int
    bodies: list[bytes]
    size_bytes: int
    headers: Sequence[bytes] = ()  # The packed headers of each message; empty if no message has headers.


class CallResult(NamedTuple):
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
    waiter: Any = None
    is_claim: bool = False  # True if the call only needs to claim the session.
    attempts_max: int | None = None  # Set if this kind of failure allows fewer attempts than the retry policy.
    error: BaseException | None = None  # The exception behind `failure`. It is set only if a caller waits for the outcome.
    is_outdated: bool = False  # True if the event failed because it names a method or a parameter that this code lacks.
    awaited_positions: Collection[int] = ()  # The positions in `sends` of calls that the unfinished event awaits.
    forgets: bool = False  # True if the last finished event has forgotten the session.
    stored: StoredState | None = None  # The dispatcher sets this once it has written the state's chunks.


class Claiming(Enum):
    """When a call claims its session."""

    ON_DEMAND = auto()  # Before the first step, or when the call turns out to be slow.
    FIRST = auto()  # Before the handler runs, because it may kill the worker.
    NEVER = auto()  # An unresponsive worker holds the claim. Both workers run the call, and the first to commit wins.


class HandledSession:
    """A worker's in-memory state for one session. Only the dispatcher modifies it."""

    def __init__(self, session: str, name: str, sender: str, handler: Any) -> None:
        self.session = session
        self.name = name  # The session that holds the commits.
        self.sender = sender  # The sender name of the handler's messages.
        self.handler = handler
        self.number = self.commit_bytes = 0
        # The cached commit (message `number` of session `name`), or None if not loaded.
        self.commit: HandlerCommit | None = None
        # While the session is busy: the state of a commit that has a manifest, and that of the commit being written.
        self.stored: StoredState | None = None
        self.next_stored: StoredState | None = None
        self.is_new = False  # True if no commit is stored, and `commit` only holds the starting cursor.
        self.is_stale = False  # True if the commit must be reloaded, because a wake-up has fired since it was loaded.
        self.fired_us = 0  # Due time of the latest timer wake-up that has fired.
        self.begins_after: int | None = None  # The seq before the first message that this worker has seen.
        self.head = 0  # The last known seq.
        self.waiting: list[PendingRun] = []  # Messages to be handled, as consecutive runs without gaps.
        self.waiting_bytes = 0
        self.awaited = 0  # Number of outstanding responses; the session is blocked until it is 0.
        self.party: Any = None  # The `Party` that had the turn, while the session is active (``backlog``).
        self.party_key: Any = ()  # Of the party that had the last turn. It is empty if only alarms have woken the session.
        self.is_prompt = False  # True if the session's work goes before that of others.
        self.has_had_call = False  # True if the handler was called since the session's turn began.
        self.suspends = False  # True if the last call with several messages let the event loop run.
        self.is_called = False
        self.results: list[CallResult] = []
        self.unsent: Sequence[Send] = ()
        self.refused = False  # True if one of the sends was refused.
        self.tries = self.delay_ms = 0
        self.called_us = self.failed_us = 0  # When the call began, and when the event first failed.
        self.must_check = self.must_renew = False  # Whether the running call's commit must be checked, or its claim renewed.
        # For another worker's claim: the number of its commit, and the time at which this worker first saw it.
        self.watched_claim = -1
        self.watched_us = 0
        # Commit numbers. The worker that claimed commit `dead_claim` has died. The claim in `expired_claim` has timed out.
        self.dead_claim = self.expired_claim = -1
        self.singly_upto = 0  # Messages up to this seq may have killed a worker, so they get one call each.
        self.first_seqs: dict[tuple[str, int], int] = {}  # Of the stored sends, by target and identity, while calls need them.
        self.call_seqs: Sequence[Any] = ()  # The commit's `call_seqs`, when the running call began or last claimed the session.
        # During a running call: the commit that another writer has superseded, and the write that failed because of that.
        self.superseded: HandlerCommit | None = None
        self.lost_write: WriteRunEffect | None = None
        # The time at which a timer first failed, and the last seq that was searched for a message that cancels it.
        self.searched_for_us = 0
        self.searched_upto = 0
        self.echoes = 0  # Number of consecutive commits whose events were all caused by the handler itself.


class LoadCommitEffect(NamedTuple):
    """Read the session's newest commit, and its last seq if `with_head` is set. Respond with `Dispatcher.loaded`."""

    handled: HandledSession
    with_head: bool


class ReadMessagesEffect(NamedTuple):
    """Read the messages with `after` < seq <= `upto`, or a prefix of them. Respond with `Dispatcher.read`."""

    handled: HandledSession
    after: int
    upto: int
    is_search: bool = False  # True if the messages are only searched for one that cancels a failing timer.


class CallHandlerEffect(NamedTuple):
    """Call the handler on a timer or on these messages, starting from `commit`. Respond with `Dispatcher.call_reported`."""

    handled: HandledSession
    commit: HandlerCommit
    timer: str
    runs: Sequence[PendingRun]
    claiming: Claiming = Claiming.ON_DEMAND
    deaths: int = 0  # Number of workers that have died during this event.
    state: State | None = None  # The state, unless the commit itself holds it.
    splits: bool = False  # True if the call may keep the state's collections apart.

    @property
    def timer_body(self) -> bytes:
        """The body of the timer's event."""
        return self.commit.timer_body(self.timer)


class LoadStateEffect(NamedTuple):
    """Load the state of the manifest `packed`. Respond with `Dispatcher.state_loaded`."""

    handled: HandledSession
    packed: bytes


class WriteChunksEffect(NamedTuple):
    """Write chunks for the commit after `number`, whose last chunk is `last_seq`. Respond with `Dispatcher.chunks_written`."""

    handled: HandledSession
    number: int
    last_seq: int
    write: LogWrite


class CancelCallEffect(NamedTuple):
    """Cancel the session's call, whose results can no longer be committed. Respond with `Dispatcher.call_reported`."""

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


class WarnEffect(NamedTuple):
    """Report a probable mistake in a handler, once per `key`. There is no response event."""

    key: str
    text: str


class ResumeCallEffect(NamedTuple):
    """Notify a suspended call whether its step was stored. If it was not, the call must abort."""

    waiter: Any
    is_stored: bool


class WriteRunEffect(NamedTuple):
    """Write a run of messages. Respond with `Dispatcher.written`. `what` tells the dispatcher which kind of write it was."""

    session: str
    sender_id: str
    first_n: int
    bodies: list[Any]  # Each is a `Content`.
    handled: HandledSession | None
    what: Any
    waiter: Any = None


class DelayEffect(NamedTuple):
    """Wait for `ms` milliseconds. Respond with `Dispatcher.delay_ended`."""

    handled: HandledSession
    ms: int


class TrimSessionEffect(NamedTuple):
    """Trim a session on a best-effort basis. There is no response event."""

    session: str
    before: int


class LoadCheckpointEffect(NamedTuple):
    """Read the newest message of the checkpoint session. Respond with `Dispatcher.checkpoint_loaded`."""

    session: str


class LoadAlarmsEffect(NamedTuple):
    """Load the alarms of the first non-empty interval from `first` to `last`. Respond with `Dispatcher.alarms_loaded`."""

    first: int
    last: int


class ReadFramesEffect(NamedTuple):
    """Read the feed's runs of frames `above` + 1 to `upto` from a store, or a prefix. Respond with `Dispatcher.frames_read`."""

    above: int
    upto: int


Effect = (
    LoadCommitEffect
    | ReadMessagesEffect
    | CallHandlerEffect
    | LoadStateEffect
    | WriteChunksEffect
    | CancelCallEffect
    | CheckCommitEffect
    | DeletePastEffect
    | WarnEffect
    | ResumeCallEffect
    | WriteRunEffect
    | DelayEffect
    | TrimSessionEffect
    | LoadCheckpointEffect
    | LoadAlarmsEffect
    | ReadFramesEffect
)
