"""The messages that have no outcome yet: which are submitted next, which are in flight, and what the answers to them mean.

Pure: no clock, file, connection or event loop. Events are method calls (`now` is passed). `Flow.take` says what to submit.
Each message comes with a `Waiter`, usually a future, which gets the outcome. Only this file and ``commits`` change a lane.

A *lane* has the messages of one sender in one session. They are numbered 1, 2, 3, … (n), and pass through it in this order:

    handed over           saved                    in flight             outcome: stored, skipped or refused
    bodies[saved:]  ──▶   bodies[sent:saved]  ──▶  bodies[:sent]   ──▶   off the front

An `Outbox` has all lanes of a client, a `Flow` those of one partition. ``commits`` keeps the same in a file. Rules:

*Numbers*
1. No number is used for two bodies. `submitted_n` is the highest number that a SessionActor may have seen. After a conflict,
   the messages above `submitted_n` get new numbers under a new outbox id, as soon as all others have their outcome.
2. Idle lanes are forgotten when there are too many. Their numbers are not continued: from then on, new lanes have a new
   outbox id.

*Submissions*
3. A message is submitted after it was saved: in memory that is at once, in a file when its commit has returned.
4. Nothing is submitted before the SessionActor said OPEN, or if its epoch is below the highest seen. After each OPEN, a lane
   starts from its lowest number without an outcome.
5. A lane without an answer is submitted again after 1, 3, 5, 5 … seconds; any outcome starts this count again. While earlier
   submissions are still being answered, the seconds begin with the last such answer. Answers to later ones change nothing:
   sessions in the SessionActor's memory overtake those that it has to look up.
6. A submission has at most one run of each lane, and lanes take turns. So the order in a lane is the order of submissions.
   A flow with a `Pacer` lets new messages accumulate while its last submission has no response (``pacing``).

*Answers*
7. Each number has one outcome (G5), and outcomes are handed out in the order of n: one that comes early waits. Answers of an
   older epoch are ignored, also those that wait.
8. After a refusal for now, the lane waits for its next retry. A message that is refused for good is *given up*: it is not
   submitted again. Instead the SessionActor is asked to skip its number, so that the next one can follow. If the message turns
   out to be stored after all, that is the outcome. A refused session or sender stops the lane.
9. If a SessionActor expects a number that has its outcome already, the system has lost messages: the lane stops.

*Giving up*
10. A message is also given up when its deadline passes, or by `cancel` if it was never submitted. If it was never submitted,
    its waiter gets `GivenUp` at once: it is not stored. Otherwise the outcome is waited for; after `settle_ms` without an
    answer the waiter gets `GivenUp` with `may_be_stored` (G8).
11. With an outbox file, no waiter gets `GivenUp` before the file says so: the next process must not send the message (G10).
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from heapq import heapify, heappop, heappush
from itertools import count, repeat
from math import inf, isfinite
from typing import Any, NamedTuple, Protocol

from trilogue.actors.protocol.backoff import retry_after_s
from trilogue.actors.protocol.errors import (
    ConflictingRetry,
    Forbidden,
    GivenUp,
    InvalidRange,
    MessageTooLarge,
    Overloaded,
    ProofOfLoss,
    ProtocolError,
    TrilogueError,
    Unsent,
    UsageError,
)
from trilogue.actors.protocol.ids import KEY_BYTES_MAX, check_sender, check_session, check_writable, partition_of, sender_id_of
from trilogue.actors.protocol.limits import ANSWERS_KEPT_MAX, CONFLICTS_KEPT_MAX, HEADS_KEPT_MAX, Limits
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.protocol.vocabulary import REPEATED_KEY, Code, error_of, has_moved, is_final
from trilogue.client.pacing import Pacer

logger = logging.getLogger(__name__)

MESSAGE_OVERHEAD_BYTES = 16
RUN_OVERHEAD_BYTES = 48
DEADLINES_PRUNED_FROM = 1024

GIVEN_UP_BEFORE = GivenUp("a former process gave it up, and has told its sender", False)
"""Stands in `refusals` for a number that the outbox's file says was given up."""

OnDurable = Callable[[TrilogueError | None], None]
"""Is called with None when something is durable, or with the error that prevents it."""

_new = tuple.__new__


class Waiter(Protocol):
    """Gets the outcome of a message: a future of asyncio or of a thread."""

    def done(self) -> bool:
        """Whether it was answered or cancelled."""

    def set_result(self, result: Any, /) -> None:
        """Hand it the Ack."""

    def set_exception(self, exception: Any, /) -> None:
        """Hand it the error."""


class Outcome(NamedTuple):
    """What became of `messages` consecutive numbers: stored from `first_seq` on (0: skipped), or refused with `error`."""

    messages: int
    first_seq: int
    duplicate: int  # as in ACKED
    copies: int
    epoch: int
    error: TrilogueError | None
    machines: int = 1


class Batch(Protocol):
    """Messages that were committed to an outbox's file together. `unsettled` counts its lanes with messages in it that have no
    outcome yet."""

    unsettled: int


class Flush:
    """A call of `flush`: it waits until all messages that the lanes had have their outcome, and fails if one was refused."""

    def __init__(self, waiter: Waiter) -> None:
        self.error: TrilogueError | None = None
        self.lanes_left = 0
        self._waiter = waiter

    def passed(self) -> None:
        """All messages of one more lane have their outcome."""
        self.lanes_left -= 1
        if self.lanes_left <= 0 and not self._waiter.done():
            self._waiter.set_result(None) if self.error is None else self._waiter.set_exception(self.error)


class Lane:
    """The messages of one sender in one session that have no outcome yet, and the number of the next one.

    `bodies`, `times` and `futures` have one entry for each message: an object for each would cost too much time. The *place* of
    a message is its number plus `shift`: it stays the same when the lane is renumbered.
    """

    __slots__ = (
        "back_to", "batches", "bodies", "conflicted", "dirty", "early", "first_n", "flow", "flushes", "futures", "held", "keys",
        "outbox_id", "overhead_bytes", "queued", "refusals", "retried_n", "saved", "saved_bytes", "sender", "sender_id", "sent",
        "sent_bytes", "session", "shift", "size_bytes", "stopped", "submitted_n", "times", "tried_at", "tries", "watched",
    )  # fmt: skip

    def __init__(self, session: str, sender: str, outbox_id: str, first_n: int = 1) -> None:
        self.session = session
        self.sender = sender
        self.flow: Flow | None = None  # of the session's partition, as soon as that is known
        self.rename(outbox_id)
        self.overhead_bytes = RUN_OVERHEAD_BYTES + len(session.encode()) + len(self.sender_id.encode())
        self.first_n = first_n  # the lowest number without an outcome: that of bodies[0]
        self.shift = 0
        self.submitted_n = first_n - 1
        self.retried_n = 0  # up to this number, a message may be submitted more than once
        self.bodies: list[bytes] = []
        self.times: list[int] = []
        self.futures: list[Waiter | None] = []
        self.keys: dict[int, str] = {}  # idempotency keys, by place: most messages have none
        self.size_bytes = self.saved_bytes = self.sent_bytes = 0
        self.saved = self.sent = 0
        # in which lists the lane is
        self.dirty = False  # `Outbox.dirty`: there is something to save
        self.queued = False  # `Flow.waiting`: there is something to submit
        self.watched = False  # `Flow._watched`: something is in flight or held
        # trouble
        self.held = False  # refused for now: submitted again with the next retry only
        self.back_to = 0  # the expected_n that it went back to last, until there is progress
        self.tried_at = 0.0
        self.tries = 0
        self.conflicted = False
        self.stopped: TrilogueError | None = None
        self.refusals: dict[int, TrilogueError] = {}  # numbers that were given up, and the error for their waiters
        self.early: dict[int, Outcome] = {}  # outcomes that wait for an earlier one, by first n
        self.flushes: list[tuple[int, Flush]] | None = None  # each with the place of the last message that it waits for
        self.batches: deque[tuple[int, Batch]] | None = None  # in the outbox's file, each with this lane's last n in it

    def rename(self, outbox_id: str) -> None:
        """Use this outbox id for all that is submitted from now on."""
        self.outbox_id = outbox_id
        self.sender_id = sender_id_of(self.sender, outbox_id)

    def number_anew(self) -> None:
        """Renumber the lane's messages from 1 on. None of them was ever submitted."""
        before = self.first_n - 1
        self.shift += before
        self.refusals = {n - before: error for n, error in self.refusals.items()}
        self.first_n, self.submitted_n, self.retried_n = 1, 0, 0

    @property
    def next_n(self) -> int:
        """The number of the next message that is handed over."""
        return self.first_n + len(self.bodies)

    # ------------------------------------------------------------------ what it holds

    def fit(self, at: int, upto: int, messages_max: int, bytes_max: int) -> tuple[int, int]:
        """How many messages from index `at` on fit both bounds, and their bytes: at least one; the last may exceed them."""
        messages = size = 0
        for body in self.bodies[at : min(upto, at + messages_max)]:
            messages += 1
            size += len(body) + MESSAGE_OVERHEAD_BYTES
            if size >= bytes_max:
                break
        return messages, size

    def bytes_of(self, messages: int) -> int:
        """The bytes of the first `messages`."""
        if messages == len(self.bodies):
            return self.size_bytes
        return sum(map(len, self.bodies[:messages])) + MESSAGE_OVERHEAD_BYTES * messages

    def keys_of(self, start: int, end: int) -> list[str | None]:
        """The keys of the messages from index `start` to `end`; empty if none of them has one."""
        if not self.keys:
            return []
        place = self.first_n + self.shift
        keys = [self.keys.get(place + k) for k in range(start, end)]
        return keys if any(key is not None for key in keys) else []

    @property
    def key_bytes(self) -> int:
        """The bytes of all its keys; `size_bytes` does not include them."""
        return sum(len(key.encode()) for key in self.keys.values())

    def restore(self, times: Sequence[int], bodies: Sequence[bytes], keys: Sequence[str | None]) -> int:
        """Add messages that a former process left in the file; return their bytes, without the keys."""
        for place, key in enumerate(keys, self.next_n + self.shift):
            if key is not None:
                self.keys[place] = key
        self.bodies += bodies
        self.times += times
        self.futures += [None] * len(bodies)
        size = sum(map(len, bodies)) + MESSAGE_OVERHEAD_BYTES * len(bodies)
        self.size_bytes += size
        return size

    # ------------------------------------------------------------------ what leaves it

    def recall(self, messages: int) -> tuple[int, int]:
        """Count all but the first `messages` as not in flight any more; return how many these are, and their bytes."""
        if messages >= self.sent:
            return 0, 0
        self.retried_n = self.submitted_n
        kept_bytes = self.bytes_of(messages) if messages else 0
        recalled = self.sent - messages, self.sent_bytes - kept_bytes
        self.sent, self.sent_bytes = messages, kept_bytes
        return recalled

    def pop(self, messages: int) -> tuple[list[Waiter | None], int]:
        """Remove the first `messages`; return their waiters, and their bytes with the keys."""
        futures = self.futures
        key_bytes = self._pop_keys(0, messages) if self.keys else 0
        if messages == len(futures):
            size = self.size_bytes
            self.futures = []
            self.bodies.clear()
            self.times.clear()
            self.size_bytes = self.saved_bytes = self.sent_bytes = self.saved = self.sent = 0
        else:
            size = sum(map(len, self.bodies[:messages])) + MESSAGE_OVERHEAD_BYTES * messages
            futures = futures[:messages]
            del self.bodies[:messages], self.times[:messages], self.futures[:messages]
            self.size_bytes -= size
            if messages >= self.saved:
                self.saved = self.saved_bytes = 0
            else:
                self.saved -= messages
                self.saved_bytes -= size
            if messages >= self.sent:
                self.sent = self.sent_bytes = 0
            else:
                self.sent -= messages
                self.sent_bytes -= size
        self.first_n += messages
        if self.flushes:
            self._tell_flushes()
        return futures, size + key_bytes

    def drop_unsaved(self, error: TrilogueError) -> tuple[list[Waiter | None], int]:
        """Remove the messages that are not saved; return their waiters, and their bytes with the keys."""
        saved, futures = self.saved, self.futures[self.saved :]
        size = self.size_bytes - self.saved_bytes + (self._pop_keys(saved, len(self.bodies)) if self.keys else 0)
        del self.bodies[saved:], self.times[saved:], self.futures[saved:]
        self.refusals = {n: error for n, error in self.refusals.items() if n < self.next_n}
        self.size_bytes = self.saved_bytes
        if self.flushes:
            last = self.next_n - 1 + self.shift
            for place, flush in self.flushes:
                flush.error = flush.error or (error if place > last else None)
            self.flushes = [(min(place, last), flush) for place, flush in self.flushes]
            self._tell_flushes()
        return futures, size

    def _pop_keys(self, start: int, end: int) -> int:
        """Forget the keys of the messages from index `start` to `end`; return their bytes."""
        place = self.first_n + self.shift
        keys = [self.keys.pop(place + k, "") for k in range(start, end)]
        return sum(len(key.encode()) for key in keys)

    def _tell_flushes(self) -> None:
        assert self.flushes is not None
        first = self.first_n + self.shift
        while self.flushes and self.flushes[0][0] < first:
            self.flushes.pop(0)[1].passed()


class Heads:
    """The highest seq of each session that this client has seen, in acks and in what it read. It accepts no answer below that.

    At least the last `sessions_max / 2` sessions are remembered, in two generations. Hot paths write into `recent` themselves,
    and then call `bound`.
    """

    __slots__ = ("_older", "half", "recent")

    def __init__(self, sessions_max: int = HEADS_KEPT_MAX) -> None:
        self.recent: dict[str, int] = {}
        self._older: dict[str, int] = {}
        self.half = max(sessions_max // 2, 1)

    def of(self, session: str) -> int:
        """The highest seq seen, 0 if none is remembered."""
        return max(self.recent.get(session, 0), self._older.get(session, 0))

    def of_all(self, sessions: list[str]) -> list[int]:
        """As `of`, for each session."""
        recent = map(self.recent.get, sessions, repeat(0))
        return [*map(max, recent, map(self._older.get, sessions, repeat(0)))] if self._older else [*recent]

    def note(self, session: str, seq: int) -> None:
        """Remember that `seq` exists in `session`."""
        if seq > self.recent.get(session, 0):
            self.recent[session] = seq
            self.bound()

    def bound(self) -> None:
        """Forget the older generation when the recent one is full."""
        if len(self.recent) > self.half:
            self._older = self.recent
            self.recent = {}


class Outbox:
    """All lanes of a client, in memory. It calls `wake` once when there is something to save: then `save` must be called soon.

    `sender` is the sender of messages that are handed over without one.
    """

    durable = False

    def __init__(
        self, limits: Limits, fresh_id: Callable[[], str], wake: Callable[[], object], sender: str | None = None
    ) -> None:
        self.limits = limits
        self.outbox_id = fresh_id()
        self.lanes: dict[tuple[str, str], Lane] = {}
        self.flows: dict[int, Flow] = {}  # by partition
        self.partitions: int | None = None  # as soon as the system was reached
        self.heads = Heads()
        self.dirty: list[Lane] = []
        self.messages = 0
        self.bytes = 0
        self.refusal: TrilogueError | None = None  # why nothing can be handed over any more
        self.trouble = ""  # why nothing can be saved at the moment
        self.rights: Callable[[], Rights | None] = lambda: None  # of the client's token
        self.on_trouble: Callable[[], object] = lambda: None  # called when that changes
        self.new_pacer: Callable[[], Pacer] = Pacer  # for each flow; by default nothing is delayed
        self.conflicts: deque[str] = deque(maxlen=CONFLICTS_KEPT_MAX)
        self.drainers: list[Waiter] = []  # calls of `drain` that wait until it is half empty
        self._named: dict[tuple[str, str | None], Lane] = {}  # by (session, sender) of a call; None: the client's own sender
        self._sender = sender
        self._fresh_id, self._wake = fresh_id, wake
        self._is_woken = False
        self._size_bytes_max = limits.body_bytes_max + MESSAGE_OVERHEAD_BYTES
        self._messages_max, self._bytes_max = limits.outbox_messages_max, limits.outbox_bytes_max

    # ------------------------------------------------------------------ handing over

    def hand_over(
        self,
        session: str,
        body: bytes,
        sender: str | None,
        waiter: Waiter,
        now_us: int,
        key: str | None = None,
        awaited: bool = False,
    ) -> Lane:
        """Put a message into its lane, and return the lane. The hot path of `post`.

        `awaited`: the caller waits for the outcome before it sends the next message. `key` was checked before. Raises what
        `Client.post` raises; then nothing was handed over.
        """
        try:
            lane = self._named.get((session, sender))
        except TypeError:  # a session that cannot be hashed is no str
            lane = None
        if lane is None:
            lane = self._lane_named(session, sender)
        if type(body) is not bytes:
            body = as_bytes(body)
        size = len(body) + MESSAGE_OVERHEAD_BYTES
        taken = size if key is None else size + len(key.encode())
        if size > self._size_bytes_max or self.messages >= self._messages_max or self.bytes + taken > self._bytes_max:
            self.check_room(0, 0, len(body), taken - size)
        self.messages += 1
        self.bytes += taken
        lane.bodies.append(body)
        lane.times.append(now_us)
        lane.futures.append(waiter)
        lane.size_bytes += size
        if key is not None:
            lane.keys[lane.next_n - 1 + lane.shift] = key
        # A short cut for a single message: no turn of the loop, no `save` and no `take` (3.2 µs of the client's work, not 5.5).
        if awaited and (flow := lane.flow) is not None:
            if self.messages == 1 and not self.durable and flow.submit_now(lane):
                return lane
            flow.pacer.is_awaited = True
        if not lane.dirty:
            lane.dirty = True
            self.dirty.append(lane)
            if not self._is_woken:
                self._is_woken = True
                self._wake()
        return lane

    def check(self, session: str, body: bytes, sender: str | None) -> bytes:
        """The body as bytes. Raises an error for wrong names and types. May be called in any thread."""
        try:
            known = (session, sender) in self._named
        except TypeError:
            known = False
        if not known:
            self._writer(session, sender)
        return body if type(body) is bytes else as_bytes(body)

    def check_room(self, more_messages: int, more_bytes: int, body_bytes: int, key_bytes: int) -> None:
        """Raise `MessageTooLarge`, or `Overloaded` if the body and its key do not fit. `more_…` is on its way here already."""
        check_size(body_bytes, self.limits)
        messages = self.messages + more_messages
        size = self.bytes + more_bytes + more_messages * MESSAGE_OVERHEAD_BYTES
        if messages >= self._messages_max or size + body_bytes + key_bytes + MESSAGE_OVERHEAD_BYTES > self._bytes_max:
            text = f"the outbox is full: {messages} messages, {size} bytes"
            raise Overloaded(f"{text}; await client.drain(), then hand it over again")

    def lane(self, session: str, sender: str) -> Lane:
        """The lane of this sender in this session; a new one begins with number 1. Raises an error for wrong names."""
        lane = self.lanes.get((session, sender))
        if lane is None:
            check_session(session)
            check_sender(sender)
            if len(self.lanes) >= self.limits.lanes_max:
                self.forget_idle()
            lane = self.lanes[(session, sender)] = Lane(session, sender, self.outbox_id)
            if self.partitions is not None:
                self.flow(partition_of(session, self.partitions)).add(lane)
        return lane

    def _lane_named(self, session: str, sender: str | None) -> Lane:
        """Find the lane for a call that names it for the first time; later calls find it in `_named`."""
        if self.refusal is not None:
            raise type(self.refusal)(*self.refusal.args)
        lane = self.lane(session, self._writer(session, sender))
        if lane.stopped is not None:
            raise type(lane.stopped)(*lane.stopped.args)
        self._named[(session, sender)] = lane
        return lane

    def _writer(self, session: str, sender: str | None) -> str:
        """As `name`, if it may write to the session. The system checks that, too, but then the message is in the outbox."""
        session, name, rights = check_writable(session), self.name(sender), self.rights()
        if rights is not None and (refusal := rights.write_refusal(session, name)):
            raise Forbidden(refusal)
        return name

    def name(self, sender: str | None) -> str:
        """The sender that a call means: the client's own one for None. Raises `InvalidSender` or `UsageError`."""
        if sender is not None:
            return check_sender(sender)
        if self._sender is None:
            raise UsageError("nobody is named as the sender: give Client(sender=NAME), or sender=NAME in the call")
        return self._sender

    # ------------------------------------------------------------------ saving and routing

    def save(self) -> None:
        """Count all messages as saved, so that they may be submitted. An outbox in a file commits them first."""
        self._is_woken = False
        dirty, self.dirty = self.dirty, []
        for lane in dirty:
            lane.dirty = False
            lane.saved = len(lane.bodies)
            lane.saved_bytes = lane.size_bytes
            if (flow := lane.flow) is not None:
                flow.pacer.has_grown = True
                if not lane.queued and lane.saved > lane.sent:
                    lane.queued = True
                    flow.waiting.append(lane)

    def saved(self, lane: Lane, messages: int, size_bytes: int) -> None:
        """The next `messages` of `lane` are saved: they may be submitted."""
        lane.saved += messages
        lane.saved_bytes += size_bytes
        if lane.flow is not None:
            lane.flow.ready(lane)

    def wake(self) -> None:
        """Ask for a call of `save`: there is something to save or to submit."""
        if not self._is_woken:
            self._is_woken = True
            self._wake()

    def mark(self, lane: Lane) -> None:
        """`lane` holds messages that are not saved."""
        if not lane.dirty:
            lane.dirty = True
            self.dirty.append(lane)
            self.wake()

    def route(self, partitions: int) -> None:
        """The number of partitions is known now: give each lane to its partition's flow."""
        if self.partitions is None:
            self.partitions = partitions
            for lane in self.lanes.values():
                self.flow(partition_of(lane.session, partitions)).add(lane)

    def flow(self, partition: int) -> Flow:
        """The partition's flow, made when it is first needed."""
        flow = self.flows.get(partition)
        if flow is None:
            flow = self.flows[partition] = Flow(partition, self)
        return flow

    # ------------------------------------------------------------------ the lanes' numbers

    def forget_idle(self) -> None:
        """Forget the lanes without messages; new lanes get a new outbox id."""
        self.outbox_id = self._fresh_id()
        idle = [lane for lane in self.lanes.values() if not lane.bodies and lane.stopped is None]
        for lane in idle:
            del self.lanes[(lane.session, lane.sender)]
            self.retire(lane)
            if lane.flow is not None:
                lane.flow.remove(lane)
        self._named.clear()

    def rename(self, lane: Lane) -> None:
        """Renumber the lane's messages under a new outbox id. None of them was ever submitted."""
        flow = lane.flow
        if flow is not None:
            flow.remove(lane)
        self.retire(lane)
        suspect = lane.outbox_id == self.outbox_id
        lane.rename(self._fresh_id())
        lane.number_anew()
        lane.conflicted = False
        lane.early.clear()
        lane.saved = lane.saved_bytes = 0
        if lane.bodies:
            self.mark(lane)
        if flow is not None:
            flow.add(lane)
        if suspect:
            self.forget_idle()

    # ------------------------------------------------------------------ what an outbox in a file does differently

    def settled(self, lane: Lane) -> None:
        """Some messages of this lane have their outcome: the file may not need their batches any more."""

    def give_up(self, lane: Lane, n: int, tell: OnDurable) -> None:
        """Number `n` was given up. Calls `tell` when that is durable, so that the next process does not send it either."""
        tell(None)

    def retire(self, lane: Lane) -> None:
        """The lane's numbers under its present outbox id will never be used again."""

    def abandon(self, lane: Lane) -> None:
        """The lane has stopped. Its messages fail; those in a file stay there."""
        self._named.clear()

    def left_behind(self, messages: int) -> TrilogueError:
        """The error for all who still wait for an outcome when the client closes."""
        return Unsent(messages)

    # ------------------------------------------------------------------ room, and the end

    @property
    def has_room(self) -> bool:
        """Whether there is room for a message of any size."""
        return self.messages < self._messages_max and self.bytes + self._size_bytes_max + KEY_BYTES_MAX <= self._bytes_max

    @property
    def is_half_empty(self) -> bool:
        """Whether calls of `drain` may return."""
        return self.messages <= self._messages_max // 2 and self.bytes <= self._bytes_max // 2

    def tell_drainers(self) -> None:
        """Let calls of `drain` return if the outbox is half empty."""
        if self.is_half_empty:
            drainers, self.drainers = self.drainers, []
            for drainer in drainers:
                if not drainer.done():
                    drainer.set_result(None)

    def flush(self, waiter: Waiter) -> None:
        """Answer `waiter` when all that was handed over so far has its outcome: with an error if a message was refused."""
        flush = Flush(waiter)
        for lane in self.lanes.values():
            if lane.bodies:
                flush.lanes_left += 1
                lane.flushes = [*(lane.flushes or ()), (lane.next_n - 1 + lane.shift, flush)]
        if not flush.lanes_left:
            flush.passed()

    @property
    def given_up(self) -> int:
        """How many messages were given up, and wait until the system has skipped their numbers."""
        return sum(len(lane.refusals) for lane in self.lanes.values())

    def unheard(self, lane: Lane, n: int, error: TrilogueError) -> None:
        """A message of a former process was refused, and no future can say so: log it."""
        text = f"session {lane.session!r}, sender {lane.sender!r}, number {n}: {error}"
        self.conflicts.append(text)
        logger.warning("a message of a former process was not stored: %s", text)

    def refuse_unsaved(self, lanes: Iterable[Lane], error: TrilogueError) -> int:
        """Fail the messages of these lanes that are not saved, and free their numbers. Returns how many these are."""
        refused = 0
        for lane in lanes:
            futures, size = lane.drop_unsaved(error)
            lane.dirty = lane.dirty and not futures
            refused += len(futures)
            self.messages -= len(futures)
            self.bytes -= size
            for future in futures:
                if future is not None and not future.done():
                    future.set_exception(type(error)(*error.args))
        self.tell_drainers()
        return refused

    def shut(self, refusal: TrilogueError) -> None:
        """Refuse new messages from now on. Those that are here still get their outcome."""
        self.refusal = refusal
        self._named.clear()
        for drainer in self.drainers:
            if not drainer.done():
                drainer.set_exception(refusal)

    def fail_rest(self) -> list[Waiter]:
        """The client ends: fail all waiters that have no outcome, and return them."""
        error = self.left_behind(self.messages)
        told: list[Waiter] = []
        for lane in self.lanes.values():
            for _, flush in lane.flushes or ():
                flush.error = flush.error or error
            futures, _ = lane.pop(len(lane.bodies))
            for future in futures:
                if future is not None and not future.done():
                    future.set_exception(error)
                    told.append(future)
        self.messages = self.bytes = 0
        return told


def check_size(body_bytes: int, limits: Limits) -> None:
    """Raise `MessageTooLarge` unless a body may be so large."""
    if body_bytes > limits.body_bytes_max:
        text = f"a body of {body_bytes} bytes: {limits.body_bytes_max} at most"
        raise MessageTooLarge(f"{text}; send it in parts or keep it elsewhere")


def as_bytes(body: object) -> bytes:
    """The body as bytes. Raises `TypeError`."""
    if isinstance(body, bytes | bytearray | memoryview):
        return bytes(body)
    if isinstance(body, str):
        raise TypeError("a body is bytes, not str: call body.encode()")
    raise TypeError(f"a body is bytes, not {type(body).__name__}: encode it first")


class Flow:
    """One partition's lanes: what is submitted next, how much is in flight, and what the SessionActor's answers mean."""

    def __init__(self, partition: int, outbox: Outbox) -> None:
        self.partition = partition
        self.lanes: dict[tuple[str, str], Lane] = {}  # by (session, sender_id)
        self.is_open = False
        self.epoch = 0  # the highest that was seen
        self.waiting: deque[Lane] = deque()
        self.in_flight_messages = 0
        self.in_flight_bytes = 0
        self.jitter = 0.0  # of its retries
        self.submit_now: Callable[[Lane], bool] = lambda lane: False  # the link's: submits a message that is alone
        self._outbox, self._limits = outbox, outbox.limits
        self.pacer = outbox.new_pacer()
        self._answers: deque[tuple[float, float]] = deque(maxlen=ANSWERS_KEPT_MAX)  # (submitted at, answered at): both grow
        self._watched: list[Lane] = []

    def add(self, lane: Lane) -> None:
        """Take `lane` in. Answers find it by its session and its present sender_id."""
        lane.flow = self
        self.lanes[(lane.session, lane.sender_id)] = lane
        self.ready(lane)

    def remove(self, lane: Lane) -> None:
        """Ignore answers to the lane's present sender_id from now on."""
        self.lanes.pop((lane.session, lane.sender_id), None)

    def ready(self, lane: Lane, *, first: bool = False) -> None:
        """Queue `lane` if it has something to submit. `first`: before all others, since it submits something again."""
        if not lane.queued and lane.saved > lane.sent:
            lane.queued = True
            self.waiting.appendleft(lane) if first else self.waiting.append(lane)

    @property
    def busy(self) -> bool:
        """Whether something is in flight, or held back by a refusal: `retry` has to be called."""
        return bool(self._watched)

    # ------------------------------------------------------------------ openings

    def opened(self, epoch: int) -> bool:
        """The SessionActor takes submissions in `epoch`. False: that epoch is over, and the partition is elsewhere."""
        self.closed()
        if epoch < self.epoch:
            return False
        if epoch > self.epoch:
            for lane in self.lanes.values():
                lane.early.clear()
        self.epoch = epoch
        self.is_open = True
        return True

    def closed(self) -> None:
        """The connection is lost, or its SessionActor waits: submit all without an outcome again after the next OPEN."""
        self.is_open = False
        self.pacer.release()
        watched, self._watched = self._watched, []
        for lane in watched:
            lane.watched = lane.held = False
            lane.tries = lane.back_to = 0
            lane.recall(0)
            self.ready(lane)
        self.in_flight_messages = self.in_flight_bytes = 0

    # ------------------------------------------------------------------ submissions

    def take(self, now: float) -> tuple[list[list[Any]], list[list[Any]]] | None:
        """The next submission: runs for SUBMIT, and numbers for GIVE_UP. None when nothing can be submitted now."""
        waiting = self.waiting
        limits = self._limits
        messages_left = limits.in_flight_messages_max - self.in_flight_messages
        bytes_left = min(limits.submit_bytes_max, limits.in_flight_bytes_max - self.in_flight_bytes)
        if not self.is_open or not waiting or messages_left <= 0 or bytes_left <= 0 or self.pacer.delays(now):
            return None
        run_messages_max, runs_max = limits.run_messages_max, limits.turn_runs_max
        runs: list[list[Any]] = []
        given_up: list[list[Any]] = []
        again: list[Lane] = []
        while waiting and messages_left > 0 and bytes_left > 0 and len(runs) < runs_max:
            lane = waiting.popleft()
            lane.queued = False
            first, upto = lane.sent, lane.saved
            if lane.conflicted or lane.refusals or lane.stopped is not None or lane.held:
                upto = self._upto_in_trouble(lane, given_up, min(messages_left, run_messages_max), now)
                if lane.sent != first:  # numbers were given up: the rest of the lane follows in the next submission
                    messages_left -= lane.sent - first
                    bytes_left -= (lane.sent - first) * lane.overhead_bytes
                    again.append(lane)
                    continue
            messages = upto - first
            if messages <= 0:
                continue
            size = lane.saved_bytes - lane.sent_bytes
            if upto != lane.saved or messages > messages_left or messages > run_messages_max or size > bytes_left:
                messages, size = lane.fit(first, upto, min(messages_left, run_messages_max), bytes_left)
            if lane.keys and messages > limits.keyed_run_messages_max:
                messages, size = lane.fit(first, upto, limits.keyed_run_messages_max, bytes_left)
            end = first + messages
            run = [lane.session, lane.sender_id, lane.first_n + first, lane.times[first:end], lane.bodies[first:end]]
            if lane.keys and (keys := lane.keys_of(first, end)):
                run.append(keys)
                bytes_left -= sum(len(key) for key in keys if key is not None)
            runs.append(run)
            self._count_in(lane, messages, size, now)
            messages_left -= messages
            bytes_left -= size + lane.overhead_bytes
            if end < lane.saved:
                again.append(lane)
        for lane in again:
            self.ready(lane)
        if runs and not waiting:
            self.pacer.submitted(now)
        return (runs, given_up) if runs or given_up else None

    def take_alone(self, lane: Lane, now: float) -> list[Any] | None:
        """As `take`, for the only message that waits in the whole client: its run, to be packed at once. None: use `take`."""
        if not self.is_open or lane.conflicted or lane.refusals or lane.held or lane.keys or lane.stopped is not None:
            return None
        if not self.pacer.submits_alone(now):
            return None
        size = lane.size_bytes
        lane.saved = lane.sent = 1
        lane.saved_bytes = lane.sent_bytes = size
        lane.tried_at = now
        n = lane.first_n
        if n > lane.submitted_n:
            lane.submitted_n = n
        self.in_flight_messages += 1
        self.in_flight_bytes += size
        if not lane.watched:
            lane.watched = True
            self._watched.append(lane)
        return [lane.session, lane.sender_id, n, lane.times, lane.bodies]

    def _count_in(self, lane: Lane, messages: int, size: int, now: float) -> None:
        if lane.sent == 0:
            lane.tried_at = now
        lane.sent += messages
        lane.sent_bytes += size
        submitted_n = lane.first_n + lane.sent - 1
        if submitted_n > lane.submitted_n:
            lane.submitted_n = submitted_n
        self.in_flight_messages += messages
        self.in_flight_bytes += size
        if not lane.watched:
            lane.watched = True
            self._watched.append(lane)

    def _upto_in_trouble(self, lane: Lane, given_up: list[list[Any]], messages_max: int, now: float) -> int:
        """Up to which index this lane may be submitted; asks for skips if the next numbers were given up."""
        if lane.stopped is not None or lane.held:
            return 0
        upto = lane.saved
        if lane.conflicted:
            upto = min(upto, lane.submitted_n - lane.first_n + 1)
        n = lane.first_n + lane.sent
        if n in lane.refusals and lane.sent < upto:
            end = min(upto, lane.sent + messages_max)
            while n in lane.refusals and lane.sent < end:
                given_up.append([lane.session, lane.sender_id, n])
                self._count_in(lane, 1, len(lane.bodies[lane.sent]) + MESSAGE_OVERHEAD_BYTES, now)
                n += 1
            return 0
        refused = min((number for number in lane.refusals if number > n), default=lane.next_n)
        return min(upto, refused - lane.first_n)

    def _go_back(self, lane: Lane, n: int) -> None:
        """Submit `n` and all above it again when the lane has its next turn."""
        messages, size = lane.recall(max(n - lane.first_n, 0))
        self.in_flight_messages -= messages
        self.in_flight_bytes -= size

    def retry(self, now: float) -> float | None:
        """Queue the lanes again that have waited long enough; return when to call again (None: nothing is in flight)."""
        if not self.is_open:
            return None
        next_due: float | None = None
        still: list[Lane] = []
        answers = [*self._answers]
        for lane in self._watched:
            if lane.sent == 0 and not lane.held:
                lane.watched = False
                continue
            still.append(lane)
            wait_s = retry_after_s(lane.tries, self.jitter)
            due = lane.tried_at + wait_s
            if not lane.held and (earlier := bisect_right(answers, (lane.tried_at, inf))):
                due = max(due, answers[earlier - 1][1] + wait_s)
            if due <= now:
                lane.tries += 1
                lane.tried_at = now
                lane.held = False
                lane.back_to = 0
                self._go_back(lane, lane.first_n)
                self.ready(lane, first=True)
                due = now + retry_after_s(lane.tries, self.jitter)
            if next_due is None or due < next_due:
                next_due = due
        self._watched = still
        return next_due

    # ------------------------------------------------------------------ answers

    def acked(self, now: float, epoch: int, copies: int, runs: Sequence[list[Any]], machines: int = 1) -> None:
        """These runs are on `copies` disks on `machines`. The hot path: a loop over runs, and one Ack for each message."""
        if epoch < self.epoch:
            return
        lanes = self.lanes
        outbox = self._outbox
        heads = outbox.heads.recent
        oldest = inf  # when the first of these runs was submitted
        for session, sender_id, first_n, messages, first_seq, duplicate in runs:
            lane = lanes.get((session, sender_id))
            if lane is None:
                continue
            is_next = first_n == lane.first_n and 0 < messages <= lane.sent and first_seq > 0
            if not is_next or duplicate or lane.early or lane.refusals:
                before = lane.first_n
                self._take_outcome(lane, first_n, Outcome(messages, first_seq, duplicate, copies, epoch, None, machines))
                if lane.first_n != before:  # only an outcome of the lane's first message begins its wait anew
                    oldest, lane.tried_at = min(oldest, lane.tried_at), now
                continue
            sender = lane.sender
            session = lane.session
            seq = first_seq
            n = first_n
            for future in self._pop(lane, messages):
                if future is not None and not future.done():
                    future.set_result(_new(Ack, (session, seq, sender, sender_id, n, copies, epoch, False, machines)))
                seq += 1
                n += 1
            if seq > heads.get(session, 1):
                heads[session] = seq - 1
            if lane.tried_at < oldest:
                oldest = lane.tried_at
            lane.tried_at = now
            lane.tries = lane.back_to = 0
            if lane.conflicted:
                self._end_conflict(lane)
        if oldest != inf:
            answers = self._answers
            while answers and answers[-1][0] >= oldest:
                answers.pop()
            answers.append((oldest, now))
        self.pacer.responded(len(runs), has_waiting=bool(self.waiting))
        if len(heads) > outbox.heads.half:
            outbox.heads.bound()
        if outbox.drainers:
            outbox.tell_drainers()

    def refused(self, now: float, epoch: int, runs: Iterable[list[Any]]) -> bool:
        """Nothing of these runs was stored. True: the partition has moved, look up where it is."""
        if epoch < self.epoch:
            return False
        moved = False
        self.pacer.release()
        for session, sender_id, first_n, messages, code, text, expected_n in runs:
            lane = self.lanes.get((session, sender_id))
            if lane is None or lane.stopped is not None:
                continue
            if first_n + messages <= lane.first_n or first_n > lane.submitted_n:
                continue  # it has its outcome already, or was never submitted
            if code == Code.OUT_OF_ORDER:
                self._out_of_order(lane, first_n, expected_n)
            elif has_moved(code):
                moved = True
            elif not is_final(code) or code == Code.CORRUPT:  # a damaged store is repaired: the message waits for that
                self._hold(lane, first_n, now)
            elif code == Code.CONFLICTING_RETRY:
                lane.conflicted = True
                self._take_outcome(lane, first_n, Outcome(messages, 0, False, 0, epoch, ConflictingRetry(text)))
            elif code in (Code.MESSAGE_TOO_LARGE, Code.CONFLICTING_KEY, Code.CLOSED):
                numbers = range(max(first_n, lane.first_n), min(first_n + messages, lane.submitted_n + 1))
                self.give_up(lane, [n for n in numbers if n not in lane.refusals], error_of(code, text))
            else:
                self._stop(lane, error_of(code, text))  # its names: none of its messages can ever be stored
        if self._outbox.drainers:
            self._outbox.tell_drainers()
        return moved

    def give_up(self, lane: Lane, numbers: Sequence[int], error: TrilogueError) -> None:
        """Ask the SessionActor to skip these numbers, when their lane has its turn; `error` is for their waiters."""
        if numbers:
            lane.refusals.update(dict.fromkeys(numbers, error))
            if numbers[0] - lane.first_n < lane.sent:
                lane.back_to = numbers[0]
                self._go_back(lane, numbers[0])
            self.ready(lane, first=True)

    def _out_of_order(self, lane: Lane, first_n: int, expected_n: int) -> None:
        """Submit again from `expected_n` on. Refusals of what was already under way say the same, and are ignored."""
        if expected_n < lane.first_n:
            text = (
                f"session {lane.session!r}: the system expects number {expected_n} of sender {lane.sender!r}, "
                f"but it had acked all up to {lane.first_n - 1}: stop, and run `trilogue verify`"
            )
            self._stop(lane, ProofOfLoss(text))
        elif expected_n <= first_n and not lane.held and lane.back_to != expected_n:
            lane.back_to = expected_n
            self._go_back(lane, expected_n)
            self.ready(lane, first=True)

    def _hold(self, lane: Lane, n: int, now: float) -> None:
        """`n` was refused for now: submit it, and what follows, with the next retry."""
        self._go_back(lane, n)
        lane.held = True
        lane.tried_at = now
        if not lane.watched:
            lane.watched = True
            self._watched.append(lane)

    def _stop(self, lane: Lane, error: TrilogueError) -> None:
        """Fail all messages of the lane, and refuse new ones. Those in a file stay there."""
        self._go_back(lane, lane.first_n)
        lane.stopped = error
        self._outbox.abandon(lane)
        self._fail(lane, len(lane.bodies), error)

    # ------------------------------------------------------------------ outcomes

    def _take_outcome(self, lane: Lane, first_n: int, outcome: Outcome) -> None:
        """Handle an outcome that is not simply the next one: it may be known already, early, a skip, or a failure."""
        if outcome.messages <= 0 or first_n + outcome.messages - 1 > lane.submitted_n:
            raise ProtocolError(f"an answer for numbers from {first_n} on that were never submitted")
        if first_n + outcome.messages <= lane.first_n:
            return
        lane.early[first_n] = outcome
        before = lane.first_n
        while lane.early:
            start = next((n for n, early in lane.early.items() if n <= lane.first_n < n + early.messages), None)
            if start is None:
                break
            self._next_outcome(lane, start, lane.early.pop(start))
        for n in [n for n, early in lane.early.items() if n + early.messages <= lane.first_n]:
            del lane.early[n]
        if lane.first_n != before:
            lane.tries = lane.back_to = 0
            self._end_conflict(lane)

    def _next_outcome(self, lane: Lane, first_n: int, outcome: Outcome) -> None:
        known = lane.first_n - first_n
        messages = outcome.messages - known
        if outcome.error is not None:
            self._fail(lane, messages, outcome.error)
            return
        if outcome.first_seq == 0:
            for n in range(lane.first_n, lane.first_n + messages):
                text = f"number {n} of sender {lane.sender!r} in session {lane.session!r} had been given up: send it again"
                self._fail(lane, 1, lane.refusals.get(n) or ConflictingRetry(text))
            return
        sender_id, n, seq = lane.sender_id, lane.first_n, outcome.first_seq + known
        for future in self._pop(lane, messages):
            lane.refusals.pop(n, None)
            if future is not None and not future.done():
                # True if its key was used before, or if its number was stored without having been submitted from here: then the
                # outbox was copied or restored. A retry by the client itself is no duplicate.
                duplicate = outcome.duplicate == REPEATED_KEY or (bool(outcome.duplicate) and n > lane.retried_n)
                place = (
                    lane.session,
                    seq,
                    lane.sender,
                    sender_id,
                    n,
                    outcome.copies,
                    outcome.epoch,
                    duplicate,
                    outcome.machines,
                )
                future.set_result(Ack._make(place))
            n, seq = n + 1, seq + 1
        self._outbox.heads.note(lane.session, seq - 1)

    def _fail(self, lane: Lane, messages: int, error: TrilogueError) -> None:
        """The next `messages` were not stored, and never will be."""
        n = lane.first_n
        is_news = error is not GIVEN_UP_BEFORE
        for _, flush in lane.flushes or ():
            flush.error = flush.error or (error if is_news else None)
        for future in self._pop(lane, messages):
            lane.refusals.pop(n, None)
            if future is None and is_news:
                self._outbox.unheard(lane, n, error)
            elif future is not None and not future.done():
                future.set_exception(type(error)(*error.args))
            n += 1

    def _pop(self, lane: Lane, messages: int) -> list[Waiter | None]:
        """Remove the next `messages`, which have their outcome, and update all counts; return their waiters."""
        sent, sent_bytes = lane.sent, lane.sent_bytes
        futures, size = lane.pop(messages)
        self.in_flight_messages -= sent - lane.sent
        self.in_flight_bytes -= sent_bytes - lane.sent_bytes
        outbox = self._outbox
        outbox.messages -= messages
        outbox.bytes -= size
        if lane.batches:
            outbox.settled(lane)
        return futures

    def _end_conflict(self, lane: Lane) -> None:
        """After a conflict, when all that was submitted has its outcome: go on under a new outbox id."""
        if lane.conflicted and lane.first_n > lane.submitted_n and lane.stopped is None:
            self._outbox.rename(lane)


# ---------------------------------------------------------------------- giving up


def check_deadline(deadline_s: float) -> None:
    """Raise `InvalidRange` unless it is a positive, finite number of seconds."""
    if not isinstance(deadline_s, int | float) or not isfinite(deadline_s) or deadline_s <= 0:
        raise InvalidRange(f"deadline_s={deadline_s!r}: give seconds above 0, or None to wait for ever")


class GivingUp:
    """The giving up of one message: at its deadline, or by `cancel`."""

    __slots__ = ("is_durable", "lane", "place", "waiter", "was_submitted", "why")

    def __init__(self, lane: Lane, place: int, waiter: Waiter, why: str) -> None:
        self.lane, self.place, self.waiter, self.why = lane, place, waiter, why
        self.is_durable = False  # the next process knows of it, too
        self.was_submitted: bool | None = None  # before it was given up; None: it is not given up yet

    @property
    def n(self) -> int:
        """The message's present number."""
        return self.place - self.lane.shift

    @property
    def has_outcome(self) -> bool:
        """Whether the message's outcome is known."""
        n, lane = self.n, self.lane
        if not lane.first_n <= n < lane.next_n:
            return True
        if lane.futures[n - lane.first_n] is not self.waiter:
            return True  # it was refused before it was saved, and another message has its number
        return any(first <= n < first + early.messages for first, early in lane.early.items())

    def tell(self, may_be_stored: bool) -> None:
        """Fail the message's waiter, unless it has its outcome."""
        if not self.waiter.done():
            self.waiter.set_exception(self.error(may_be_stored))

    def error(self, may_be_stored: bool) -> GivenUp:
        """The error for the message's waiter."""
        known = "it may have been stored, once: read the session" if may_be_stored else "it is not stored, and never will be"
        text = f"a message of {self.lane.sender!r} in session {self.lane.session!r} {self.why}, and was given up: {known}"
        return GivenUp(text, may_be_stored)


class Deadlines:
    """The messages of one client that have a deadline. A deadline ends with its process: the next one sends what is left."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._settle_s = outbox.limits.settle_ms / 1000
        self._due: list[tuple[float, int, GivingUp]] = []
        self._order = count()
        self._prune_at = DEADLINES_PRUNED_FROM

    def watch(self, lane: Lane, waiter: Waiter, due: float, deadline_s: float) -> None:
        """Give up the newest message of `lane` at `due`."""
        given = GivingUp(lane, lane.next_n - 1 + lane.shift, waiter, f"had no answer within {deadline_s:g} s")
        heappush(self._due, (due, next(self._order), given))
        if len(self._due) > self._prune_at:
            self._due = [entry for entry in self._due if not entry[2].has_outcome]
            heapify(self._due)
            self._prune_at = max(DEADLINES_PRUNED_FROM, 2 * len(self._due))

    def cancel(self, waiter: Waiter) -> bool:
        """Give up the message of `waiter`. True if it was never submitted; False: it is too late.

        Looks through all messages: that takes some milliseconds for a full outbox.
        """
        for lane in self._outbox.lanes.values():
            if lane.next_n - 1 <= lane.submitted_n:
                continue
            for n, other in enumerate(lane.futures, lane.first_n):
                if other is waiter:
                    if n > lane.submitted_n and n not in lane.refusals:
                        self._give_up(GivingUp(lane, n + lane.shift, waiter, "was cancelled"))
                    return n > lane.submitted_n
        return False

    def expire(self, now: float) -> float | None:
        """Give up what is due; return when to call again (None: nothing is due any more)."""
        while self._due and self._due[0][0] <= now:
            due, _, given = heappop(self._due)
            if given.has_outcome or given.lane.stopped is not None:
                continue
            if given.was_submitted is None:
                if given.n not in given.lane.refusals:
                    self._give_up(given)
                    heappush(self._due, (due + self._settle_s, next(self._order), given))
            elif given.is_durable:
                given.tell(may_be_stored=True)
            else:
                heappush(self._due, (now + self._settle_s, next(self._order), given))
        return self._due[0][0] if self._due else None

    def _give_up(self, given: GivingUp) -> None:
        lane, n = given.lane, given.n
        given.was_submitted = n <= lane.submitted_n
        if lane.flow is not None:
            lane.flow.give_up(lane, [n], given.error(may_be_stored=False))
        else:
            lane.refusals[n] = given.error(may_be_stored=False)

        def saved(failure: TrilogueError | None) -> None:
            given.is_durable = True
            if failure is not None or not given.was_submitted:
                given.tell(may_be_stored=failure is not None)  # its disk failed: the next process may send it

        self._outbox.give_up(lane, n, saved)
