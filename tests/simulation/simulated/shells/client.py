"""A simulated client: the product's outbox and inbox, with glue code in place of `Link` and `Buffer`.

Everything that the client receives is recorded in the history for the checker. It also sends things that a correct client never
would: old retries, out-of-order numbers and overlapping page requests.
"""

from collections import deque
from functools import partial
from itertools import count
from random import Random
from typing import Any, NamedTuple

from msgspec import structs

from simulated.scheduler import Link, Process
from simulated.shells.file import OutboxFile
from trilogue import wire
from trilogue.actors.protocol.errors import ConflictingKey, GivenUp, MessageTooLarge, ProofOfLoss, TrilogueError
from trilogue.actors.protocol.format.blocks import reader_runs_of
from trilogue.actors.protocol.ids import sender_id_of, stream_id_of
from trilogue.actors.protocol.limits import KIB, tuned
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.timing.backoff import ReconnectPacer
from trilogue.client.connection.links import delivery_of
from trilogue.client.outbox.deadlines import Deadlines
from trilogue.client.outbox.durable import FileOutbox, OutboxCommit
from trilogue.client.outbox.parcels import OWNER, WIDTH
from trilogue.client.reading.subscriptions import Inbox

SENDER_SUFFIXES = ("", "", "", "-b", "-c")
POLL_MS = 30
TICK_MS = 25
CREDIT = 6
BYTES = 16 * KIB
SCALE = 100
"""Simulated ms per second of the client's backoff. The simulation runs about ten times as fast as production."""

LIMITS = tuned(
    body_bytes_max=128,
    run_messages_max=4,
    submit_bytes_max=1024,
    in_flight_messages_max=24,
    wire_bytes_max=256 * KIB,
    frame_bytes_max=128 * KIB,
    frame_bytes_target=200,
    journal_file_bytes=256 * KIB,
    history_bytes_max=16 * KIB,
    page_bytes_max=4 * KIB,
    credit_bytes_max=16 * KIB,
    states_names_max=64,
    records_sessions_max=64,
)


class Posted(NamedTuple):
    """Stands for a message in the history. Its sender id and its number are known only once it is saved or submitted.

    `mark` is unique in a run, and travels as the message's send time.
    """

    session: str
    sender: str
    mark: int


def with_numbers(history: list[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
    """Return the history with a sender id, a session and a number in place of each `Posted`."""
    numbers: dict[Posted, tuple[str, int]] = {}
    facts: list[tuple[Any, ...]] = []
    for kind, now, *fact in history:
        if kind == "numbered" and numbers.setdefault(fact[0], fact[1]) != fact[1]:
            facts.append(("renumbered", now, *fact))
    for kind, now, *fact in history:
        if fact and type(posted := fact[0]) is Posted:
            sender_id, n = numbers.get(posted, (f"{posted.sender}/never", posted.mark))
            fact = [sender_id, posted.session, n, *fact[1:]]
        if kind != "numbered":
            facts.append((kind, now, *fact))
    return facts


class OutcomeFuture:
    """A stand-in for the future of one message's outcome."""

    def __init__(self, client: ClientProcess, posted: Posted) -> None:
        self.client, self.posted = client, posted
        self._done = False

    def done(self) -> bool:
        return self._done

    def set_result(self, ack: Any, /) -> None:
        self._done = True
        self.client.note("numbered", self.posted, (ack.sender_id, ack.n))
        self.client.record_outcome("told", self.posted, ack.seq)

    def set_exception(self, error: TrilogueError, /) -> None:
        self._done = True
        if isinstance(error, GivenUp):
            self.client.record_outcome("given_up", self.posted, error.may_be_stored)
            self.client.world.count(f"client: notified that it {'may be' if error.may_be_stored else 'is not'} stored")
            return
        kind = {MessageTooLarge: "too_large", ProofOfLoss: "forgotten", ConflictingKey: "key_taken"}.get(type(error), "refused")
        self.client.record_outcome(kind, self.posted, str(error))


class Reader:
    """A program's read state in one session: its inbox, its undelivered messages and its cursor."""

    def __init__(self, name: str, session: str, after: int, cursor: str, group: Group) -> None:
        self.name, self.session, self.cursor, self.group = name, session, cursor, group
        self.inbox = Inbox(after, CREDIT)
        self.buffer: deque[Message] = deque()
        self.is_reading_page = False


class Group:
    """A subscription with one reader per session and shared credit. A slow subscription grants credit late."""

    def __init__(self, slow: bool) -> None:
        self.readers: dict[str, Reader] = {}
        self.slow = slow
        self.number = 0
        self.outstanding = 0

    @property
    def room(self) -> int:
        """The number of further messages that the subscription accepts."""
        return CREDIT - self.outstanding - sum(len(reader.buffer) for reader in self.readers.values())


class ClientProcess(Process):
    """One incarnation of a client, from loading its outbox file until it is killed."""

    def __init__(self, world: Any, name: str, sessions: list[str], file: OutboxFile) -> None:
        super().__init__(world, name)
        self.world: Any = world
        self.sessions = sessions
        self.file = file
        self.outbox = FileOutbox(LIMITS, world.fresh_id, self._wake, self._commit, self._tidy_soon)
        self.outbox.restore(f"{name}.db", file.load())
        self.outbox.route(partitions=1)
        self.flow = self.outbox.flow(0)
        self.deadlines = Deadlines(self.outbox)
        self.pace = ReconnectPacer()
        self.old: list[wire.Submit] = []  # Each has one acked message.
        self.sent: dict[int, wire.Submit] = {}  # By id.
        self._extra_ids = count(1 << 40)  # For what the outbox has not submitted.
        self.link: Link | None = None
        self.acked_here: dict[str, int] = {}  # session -> highest seq acked on this connection
        self._heard_at = 0
        self._woken = False
        self._numbers = 0
        self.readers: list[Reader] = []
        self.groups = [self._follow(name, [session]) for session in sessions]
        self.groups.append(self._follow(f"{name} all", sessions))
        for _, parcel in self.flow.parcels:
            for at, one in enumerate(parcel.columns.messages()):
                if one.ticket not in self.outbox.refusals:
                    parcel.columns.owners[at] = OutcomeFuture(self, Posted(one.session, one.sender, one.sent_at_us))
        self._inherited = {one for _, parcel in self.flow.parcels for one in parcel.columns.owners}
        world.at(0, self, self._connect)
        world.at(TICK_MS, self, self._tick)

    def _follow(self, name: str, sessions: list[str]) -> Group:
        """Subscribe to these sessions in one subscription, starting at their cursors."""
        group = Group(slow=name != self.name)
        for session in sessions:
            cursor = f"{name}: {session}"
            reader = Reader(name, session, self.file.cursors.get(cursor, 0), cursor, group)
            group.readers[session] = reader
            self.readers.append(reader)
            self.world.history.append(("opened", self.world.now, name, session, reader.inbox.at))
        return group

    @property
    def unanswered(self) -> int:
        """The number of messages without an outcome."""
        return self.outbox.messages

    @property
    def done(self) -> bool:
        """Whether every enqueued message has an outcome."""
        return not self.unanswered

    def note(self, kind: str, posted: Posted, *details: Any) -> None:
        self.world.history.append((kind, self.world.now, posted, *details))

    def record_outcome(self, kind: str, posted: Posted, what: Any) -> None:
        self.world.note(self.name, kind, posted.session, posted.mark, what)
        self.note(kind, posted, what)

    # ------------------------------------------------------------------ the application

    def enqueue(self, rng: Random, request: bytes = b"", key: str | None = None) -> Posted | None:
        """Call `post` or `send`, under one of the client's senders. Occasionally the message exceeds the size limit."""
        if self.flow.stopped is not None:
            return None
        posted = Posted(rng.choice(self.sessions), self.name + rng.choice(SENDER_SUFFIXES), len(self.world.history))
        size = 100 if rng.random() < 0.03 else rng.randrange(0, 40)
        body = request or f"{posted.sender}:{posted.session}:{posted.mark}:".encode() + bytes(size)
        self.note("handed", posted, body)
        self.outbox.enqueue(
            posted.session, body, posted.sender, OutcomeFuture(self, posted), posted.mark, key, rng.random() < 0.3
        )
        return posted

    def enqueue_with_a_key(self, rng: Random) -> None:
        """Send a keyed request that may be a repeat. Occasionally the key belongs to a different request."""
        key = f"k{rng.randrange(4)}"
        if posted := self.enqueue(rng, f"{key}{'!' if rng.random() < 0.1 else ''}".encode(), key):
            self.note("keyed", posted, key)

    def enqueue_with_a_deadline(self, rng: Random) -> None:
        """Send a message that expires after a deadline."""
        if posted := self.enqueue(rng):
            after_s, ticket = rng.choice((0.2, 0.5, 1.0, 2.0, 5.0)), self.outbox.last_ticket
            self.deadlines.watch(range(ticket, ticket + 1), self.world.now / SCALE + after_s, after_s)
            self.flow.hurry()
            self.note("may_end", posted)

    def cancel_one(self, rng: Random) -> None:
        """Cancel one of the pending messages, if possible. A program has no future for one of a previous process."""
        futures = self.flow.fields[OWNER::WIDTH] + [one for _, parcel in self.flow.parcels for one in parcel.columns.owners]
        if futures and (future := rng.choice(futures)) is not None and future not in self._inherited:
            self.note("may_end", future.posted)
            if self.deadlines.cancel(future):
                self.world.count("client: a message was cancelled")

    def retry_an_old_one(self, rng: Random) -> None:
        """Retry a message that was acked long ago, because deduplication has no time limit."""
        if self.flow.is_open and self.link is not None and self.old:
            self.world.count("client: an old retry")
            self._submit(self.link, structs.replace(rng.choice(self.old), id=next(self._extra_ids)), is_own=False)

    def skip_ahead(self, rng: Random) -> None:
        """Submit the last saved parcel before the one that precedes it. It must be refused, unless that one is stored."""
        lanes = [lane for lane in self.flow.lanes.values() if lane.parcels]
        if self.flow.is_open and self.link is not None and len(lanes) == 1 and not self.outbox.refusals:
            [lane] = lanes
            *_, before, last = [None, None, *lane.unsent]
            if before is not None and last.columns.ns[-1] <= self.outbox.sendable_n:
                last.submissions += 1
                self.world.count("client: a number too early")
                submit = wire.Submit(next(self._extra_ids), last.columns.batch(), lane.stream.secret, before.columns.ns[-1])
                self._submit(self.link, submit)

    # ------------------------------------------------------------------ the file

    def _wake(self) -> None:
        if not self._woken:
            self._woken = True
            self.world.at(0, self, self._flush)

    def _flush(self) -> None:
        self._woken = False
        self.outbox.save()
        self._pump()

    def _commit(self, commit: OutboxCommit) -> None:
        self.world.at(self.world.rng.randrange(1, 6), self, self._committed, commit)

    def _committed(self, commit: OutboxCommit) -> None:
        self.file.apply(commit)
        for saved in commit.batches.values():
            for session, sender, secret, n, _, _, mark, *_ in saved.messages.rows():
                self.note("numbered", posted := Posted(session, sender, mark), (sender_id_of(sender, stream_id_of(secret)), n))
                self.note("saved", posted)
        self.outbox.committed(None)
        self._pump()

    def _tidy_soon(self) -> None:
        self.world.at(20, self, self.outbox.tidy)

    # ------------------------------------------------------------------ connections

    def _connect(self) -> None:
        if self.world.client_network.bad and (left_s := self.pace.wait_s(self.world.now / 1000)) > 0:
            self.world.at(int(left_s * 1000) + 1, self, self._connect)
            return
        self.pace.began(self.world.now / 1000, self.world.client_network.begun(self))
        session = self.world.route(self) if self.world.client_network.is_up(self) else None
        if session is None:
            self.world.at(self.world.rng.randrange(3, 12), self, self._connect)
            return
        self.link = link = Link(self.world, self, session)
        self.acked_here = {}
        self._heard_at = self.world.now
        self.world.at(self.world.delay(), session, session.accept, link)
        self.world.client_network.connected(self, link)

    def on_closed(self, link: Link) -> None:
        if link is self.link:
            self.link = None
            self.flow.closed()
            for group in self.groups:
                group.number = 0
            self.world.at(self.world.rng.randrange(1, 20), self, self._connect)

    def _tick(self) -> None:
        self.world.at(TICK_MS, self, self._tick)
        self.deadlines.expire(self.world.now / SCALE)
        self.outbox.save()
        link = self.link
        if link is None:
            return
        silent = self.world.now - self._heard_at
        waits = self.flow.in_flight_messages or not self.flow.is_open
        if (waits and silent > 6 * POLL_MS) or silent > 20 * POLL_MS:
            link.close(self)  # Look for the writer elsewhere.
            return
        self.flow.retry(self.world.now / SCALE)
        self._pump()

    def _pump(self) -> None:
        link = self.link
        while link is not None and (submit := self.flow.take(self.world.now / SCALE)) is not None:
            if submit.given_up:
                self.world.count("client: a number given up")
            if len(self.flow.lanes) > 1:
                self.world.count("client: a second stream")
            self._submit(link, submit)

    def _submit(self, link: Link, submit: wire.Submit, *, is_own: bool = True) -> None:
        for row, (session, sender, _, n, _, _, mark, *_) in enumerate(submit.batch.rows()):
            self.note(
                "numbered", posted := Posted(session, sender, mark), (sender_id_of(sender, stream_id_of(submit.secret)), n)
            )
            if is_own and row not in submit.given_up:
                self.note("submitted", posted)
        self.sent[submit.id] = submit
        link.send(self, submit)

    # ------------------------------------------------------------------ responses

    def on_message(self, link: Link, message: wire.Message) -> None:
        if link is not self.link:
            return
        self._heard_at = self.world.now
        self.world.client_network.answered(self)
        match message:
            case wire.Open(0, epoch):
                if not self.flow.opened(self.world.now / SCALE, epoch):
                    self.world.count("client: an old epoch is left")
                    link.close(self)
                    return
                self._subscribe_all()
            case wire.Waiting(partition, _, readable):
                if partition != 0:
                    link.close(self)
                elif readable:
                    self.flow.paused()
                else:
                    self.flow.closed()
            case wire.Acked():
                self._note_acks(message)
                self.flow.acked(self.world.now / SCALE, message)
            case wire.Refused():
                self.world.note(self.name, "refused", message.id, message.code, message.last_n)
                if self.flow.refused(self.world.now / SCALE, message):
                    link.close(self)
            case wire.Deliver(numbers, batch):
                for group in [group for group in self.groups if group.number in numbers]:
                    reader = group.readers[batch.session]
                    fact = (reader.name, group.number, batch.session, batch.first_seq, len(batch))
                    self.world.history.append(("pushed", self.world.now, *fact))
                    group.outstanding -= len(batch)
                    self._arrived(reader, batch)
                self.world.count("client: a delivery for several readers" if len(numbers) > 1 else "client: a delivery")
            case wire.Ended(number, _, _, (session, first_available)):
                for group in [group for group in self.groups if group.number == number]:
                    group.number = 0
                    self._trimmed(group.readers[session], first_available)
                    self._subscribe_all()
        self._pump()

    def _trimmed(self, reader: Reader, first_available: int) -> None:
        """Handle a trim past the reader's position: report it after the delivered messages, and resume at `first_available`."""
        self._take(reader)
        if first_available <= reader.inbox.at + 1:
            return
        self.world.count("client: a reader was notified of a trim")
        fact = reader.name, reader.session, first_available
        self.world.history.append(("trimmed", self.world.now, *fact))
        reader.inbox = Inbox(first_available - 1, CREDIT)
        self.world.at(self.world.rng.randrange(0, 4), self, partial(self._move_cursor, reader, first_available - 1))
        if reader.group.number and self.link is not None:
            self.link.send(self, wire.Unsubscribe(reader.group.number))
        reader.group.number = 0
        self._subscribe_all()

    def _note_acks(self, acked: wire.Acked) -> None:
        """Record the SessionActor's acks for the checker, regardless of how the client handles them."""
        submit = self.sent[acked.id]
        for row, ((session, sender, _, n, _, _, mark, *_), seq) in enumerate(zip(submit.batch.rows(), acked.seqs, strict=True)):
            self.world.note(self.name, "acked", session, n, seq)
            self.acked_here[session] = max(seq, self.acked_here.get(session, 0))
            self.note("acked", Posted(session, sender, mark), seq)
            if row not in submit.given_up:
                self.old.append(wire.Submit(0, submit.batch.part(row, row + 1), submit.secret))
            elif seq:
                self.world.count("client: given up, and stored after all")

    # ------------------------------------------------------------------ readers

    def _subscribe_all(self) -> None:
        for group in self.groups:
            if not group.number:
                self._subscribe(group)

    def _subscribe(self, group: Group) -> None:
        link = self.link
        if link is None:
            return
        self._numbers += 1
        group.number = number = self._numbers
        group.outstanding = 0
        group.outstanding = max(group.room, 1)

        def then(answer: Any) -> None:
            if (answer is None or answer[0]) and group.number == number:
                group.number = 0

        places = []
        for reader in group.readers.values():
            places.append([reader.session, reader.inbox.at])
            fact = (reader.name, number, reader.session, reader.inbox.at)
            self.world.history.append(("subscribed", self.world.now, *fact))
        link.request(self, wire.Subscribe(number, places, group.outstanding, BYTES), then=then)

    def _arrived(self, reader: Reader, batch: wire.ReaderBatch | None) -> None:
        reader.buffer.extend(reader.inbox.add(delivery_of(batch).messages) if batch else ())
        if reader.inbox.missing is not None:
            after, upto = reader.inbox.missing
            self._ask_page(reader, after, min(CREDIT, upto - after))
        if self.world.rng.random() < (0.1 if reader.group.slow else 0.5):
            self.world.at(self.world.rng.randrange(0, 60), self, self._take, reader)

    def _ask_page(self, reader: Reader, after: int, limit: int) -> None:
        link = self.link
        if link is None or reader.is_reading_page or not self.flow.is_open:
            return
        reader.is_reading_page = True
        asked_at = reader.inbox.at if after == reader.inbox.at else -1

        def then(answer: Any) -> None:
            reader.is_reading_page = False
            if answer is None or answer[0]:
                return
            if isinstance(answer[1][0], int):
                if reader.inbox.at == asked_at:
                    self._trimmed(reader, answer[1][0])
            else:
                self._arrived(reader, answer[1][0])

        link.request(self, wire.History(reader.session, after, limit), then=then)

    def request_a_page(self, rng: Random) -> None:
        """Read a page alongside the subscription. The page may overlap it or be ahead of it."""
        reader = rng.choice(self.readers)
        self._ask_page(reader, reader.inbox.at + rng.randrange(0, 4), rng.randrange(1, 8))

    def take_messages(self, rng: Random) -> None:
        """Consume the undelivered messages."""
        self._take(rng.choice(self.readers))

    def _take(self, reader: Reader) -> None:
        """Deliver the waiting messages, and then advance the cursor."""
        handed_on: list[Message] = []
        while reader.buffer:
            handed_on.append(reader.buffer.popleft())
        for message in handed_on:
            fact = (message.session, message.seq, message.sender_id, message.n, message.body)
            self.world.history.append(("delivered", self.world.now, reader.name, *fact))
        if handed_on:
            self.world.at(self.world.rng.randrange(0, 4), self, partial(self._move_cursor, reader, handed_on[-1].seq))
        self._top_up(reader.group)

    def _move_cursor(self, reader: Reader, seq: int) -> None:
        self.file.cursors[reader.cursor] = seq

    def _top_up(self, group: Group) -> None:
        room = group.room
        if room > 0 and group.number and self.link is not None:
            group.outstanding += room
            self.link.send(self, wire.Credit(group.number, room, BYTES))

    def read_history(self, rng: Random) -> None:
        """Read a page of history, independently of any subscription."""
        link = self.link
        if link is None or not self.flow.is_open:
            return
        session, after = rng.choice(self.sessions), rng.randrange(0, 30)

        def then(answer: Any) -> None:
            if answer is None or answer[0]:
                return
            page = answer[1][0]
            first = page if isinstance(page, int) else page.first_seq if page else after + 1
            self.world.history.append(("page", self.world.now, self.name, session, after, first, isinstance(page, int)))
            for run in reader_runs_of(page) if isinstance(page, wire.ReaderBatch) else []:
                _, name, sender_id, first_n, first_seq, _, _, bodies = run
                for k, body in enumerate(bodies):
                    self.world.history.append(
                        ("read", self.world.now, self.name, name, first_seq + k, sender_id, first_n + k, body)
                    )

        link.request(self, wire.History(session, after, rng.randrange(1, 8)), then=then)

    def trim_one(self, rng: Random) -> None:
        """Trim old messages of a session."""
        link = self.link
        if link is None or not self.flow.is_open:
            return
        session = rng.choice(self.sessions)
        before = rng.randrange(1, max(2, self.acked_here.get(session, 0) + 2))
        self.world.history.append(("trim", self.world.now, session, before))

        def then(answer: Any) -> None:
            if answer is not None and answer[0] == 0:
                self.world.count("client: a trim was answered")
                self.world.history.append(("trim_done", self.world.now, session, before))

        link.request(self, wire.Trim(session, before), then=then)

    def query_first_seq(self, session: str) -> None:
        """Query a session's first available seq at the end of the run."""
        link = self.link
        if link is None or not self.flow.is_open:
            return

        def then(answer: Any) -> None:
            if answer is not None and answer[0] == 0:
                page, head = answer[1]
                first = page if isinstance(page, int) else page.first_seq if page else head + 1
                self.world.history.append(("begins", self.world.now, session, first))

        link.request(self, wire.History(session, 0, 1), then=then)

    def request_heads(self, rng: Random) -> None:
        """Query the heads of the client's sessions, and of some sessions that do not exist."""
        link = self.link
        if link is None or not self.flow.is_open:
            return
        sessions = [*self.sessions, *(f"nobody-{rng.randrange(3)}" for _ in range(rng.randrange(3)))]
        acked = dict(self.acked_here)

        def then(answer: Any) -> None:
            if answer is not None and answer[0] == 0:
                for session, head in zip(sessions, answer[1], strict=True):
                    self.world.count("client: a head was received")
                    fact = (self.name, session, acked.get(session, 0), head)
                    self.world.history.append(("heads", self.world.now, *fact))

        link.request(self, wire.Heads(sessions), then=then)

    def settle(self) -> None:
        """After the faults, consume all messages and retry failed subscriptions."""
        if self.flow.is_open:
            self._subscribe_all()
        for reader in self.readers:
            self._take(reader)
