"""An in-memory fake SessionActor for client tests.

It honours streams and credit, and injects faults on request: it can report WAITING, withhold acks, refuse requests,
disconnect, lose its partition or lose data. One instance is one process with one partition; several share a `Cluster`.
"""

import asyncio
import contextlib
import functools
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from typing import Any

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import Server
from trilogue.actors.protocol.delivery.fan_out import MESSAGE_COST_BYTES
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import partition_of, stream_id_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.client import Client, SyncClient
from trilogue.wire import REPEATED_KEY

TOKEN = "a token for tests"
DEADLINE_S = 600.0
Test = Callable[..., Coroutine[Any, Any, None]]


def in_loop(test: Test) -> Callable[..., None]:
    """Run an async test in its own event loop, with a deadline."""

    @functools.wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        asyncio.run(asyncio.wait_for(test(*args, **kwargs), DEADLINE_S))

    return run


async def until(condition: Callable[[], object], what: str) -> None:
    """Wait until `condition` holds. Fail with the message `what` at the deadline."""
    loop = asyncio.get_running_loop()
    begun = loop.time()
    while not condition():
        waited_s = loop.time() - begun
        assert waited_s < DEADLINE_S / 2, f"never came: {what}"
        await asyncio.sleep(0.001 if waited_s < 0.2 else 0.01)


@contextlib.contextmanager
def threaded_actor() -> Iterator[FakeSessionActor]:
    """Run a fake SessionActor in its own thread, for tests of the synchronous client."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    async def start() -> FakeSessionActor:
        actor = FakeSessionActor(Cluster())
        await actor.start()
        return actor

    actor = asyncio.run_coroutine_threadsafe(start(), loop).result(DEADLINE_S)
    try:
        yield actor
    finally:
        asyncio.run_coroutine_threadsafe(actor.server.close(), loop).result(DEADLINE_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@contextlib.asynccontextmanager
async def systems(
    messages: Mapping[str, int],
    partitions: int = 2,
    *,
    sender: str | None = "bob",
    body: bytes = b"",
    trimmed: Mapping[str, int] | None = None,
    **settings: Any,
) -> AsyncIterator[tuple[Client, list[FakeSessionActor]]]:
    """Yield an open client and one SessionActor per partition. Each session is preloaded by "ann" with b"1", b"2", …"""
    cluster = Cluster(partitions)
    for session, count in messages.items():
        cluster.sessions[session] = [(f"ann/{'0' * 32}", n, b"%d" % n + body) for n in range(1, count + 1)]
    cluster.trimmed |= trimmed or {}
    actors = [FakeSessionActor(cluster, partition) for partition in range(partitions)]
    addresses = [await actor.start() for actor in actors]
    try:
        async with Client(sender, address=",".join(addresses), token=TOKEN, **settings) as client:
            yield client, actors
    finally:
        for actor in actors:
            await actor.server.close()


@contextlib.asynccontextmanager
async def system(messages: int = 0, **settings: Any) -> AsyncIterator[tuple[Client, FakeSessionActor]]:
    """Like `systems`, with one partition and `messages` messages in the session "room"."""
    async with systems({"room": messages} if messages else {}, 1, **settings) as (client, [actor]):
        yield client, actor


def opened(actor: FakeSessionActor, **settings: Any) -> SyncClient:
    """Return a synchronous client for `actor`. The caller must open it."""
    return SyncClient("ann", address=actor.server.address, token=TOKEN, **settings)


class Cluster:
    """State shared by all fake actors: each partition's writer and the stored messages."""

    def __init__(self, partitions: int = 1) -> None:
        self.partitions = partitions
        self.writers: dict[int, tuple[int, str]] = {}
        self.sessions: dict[str, list[tuple[str, int, bytes]]] = {}  # session -> (sender_id, n, body), seq - 1 is the index
        self.skips: set[tuple[str, str, int]] = set()
        self.keys: dict[tuple[str, str], int] = {}  # (session, key) -> seq
        self.aliases: dict[tuple[str, str, int], int] = {}  # -> seq
        self.trimmed: dict[str, int] = {}  # session -> first seq that is not trimmed

    def records(self, partition: int) -> dict[tuple[str, str, int], int]:
        """Return the seq of each (session, sender_id, n) in a partition. A skipped number has 0."""
        found = {(name, i, n): seq for name, own in self.sessions.items() for seq, (i, n, _) in enumerate(own, 1)}
        found |= self.aliases | dict.fromkeys(self.skips, 0)
        return {name: seq for name, seq in found.items() if partition_of(name[0], self.partitions) == partition}

    def first(self, session: str) -> int:
        """The first seq that can be read."""
        return self.trimmed.get(session, 1)

    def bodies(self, session: str) -> list[bytes]:
        """The session's bodies in seq order."""
        return [body for _, _, body in self.sessions.get(session, [])]


def page_of(runs: list[list[Any]]) -> wire.ReaderBatch | None:
    """Return runs of one message each as the columns that readers get."""
    rows = [(name, id_[:-33], id_[-33:], n, seq, at, sent, body) for _, name, id_, n, seq, at, (sent,), (body,) in runs]
    return wire.ReaderBatch(*map(list, zip(*rows, strict=True))) if rows else None


class NotYet(Exception):
    """Raised by a test's custom `answer` to defer the response."""


class FakeSessionActor:
    """One listening actor. Set its attributes to inject faults."""

    def __init__(self, cluster: Cluster, partition: int = 0, limits: Limits = DEFAULT_LIMITS) -> None:
        self.cluster = cluster
        self.partition = partition
        self.epoch = 1
        self.is_spare = False  # If true, the actor reports that it owns no partition.
        self.waiting_text: str | None = None  # If set, the actor reports WAITING instead of OPEN.
        self.holding = False  # If true, acks are withheld until `release`.
        self.silent = False  # If true, the actor never responds.
        # For a message, returns the (code, text, number) that refuses it. A temporary code refuses its whole submission.
        self.refuse: Callable[[str, str, int], tuple[int, str, int] | None] = lambda session, sender_id, n: None
        self.refuse_requests: list[tuple[int, str]] = []  # The refusals to return for the next requests.
        self.has_light_user = False  # The response to BULK.
        self.page_messages = 1000
        self.answer_head: Callable[[str, int], int] = lambda session, head: head
        self.heard: list[Any] = []
        self.submitter: Connection | None = None  # the last connection that submitted something
        # (subscription id, session) -> (connection, position)
        self.subscriptions: dict[tuple[int, str], tuple[Connection, int]] = {}
        self.credit: dict[int, list[int]] = {}  # Remaining credit per subscription: [messages, bytes].
        self.spoiled: set[str] = set()  # The secrets of the streams that have had a conflict.
        self._held: list[tuple[Connection, wire.Message]] = []
        info = {"role": "session", "name": f"session-{partition}", "cluster": "test"}
        self.server = Server(TOKEN, info, self._on_message, self._on_opened, lambda connection, reason: None, limits)
        self.limits = limits

    async def start(self, address: str = "127.0.0.1:0", writes: bool = True) -> str:
        """Start listening. With `writes`, also register as the partition's writer."""
        self._loop = asyncio.get_running_loop()
        await self.server.listen(address)
        if writes:
            self.take_over()
        return self.server.address

    async def kill(self) -> None:
        """Simulate a killed process: send nothing more, drop all connections and stop listening."""
        for connection in list(self.server.connections):
            connection.close()
        await self.server.close()

    def take_over(self) -> None:
        """Become the partition's writer in a higher epoch."""
        self.is_spare = False
        self.epoch = max(self.epoch, self.cluster.writers.get(self.partition, (0, ""))[0] + 1)
        self.cluster.writers[self.partition] = (self.epoch, self.server.address)

    def open(self) -> None:
        """Send OPEN on all connections."""
        self.waiting_text = None
        self.greet()

    def wait(self, why: str) -> None:
        """Send WAITING on all connections."""
        self.waiting_text = why
        self.greet()

    def greet(self) -> None:
        """Send the current state on all connections, as if they were new."""
        for connection in self.server.connections:
            self._on_opened(connection)

    def in_its_thread(self, do: Callable[[], object]) -> None:
        """Run `do` on the actor's event loop from another thread."""
        self._loop.call_soon_threadsafe(do)

    def hang_up(self) -> None:
        """Drop all connections."""
        self._held.clear()
        self.subscriptions.clear()
        self.credit.clear()
        for connection in list(self.server.connections):
            connection.close("a test hangs up")

    def release(self) -> None:
        """Send the withheld acks."""
        self.holding = False
        held, self._held = self._held, []
        for connection, message in held:
            connection.send(message)

    def runs(self, session: str, after: int, limit: int) -> list[list[Any]]:
        """Return the session's messages as single-message runs."""
        entries = self.cluster.sessions.get(session, [])[after : after + limit]
        return [[1, session, i, n, seq, 7, [5], [body]] for seq, (i, n, body) in enumerate(entries, after + 1)]

    def received(self, what: type[wire.Message]) -> list[Any]:
        """Return all received messages of type `what`."""
        return [message for message in self.heard if type(message) is what]

    def submitted(self) -> list[list[tuple[str, int, bytes]]]:
        """Return the session, the number and the body of each message in each SUBMIT."""
        return [[(row[0], row[3], row[7]) for row in one.batch.rows()] for one in self.received(wire.Submit)]

    # ------------------------------------------------------------------ internals

    def _on_opened(self, connection: Connection) -> None:
        if self.is_spare:
            connection.send(wire.Waiting(-1, "it is a spare: it owns no partition", False))
        elif self.waiting_text is not None:
            connection.send(wire.Waiting(self.partition, self.waiting_text, False))
        else:
            connection.send(wire.Open(self.partition, self.epoch, 3, self.limits.body_bytes_max))

    def _on_message(self, connection: Connection, message: wire.Message) -> None:
        self.heard.append(message)
        if self.silent:
            return
        match message:
            case wire.Submit():
                self.submitter = connection
                self.submit(connection, message)
            case wire.Credit(number, messages, size):
                if number in self.credit:
                    self._give(number, messages, size)
                    self._feed()
            case wire.Unsubscribe(number):
                self.credit.pop(number, None)
                self.subscriptions = {key: value for key, value in self.subscriptions.items() if key[0] != number}
            case wire.Trim(session, before, id=request) if not 0 < before <= self._head(session) + 1:
                connection.refuse(request, Code.INVALID_RANGE, f"before={before}: 1 to {self._head(session) + 1}")
            case wire.Request(id=request):
                if not isinstance(message, wire.Where | wire.Ping | wire.Bulk) and self.refuse_requests:
                    code, text = self.refuse_requests.pop(0)
                    connection.refuse(request, Code(code), text)
                else:
                    with contextlib.suppress(NotYet):
                        connection.reply(request, self.answer(connection, message))

    def answer(self, connection: Connection, request: wire.Request[Any]) -> Any:
        cluster = self.cluster
        match request:
            case wire.Where():
                writers = {partition: list(writer) for partition, writer in cluster.writers.items()}
                return {"cluster": "test", "partitions": cluster.partitions, "writers": writers, "addresses": []}
            case wire.History(session, after, limit) if after + 1 < cluster.first(session) and after < self._head(session):
                return [cluster.first(session), self._head(session)]
            case wire.Bulk():
                return self.has_light_user
            case wire.History(session, after, limit):
                return [page_of(self.runs(session, after, min(limit, self.page_messages))), self._head(session)]
            case wire.Newest(session, last):
                head = self._head(session)
                start = max(head - min(last, self.page_messages), cluster.first(session) - 1)
                return [page_of(self.runs(session, start, last)), head]
            case wire.Trim(session, before):
                cluster.trimmed[session] = max(before, cluster.first(session))
                return cluster.first(session)
            case wire.Heads(sessions):
                return [self._head(session) for session in sessions]
            case wire.Extents(sessions):
                return [[self._head(session), 0] for session in sessions]
            case wire.Holders():
                return [1, [self.server.address]]  # The fake also acts as the store.
            case wire.Pages(wanted):
                most = self.page_messages
                return [page_of(self.runs(session, after, min(limit, most))) for session, after, limit, *_ in wanted[:most]]
            case wire.Mark():
                return [[1, 7], self.epoch]
            case wire.Facts(sessions, [wire.Fact.DELETED_UPTO]):
                return [[0]] * len(sessions)
            case wire.States(asked, upto=upto):
                return [0, upto, [[self._head(session), {}, False, {}, False] for session, _, _ in asked], []]
            case wire.ChangedSessions():
                return None  # Any session may have changed.
            case wire.Seek():
                return [1, []]
            case wire.Names(wire.Among.KNOWN | wire.Among.WITH_PROPERTIES, start):
                return [sorted(name for name in cluster.sessions if name >= start), [], None]
            case wire.Status():
                return {"keep_rules": [], "keep_s": 0, "keep_bytes": 0}
            case wire.Edits() | wire.Keys():
                return [[], None]
            case wire.Names(_, start):
                named = sorted(name for name in cluster.sessions if name >= start)
                page, rest = named[: self.page_messages], named[self.page_messages :]
                return [page, [[1, len(cluster.sessions[name]), None] for name in page], rest[0] if rest else None]
            case wire.Subscribe(number, sessions, messages, size):
                self._give(number, messages, size)
                begun = []
                for session, after in sessions:
                    begun.append(self._head(session) if after is None else after)
                    self.subscriptions[number, session] = (connection, begun[-1])
                self._feed()  # The client must cope with pushed messages that precede the response.
                return begun
        if self.is_spare:
            return ["session", f"session-{self.partition}", -1, 0, "spare"]
        return ["session", f"session-{self.partition}", self.partition, self.epoch, "open"]

    def _head(self, session: str) -> int:
        return self.answer_head(session, len(self.cluster.sessions.get(session, [])))

    def submit(self, connection: Connection, submit: wire.Submit) -> None:
        response = self.response_to(submit)
        if isinstance(response, wire.Refused):
            connection.send(response)
        else:
            self._answer(connection, response)
        self._feed()

    def response_to(self, submit: wire.Submit) -> wire.Acked | wire.Refused:
        """Store what is new in a SUBMIT."""
        cluster, secret = self.cluster, submit.secret
        records, stream_id = cluster.records(self.partition), stream_id_of(secret)
        last_n = max((n for _, sender_id, n in records if sender_id.endswith(stream_id)), default=0)
        if submit.after > last_n and secret not in self.spoiled:
            return wire.Refused(submit.id, self.epoch, Code.OUT_OF_ORDER, "a number is missing", last_n)
        seqs, notes, stuck = [], [], set()
        for row, (session, sender, origin, n, _, _, _, body, key, _) in enumerate(submit.batch.rows()):
            name = session, f"{sender}/{stream_id}" if secret else sender + origin, n
            refusal, original = self.refuse(*name), cluster.keys.get((session, key), 0)
            seq, note, follows = 0, None, secret or n == 1 or (*name[:2], n - 1) in cluster.records(self.partition)
            if refusal is not None and refusal[0] < Code.CONFLICTING_RETRY:
                return wire.Refused(submit.id, self.epoch, *refusal[:2], last_n)
            if refusal is not None:
                note = refusal
                if refusal[0] in (Code.CLOSED, Code.MESSAGE_TOO_LARGE, Code.NOT_A_CALL):
                    cluster.skips.add(name)
            elif name in records:
                seq = records[name]
                if seq and row not in submit.given_up and cluster.bodies(session)[seq - 1] != body:
                    seq, note = 0, (Code.CONFLICTING_RETRY, "this number has another body", 0)
                elif seq:
                    note = Code.OK, "", REPEATED_KEY if name in cluster.aliases else 1
            elif (n <= last_n or secret in self.spoiled) if secret else (session in stuck or not follows):
                note = Code.OUT_OF_ORDER, "use another stream", 0
            elif row in submit.given_up:
                cluster.skips.add(name)
            elif original and cluster.bodies(session)[original - 1] != body:
                note = Code.CONFLICTING_KEY, "this key was used for another message", original
                cluster.skips.add(name)
            elif original:
                seq = cluster.aliases[name] = original
                note = Code.OK, "", REPEATED_KEY
            else:
                (entries := cluster.sessions.setdefault(session, [])).append((name[1], n, body))
                seq = len(entries)
                if key is not None:
                    cluster.keys[session, key] = seq
            if note is not None:
                notes.append(wire.RowNote(row, *note))
                if note[0] in (Code.OUT_OF_ORDER, Code.CONFLICTING_RETRY):
                    self.spoiled.add(secret)
                    stuck.add(session)
            seqs.append(seq)
        return wire.Acked(submit.id, self.epoch, 3, 1, seqs, notes)

    def _answer(self, connection: Connection, message: wire.Message) -> None:
        if self.holding:
            self._held.append((connection, message))
        else:
            connection.send(message)

    def _give(self, number: int, messages: int, size: int) -> None:
        before = self.credit.setdefault(number, [0, 0])
        self.credit[number] = [before[0] + messages, before[1] + size]

    def _feed(self) -> None:
        for (number, session), (connection, at) in list(self.subscriptions.items()):
            if number not in self.credit:
                continue  # The subscription has ended.
            credit, due = self.credit[number], []
            first = self.cluster.first(session)
            if at + 1 < first and at < len(self.cluster.sessions[session]) and min(credit) > 0:
                connection.send(wire.Ended(number, Code.TRIMMED, f"begins with {first}", (session, first)))
                del self.credit[number]
                self.subscriptions = {key: value for key, value in self.subscriptions.items() if key[0] != number}
                continue
            for run in self.runs(session, at, max(credit[0], 0)):
                if credit[1] <= 0:
                    break
                due.append(run)
                credit[0] -= 1
                credit[1] -= len(run[7][0]) + MESSAGE_COST_BYTES
            if due:
                self.subscriptions[number, session] = (connection, at + len(due))
                connection.send(wire.Deliver([number], page_of(due)))
