"""What the ``dispatcher`` exchanges with its worker: a session in memory, the result of a call, and the effects."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

from trilogue.client.handlers.commits import Claim, Commit, Parked, Send, Timers


class Waiting(NamedTuple):
    """A run of messages that wait for their handler."""

    first_seq: int
    sender_id: str
    stored_at_us: int
    bodies: list[bytes]
    size_bytes: int


class Result(NamedTuple):
    """What a call has done since its last result. With a `waiter` the call resumes when it is told to (`Resume`)."""

    cursor: int
    state: bytes
    timers: Timers
    steps: Mapping[str, bytes]
    steps_timer: str
    sends: Sequence[tuple[str, bytes]]
    failure: Parked | None = None
    waiter: Any = None
    is_claim: bool = False  # the call only needs the session to be claimed
    attempts_max: int | None = None  # the limit that the failure puts on the retry policy


class Claiming(Enum):
    """When a call claims its session."""

    ON_DEMAND = auto()  # before its first step, or when it turns out to be slow
    FIRST = auto()  # before the handler runs, which may kill the worker
    NEVER = auto()  # an unresponsive worker has a claim and may still finish: the first commit wins


class Cell:
    """One session in memory. Others only read it."""

    __slots__ = (
        "awaited", "begins_after", "called_us", "commit", "commit_bytes", "dead_claim", "echoes", "expired_claim", "failed_us",
        "handler", "head", "is_called", "is_new", "is_stale", "must_check", "must_renew", "name", "number", "rang_us",
        "refused", "rest_ms", "results", "sender", "session", "singly_upto", "tries", "unsent", "waiting", "waiting_bytes",
        "watched",
    )  # fmt: skip

    def __init__(self, session: str, name: str, sender: str, handler: Any) -> None:
        self.session, self.name, self.sender, self.handler = session, name, sender, handler
        self.number = self.commit_bytes = 0
        self.commit: Commit | None = None  # number `number` of the session `name`; None: it must be loaded
        self.is_new = False  # there is none, and `commit` only says where to begin
        self.is_stale = False  # an alarm has rung since it was loaded
        self.rang_us = 0  # the latest alarm that has rung
        self.begins_after: int | None = None  # the seq before the first message that was seen
        self.head = 0  # the last seq that is known
        self.waiting: list[Waiting] = []  # without a hole
        self.waiting_bytes = 0
        self.awaited = 0  # answers: nothing happens before all have come
        self.is_called = False
        self.results: list[Result] = []
        self.unsent: Sequence[Send] = ()
        self.refused = False  # whether one of them was
        self.tries = self.rest_ms = 0
        self.called_us = self.failed_us = 0  # when the call began, and when the event first failed
        self.must_check = self.must_renew = False  # for the running call
        self.watched: tuple[int, int] | None = None  # a commit with another worker's claim, and when it was first seen
        self.dead_claim = self.expired_claim = -1  # the number of a commit whose claim has ended in this way
        self.singly_upto = 0  # messages up to this one may have killed a worker
        self.echoes = 0  # commits in a row in which the handler only fed itself


class Load(NamedTuple):
    """Read the session's newest commit; `with_head`: and its last seq. Answered by `loaded`."""

    cell: Cell
    with_head: bool


class Read(NamedTuple):
    """Read the messages after `after`, up to `upto`, or the first of them. Answered by `read`."""

    cell: Cell
    after: int
    upto: int


class Handle(NamedTuple):
    """Call the handler, from this commit on, with a timer or with these messages. Answered by `handled`."""

    cell: Cell
    commit: Commit
    timer: str
    runs: Sequence[Waiting]
    claiming: Claiming = Claiming.ON_DEMAND
    deaths: int = 0  # workers that have died during this event


class Cancel(NamedTuple):
    """End the session's call, whose results cannot count any more. Answered by `handled`."""

    cell: Cell


class Check(NamedTuple):
    """Find the number of the session's newest commit, and whether this claim's worker is alive. Answered by `checked`."""

    cell: Cell
    claim: Claim | None


class Warn(NamedTuple):
    """Report a probable mistake in a handler, once for each `key`. It is not answered."""

    key: str
    text: str


class Resume(NamedTuple):
    """Tell a call that waits whether its step is stored. If not, it must end."""

    waiter: Any
    is_stored: bool


class Write(NamedTuple):
    """Write a run. Answered by `written`. `what` it is, is for the dispatcher alone."""

    session: str
    sender_id: str
    first_n: int
    bodies: list[bytes]
    cell: Cell | None
    what: Any
    waiter: Any = None


class Rest(NamedTuple):
    """Wait. Answered by `rested`."""

    cell: Cell
    ms: int


class Trim(NamedTuple):
    """Trim a session. It may fail, and is not answered."""

    session: str
    before: int


class LoadCheckpoint(NamedTuple):
    """Read the newest message of this session. Answered by `checkpoint_loaded`."""

    session: str


class LoadAlarms(NamedTuple):
    """Read the first of these spans that has alarms, or else the last one. Answered by `alarms_loaded`."""

    first: int
    last: int


Effect = Load | Read | Handle | Cancel | Check | Warn | Resume | Write | Rest | Trim | LoadCheckpoint | LoadAlarms
