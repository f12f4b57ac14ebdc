"""Decides which messages to submit to a partition next, and interprets the responses.

Pure: events are method calls that receive `now`, and `PartitionFlow.take` returns what to submit. A flow has the open rows of
its log, and for each stream a *lane*, which is a `StreamQueue` of parcels (``parcels``). An outbox in memory seals rows when
they are due to be submitted, and one with a file when it saves them.

**Order.** A log keeps the order within a stream, because each submission names the number before it. Between streams the flow
does: a parcel waits while one with lower numbers in another stream has one of its sessions. After a move, or with a copy of an
outbox file, a log may have the named number without the ones before it. So a stream from a file has only one parcel in flight,
until the log has stored a new message of it.

**Side streams.** Nearly all messages go in the main stream. Two kinds would wait needlessly there, or make others wait. If
posts to `sensor-*` fill ten parcels, a `send` to `alerts` overtakes them in the *express* stream. And a call with an
`Attachment` waits for that in a stream of its own, together with the later messages of its session.

**Retries.** After a lost connection or a refusal, a lane starts again from its first parcel. A *pause*, in which the
SessionActor only waits for a store, repeats nothing: that would add to the load that has often caused the wait. For the same
reason, a lane without a response repeats only as much as fills one submission. It does so 1, 3, 5, 5 … seconds after its last
ack, or later while acks are slow (``timing.failure_detector``).

**Conflicts.** A log may report that it will never store a message in its stream, as with a copy of an outbox file. The stream
then gets no new messages, and that one moves to the stream's successor. It keeps its number, and so its place in the order.

**Losses.** If a log lacks a number that it has acked, the flow stops. After a restore from a backup it continues instead, and
fails the messages that have waiters, so that the program learns of the loss. Those of a previous process have no waiter who
could send them again, so they are stored.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import batched, compress, count, islice
from math import inf
from operator import not_
from typing import Final, Protocol

from msgspec.structs import replace

from trilogue import wire
from trilogue.actors.protocol.errors import ProofOfLoss, ProtocolError, TrilogueError
from trilogue.actors.protocol.format.refusals import Code, has_moved
from trilogue.actors.protocol.layout import partition_number
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.timing.backoff import retry_after_s
from trilogue.actors.protocol.timing.failure_detector import ResponseTime
from trilogue.client.outbox.bulk_window import BulkWindow, cost_bytes
from trilogue.client.outbox.parcels import (
    ROW_BYTES,
    SESSION,
    SIZE,
    TICKET,
    WIDTH,
    Attachment,
    Fields,
    Parcel,
    PendingMessage,
    Prepare,
    SealedRows,
    Stream,
    end_of,
    fitting,
    joined,
    messages_in,
    rows_where,
    sealed,
)
from trilogue.client.outbox.submit_pacing import EXTENDED_MESSAGES_MIN, PIPELINE_MESSAGES_MIN, Pacer

MAIN: Final = 0
EXPRESS: Final = 1
ATTACHED: Final = range(2, 10)
"""The roles of an outbox's streams. If more sessions of a log wait for attachments than these roles, some share a stream."""
STALLED_S: Final = 0.25
"""A flow that has had no ack for this long stops using up the window that all flows share (``bulk_window``)."""
NEARLY_FULL: Final = 7 / 8


class FlowOwner(Protocol):
    """The part of `Outbox` that a flow uses. Importing that class would be circular."""

    durable: bool
    limits: Limits
    messages: int
    bytes: int
    last_n: int
    sendable_n: float
    streams: dict[int, Stream]
    flows: dict[int, PartitionFlow]
    refusals: dict[int, TrilogueError]
    attachments: dict[int, Attachment]
    former: dict[int, tuple[str, int]]
    prepare: Prepare
    new_pacer: Callable[[], Pacer]
    window: BulkWindow

    def stream(self, role: int) -> Stream: ...

    def settle(self, flow: PartitionFlow, stream: Stream, parcel: Parcel, acked: wire.Acked) -> None: ...

    def report_restore(self, flow: PartitionFlow, lane: StreamQueue, text: str) -> None: ...

    def stop(self, flow: PartitionFlow, error: TrilogueError) -> None: ...


class StreamQueue:
    """The parcels of one stream for one log. The first `sent` are in flight."""

    __slots__ = ("has_gone_back", "is_held", "parcels", "sent", "stream", "tried_at", "tries")

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.parcels: deque[Parcel] = deque()
        self.sent = 0
        self.is_held = False  # True after a refusal, until the next retry.
        self.has_gone_back = False  # True from a refusal for a missing number until the next ack.
        self.tried_at = 0.0
        self.tries = 0

    @property
    def unsent(self) -> Iterator[Parcel]:
        """The parcels that are not in flight."""
        return islice(self.parcels, self.sent, None)


class PartitionFlow:
    """The pending messages of one log."""

    def __init__(self, log: int, outbox: FlowOwner) -> None:
        self.log = log
        self.is_open = False
        self.was_restored = False  # True if the system has ever been restored from a backup.
        self.stopped: TrilogueError | None = None
        self.epoch = 0  # The highest epoch seen.
        self.fields: Fields = []  # The open rows, by ticket.
        self.urgent: set[str] = set()  # The sessions that have an urgent one (``submit_pacing``).
        self.urgent_n = 0  # No later number is urgent.
        self.lanes: dict[Stream, StreamQueue] = {}
        self.sealed_messages = 0
        self.in_flight_messages = 0
        self.in_flight_bytes = 0
        self.turn_at = -inf  # When the flow last submitted its share of the window.
        self.jitter = 0.0  # A random factor for retry delays.
        self.submit_now: Callable[[], bool] = lambda: False  # Set by the link, to submit what `take_alone` returns.
        self.pacer = outbox.new_pacer()
        self.pacer.pipeline = self._pipeline
        self.response_time = ResponseTime()  # Of the writes since the last OPEN.
        self._outbox = outbox
        self._limits = limits = outbox.limits
        self._rows_max = min(limits.turn_runs_max, limits.run_messages_max, limits.in_flight_messages_max)
        self._is_paused = False
        self._is_oldest_next = False  # Side streams go first only every other time, so that they starve nothing.
        self._last_id = 0
        self._repeats: deque[tuple[StreamQueue, Parcel]] = deque()  # In flight, and due to be submitted again.

    @property
    def waiting(self) -> bool:
        """Whether `take` may have something to submit."""
        return self.sealed_messages > self.in_flight_messages or bool(
            self._repeats or (self.fields and not self._outbox.durable)
        )

    @property
    def busy(self) -> bool:
        """Whether `retry` must be called."""
        return self.sealed_messages > 0

    @property
    def parcels(self) -> Iterator[tuple[Stream, Parcel]]:
        """All parcels, with their streams. Thread-safe."""
        return ((lane.stream, parcel) for lane in [*self.lanes.values()] for parcel in [*lane.parcels])

    # ------------------------------------------------------------------ sealing

    def hurry(self, *, is_overtaking: bool = True) -> None:
        """Make the newest row urgent. Unless it `is_overtaking`, it keeps its place, and all earlier messages become urgent."""
        if self.fields:
            self.urgent.add(self.fields[SESSION - WIDTH] if is_overtaking else "")
        if not is_overtaking:
            self.urgent_n = self._outbox.last_n

    def seal(self, last_ticket: float = inf) -> None:
        """Number the open rows up to this ticket, and put them into lanes."""
        at = end_of(self.fields, last_ticket)
        fields, self.fields = self.fields, self.fields[at:]
        del fields[at:]
        outbox, urgent = self._outbox, self.urgent
        attached = self._take_attached(fields) if outbox.attachments else {}
        if urgent:
            self._seal(EXPRESS, self._take_express(fields))
        self._seal(MAIN, fields)
        for role, own in attached.items():
            self._seal(role, own)
        if urgent:
            self.urgent_n = outbox.last_n
            self._bound_urgent()

    def _bound_urgent(self) -> None:
        if len(self.urgent) * WIDTH > 2 * len(self.fields):
            self.urgent.intersection_update(self.fields[SESSION::WIDTH])

    def _seal(self, role: int, fields: Fields) -> None:
        outbox, bytes_max = self._outbox, self._limits.submit_bytes_max
        start = 0
        while sizes := fields[start + SIZE : start + self._rows_max * WIDTH : WIDTH]:
            rows = len(sizes) if sum(sizes) + ROW_BYTES * len(sizes) <= bytes_max else fitting(sizes, bytes_max)
            part = fields if rows * WIDTH == len(fields) else fields[start : start + rows * WIDTH]
            self.add(outbox.stream(role), Parcel(sealed(part, outbox.last_n + 1)))
            outbox.last_n += rows
            start += rows * WIDTH

    def _take_express(self, fields: Fields) -> Fields:
        """Remove and return the rows of the urgent sessions, if they have more than a submission to overtake."""
        window = self._outbox.window
        if self.sealed_messages == self.in_flight_messages and len(fields) == WIDTH:
            return []
        main = self.lanes.get(self._outbox.stream(MAIN))
        backlog = [*main.unsent] if main is not None else []
        messages = len(fields) // WIDTH + sum(len(parcel.columns.ns) for parcel in backlog)
        size = sum(fields[SIZE::WIDTH]) + sum(parcel.size_bytes for parcel in backlog)
        if window.is_on:
            fits = cost_bytes(messages, size) <= window.share_bytes
        else:
            fits = messages <= self._rows_max and size + ROW_BYTES * messages <= self._limits.submit_bytes_max
        if fits or not self.is_open:
            return []
        sessions = self.urgent
        for parcel in backlog:
            sessions = sessions - parcel.sessions
        is_urgent = [*map(sessions.__contains__, fields[SESSION::WIDTH])]
        if not 0 < sum(is_urgent) < messages:
            return []
        express = rows_where(fields, is_urgent)
        fields[:] = rows_where(fields, map(not_, is_urgent))
        return express

    def _take_attached(self, fields: Fields) -> dict[int, Fields]:
        """Remove the rows that have an attachment or must follow one, and return them by the roles of their streams."""
        outbox = self._outbox
        roles: dict[str, int] = {}
        for role in ATTACHED:
            if role in outbox.streams and (lane := self.lanes.get(outbox.streams[role])) is not None:
                roles |= {session: role for parcel in lane.parcels for session in parcel.sessions}
        if roles.keys().isdisjoint(fields[SESSION::WIDTH]) and outbox.attachments.keys().isdisjoint(fields[TICKET::WIDTH]):
            return {}
        taken: dict[int, Fields] = {MAIN: []}
        for row in batched(fields, WIDTH, strict=True):
            if row[SESSION] not in roles and row[TICKET] in outbox.attachments:
                roles[row[SESSION]] = min(ATTACHED, key=[*roles.values()].count)
            taken.setdefault(roles.get(row[SESSION], MAIN), []).extend(row)
        fields[:] = taken.pop(MAIN)
        return taken

    def add(self, stream: Stream, parcel: Parcel) -> None:
        """Append a parcel to its lane. Small ones that follow each other become one."""
        if (lane := self.lanes.get(stream)) is None:
            lane = self.lanes[stream] = StreamQueue(stream)
        messages = len(parcel.columns.ns)
        self.sealed_messages += messages
        if lane.parcels and not parcel.submissions and not (last := lane.parcels[-1]).submissions:
            messages += len(last.columns.ns)
            size = last.size_bytes + parcel.size_bytes + ROW_BYTES * messages
            last_n = last.columns.ns[-1]
            is_newest = all(one.parcels[-1].columns.ns[-1] <= last_n for one in self.lanes.values() if one.parcels)
            if is_newest and messages <= self._rows_max and size <= self._limits.submit_bytes_max:
                parcel = Parcel(joined([lane.parcels.pop().columns, parcel.columns]))
        lane.parcels.append(parcel)

    # ------------------------------------------------------------------ finding and removing messages

    def has_upto(self, ticket: int) -> bool:
        """Return whether a message with this ticket or a lower one is pending."""
        if self.fields and self.fields[TICKET] <= ticket:
            return True
        return any(parcel.tickets.start <= ticket for lane in self.lanes.values() for parcel in lane.parcels)

    def tickets_of(self, session: str) -> list[int]:
        """Return the tickets of a session's pending messages."""
        tickets = [*compress(self.fields[TICKET::WIDTH], map(session.__eq__, self.fields[SESSION::WIDTH]))]
        for _, parcel in self.parcels:
            if session in parcel.sessions:
                tickets += compress(parcel.columns.tickets, map(session.__eq__, parcel.columns.sessions))
        return tickets

    def sealed_among(self, tickets: set[int], span: range) -> Iterator[tuple[PendingMessage, bool]]:
        """Yield the sealed messages that have these tickets, all within `span`, and whether each was ever submitted."""
        for _, parcel in self.parcels:
            if parcel.tickets.start < span.stop and span.start < parcel.tickets.stop:
                for message in parcel.columns.where(map(tickets.__contains__, parcel.columns.tickets)).messages():
                    yield message, parcel.submissions > 0

    def drop_open(self, tickets: set[int], span: range) -> list[PendingMessage]:
        """Remove and return the open rows that have these tickets, all within `span`."""
        start, stop = end_of(self.fields, span.start - 1), end_of(self.fields, span.stop - 1)
        fields = self.fields[start:stop]
        is_dropped = [*map(tickets.__contains__, fields[TICKET::WIDTH])]
        self.fields[start:stop] = rows_where(fields, map(not_, is_dropped))
        self._bound_urgent()
        return messages_in(rows_where(fields, is_dropped))

    def drop_after(self, n: int) -> tuple[list[PendingMessage], list[tuple[Stream, SealedRows]]]:
        """Remove and return all open rows, and the messages with numbers above `n`. None of them may be in flight."""
        fields, self.fields = self.fields, []
        self.urgent.clear()
        dropped: list[tuple[Stream, SealedRows]] = []
        for stream, lane in self.lanes.items():
            while lane.parcels and (columns := lane.parcels[-1].columns).ns[-1] > n:
                lane.parcels.pop()
                if kept := bisect_right(columns.ns, n):
                    lane.parcels.append(Parcel(columns.part(0, kept)))
                dropped.append((stream, columns.part(kept)))
                self.sealed_messages -= len(columns.ns) - kept
        return messages_in(fields), sorted(dropped, key=lambda one: one[1].ns[0])

    # ------------------------------------------------------------------ connection state

    def opened(self, now: float, epoch: int) -> bool:
        """Handle an OPEN for `epoch`. Return False if the epoch is stale, which means that the partition has moved."""
        if self._is_paused and epoch == self.epoch:
            self._is_paused = False
            self.pacer.release()
            for lane in self.lanes.values():
                lane.is_held, lane.tried_at, lane.tries = False, now, 0
                for parcel in islice(lane.parcels, lane.sent):
                    parcel.sent_at = now  # The length of a pause says nothing about later responses.
        else:
            self.closed()
            if epoch < self.epoch:
                return False
        self.epoch = epoch
        self.is_open = True
        return True

    def paused(self) -> None:
        """Handle a WAITING message of an open partition. What is in flight stays so."""
        self.is_open = False
        self._is_paused = True

    def closed(self) -> None:
        """Handle a lost connection, or a partition that is not open. Unsettled messages are resubmitted after the next OPEN."""
        self.is_open = self._is_paused = False
        self.response_time = ResponseTime()
        self.pacer.release()
        for lane in self.lanes.values():
            self._rewind(lane)
            lane.is_held, lane.tries = False, 0
            for parcel in lane.parcels:
                parcel.id, parcel.outcome = 0, None

    def _rewind(self, lane: StreamQueue, at: int = 0) -> None:
        """Start again from the lane's parcel with this index. An ack of a parcel still counts until that is resubmitted."""
        for parcel in islice(lane.parcels, at, lane.sent):
            self.in_flight_messages -= len(parcel.columns.ns)
            self.in_flight_bytes -= parcel.size_bytes
        lane.sent = at
        self._repeats.clear()

    # ------------------------------------------------------------------ submissions

    def take(self, now: float) -> wire.Submit | None:
        """Return the next submission, or None if nothing can be submitted now."""
        if not self.is_open:
            return None
        if self._repeats and (repeated := self._repeated()) is not None:
            return repeated
        outbox, limits, pacer, window = self._outbox, self._limits, self.pacer, self._outbox.window
        if self.in_flight_messages >= limits.in_flight_messages_max or self.in_flight_bytes >= limits.in_flight_bytes_max:
            return None
        lane, rows = self._next()
        may_seal = bool(self.fields) and not outbox.durable
        if not rows and not may_seal:
            return None
        pacer.has_urgent = bool(may_seal and self.urgent) or bool(
            lane and lane.parcels[lane.sent].columns.ns[0] <= self.urgent_n
        )
        if window.is_on:
            flows = [flow for flow in outbox.flows.values() if flow is self or now - flow.turn_at < STALLED_S]
            if not window.has_room(sum(cost_bytes(flow.in_flight_messages, flow.in_flight_bytes) for flow in flows)):
                return None
            pacer.release()
        elif not self._is_nearly_full(rows + may_seal * len(self.fields) // WIDTH) and pacer.delays(now):
            return None
        if may_seal and (self.urgent or not self._is_nearly_full(rows)):
            self.seal()
            lane, rows = self._next()
        if lane is None:
            return None
        rows = min(rows, self._rows_max)
        if window.is_on:
            self.turn_at = now
            rows = min(rows, window.share_messages)
            return self._submit(lane, rows, min(window.share_bytes, limits.submit_bytes_max), now)
        if self.in_flight_messages + rows > limits.in_flight_messages_max:
            return None
        rows = min(rows, pacer.messages_max(is_idle=not self.in_flight_messages) or rows)
        submit = self._submit(lane, rows, limits.submit_bytes_max, now)
        pacer.submitted(now, has_waiting=self.waiting and (self._next()[1] > 0 or (may_seal and bool(self.fields))))
        return submit

    def take_alone(self, now: float) -> wire.Submit | None:
        """Like `take`, but faster, for an outbox in memory that has just one message. With None, `take` must follow."""
        if not self.is_open or not self.pacer.submits_alone(now):
            return None
        outbox = self._outbox
        stream = outbox.stream(MAIN)
        outbox.last_n += 1
        fields, self.fields = self.fields, []
        self.add(stream, parcel := Parcel(sealed(fields, outbox.last_n)))
        return self._sent(self.lanes[stream], parcel, parcel.columns.batch(), (), now)

    def _is_nearly_full(self, messages: int) -> bool:
        """Return whether this many messages of the average size nearly fill a submission, so that waiting gains little."""
        size = messages * (self._outbox.bytes // self._outbox.messages + ROW_BYTES)
        return messages >= NEARLY_FULL * self._rows_max or size >= NEARLY_FULL * self._limits.submit_bytes_max

    def _pipeline(self) -> tuple[int, int]:
        """Implement `Pacer.pipeline`."""
        messages = self.sealed_messages - self.in_flight_messages + len(self.fields) // WIDTH
        if self._outbox.messages < PIPELINE_MESSAGES_MIN or messages < EXTENDED_MESSAGES_MIN:
            return messages, 1
        return messages, sum(flow.waiting for flow in self._outbox.flows.values())

    def _next(self) -> tuple[StreamQueue | None, int]:
        """Return the lane whose turn it is, and how many rows of its next parcel can be submitted."""
        if self.sealed_messages == self.in_flight_messages:
            return None, 0
        lanes = [lane for lane in self.lanes.values() if lane.sent < len(lane.parcels) and not lane.is_held]
        if len(lanes) > 1:
            main = None if self._is_oldest_next else self._outbox.streams.get(MAIN)
            lanes.sort(key=lambda lane: (lane.stream is main, lane.parcels[lane.sent].columns.ns[0]))
        for lane in lanes:
            if rows := self._sendable(lane, lane.parcels[lane.sent]):
                return lane, rows
        return None, 0

    def _sendable(self, lane: StreamQueue, parcel: Parcel) -> int:
        """Return how many of a parcel's first rows are saved, have their attachments, and wait for no other stream."""
        outbox, columns = self._outbox, parcel.columns
        if parcel is not lane.parcels[0] and lane.stream.is_inherited and self.log not in lane.stream.leads_in:
            return 0
        rows = bisect_right(columns.ns, outbox.sendable_n)
        for other in self.lanes.values() if rows else ():
            for earlier in other.parcels if other is not lane else ():
                if earlier.columns.ns[0] > columns.ns[0]:
                    break
                if not parcel.sessions.isdisjoint(earlier.sessions):
                    return 0
        if outbox.attachments:
            for row in compress(range(rows), map(outbox.attachments.__contains__, columns.tickets)):
                message = PendingMessage._make(column[row] for column in columns)
                if message.ticket not in outbox.refusals and not outbox.prepare(message, outbox.attachments[message.ticket]):
                    return row
        return rows

    def _submit(self, lane: StreamQueue, rows: int, bytes_max: int, now: float) -> wire.Submit:
        """Submit the lane's next parcel, or as many of its first `rows` as fit."""
        parcel = lane.parcels[lane.sent]
        columns = parcel.columns
        if parcel.size_bytes + ROW_BYTES * rows > bytes_max:
            rows = fitting(columns.sizes[:rows], bytes_max)
        while True:
            part = columns if rows == len(columns.ns) else columns.part(0, rows)
            batch, given_up = self._contents(lane.stream, part)
            if rows == 1 or batch.size_bytes <= self._limits.submit_bytes_max:
                break
            rows //= 2  # The names are longer than estimated.
        if part is not columns:
            lane.parcels[lane.sent] = Parcel(columns.part(rows), parcel.submissions)
            lane.parcels.insert(lane.sent, parcel := Parcel(part, parcel.submissions))
        self._is_oldest_next = not self._is_oldest_next and lane.stream is not self._outbox.streams.get(MAIN)
        return self._sent(lane, parcel, batch, given_up, now)

    def _contents(self, stream: Stream, columns: SealedRows) -> tuple[wire.Batch, Sequence[int]]:
        """Return the batch that stands for these messages, and its rows that are given up."""
        outbox = self._outbox
        given_up = [*compress(count(), map(outbox.refusals.__contains__, columns.tickets))] if outbox.refusals else []
        if given_up:
            columns = columns._replace(bodies=[*columns.bodies], keys=[*columns.keys], headers=[*columns.headers])
            for row in given_up:
                columns.bodies[row], columns.keys[row], columns.headers[row] = b"", None, b""
        if stream.secret:
            return columns.batch(), given_up
        former = [*map(outbox.former.__getitem__, columns.ns)]
        return replace(columns.batch([origin for origin, _ in former]), ns=[n for _, n in former]), given_up

    def _sent(self, lane: StreamQueue, parcel: Parcel, batch: wire.Batch, given_up: Sequence[int], now: float) -> wire.Submit:
        stream = lane.stream
        parcel.was_first = not lane.sent
        if lane.sent:
            parcel.after = lane.parcels[lane.sent - 1].columns.ns[-1]
        else:
            parcel.after = stream.acked.get(self.log, _NOTHING_ACKED)[0]
            lane.tried_at = now
        lane.sent += 1
        self._last_id = parcel.id = self._last_id + 1
        parcel.submissions += 1
        parcel.sent_at = now
        parcel.outcome = None
        self.in_flight_messages += len(parcel.columns.ns)
        self.in_flight_bytes += parcel.size_bytes
        return wire.Submit(parcel.id, batch, stream.secret, parcel.after, given_up)

    def retry(self, now: float) -> float | None:
        """Let `take` repeat what has waited long enough. Return when to call again, or None if nothing waits for that."""
        self.lanes = {stream: lane for stream, lane in self.lanes.items() if lane.parcels}
        next_due = inf
        for lane in self.lanes.values() if self.is_open else ():
            if not lane.sent and not lane.is_held:
                continue
            due = lane.tried_at + max(retry_after_s(lane.tries, self.jitter), self.response_time.patience_s(0.0))
            if due <= now:
                lane.is_held, lane.tried_at, lane.tries = False, now, lane.tries + 1
                self._repeat(lane)
                due = now + retry_after_s(lane.tries, self.jitter)
            next_due = min(next_due, due)
        return None if next_due == inf else next_due

    def _repeat(self, lane: StreamQueue) -> None:
        room = self._limits.submit_bytes_max
        for parcel in islice(lane.parcels, lane.sent):
            room -= cost_bytes(len(parcel.columns.ns), parcel.size_bytes)
            if room < 0 and parcel is not lane.parcels[0]:
                return
            self._repeats.append((lane, parcel))

    def _repeated(self) -> wire.Submit | None:
        """Return the next repeat. It has the same id, so that a SessionActor which has the submission ignores it."""
        while self._repeats:
            lane, parcel = self._repeats.popleft()
            if parcel in lane.parcels and self._sendable(lane, parcel) == len(parcel.columns.ns):
                parcel.submissions += 1
                batch, given_up = self._contents(lane.stream, parcel.columns)
                return wire.Submit(parcel.id, batch, lane.stream.secret, parcel.after, given_up)
        return None

    # ------------------------------------------------------------------ responses

    def _submitted_as(self, response: wire.Acked | wire.Refused) -> tuple[StreamQueue, int] | None:
        """Return the lane and the index of the parcel that a response concerns, or None if the response is outdated."""
        if response.id and response.epoch >= self.epoch:
            for lane in self.lanes.values():
                for at, parcel in enumerate(lane.parcels):
                    if parcel.id == response.id:
                        return lane, at
        return None

    def acked(self, now: float, acked: wire.Acked) -> None:
        """Settle a parcel, once the earlier ones of its stream are settled."""
        self.pacer.pace_s = acked.pace_us / 1_000_000
        if (found := self._submitted_as(acked)) is None:
            return
        lane, at = found
        outbox, parcels = self._outbox, lane.parcels
        messages = len(parcels[at].columns.ns)
        if len(acked.seqs) != messages or (acked.notes and max(acked.notes).row >= messages):
            raise ProtocolError(f"the ack of {messages} messages concerns other messages")
        parcels[at].outcome = acked
        if at:
            return
        took_s = now - parcels[0].sent_at
        lane.has_gone_back = False
        lane.is_held, lane.tried_at, lane.tries = False, now, 0
        while parcels and (outcome := parcels[0].outcome) is not None:
            parcel = parcels.popleft()
            self.sealed_messages -= len(parcel.columns.ns)
            if lane.sent:
                lane.sent -= 1
                self.in_flight_messages -= len(parcel.columns.ns)
                self.in_flight_bytes -= parcel.size_bytes
            outbox.settle(self, lane.stream, parcel, outcome)
        if self.is_open:
            self.response_time.note(took_s)
        if outbox.window.is_on:
            outbox.window.responded(now, took_s, is_limiting=any(flow.waiting for flow in outbox.flows.values()))
        is_empty = not outbox.messages
        self.pacer.responded(messages, has_waiting=not is_empty and self.waiting, is_outbox_empty=is_empty)

    def refused(self, now: float, refused: wire.Refused) -> bool:
        """Handle a refusal. Return True if the partition has moved and must be looked up."""
        if (found := self._submitted_as(refused)) is None or found[1] >= found[0].sent:
            return False
        lane, at = found
        self.pacer.release()
        if has_moved(refused.code):
            return True
        acked_n, session = lane.stream.acked.get(self.log, _NOTHING_ACKED)
        if refused.code != Code.OUT_OF_ORDER:
            self._rewind(lane)
            lane.is_held, lane.tried_at = True, now
        elif refused.last_n < acked_n and lane.parcels[at].was_first:  # Any other refusal may be older than that ack.
            self._has_lost(lane, session)
        elif at and lane.has_gone_back:  # Only the ack of an earlier parcel tells that its last number has left no record.
            self._rewind(lane, at)
            lane.is_held = True
        else:
            self._rewind(lane)
            lane.has_gone_back = True
        return False

    def _has_lost(self, lane: StreamQueue, session: str) -> None:
        partition = partition_number(self.log)
        text = f"partition {partition} lacks messages that it had acked to this outbox, the last of them in session {session!r}"
        if self.was_restored:
            self._rewind(lane)
            for stream in {*self.lanes, *self._outbox.streams.values()}:  # One report stands for all streams.
                stream.acked.pop(self.log, None)
            self._outbox.report_restore(self, lane, f"{text}, as after a restore from a backup")
        else:
            for one in self.lanes.values():
                self._rewind(one)
            self._outbox.stop(self, ProofOfLoss(f"{text}: stop, and run `trilogue verify`"))


_NOTHING_ACKED: Final = 0, ""
