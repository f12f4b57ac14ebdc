"""Retries and timeouts add little work for a SessionActor, its stores and its workers. The tests count requests."""

import asyncio
import copy
import itertools
from collections import Counter, defaultdict
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec import structs

from fake_session_actor import until
from in_process_system import PARTITIONS, TOKEN, in_system
from source_patches import fails_without
from streamed_log import row, submit_of
from trilogue import App, Client, read_only, wire
from trilogue.actors.config import SessionConfig, StoreConfig
from trilogue.actors.net.byte_stream import FrameReader
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.delivery.fan_out import SHORT_PAGE_MESSAGES_MAX
from trilogue.actors.protocol.errors import Corrupt, Unavailable
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits, tuned
from trilogue.actors.protocol.sequencing.uncached_filters import UncachedNames
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.session import actor as session_actor
from trilogue.actors.session.call_results import CallResults
from trilogue.actors.session.lookups import PageReads
from trilogue.actors.session.submissions import Recalls, SignsOfLife
from trilogue.actors.session.workers import ReadOnlyCalls
from trilogue.actors.store import actor as store_actor
from trilogue.actors.store import reader
from trilogue.actors.store.reader import StoreReader
from trilogue.client.client import parts_of
from trilogue.client.outbox.partition_flow import PartitionFlow
from trilogue.client.reading.bulk import SeqRange, each
from trilogue.cluster.running.locate import ask
from trilogue.durable.workers.calls.read_only_calls import ReadOnlyServer

SESSIONS = [name for k in range(500) if partition_of(name := f"s{k}", PARTITIONS) == 0][:200]
ROWS = [row(session=session) for session in SESSIONS]
ALL = submit_of(1, ROWS)


class Stores:
    """Counts the stores' reads. Each store serves one at a time, and needs `delay_s(its number)` for it."""

    def __init__(self, patch):
        self.asked = Counter()
        self.items = Counter()  # The total length of the lists in the requests.
        self.reads = Counter()  # Only those that were performed.
        self.delay_s = lambda store: 0.0
        reading, respond_later = StoreReader.reading, store_actor.respond_later
        turns = self.turns = defaultdict(asyncio.Lock)

        def counted(store, request, *rest):
            kind = type(request)
            self.asked[kind] += 1
            self.items[kind] += sum(len(one) for one in structs.astuple(request) if isinstance(one, list))
            read = reading(store, request, *rest)
            return lambda: self.reads.update([kind]) or read()

        def delayed(connection, request, work):
            async def slowly():
                async with turns[connection]:
                    await asyncio.sleep(self.delay_s([*turns].index(connection)))
                return await work()

            respond_later(connection, request, work if isinstance(work, partial) else slowly)  # Only reads are slow.

        patch.setattr(StoreReader, "reading", counted)
        patch.setattr(store_actor, "respond_later", delayed)

    @property
    def recalls(self):
        return self.reads[wire.Recalls]


@pytest.fixture
def stores(monkeypatch):
    return Stores(monkeypatch)


class Sender:
    """A bare connection to the first partition, on which `ROWS` have been stored."""

    async def open(self, system):
        self.messages = defaultdict(list)
        await system.client.heads(SESSIONS[:1])  # The partition is then open.
        self.connection = await connect(system.known.addresses[0], TOKEN, on_message=self._heard, on_closed=lambda *_: None)
        await self.submit(ALL)
        return self

    def _heard(self, _connection, message):
        self.messages[type(message)].append(message)

    async def submit(self, *submissions):
        """Return the seqs that are acked within a minute."""
        self.messages.clear()
        for submission in submissions:
            self.connection.send(submission)
        await asyncio.sleep(60)
        return [seq for message in self.messages[wire.Acked] for seq in message.seqs]


@pytest.mark.part("core")
@in_system
async def test_many_retries_share_one_read_and_one_ack(system, stores):
    sender = await Sender().open(system)
    assert await sender.submit(ALL) == [1] * len(SESSIONS)
    assert (stores.recalls, len(sender.messages[wire.Acked])) == (1, 1)


@pytest.mark.part("core")
@in_system
async def test_a_retry_that_already_waits_for_its_original_is_not_read_again(system, stores):
    sender = await Sender().open(system)
    stores.delay_s = lambda _: 2.0
    seqs = await sender.submit(ALL, ALL, ALL, submit_of(1, [row(b"other", session=SESSIONS[0])], number=2))
    assert (sorted(seqs), stores.items[wire.Recalls]) == ([0] + [1] * len(SESSIONS), len(SESSIONS) + 1)
    assert [note.code for ack in sender.messages[wire.Acked] if ack.id == 2 for note in ack.notes] == [Code.CONFLICTING_RETRY]


@pytest.mark.part("core")
@pytest.mark.parametrize("kind", [wire.States, wire.Recalls, wire.Pages], ids=lambda kind: kind.label())
@in_system
async def test_a_store_that_has_time_for_one_session_per_request_is_not_asked_for_all_others_each_time(system, stores, kind):
    reading, now_s = StoreReader.reading, reader.monotonic

    def slow_reading(*request):
        """During a read, each look at the clock takes a whole slice."""
        read = reading(*request)

        def slowly():
            with mock.patch.object(reader, "monotonic", itertools.count(now_s(), 1.01 * reader.STATES_SLICE_S).__next__):
                return read()

        return slowly

    with mock.patch.object(StoreReader, "reading", slow_reading), mock.patch.object(UncachedNames, "excludes") as is_new:
        is_new.return_value = False
        sender = await Sender().open(system)
        seqs = await sender.submit(ALL)
        bulk = parts_of(system.client).tables
        pages = bulk.batches(bulk.stores_of(0), each(SeqRange(session, 0, 1) for session in SESSIONS))
        assert [run.session async for page in pages for run in page] == SESSIONS
    assert seqs == [1] * len(SESSIONS)
    assert len(SESSIONS) - 1 <= stores.items[kind] <= 6 * len(SESSIONS)


@pytest.mark.part("core")
@in_system
async def test_large_retries_are_read_in_several_responses(system, stores):
    sender = await Sender().open(system)
    large = submit_of(1_000, [row(b"x" * 200_000, session=session) for session in SESSIONS[:5]])
    await sender.submit(large)
    assert await sender.submit(large) == [2] * 5
    assert stores.recalls == 3


@pytest.mark.part("core")
@fails_without(Recalls, "_serve", "[] if asker.closed else ", "")
@in_system
async def test_the_retries_of_a_closed_connection_are_dropped(system, stores):
    sender = await Sender().open(system)
    stores.delay_s = lambda _: 2.0
    sender.connection.send(submit_of(1, ROWS[:1]))
    await asyncio.sleep(1)
    sender.connection.send(submit_of(2, ROWS[1:], number=2))
    sender.connection.close()
    await asyncio.sleep(60)
    assert stores.recalls == 1


@pytest.mark.part("core")
@in_system
async def test_an_unreadable_original_blocks_no_retry_of_another_stream(system):
    sender, other = await Sender().open(system), submit_of(1, ROWS[1:], number=2, secret="second")
    await sender.submit(other)
    record = StoreReader._record

    def damaged(store, partition, session, *place):
        if session == SESSIONS[0]:
            raise Corrupt("it is damaged")
        return record(store, partition, session, *place)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StoreReader, "_record", damaged)
        await sender.submit(submit_of(1, ROWS[:1]), other)
    assert [(ack.id, ack.seqs) for ack in sender.messages[wire.Acked]] == [(2, [2] * (len(ROWS) - 1))]
    assert [(refusal.id, refusal.code) for refusal in sender.messages[wire.Refused]] == [(1, Code.UNAVAILABLE)]


@pytest.mark.part("core")
@fails_without(SignsOfLife, "_send", "if connection.writable:", "if False:")
@in_system
async def test_a_client_keeps_its_connection_while_its_ping_waits_behind_its_submissions(system, stores):
    loop, end_turn = asyncio.get_running_loop(), FrameReader._end_turn

    def end_slow_turn(reader):
        with mock.patch.object(reader, "_loop", SimpleNamespace(call_soon=partial(loop.call_later, 1.0))):
            end_turn(reader)

    async with system.new_client(Limits(turn_runs_max=1)) as client:
        await client.heads(["other"])
        stores.delay_s = lambda _: 8.0  # The first ack comes after the ping's timeout.
        with mock.patch.object(FrameReader, "_end_turn", end_slow_turn), mock.patch.object(PartitionFlow, "retry") as retry:
            retry.return_value = None  # Only a new connection then repeats messages.
            posted = [client.post(session, b"x") for session in SESSIONS * 6]
            await asyncio.sleep(7.5)
            stores.delay_s = lambda _: 0.0
            assert [ack.seq for ack in await asyncio.gather(*posted)] == sorted([*range(1, 7)] * len(SESSIONS))
    assert stores.recalls == 0


@pytest.mark.part("core")
@fails_without(FrameReader, "take_was_delayed", "self._was_delayed = self._is_paused or self._is_behind", "pass")
@in_system
async def test_a_sender_whose_messages_no_longer_wait_gets_no_empty_ack(system):
    sender = await Sender().open(system)
    await sender.submit(*(submit_of(n, [one], number=n) for n, one in enumerate(ROWS * 2, 1_000)))
    assert [] in [one.seqs for one in sender.messages[wire.Acked]]
    await sender.submit(submit_of(2_000, ROWS[:1]))
    assert len(sender.messages[wire.Acked]) == 1


@pytest.mark.parametrize(("delay_s", "timeout_ms"), [(2.0, 1_000), (11.0, 60_000)], ids=["disconnected", "timed out"])
@fails_without(store_actor.StoreActor, "_read", "read = read_if_awaited(", "read_if_awaited(")
@in_system
async def test_a_store_skips_a_read_that_nobody_awaits(system, stores, delay_s, timeout_ms):
    stores.delay_s = lambda _: delay_s
    with pytest.raises(Exception, match="overloaded"):
        await ask(system.store_address, TOKEN, wire.Origin().at(0, 0), timeout_ms=timeout_ms)
    await asyncio.sleep(60)
    assert not stores.reads[wire.Origin]


# ---------------------------------------------------------------------- hedged reads


class Book(dict):
    async def address_of(self, name):
        return self[name]


def reads_of_three_stores(root, stores, delay_s, waves, limits=DEFAULT_LIMITS):
    """Read each session's history, in this many waves. Return how many requests the stores have received for each."""

    async def read():
        book, shared = Book(), {"cluster_id": "c", "log_id": 1, "partitions": 1, "token": TOKEN, "listen": "127.0.0.1:0"}
        actors = {
            name: store_actor.StoreActor(StoreConfig(name, str(root / name), allow_tmpfs=True, **shared)) for name in "abc"
        }
        for name, store in actors.items():
            book[name] = await store.ready()
        writer = session_actor.SessionActor(
            SessionConfig("writer", stores=tuple(book), copies=3, min_copies=3, limits=limits, **shared), book
        )
        await ask(await writer.ready(), TOKEN, wire.Take(0, 0))
        async with Client("ann", address=await writer.ready(), token=TOKEN) as client:
            await asyncio.gather(*(client.send(session, b"x") for session in SESSIONS))
            stores.turns.clear()  # The store that is asked first gets the number 0.
            stores.delay_s = delay_s
            for wave in range(waves):
                await asyncio.gather(*(client.history(session) for session in SESSIONS[wave::waves]))
            await asyncio.sleep(600)

    with pytest.MonkeyPatch.context() as patch:
        read_page, long = PageReads.read, SHORT_PAGE_MESSAGES_MAX + 1  # Each page then has its own request.
        patch.setattr(PageReads, "read", lambda pages, query: read_page(pages, copy.replace(query, limit=long)))
        for module in (session_actor, store_actor):
            patch.setattr(module, "settle_process", lambda: None)
        asyncio.run(read())
    return stores.asked[wire.Pages] / len(SESSIONS)


@pytest.mark.part("core")
@pytest.mark.parametrize("is_bounded", [True, False])
def test_the_reads_of_a_busy_store_are_not_repeated_on_the_others(tmp_path, stores, is_bounded):
    limits = DEFAULT_LIMITS if is_bounded else tuned(reads_at_once_max=1_000)
    assert (reads_of_three_stores(tmp_path, stores, lambda _: 0.01, waves=1, limits=limits) == 1) == is_bounded


@pytest.mark.part("core")
@fails_without(ReplicatedLog, "ask", "> now_s", "< 0")
def test_a_store_whose_read_was_overtaken_is_asked_last(tmp_path, stores):
    assert 1 < reads_of_three_stores(tmp_path, stores, lambda store: 0.0 if store else 0.7, waves=20) < 1.1


# ---------------------------------------------------------------------- calls

app = App("overload")
begun = []


@app.actor
@dataclass
class Gauge:
    def touch(self) -> None:
        pass

    @read_only
    def compute(self) -> None:
        begun.append("compute")
        asyncio.get_running_loop().clock.now += 0.03  # This blocks the worker.


@fails_without(ReadOnlyServer, "_answer", "await self._take_turn()", "pass")
@in_system
async def test_a_busy_worker_does_not_begin_read_only_calls_that_have_timed_out(system):
    begun.clear()
    compute = system.client.actor(Gauge, "a").compute
    async with system.working(app):
        await compute()
        await asyncio.gather(*(compute.options(timeout_s=0.3)() for _ in range(60)), return_exceptions=True)
        await compute()
    assert len(begun) < 30


@fails_without(ReadOnlyCalls, "review", "self._withdraw(ticket)", "pass")
@in_system
async def test_a_busy_worker_does_not_begin_the_read_only_calls_of_a_client_that_has_gone(system):
    begun.clear()
    async with system.working(app):
        await system.client.actor(Gauge, "a").compute()
        async with system.new_client() as client:
            calls = asyncio.gather(*(client.actor(Gauge, "a").compute() for _ in range(60)), return_exceptions=True)
            await until(lambda: len(begun) >= 3, "the worker is busy")
        await calls
        await system.client.actor(Gauge, "a").compute()
    assert len(begun) < 30


@pytest.mark.part("core")
@fails_without(CallResults, "_find_newest", "except StoresBehind:", "except ():")
@in_system
async def test_a_refused_read_of_many_results_is_not_followed_by_a_read_for_each(system, stores):
    def behind(*_):
        raise Unavailable("the index lags")

    async with system.working(app):
        handles = [await system.client.actor(Gauge, str(k)).touch.start() for k in range(20)]
        await asyncio.sleep(1)
    stores.reads.clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StoreReader, "_ask", behind)
        results = asyncio.gather(*(handle.result() for handle in handles))
        await asyncio.sleep(1)
    assert stores.reads[wire.Pages] == PARTITIONS
    assert await results == [None] * 20
