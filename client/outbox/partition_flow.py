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
4. A submission has at most one run per queue, and queues are served round-robin, so each queue is submitted in order. A flow
   with a `Pacer` lets new messages accumulate while its last submission has no response (``submit_pacing``).
   While the client yields to light users, a window that all flows share takes the pacer's place (``bulk_window``). A flow that
   has had no ack for `STALLED_S` stops using up the window of the others.

*Responses*
5. Each number has one outcome (G5). Outcomes are reported in the order of n, so an outcome that arrives out of order is
   buffered. Responses from an older epoch are ignored, and outcomes buffered in that epoch are dropped.
6. After a transient refusal, the queue waits for its next retry. A permanently refused message is *given up*: the client asks
   the SessionActor to skip the message's number, so that later messages can follow. If the message turns out to be stored, it
   is acked instead. If the session name or the sender name is refused, the queue stops.
7. If a SessionActor expects a number that is already settled, the system has lost messages, and the queue stops. If the
   system was restored, the loss is reported once instead: the messages that have waiters fail, and the queue is renumbered. The
   messages of a previous process have no waiter who could send them again, so they are stored.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Any, Protocol

from trilogue.actors.protocol.errors import (
    ConflictingKey,
    ConflictingRetry,
    ProofOfLoss,
    ProtocolError,
    TrilogueError,
    counted,
)
from trilogue.actors.protocol.format.wire_messages import REPEATED_KEY, Code, error_of, has_moved, is_final
from trilogue.actors.protocol.limits import ANSWERS_KEPT_MAX, Limits
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.protocol.timing.backoff import retry_after_s
from trilogue.actors.protocol.timing.response_time import ResponseTime
from trilogue.client.outbox.bulk_posts import PositionWaiter, ack_run
from trilogue.client.outbox.bulk_window import BulkWindow, cost_bytes
from trilogue.client.outbox.failures import PostFailures
from trilogue.client.outbox.heads import Heads
from trilogue.client.outbox.sender_queue import GIVEN_UP_BEFORE, MESSAGE_OVERHEAD_BYTES, SenderQueue, SubmitOutcome, Waiter
from trilogue.client.outbox.submit_pacing import EXTENDED_MESSAGES_MIN, FLOOD_RUNS_MAX, PIPELINE_MESSAGES_MIN, Pacer

Submission = tuple[list[list[Any]], list[list[Any]]]
"""The runs for SUBMIT, and the numbers for GIVE_UP."""

KEYS_AT = 5
"""The index of the optional keys in a submitted run: [session, sender_id, first_n, times, bodies, keys, headers]."""

STALLED_S = 0.25
RESUBMITTED_RUNS_PER_S = 64
RESUBMITTED_BYTES_PER_S = 1024 * 1024
RESUBMITTED_BURST_S = 1.0  # This much of both rates may be used at once.

_new = tuple.__new__  # Builds an `Ack` without the Python-level call of its constructor.


class FlowOwner(Protocol):
    """The part of `Outbox` that a flow uses. Importing that class would be circular."""

    limits: Limits
    heads: Heads
    failures: PostFailures
    messages: int
    bytes: int
    messages_settled: int
    drainers: list[Waiter]
    new_pacer: Callable[[], Pacer]
    window: BulkWindow
    flows: dict[int, PartitionFlow]
    prepare: Callable[[SenderQueue, int], bool]

    def settled(self, queue: SenderQueue) -> None: ...

    def rename(self, queue: SenderQueue) -> None: ...

    def abandon(self, queue: SenderQueue) -> None: ...

    def wake_drainers(self) -> None: ...


class PartitionFlow:
    """The sender queues of one partition: builds submissions, tracks messages in flight, and handles the responses."""

    def __init__(self, log: int, outbox: FlowOwner) -> None:
        self.log = log
        self.queues: dict[tuple[str, str], SenderQueue] = {}  # By (session, sender_id).
        self.is_open = False
        self._is_paused = False
        self.was_restored = False  # True if the system has ever been restored from a backup.
        self.epoch = 0  # The highest epoch seen.
        self.waiting: deque[SenderQueue] = deque()
        self.in_flight_messages = 0
        self.in_flight_bytes = 0
        self.turn_at = -inf  # When the flow last submitted its share of the window.
        self.jitter = 0.0  # A random factor for retry delays.
        self.submit_now: Callable[[SenderQueue], bool] = lambda _: False  # Set by the link; submits a lone message directly.
        self._outbox = outbox
        self._limits = outbox.limits
        self.pacer = outbox.new_pacer()
        self.pacer.sharing_partitions = self._sharing_partitions
        self.response_time = ResponseTime()  # Of the writes since the last OPEN.
        self._unanswered_at = inf  # The first submission of what has been resubmitted since the last ack.
        self._resubmits_at = -inf  # When the rates of rule 3 allow the next resubmission.
        self._acks: deque[tuple[float, float]] = deque(maxlen=ANSWERS_KEPT_MAX)  # (submitted at, acked at), both ascending.
        self._watched: list[SenderQueue] = []

    def add(self, queue: SenderQueue) -> None:
        """Add a sender queue. Responses are matched to it by its session and current sender_id."""
        queue.flow = self
        self.queues[(queue.session, queue.sender_id)] = queue
        self.ready(queue)

    def remove(self, queue: SenderQueue) -> None:
        """Remove a sender queue, so that responses to its current sender_id are ignored."""
        self.queues.pop((queue.session, queue.sender_id), None)

    def ready(self, queue: SenderQueue, *, first: bool = False) -> None:
        """Schedule the queue if it has messages to submit. `first` puts it at the front, for a resubmission."""
        if queue.saved <= queue.sent:
            return
        if queue.urgent_n > queue.submitted_n:
            self.pacer.has_urgent = True
        if not queue.queued:
            queue.queued = True
            if first:
                self.waiting.appendleft(queue)
            else:
                self.waiting.append(queue)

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
            for queue in self.queues.values():
                queue.early.clear()
        self.epoch = epoch
        self.is_open = True
        return True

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
                self._rewind(queue, queue.first_n)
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
            queue.recall(0)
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
            self.pacer.submitted(now, len(runs), has_waiting=bool(self.waiting))
        return (runs, given_up) if runs or given_up else None

    def _sharing_partitions(self) -> int:
        """Return the number of partitions with waiting messages, or 1 if the pacer must not extend its delay for them."""
        outbox = self._outbox
        if outbox.messages < PIPELINE_MESSAGES_MIN or len(self.waiting) >= FLOOD_RUNS_MAX:
            return 1
        messages = sum(queue.saved - queue.sent for queue in self.waiting)
        size = sum(queue.saved_bytes - queue.sent_bytes for queue in self.waiting)
        if messages < EXTENDED_MESSAGES_MIN or cost_bytes(messages, size) >= self._limits.submit_bytes_max:
            return 1
        return sum(bool(flow.waiting) for flow in outbox.flows.values())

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
        """Take one run, or its next given-up numbers, from each waiting queue until the submission is full (rule 4)."""
        waiting = self.waiting
        runs_max = min(self._limits.turn_runs_max, self.pacer.runs_max(is_idle=not self.in_flight_messages))
        runs: list[list[Any]] = []
        given_up: list[list[Any]] = []
        unfinished: list[SenderQueue] = []
        while waiting and messages_left > 0 and bytes_left > 0 and len(runs) < runs_max:
            queue = waiting.popleft()
            queue.queued = False
            first = queue.sent
            upto = queue.saved
            if queue.conflicted or queue.refusals or queue.held or queue.stopped is not None:
                upto = queue.submittable_upto()
            if queue.attachments:
                upto = self._prepared_upto(queue, upto)
            if upto <= first:
                continue
            if queue.refusals and queue.first_n + first in queue.refusals:
                bytes_left -= self._add_given_up(given_up, queue, upto, messages_left, now)
            else:
                bytes_left -= self._add_run(runs, queue, upto, messages_left, bytes_left, now)
            messages_left -= queue.sent - first
            if queue.sent < queue.saved:
                unfinished.append(queue)
        for queue in unfinished:
            self.ready(queue)
        return runs, given_up

    def _prepared_upto(self, queue: SenderQueue, upto: int) -> int:
        """Return the index of the first unsent message whose attachment is not in the system, or at most `upto`."""
        for place in queue.attachments_of(queue.sent, upto):
            n = place - queue.shift
            if n not in queue.refusals and not self._outbox.prepare(queue, place):
                return n - queue.first_n
        return upto

    def _add_run(
        self, runs: list[list[Any]], queue: SenderQueue, upto: int, messages_left: int, bytes_left: int, now: float
    ) -> int:
        """Add the queue's next messages below index `upto` to `runs`, as far as they fit. Return the bytes that they use."""
        limits = self._limits
        first = queue.sent
        messages = upto - first
        size = queue.saved_bytes - queue.sent_bytes
        if upto != queue.saved or messages > messages_left or messages > limits.run_messages_max or size > bytes_left:
            messages, size = queue.fit(first, upto, min(messages_left, limits.run_messages_max), bytes_left)
        if queue.keys and messages > limits.keyed_run_messages_max:
            messages, size = queue.fit(first, upto, limits.keyed_run_messages_max, bytes_left)
        n = queue.first_n + first
        end = first + messages
        # This is `_mark_sent`, inlined because a submission can have thousands of runs.
        if first == 0:
            queue.tried_at = now
        queue.sent = end
        queue.sent_bytes += size
        if n + messages > queue.submitted_n:
            queue.submitted_n = n + messages - 1
        self.in_flight_messages += messages
        self.in_flight_bytes += size
        if not queue.watched:
            queue.watched = True
            self._watched.append(queue)
        if queue.keys or queue.has_headers:
            run: list[Any] = [queue.session, queue.sender_id, n, *queue.columns(first, end)]
            if len(run) > KEYS_AT:
                size += sum(len(key) for key in run[KEYS_AT] if key is not None)
        else:
            run = [queue.session, queue.sender_id, n, queue.times[first:end], queue.bodies[first:end]]
        runs.append(run)
        return size + queue.overhead_bytes

    def _add_given_up(self, given_up: list[list[Any]], queue: SenderQueue, upto: int, messages_left: int, now: float) -> int:
        """Add the queue's next consecutive given-up numbers to `given_up`, and return the bytes that they use."""
        first = queue.sent
        end = min(upto, first + messages_left, first + self._limits.run_messages_max)
        while queue.sent < end and (n := queue.first_n + queue.sent) in queue.refusals:
            given_up.append([queue.session, queue.sender_id, n])
            self._mark_sent(queue, 1, len(queue.bodies[queue.sent]) + MESSAGE_OVERHEAD_BYTES, now)
        return (queue.sent - first) * queue.overhead_bytes

    def take_alone(self, queue: SenderQueue, now: float) -> list[Any] | None:
        """Return the run to submit when the outbox holds just one message, or None to fall back to `take`.

        The run shares the queue's lists, so the caller must serialize it immediately.
        """
        if not self.is_open or queue.conflicted or queue.refusals or queue.held or queue.keys or queue.stopped is not None:
            return None
        if not self.pacer.submits_alone(now):
            return None
        size = queue.size_bytes
        queue.saved = queue.sent = 1
        queue.saved_bytes = queue.sent_bytes = size
        queue.tried_at = now
        n = queue.first_n
        if n > queue.submitted_n:
            queue.submitted_n = n
        self.in_flight_messages += 1
        self.in_flight_bytes += size
        if not queue.watched:
            queue.watched = True
            self._watched.append(queue)
        if queue.has_headers:
            return [queue.session, queue.sender_id, n, *queue.columns(0, 1)]
        return [queue.session, queue.sender_id, n, queue.times, queue.bodies]

    def _mark_sent(self, queue: SenderQueue, messages: int, size: int, now: float) -> None:
        if queue.sent == 0:
            queue.tried_at = now
        queue.sent += messages
        queue.sent_bytes += size
        submitted_n = queue.first_n + queue.sent - 1
        if submitted_n > queue.submitted_n:
            queue.submitted_n = submitted_n
        self.in_flight_messages += messages
        self.in_flight_bytes += size
        if not queue.watched:
            queue.watched = True
            self._watched.append(queue)

    def _rewind(self, queue: SenderQueue, n: int) -> None:
        messages, size = queue.recall(max(n - queue.first_n, 0))
        self.in_flight_messages -= messages
        self.in_flight_bytes -= size

    def retry(self, now: float) -> float | None:
        """Reschedule the queues whose retry delay has passed. Return when to call again, or None if nothing is in flight."""
        if not self.is_open:
            return None
        next_due = inf
        is_limited = False
        still: list[SenderQueue] = []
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
                    cost_s = max(1 / RESUBMITTED_RUNS_PER_S, queue.sent_bytes / RESUBMITTED_BYTES_PER_S)
                    self._resubmits_at = max(self._resubmits_at, now - RESUBMITTED_BURST_S) + cost_s
                queue.tries += 1
                queue.tried_at = now
                queue.held = False
                queue.back_to = 0
                self._rewind(queue, queue.first_n)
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
        queues = self.queues
        outbox = self._outbox
        heads = outbox.heads.recent
        oldest = inf  # The earliest submission time of these runs.
        for session, sender_id, first_n, messages, first_seq, duplicate in runs:
            queue = queues.get((session, sender_id))
            if queue is None:
                continue
            is_next = first_n == queue.first_n and 0 < messages <= queue.sent and first_seq > 0
            if not is_next or duplicate or queue.early or queue.refusals:
                before = queue.first_n
                self._take_outcome(queue, first_n, SubmitOutcome(messages, first_seq, duplicate, copies, epoch, None, machines))
                if queue.first_n != before:  # Restart the retry delay only if the queue's first message was settled.
                    oldest = min(oldest, queue.tried_at)
                    queue.tried_at = now
                continue
            sender = queue.sender
            session = queue.session
            seq = first_seq
            n = first_n
            futures = self._pop(queue, messages)
            if type(futures[0]) is PositionWaiter:
                ack_run(futures, _new(Ack, (session, seq, sender, sender_id, n, copies, epoch, False, machines)))
                seq += messages
            else:
                for future in futures:
                    if future is not None and not future.done():
                        future.set_result(_new(Ack, (session, seq, sender, sender_id, n, copies, epoch, False, machines)))
                    seq += 1
                    n += 1
            if seq > heads.get(session, 1):
                heads[session] = seq - 1
            if queue.tried_at < oldest:
                oldest = queue.tried_at
            queue.tried_at = now
            queue.tries = queue.back_to = 0
            if queue.conflicted:
                self._end_conflict(queue)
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
        if outbox.drainers:
            outbox.wake_drainers()

    def refused(self, now: float, epoch: int, runs: Iterable[list[Any]]) -> bool:
        """Handle runs that were refused. Return True if the partition has moved and must be looked up."""
        if epoch < self.epoch:
            return False
        moved = False
        self.pacer.release()
        for session, sender_id, first_n, messages, code, text, expected_n in runs:
            queue = self.queues.get((session, sender_id))
            if queue is None or queue.stopped is not None:
                continue
            if first_n + messages <= queue.first_n or first_n > queue.submitted_n:
                continue  # The run is already settled, or was never submitted.
            if code == Code.OUT_OF_ORDER:
                self._out_of_order(queue, first_n, expected_n)
            elif has_moved(code):
                moved = True
            elif not is_final(code) or code == Code.CORRUPT:  # Corruption is transient, since the store gets repaired.
                self._hold(queue, first_n, now)
            elif code == Code.CONFLICTING_RETRY:
                queue.conflicted = True
                self._take_outcome(queue, first_n, SubmitOutcome(messages, 0, False, 0, epoch, ConflictingRetry(text)))
            elif code in (Code.MESSAGE_TOO_LARGE, Code.CONFLICTING_KEY, Code.CLOSED, Code.TOO_OLD, Code.NOT_A_CALL):
                numbers = range(max(first_n, queue.first_n), min(first_n + messages, queue.submitted_n + 1))
                if isinstance(error := error_of(code, text), ConflictingKey):
                    error._original_seq = expected_n
                self.give_up(queue, [n for n in numbers if n not in queue.refusals], error)
            else:
                self._stop(queue, error_of(code, text))  # The session or sender name was refused, so nothing can be stored.
        if self._outbox.drainers:
            self._outbox.wake_drainers()
        return moved

    def give_up(self, queue: SenderQueue, numbers: Sequence[int], error: TrilogueError) -> None:
        """Schedule a request that the SessionActor skip these message numbers. Their waiters will get `error`."""
        if numbers:
            queue.refusals.update(dict.fromkeys(numbers, error))
            if numbers[0] - queue.first_n < queue.sent:
                queue.back_to = numbers[0]
                self._rewind(queue, numbers[0])
            self.ready(queue, first=True)

    def _out_of_order(self, queue: SenderQueue, first_n: int, expected_n: int) -> None:
        """Handle an out-of-order refusal by resubmitting from `expected_n`.

        Other runs that were already in flight get the same refusal. Those refusals are ignored.
        """
        if expected_n < queue.first_n and self.was_restored:
            self._continue_after_restore(queue, expected_n)
        elif expected_n < queue.first_n:
            text = (
                f"session {queue.session!r}: the system expects number {expected_n} of sender {queue.sender!r}, "
                f"but it had acked all up to {queue.first_n - 1}: stop, and run `trilogue verify`"
            )
            self._stop(queue, ProofOfLoss(text))
        elif expected_n <= first_n and not queue.held and queue.back_to != expected_n:
            queue.back_to = expected_n
            self._rewind(queue, expected_n)
            self.ready(queue, first=True)

    def _continue_after_restore(self, queue: SenderQueue, expected_n: int) -> None:
        """Apply rule 7. Renumbering is safe at once, because the system refuses all of the queue's messages in flight."""
        text = (
            f"session {queue.session!r} lacks the last {counted(queue.first_n - expected_n, 'message')} that the system had "
            f"acked to sender {queue.sender!r} of this outbox, as after a restore from a backup"
        )
        refusal = ProofOfLoss(f"{text}: this message was not stored; send it again to continue without them")
        awaited = [n for n, waiter in enumerate(queue.futures, queue.first_n) if waiter is not None and not waiter.done()]
        for n in awaited:
            queue.refusals.setdefault(n, refusal)
        if not awaited:
            self._outbox.failures.add("earlier messages", ProofOfLoss(f"{text}: later messages follow under a new sender id"))
        self._rewind(queue, queue.first_n)
        self._outbox.rename(queue)

    def _hold(self, queue: SenderQueue, n: int, now: float) -> None:
        """After a transient refusal, hold `n` and all later messages until the next retry."""
        self._rewind(queue, n)
        queue.held = True
        queue.tried_at = now
        if not queue.watched:
            queue.watched = True
            self._watched.append(queue)

    def _stop(self, queue: SenderQueue, error: TrilogueError) -> None:
        """Fail all messages of the queue and refuse new ones. Saved messages stay in the file."""
        self._rewind(queue, queue.first_n)
        queue.stopped = error
        self._outbox.abandon(queue)
        self._fail(queue, len(queue.bodies), error)

    # ------------------------------------------------------------------ outcomes

    def _take_outcome(self, queue: SenderQueue, first_n: int, outcome: SubmitOutcome) -> None:
        """Handle an outcome that the fast path does not: a duplicate, an out-of-order outcome, a skip or a failure."""
        if outcome.messages <= 0 or first_n + outcome.messages - 1 > queue.submitted_n:
            raise ProtocolError(f"received a response for message numbers from {first_n} on, which were never submitted")
        if first_n + outcome.messages <= queue.first_n:
            return
        queue.early[first_n] = outcome
        before = queue.first_n
        while queue.early:
            start = next((n for n, early in queue.early.items() if n <= queue.first_n < n + early.messages), None)
            if start is None:
                break
            self._next_outcome(queue, start, queue.early.pop(start))
        for n in [n for n, early in queue.early.items() if n + early.messages <= queue.first_n]:
            del queue.early[n]
        if queue.first_n != before:
            queue.tries = queue.back_to = 0
            self._end_conflict(queue)

    def _next_outcome(self, queue: SenderQueue, first_n: int, outcome: SubmitOutcome) -> None:
        known = queue.first_n - first_n
        messages = outcome.messages - known
        if outcome.error is not None:
            self._fail(queue, messages, outcome.error)
            return
        if outcome.first_seq == 0:
            for n in range(queue.first_n, queue.first_n + messages):
                text = f"number {n} of sender {queue.sender!r} in session {queue.session!r} had been given up: send it again"
                self._fail(queue, 1, queue.refusals.get(n) or ConflictingRetry(text))
            return
        sender_id = queue.sender_id
        n = queue.first_n
        seq = outcome.first_seq + known
        for future in self._pop(queue, messages):
            queue.refusals.pop(n, None)
            if future is not None and not future.done():
                # A message is a duplicate if its key was used before, or if its number was stored before this client submitted
                # it, as happens with a copied or restored outbox file. The client's own retries are not duplicates.
                duplicate = outcome.duplicate == REPEATED_KEY or (bool(outcome.duplicate) and n > queue.retried_n)
                details = outcome.copies, outcome.epoch, duplicate, outcome.machines
                future.set_result(_new(Ack, (queue.session, seq, queue.sender, sender_id, n, *details)))
            n += 1
            seq += 1
        self._outbox.heads.note(queue.session, seq - 1)

    def _fail(self, queue: SenderQueue, messages: int, error: TrilogueError) -> None:
        """Fail the next `messages` messages, which are not stored and never will be."""
        first_n = queue.first_n
        if error is not GIVEN_UP_BEFORE:
            queue.fail_flushes(first_n, error)
        for n, waiter in enumerate(self._pop(queue, messages), first_n):
            if queue.refusals.pop(n, None) is not GIVEN_UP_BEFORE:
                self._outbox.failures.fail(queue, waiter, error)

    def _pop(self, queue: SenderQueue, messages: int) -> list[Waiter | None]:
        """Remove the next `messages` settled messages, update all counters, and return their waiters."""
        sent = queue.sent
        sent_bytes = queue.sent_bytes
        futures, size = queue.pop(messages)
        self.in_flight_messages -= sent - queue.sent
        self.in_flight_bytes -= sent_bytes - queue.sent_bytes
        outbox = self._outbox
        outbox.messages -= messages
        outbox.messages_settled += messages
        outbox.bytes -= size
        if queue.batches:
            outbox.settled(queue)
        return futures

    def _end_conflict(self, queue: SenderQueue) -> None:
        if queue.conflicted and queue.first_n > queue.submitted_n and queue.stopped is None:
            self._outbox.rename(queue)
