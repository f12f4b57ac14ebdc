"""Decides which messages to submit to a partition next, and interprets the responses.

Pure: events are method calls that receive `now`, and `PartitionFlow.take` returns what to submit. Rules:

*Submissions*
1. A message is submitted only after it is saved. An in-memory outbox counts it as saved immediately. With an outbox file, it is
   saved once its commit returns. A message with an `Attachment` also waits, each time, until that is in the system.
2. A *submission* is one request that carries messages to a SessionActor. Nothing is submitted before the SessionActor sends
   OPEN, or if the SessionActor's epoch is below the highest epoch seen. After each OPEN, a queue restarts from its lowest
   unsettled number. The exception is a *pause*, in which the SessionActor only waits for a store, and keeps what it has got.
   Repeating that would add to the load that has often caused the wait.
3. An unacked queue is resubmitted after 1, 3, 5, 5 … seconds, and any outcome resets this backoff. The delay restarts with each
   ack of a submission that was sent before the queue's own. Acks of later submissions do not restart it. Such acks can arrive
   first, because the SessionActor handles cached sessions ahead of sessions that it must look up. While acks are slow, the
   first delays are longer (``protocol.timing.response_time``). A SessionActor that has not responded is usually busy, so such
   resubmissions are limited to `RESUBMITTED_RUNS_PER_S` and `RESUBMITTED_BYTES_PER_S`. Those after a refusal or OPEN are not.
4. A queue is submitted in order, and has at most one turn in a submission. Queues are served round-robin, and those with an
   urgent message first. If these fill a submission, the next one begins with the others. A flow
   with a `Pacer` lets new messages accumulate while its last submission has no response (``submit_pacing``).
   While the client yields to light users, a window that all flows share takes the pacer's place (``bulk_window``). A flow that
   has had no ack for `STALLED_S` stops using up the window of the others.
5. The SessionActor keeps the order of different senders by the runs' predecessors (``submissions``). A skip names none, so from
   a given-up number on, a message waits until those of other senders before it are settled. A *careful* queue does the same
   until its next ack, so that it does not send its whole backlog again for each refusal or timeout.

*Responses*
6. Each number has one outcome (G5). Outcomes are reported in the queue's order, so an outcome that arrives out of order is
   buffered. Responses from an older epoch are ignored, and outcomes buffered in that epoch are dropped.
7. After a transient refusal, the queue waits for its next retry. A permanently refused message is *given up*: the client asks
   the SessionActor to skip the message's number, so that later messages can follow. If the message turns out to be stored, it
   is acked instead. The SessionActor skips the number of a conflicting key automatically. If the session name or the sender
   name is refused, that sender's numbering stops.
8. If a SessionActor expects a number that is already settled, the system has lost messages, and the numbering stops. If the
   system was restored, the loss is reported once instead: the messages that have waiters fail, and all are renumbered. The
   messages of a previous process have no waiter who could send them again, so they are stored.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from math import inf
from operator import add, attrgetter
from typing import Any, Protocol

from trilogue.actors.protocol.errors import (
    ConflictingKey,
    ConflictingRetry,
    ProofOfLoss,
    ProtocolError,
    TrilogueError,
    counted,
)
from trilogue.actors.protocol.format.refusals import Code, error_of, has_moved, is_final
from trilogue.actors.protocol.ids import sender_of
from trilogue.actors.protocol.limits import ANSWERS_KEPT_MAX, Limits
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.protocol.timing.backoff import retry_after_s
from trilogue.actors.protocol.timing.response_time import ResponseTime
from trilogue.client.outbox.bulk_posts import StoredRun, report_stored
from trilogue.client.outbox.bulk_window import BulkWindow, cost_bytes
from trilogue.client.outbox.drains import Drains
from trilogue.client.outbox.failures import PostFailures
from trilogue.client.outbox.heads import Heads
from trilogue.client.outbox.session_queue import (
    BODY,
    GIVEN_UP_BEFORE,
    NUMBERING,
    SENT_AT,
    SIZE,
    TICKET,
    WAITER,
    WIDTH,
    Fields,
    N,
    Numbering,
    SessionQueue,
    SubmitOutcome,
    fit,
    message_in,
    messages_in,
)
from trilogue.client.outbox.submissions import add_runs, with_extras, with_short_keyed_runs
from trilogue.client.outbox.submit_pacing import EXTENDED_MESSAGES_MIN, PIPELINE_MESSAGES_MIN, Pacer
from trilogue.wire import REPEATED_KEY

type Submission = tuple[list[list[Any]], list[list[Any]]]
"""The runs for SUBMIT, and the numbers for GIVE_UP."""

TURN_RUNS_MIN = 64
"""Queues with changing senders share a submission evenly, down to this many messages each. With longer turns, a program that
waits for its oldest posts would get their acks only with nearly all others, and would stop posting meanwhile."""
STALLED_S = 0.25
RESUBMITTED_RUNS_PER_S = 64
RESUBMITTED_BYTES_PER_S = 1024 * 1024
RESUBMITTED_BURST_S = 1.0  # This much of both rates may be used at once.

_new = tuple.__new__  # Builds an `Ack` without the Python-level call of its constructor.
_overhead_of = attrgetter("overhead_bytes")


class FlowOwner(Protocol):
    """The part of `Outbox` that a flow uses. Importing that class would be circular."""

    limits: Limits
    heads: Heads
    failures: PostFailures
    messages: int
    bytes: int
    bulk_calls: int
    has_extras: bool
    drains: Drains
    new_pacer: Callable[[], Pacer]
    window: BulkWindow
    flows: dict[int, PartitionFlow]
    queues: dict[str, SessionQueue]
    numberings: dict[tuple[str, str], Numbering]
    prepare: Callable[[SessionQueue, int], bool]

    def settled(self, queue: SessionQueue) -> None: ...

    def rename(self, queue: SessionQueue, numberings: Sequence[Numbering]) -> None: ...

    def stop(self, numbering: Numbering, error: TrilogueError) -> None: ...


class PartitionFlow:
    """The queues of one partition: builds submissions, tracks messages in flight, and handles the responses."""

    def __init__(self, log: int, outbox: FlowOwner) -> None:
        self.log = log
        self.is_open = False
        self._is_paused = False
        self.was_restored = False  # True if the system has ever been restored from a backup.
        self.epoch = 0  # The highest epoch seen.
        self.waiting: deque[SessionQueue] = deque()
        self._urgent: deque[SessionQueue] = deque()  # These queues are also in `waiting`.
        self._is_urgent_first = True
        self.in_flight_messages = 0
        self.in_flight_bytes = 0
        self.turn_at = -inf  # When the flow last submitted its share of the window.
        self.jitter = 0.0  # A random factor for retry delays.
        self.submit_now: Callable[[SessionQueue], bool] = lambda _: False  # Set by the link; submits a lone message directly.
        self._outbox = outbox
        self._limits = outbox.limits
        self.pacer = outbox.new_pacer()
        self.pacer.pipeline = self._pipeline
        self.response_time = ResponseTime()  # Of the writes since the last OPEN.
        self._unanswered_at = inf  # The first submission of what has been resubmitted since the last ack.
        self._resubmits_at = -inf  # When the rates of rule 3 allow the next resubmission.
        self._acks: deque[tuple[float, float]] = deque(maxlen=ANSWERS_KEPT_MAX)  # (submitted at, acked at), both ascending.
        self._watched: list[SessionQueue] = []
        self._with_early: set[SessionQueue] = set()  # The queues that have buffered outcomes.
        self._key_conflicts: dict[tuple[Numbering, int], TrilogueError] = {}  # Until the skips of these numbers are acked.

    def ready(self, queue: SessionQueue, *, first: bool = False) -> None:
        """Schedule the queue if it has messages to submit. `first` puts it at the front, for a resubmission."""
        if queue.saved <= queue.sent:
            return
        if queue.urgent > queue.submitted:
            self.pacer.has_urgent = True
            if not queue.hurried:
                queue.hurried = True
                self._urgent.append(queue)
        if not queue.queued:
            queue.queued = True
            if first:
                self.waiting.appendleft(queue)
            else:
                self.waiting.append(queue)

    def end(self) -> None:
        """Release all queues, because they move to other flows."""
        self.closed()
        self.waiting.clear()
        self._urgent.clear()
        self._drop_early()

    @property
    def busy(self) -> bool:
        """Whether any message is in flight or held after a refusal, so that `retry` must be called."""
        return bool(self._watched)

    # ------------------------------------------------------------------ connection state

    def opened(self, now: float, epoch: int) -> bool:
        """Handle an OPEN for `epoch`. Return False if the epoch is stale, which means that the partition has moved."""
        if self._is_paused and epoch == self.epoch:
            self._resume(now)
            return True
        self.closed()
        if epoch < self.epoch:
            return False
        if epoch > self.epoch:
            self._drop_early()
        self.epoch = epoch
        self.is_open = True
        return True

    def _drop_early(self) -> None:
        while self._with_early:
            self._with_early.pop().early.clear()
        self._key_conflicts.clear()

    def paused(self) -> None:
        """Handle a WAITING message of an open partition. What is in flight stays so (rule 2)."""
        self.is_open = False
        self._is_paused = True

    def _resume(self, now: float) -> None:
        """End a pause. Refused messages are resubmitted at once, and the retry delays of the others restart."""
        self.is_open = True
        self._is_paused = False
        self._unanswered_at = inf
        self.pacer.release()
        for queue in self._watched:
            queue.tried_at = now
            queue.tries = 0
            if queue.held:
                queue.held = False
                queue.back_to = 0
                self.rewind(queue, 0)
                self.ready(queue)

    def closed(self) -> None:
        """Handle a lost connection, or a partition that is not open. Unsettled messages are resubmitted after the next OPEN."""
        self.is_open = self._is_paused = False
        self.response_time = ResponseTime()
        self._unanswered_at = inf
        self._resubmits_at = -inf
        self.pacer.release()
        watched, self._watched = self._watched, []
        for queue in watched:
            queue.watched = queue.held = False
            queue.tries = queue.back_to = 0
            if queue.sent:
                queue.sent = 0
                queue.retried = queue.submitted
            self.ready(queue)
        self.in_flight_messages = self.in_flight_bytes = 0

    # ------------------------------------------------------------------ submissions

    def take(self, now: float) -> Submission | None:
        """Return the next runs for SUBMIT and numbers for GIVE_UP, or None if nothing can be submitted now."""
        limits = self._limits
        messages_left = limits.in_flight_messages_max - self.in_flight_messages
        bytes_left = min(limits.submit_bytes_max, limits.in_flight_bytes_max - self.in_flight_bytes)
        if not self.is_open or not self.waiting or messages_left <= 0 or bytes_left <= 0:
            return None
        if self._outbox.window.is_on:
            return self._take_share(messages_left, bytes_left, now)
        if self.pacer.delays(now):
            return None
        runs, given_up = self._serve_waiting(messages_left, bytes_left, now)
        if runs:
            self.pacer.submitted(now, has_waiting=bool(self.waiting))
        return (runs, given_up) if runs or given_up else None

    def _pipeline(self) -> tuple[int, int]:
        """Implement `Pacer.pipeline`. It stops counting once the submission is full."""
        outbox = self._outbox
        if outbox.messages < PIPELINE_MESSAGES_MIN:
            return 0, 1
        messages = size = 0
        for queue in self.waiting:
            messages += queue.saved - queue.sent
            size += sum(queue.column(SIZE, queue.sent, queue.saved))
            if cost_bytes(messages, size) >= self._limits.submit_bytes_max:
                return messages, 1
        return messages, 1 if messages < EXTENDED_MESSAGES_MIN else sum(bool(flow.waiting) for flow in outbox.flows.values())

    def _take_share(self, messages_left: int, bytes_left: int, now: float) -> Submission | None:
        """Like `take`, within the window."""
        window = self._outbox.window
        flows = [flow for flow in self._outbox.flows.values() if flow is self or now - flow.turn_at < STALLED_S]
        if not window.has_room(sum(cost_bytes(flow.in_flight_messages, flow.in_flight_bytes) for flow in flows)):
            return None
        self.pacer.release()
        self.turn_at = now
        runs, given_up = self._serve_waiting(
            min(messages_left, window.share_messages), min(bytes_left, window.share_bytes), now
        )
        return (runs, given_up) if runs or given_up else None

    def _serve_waiting(self, messages_left: int, bytes_left: int, now: float) -> Submission:
        """Give each waiting queue a turn, for runs or for given-up numbers, until the submission is full."""
        runs_max = self._limits.turn_runs_max
        share = max(TURN_RUNS_MIN, runs_max // len(self.waiting))
        turns_left = self.pacer.sessions_max(is_idle=not self.in_flight_messages)
        runs: list[list[Any]] = []
        given_up: list[list[Any]] = []
        unfinished: dict[SessionQueue, None] = {}
        has_extras = self._outbox.has_extras
        short_max = min(self._limits.keyed_run_messages_max, self._limits.run_messages_max)
        is_urgent_first, self._is_urgent_first = self._is_urgent_first, True
        for queues in (self._urgent, self.waiting) if is_urgent_first else (self.waiting, self._urgent):
            is_urgent = queues is self._urgent
            while queues:
                if messages_left <= 0 or bytes_left <= 0 or turns_left <= 0 or len(runs) >= runs_max:
                    self._is_urgent_first &= not (is_urgent and is_urgent_first)
                    break
                queue = queues.popleft()
                if is_urgent:
                    queue.hurried = False
                else:
                    queue.queued = False
                first = queue.sent
                upto = queue.saved
                if upto <= first or (unfinished and queue in unfinished):
                    continue
                if queue.refusals or queue.is_careful or queue.held or queue.conflicted or queue.attachments:
                    upto = self._submittable_upto(queue)
                    if upto <= first:
                        continue
                elif not first and upto <= short_max and upto <= messages_left:
                    # Most queues have one short run, and nothing in flight. The calls of the general path would cost more.
                    fields, stop = queue.fields, upto * WIDTH
                    numbering, n, last = fields[NUMBERING], fields[N], stop - WIDTH
                    size = sum(fields[SIZE:stop:WIDTH])
                    if fields[last + NUMBERING] is numbering and fields[last + N] - n == upto - 1 and size <= bytes_left:
                        run = [queue.session, numbering.sender_id, n, fields[SENT_AT:stop:WIDTH], fields[BODY:stop:WIDTH]]
                        runs.append(with_extras(run, fields, 0, stop) if has_extras else run)
                        if n + upto > numbering.submitted_n:
                            numbering.submitted_n = n + upto - 1
                        self._mark_sent(queue, upto, size, now)
                        bytes_left -= size + numbering.overhead_bytes
                        messages_left -= upto
                        turns_left -= 1
                        continue
                if upto > first + messages_left:
                    upto = first + messages_left
                if queue.refusals and queue.fields[first * WIDTH + TICKET] in queue.refusals:
                    bytes_left -= self._add_given_up(given_up, queue, upto, bytes_left, now)
                else:
                    bytes_left -= self._add_runs(runs, queue, upto, share, bytes_left, now)
                messages_left -= queue.sent - first
                turns_left -= 1
                if queue.sent < queue.saved:
                    unfinished[queue] = None
        for queue in unfinished:
            self.ready(queue)
        return runs, given_up

    def _submittable_upto(self, queue: SessionQueue) -> int:
        """Return the index below which the queue's next turn may submit messages. All or none of them are given up."""
        if queue.held:
            return 0
        first = queue.sent
        upto = min(queue.saved, first + self._limits.run_messages_max)
        if queue.conflicted:
            upto = min(upto, queue.count_upto(queue.submitted))
        if upto <= first:
            return 0
        fields, refusals = queue.fields, queue.refusals
        is_given_up = fields[first * WIDTH + TICKET] in refusals
        if refusals:
            upto = next((at for at in range(first, upto) if (fields[at * WIDTH + TICKET] in refusals) != is_given_up), upto)
        if is_given_up and all(fields[at * WIDTH + TICKET] in refusals for at in range(first)):
            return upto
        if is_given_up or queue.is_careful:  # Predecessors cannot keep the order.
            upto = bisect_right(range(1, upto + 1), False, key=lambda end: not queue.is_one_run(0, end))
        elif refusals and not queue.is_one_run(0, first + 1) and not refusals.keys().isdisjoint(queue.column(TICKET, 0, first)):
            return 0
        for ticket in () if is_given_up else queue.attachments or ():
            if first <= (at := queue.count_upto(ticket) - 1) < upto and not self._outbox.prepare(queue, ticket):
                return at
        return upto

    def _add_runs(self, runs: list[list[Any]], queue: SessionQueue, end: int, share: int, bytes_left: int, now: float) -> int:
        """Add the queue's next messages below index `end` to `runs`, as far as they fit. Return the bytes that they use.

        If their senders differ, add at most `share` messages.
        """
        fields = queue.fields
        first = queue.sent
        start = first * WIDTH
        if end - first == 1:
            is_one_run = True
            size = fields[start + SIZE]
        else:
            limits = self._limits
            if end - first > limits.run_messages_max:
                end = first + limits.run_messages_max
            if not (is_one_run := queue.is_one_run(first, end)):  # Count each message as a run.
                end = min(end, first + min(share, limits.turn_runs_max - len(runs)))
                overheads = map(_overhead_of, queue.column(NUMBERING, first, end))
                messages, used = fit(map(add, queue.column(SIZE, first, end), overheads), bytes_left)
                end = first + messages
            size = sum(fields[start + SIZE : end * WIDTH : WIDTH])
            if is_one_run and size > bytes_left:
                messages, size = fit(queue.column(SIZE, first, end), bytes_left)
                end = first + messages
        before = len(runs)
        add_runs(runs, fields, first, end, is_one_run, self._outbox.has_extras)
        self._mark_sent(queue, end, size, now)
        if end - first > self._limits.keyed_run_messages_max:
            runs[before:] = with_short_keyed_runs(runs[before:], self._limits.keyed_run_messages_max)
        return size + fields[start + NUMBERING].overhead_bytes * (len(runs) - before) if is_one_run else used

    def _add_given_up(self, given_up: list[list[Any]], queue: SessionQueue, end: int, bytes_left: int, now: float) -> int:
        """Like `_add_runs`, for the numbers of given-up messages."""
        first = queue.sent
        numberings = queue.column(NUMBERING, first, end)
        messages, used = fit(map(_overhead_of, numberings), bytes_left)
        end = first + messages
        for numbering, n in zip(numberings, queue.column(N, first, end), strict=False):
            given_up.append([queue.session, numbering.sender_id, n])
            numbering.submitted_n = max(numbering.submitted_n, n)
        self._mark_sent(queue, end, sum(queue.column(SIZE, first, end)), now)
        return used

    def take_alone(self, queue: SessionQueue, now: float) -> list[list[Any]] | None:
        """Return the runs to submit when the outbox holds just one message, or None to fall back to `take`."""
        if not self.is_open or queue.conflicted or queue.held or not self.pacer.submits_alone(now):
            return None
        queue.saved = 1
        runs: list[list[Any]] = []
        add_runs(runs, queue.fields, 0, 1, True, self._outbox.has_extras)
        self._mark_sent(queue, 1, queue.fields[SIZE], now)
        return runs

    def _mark_sent(self, queue: SessionQueue, end: int, size: int, now: float) -> None:
        if not queue.sent:
            queue.tried_at = now
        self.in_flight_messages += end - queue.sent
        self.in_flight_bytes += size
        queue.sent = end
        if (ticket := queue.fields[(end - 1) * WIDTH + TICKET]) > queue.submitted:
            queue.submitted = ticket
        if not queue.watched:
            queue.watched = True
            self._watched.append(queue)

    def rewind(self, queue: SessionQueue, messages: int) -> None:
        """Mark the queue's messages in flight after the first `messages` as unsent."""
        if messages < queue.sent:
            self.in_flight_messages -= queue.sent - messages
            self.in_flight_bytes -= sum(queue.column(SIZE, messages, queue.sent))
            queue.retried = queue.submitted
            queue.sent = messages

    def retry(self, now: float) -> float | None:
        """Reschedule the queues whose retry delay has passed. Return when to call again, or None if nothing is in flight."""
        if not self.is_open:
            return None
        next_due = inf
        is_limited = False
        still: list[SessionQueue] = []
        patient_at = inf  # The time of a submission that is not due. Thousands of queues can share it.
        acks = [*self._acks]
        patience_s = self.response_time.patience_s(0.0)
        for queue in self._watched:
            if queue.sent == 0 and not queue.held:
                queue.watched = False
                continue
            still.append(queue)
            if self._resubmits_at > now and not queue.held:
                is_limited = True
                continue
            is_first_try = not (queue.tries or queue.held)
            if is_first_try and queue.tried_at == patient_at:
                continue
            wait_s = max(retry_after_s(queue.tries, self.jitter), patience_s)
            due = queue.tried_at + wait_s
            if not queue.held and (earlier := bisect_right(acks, (queue.tried_at, inf))):
                _, acked_at = acks[earlier - 1]
                due = max(due, acked_at + wait_s)
            if due <= now:
                if not queue.held:
                    self._unanswered_at = min(self._unanswered_at, queue.tried_at)
                    sent_bytes = sum(queue.column(SIZE, 0, queue.sent))
                    cost_s = max(1 / RESUBMITTED_RUNS_PER_S, sent_bytes / RESUBMITTED_BYTES_PER_S)
                    self._resubmits_at = max(self._resubmits_at, now - RESUBMITTED_BURST_S) + cost_s
                queue.tries += 1
                queue.tried_at = now
                queue.held = False
                queue.is_careful = True
                queue.back_to = 0
                self.rewind(queue, 0)
                self.ready(queue, first=True)
                due = now + retry_after_s(queue.tries, self.jitter)
            elif is_first_try:
                patient_at = queue.tried_at
            if due < next_due:
                next_due = due
        self._watched = still
        if is_limited:
            next_due = min(next_due, self._resubmits_at + RESUBMITTED_BURST_S)
        return next_due if still else None

    # ------------------------------------------------------------------ responses

    def acked(self, now: float, epoch: int, copies: int, runs: Sequence[list[Any]], machines: int = 1) -> None:
        """Settle acked message runs. Each is stored on `copies` disks, spread over `machines` machines. This is a hot path."""
        if epoch < self.epoch:
            return
        outbox = self._outbox
        queues = outbox.queues
        heads = outbox.heads.recent
        # The messages that are next in their queues, and are simply stored.
        stored: list[StoredRun] = []
        waiters: list[Any] = []
        tickets: list[int] = []  # Only a `post_many` needs them.
        has_bulk = outbox.bulk_calls > 0
        size = 0
        oldest = inf  # The earliest time at which one of them was submitted.
        progressed: list[SessionQueue] = []
        buffered: dict[SessionQueue, None] = {}
        # A deletion moves the queue's whole backlog, so consecutive runs of one queue share it. They end at `start`.
        fields: Fields = []
        start = 0
        try:
            for session, sender_id, first_n, messages, seq, duplicate in runs:
                queue = queues.get(session)
                if queue is None:
                    continue
                if queue.fields is not fields:
                    del fields[:start]
                    fields, start = queue.fields, 0
                stop = start + messages * WIDTH
                if duplicate or seq <= 0 or not 0 < messages <= queue.sent or queue.early or queue.refusals or queue.conflicted:
                    is_plain = False
                elif type(sender_id) is str:
                    numbering = fields[start + NUMBERING]
                    if is_plain := (
                        fields[start + N] == first_n
                        and numbering.sender_id == sender_id
                        and fields[stop - WIDTH + NUMBERING] is numbering
                        and fields[stop - WIDTH + N] - first_n == messages - 1
                    ):
                        numbering.first_n = first_n + messages
                        stored.append((queue.session, seq, messages, numbering.sender_id, first_n))
                elif is_plain := queue.has_mixed_run(start // WIDTH, messages, sender_id, first_n):
                    numberings, numbers = fields[start + NUMBERING : stop : WIDTH], fields[start + N : stop : WIDTH]
                    for numbering, n in zip(numberings, numbers, strict=True):
                        numbering.first_n = n + 1
                    stored.append((queue.session, seq, messages, [one.sender_id for one in numberings], numbers))
                if not is_plain:
                    del fields[:start]
                    start = 0
                    buffer = self._buffer if type(sender_id) is str else self._buffer_mixed
                    buffer(queue, sender_id, first_n, messages, SubmitOutcome(seq, duplicate, copies, epoch, machines))
                    buffered[queue] = None
                    continue
                waiters += fields[start + WAITER : stop : WIDTH]
                size += sum(fields[start + SIZE : stop : WIDTH])
                if has_bulk:
                    tickets += fields[start + TICKET : stop : WIDTH]
                start = stop
                queue.sent -= messages
                queue.saved -= messages
                if queue.tried_at < oldest:
                    oldest = queue.tried_at
                queue.tried_at = now
                queue.tries = 0
                queue.is_careful = False
                if queue.flushes or queue.batches or queue.attachments or queue.saved > queue.sent:
                    progressed.append(queue)
                if (seq := seq + messages - 1) > heads.get(session, 0):
                    heads[session] = seq
        finally:
            del fields[:start]
            self.in_flight_messages -= len(waiters)
            self.in_flight_bytes -= size
            outbox.messages -= len(waiters)
            outbox.bytes -= size
            for queue in progressed:
                self._progressed(queue)
            report_stored(stored, waiters, tickets, (copies, epoch, machines))
        for queue in buffered:
            if self._settle_early(queue):  # Restart the retry delay only if the queue's first message was settled.
                oldest = min(oldest, queue.tried_at)
                queue.tried_at = now
        if oldest != inf:
            acks = self._acks
            while acks:
                submitted_at, _ = acks[-1]
                if submitted_at < oldest:
                    break
                acks.pop()
            acks.append((oldest, now))
            if self.is_open:  # The length of a pause says nothing about later responses.
                self.response_time.note(now - (oldest if oldest < self._unanswered_at else self._unanswered_at))
            self._unanswered_at = inf
            if outbox.window.is_on:
                outbox.window.responded(now, now - oldest, is_limiting=any(flow.waiting for flow in outbox.flows.values()))
        self.pacer.responded(len(runs), has_waiting=bool(self.waiting), is_outbox_empty=not outbox.messages)
        if len(heads) > outbox.heads.half:
            outbox.heads.bound()
        if outbox.drains.waiting:
            outbox.drains.wake()

    def _progressed(self, queue: SessionQueue) -> None:
        """Do what is due after messages have left the queue."""
        if queue.flushes or queue.attachments:
            queue.tidy()
        if queue.batches:
            self._outbox.settled(queue)
        if not queue.queued:
            self.ready(queue)

    def refused(self, now: float, epoch: int, runs: Iterable[list[Any]]) -> bool:
        """Handle runs that were refused. Return True if the partition has moved and must be looked up."""
        if epoch < self.epoch:
            return False
        moved = False
        self.pacer.release()
        buffered: dict[SessionQueue, None] = {}
        for session, sender_id, first_n, messages, code, text, expected_n in runs:
            numbering = self._numbering_of(session, sender_id)
            if numbering is None or first_n + messages <= numbering.first_n or first_n > numbering.submitted_n:
                continue  # The run is already settled, or was never submitted.
            queue = numbering.queue
            if code == Code.OUT_OF_ORDER:
                self._out_of_order(numbering, first_n, expected_n)
            elif has_moved(code):
                moved = True
            elif not is_final(code) or code == Code.CORRUPT:  # Corruption is transient, since the store gets repaired.
                self._hold(queue, now)
            elif code == Code.CONFLICTING_RETRY:
                if numbering not in queue.conflicted:
                    queue.conflicted += (numbering,)
                self._buffer(queue, sender_id, first_n, messages, SubmitOutcome(0, error=ConflictingRetry(text)))
                buffered[queue] = None
            elif code in (Code.MESSAGE_TOO_LARGE, Code.CONFLICTING_KEY, Code.CLOSED, Code.NOT_A_CALL):
                if isinstance(error := error_of(code, text), ConflictingKey):
                    error._original_seq = expected_n
                    self._key_conflicts[numbering, first_n] = error
                    continue
                tickets = queue.tickets_of(numbering, range(first_n, first_n + messages))
                queue.is_careful = True
                self.give_up(queue, [ticket for ticket in tickets if ticket not in queue.refusals], error)
            else:
                self._stop(numbering, error_of(code, text))  # The session or sender name was refused, so nothing can be stored.
        for queue in buffered:
            self._settle_early(queue)
        self._outbox.drains.wake()
        return moved

    def _numbering_of(self, session: str, sender_id: str) -> Numbering | None:
        """Return the numbering that a response concerns, or None if that was evicted, renamed or stopped."""
        numbering = self._outbox.numberings.get((session, sender_of(sender_id)))
        return numbering if numbering and numbering.sender_id == sender_id and numbering.stopped is None else None

    def give_up(self, queue: SessionQueue, tickets: Sequence[int], error: TrilogueError) -> None:
        """Schedule a request that the SessionActor skip the numbers of these messages. Their waiters will get `error`."""
        if tickets:
            for ticket in tickets:
                queue.refuse(ticket, error)
            if (at := queue.count_upto(tickets[0]) - 1) < queue.sent:
                queue.back_to = tickets[0]
                self.rewind(queue, at)
            self.ready(queue, first=True)

    def _out_of_order(self, numbering: Numbering, first_n: int, expected_n: int) -> None:
        """Handle the refusal of a run whose sender's previous number, or whose predecessor, is missing.

        The later runs that were already in flight get the same refusal. Those refusals are ignored.
        """
        queue = numbering.queue
        if not queue.fields:
            return
        is_first = queue.fields[NUMBERING] is numbering
        if is_first and expected_n < numbering.first_n and self.was_restored:
            self._continue_after_restore(numbering, expected_n)
        elif is_first and expected_n < numbering.first_n:
            text = (
                f"session {queue.session!r}: the system expects number {expected_n} of sender {numbering.sender!r}, "
                f"but it had acked all up to {numbering.first_n - 1}: stop, and run `trilogue verify`"
            )
            self._stop(numbering, ProofOfLoss(text))
        elif expected_n <= first_n and not queue.held and queue.back_to < queue.first_ticket:
            at = expected_n - numbering.first_n
            self._go_back(queue, at if is_first and queue.is_one_run(0, at + 1) else 0)

    def _go_back(self, queue: SessionQueue, at: int) -> None:
        """Resubmit the queue from this index."""
        self.rewind(queue, at)
        if queue.fields:
            queue.back_to = queue.fields[at * WIDTH + TICKET]
            self.ready(queue, first=True)

    def _continue_after_restore(self, numbering: Numbering, expected_n: int) -> None:
        """Fail the messages with waiters, and renumber all. That is safe, because the system refuses those in flight."""
        queue = numbering.queue
        text = (
            f"session {queue.session!r} lacks the last {counted(numbering.first_n - expected_n, 'message')} that the system "
            f"had acked to sender {numbering.sender!r} of this outbox, as after a restore from a backup"
        )
        refusal = ProofOfLoss(f"{text}: this message was not stored; send it again to continue without them")
        own = (message for message in messages_in(queue.fields) if message.numbering is numbering)
        awaited = [message.ticket for message in own if message.waiter is not None and not message.waiter.done()]
        for ticket in awaited:
            queue.refuse(ticket, queue.refusals.get(ticket, refusal))
        if not awaited:
            self._outbox.failures.add("earlier messages", ProofOfLoss(f"{text}: later messages follow under a new sender id"))
        self._outbox.rename(queue, [numbering])

    def _hold(self, queue: SessionQueue, now: float) -> None:
        """After a transient refusal, hold all messages until the next retry."""
        self.rewind(queue, 0)
        queue.held = True
        queue.tried_at = now
        if not queue.watched:
            queue.watched = True
            self._watched.append(queue)

    def _stop(self, numbering: Numbering, error: TrilogueError) -> None:
        """Fail all messages of the sender in the session, and refuse new ones. Saved messages stay in the file."""
        queue = numbering.queue
        self.rewind(queue, 0)
        self._outbox.stop(numbering, error)
        queue.is_careful = True
        self._go_back(queue, 0)
        self._progressed(queue)
        self._end_conflict(queue)

    # ------------------------------------------------------------------ outcomes

    def _buffer(self, queue: SessionQueue, sender_id: str, first_n: int, messages: int, outcome: SubmitOutcome) -> None:
        """Keep the outcomes of a run that is a duplicate, out of order, skipped or failed. `outcome` is the first one."""
        if (numbering := self._numbering_of(queue.session, sender_id)) is None:
            return
        if messages <= 0 or first_n + messages - 1 > numbering.submitted_n:
            raise ProtocolError(f"received a response for message numbers from {first_n} on, which were never submitted")
        seq, *details, error = outcome
        for n in range(max(first_n, numbering.first_n), first_n + messages):
            own_error = error or self._key_conflicts.pop((numbering, n), None)
            own = _new(SubmitOutcome, (seq + n - first_n, *details, None) if seq else (0, *details, own_error))
            queue.buffer(numbering, n, own)
            self._with_early.add(queue)

    def _buffer_mixed(self, queue: SessionQueue, sender_ids: Any, numbers: Any, messages: int, outcome: SubmitOutcome) -> None:
        """Like `_buffer`, for a mixed run. If some of its messages have left the queue, a retry settles the others."""
        if (first := self._numbering_of(queue.session, sender_ids[0])) is None:
            return
        for ticket in queue.tickets_of(first, range(numbers[0], numbers[0] + 1)):
            if queue.has_mixed_run(at := queue.count_upto(ticket) - 1, messages, sender_ids, numbers):
                own = zip(queue.column(NUMBERING, at, at + messages), queue.column(N, at, at + messages), strict=True)
                for seq, (numbering, n) in enumerate(own, outcome.seq):
                    self._buffer(queue, numbering.sender_id, n, 1, outcome._replace(seq=seq))

    def _settle_early(self, queue: SessionQueue) -> bool:
        """Settle the queue's first messages, as far as their outcomes are buffered. Return whether there were any."""
        fields, outbox = queue.fields, self._outbox
        settled: list[tuple[Any, Ack | TrilogueError]] = []
        for at in range(queue.messages):
            if (outcome := queue.early.pop((fields[at * WIDTH + NUMBERING], fields[at * WIDTH + N]), None)) is None:
                break
            message = ticket, numbering, n, *_ = message_in(fields, at)
            seq, duplicate, copies, epoch, machines, error = outcome
            refusal = queue.refusals.pop(ticket, None)
            numbering.first_n = n + 1
            if seq:
                # A message is a duplicate if its key was used before, or if its number was stored before this client submitted
                # it, as happens with a copied or restored outbox file. The client's own retries are not duplicates.
                is_duplicate = duplicate == REPEATED_KEY or (bool(duplicate) and ticket > queue.retried)
                names = queue.session, seq, numbering.sender, numbering.sender_id, n
                settled.append((message, _new(Ack, (*names, copies, epoch, is_duplicate, machines))))
                outbox.heads.note(queue.session, seq)
                queue.is_careful = False
            elif refusal is GIVEN_UP_BEFORE:
                settled.append((message, refusal))
            else:
                text = (
                    f"number {n} of sender {numbering.sender!r} in session {queue.session!r} had been given up: send it again"
                )
                settled.append((message, error := error or refusal or ConflictingRetry(text)))
                queue.fail_flushes(ticket, error)
        if not queue.early:
            self._with_early.discard(queue)
        if not settled:
            return False
        self._remove_first(queue, len(settled))
        for message, result in settled:
            if isinstance(result, Ack):
                if message.waiter is not None and not message.waiter.done():
                    message.waiter.set_result(result)
            elif result is not GIVEN_UP_BEFORE:
                outbox.failures.fail(message, result)
        self._end_conflict(queue)
        return True

    def _remove_first(self, queue: SessionQueue, messages: int) -> None:
        """Remove the queue's first messages, which need not be in flight."""
        sent = min(messages, queue.sent)
        self.in_flight_messages -= sent
        self.in_flight_bytes -= sum(queue.column(SIZE, 0, sent))
        self._outbox.messages -= messages
        self._outbox.bytes -= sum(queue.column(SIZE, 0, messages))
        del queue.fields[: messages * WIDTH]
        queue.sent -= sent
        queue.saved = max(queue.saved - messages, 0)
        queue.tries = 0
        self._progressed(queue)

    def _end_conflict(self, queue: SessionQueue) -> None:
        if queue.conflicted and queue.first_ticket > queue.submitted:
            self._outbox.rename(queue, queue.conflicted)
