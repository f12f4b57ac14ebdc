"""After a trim, the client reports the first available seq and never skips messages unnoticed."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop, page_of, systems, until
from trilogue import wire
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import partition_of
from trilogue.client import (
    Client,
    Corrupt,
    HistoryTrimmed,
    InvalidRange,
    InvalidSession,
    Limits,
    Message,
    Subscription,
    SyncClient,
    Unavailable,
)

PARTITIONS = 2
ROOM = "room"
NEAR = next(name for k in range(99) if partition_of(name := f"hall-{k}", PARTITIONS) == partition_of(ROOM, PARTITIONS))
ELSEWHERE = next(name for k in range(99) if partition_of(name := f"hall-{k}", PARTITIONS) != partition_of(ROOM, PARTITIONS))


@asynccontextmanager
async def system(
    messages: dict[str, int], trimmed: dict[str, int] | None = None, **settings: Any
) -> AsyncIterator[tuple[Client, list[FakeSessionActor], Cluster]]:
    """Yield an open client, the SessionActors of two partitions, and their shared cluster state."""
    async with systems(messages, PARTITIONS, trimmed=trimmed, **settings) as (client, actors):
        yield client, actors, actors[0].cluster


def seqs(messages: list[Message]) -> list[int]:
    assert all(message.body == b"%d" % message.seq for message in messages)
    return [message.seq for message in messages]


async def until_trimmed(messages: Subscription) -> tuple[list[Message], HistoryTrimmed]:
    """Read until `HistoryTrimmed`, and return the messages and the error."""
    found: list[Message] = []
    while True:
        try:
            found.append(await anext(messages))
        except HistoryTrimmed as trimmed:
            return found, trimmed


def owner(actors: list[FakeSessionActor], session: str) -> FakeSessionActor:
    return actors[partition_of(session, PARTITIONS)]


# ---------------------------------------------------------------------- trim


@in_loop
async def test_trim_returns_the_first_available_seq_and_never_undoes_an_earlier_trim() -> None:
    async with system({ROOM: 9}) as (client, _, _):
        assert [await client.trim(ROOM, before=k) for k in (1, 4, 4, 2, 10)] == [1, 4, 4, 4, 10]
        assert (await client.send(ROOM, b"10")).seq == 10, "seqs continue after a trim"
        assert await client.heads([ROOM]) == {ROOM: 10}
        assert await client.trim("an empty room", before=1) == 1


@in_loop
async def test_trim_refuses_invalid_arguments_and_changes_nothing() -> None:
    async with system({ROOM: 5}) as (client, actors, cluster):
        for before in (0, -1, 2**63, 1.5, "3", True):
            with pytest.raises(InvalidRange, match="before"):
                await client.trim(ROOM, before=before)  # type: ignore[arg-type]
        with pytest.raises(InvalidSession):
            await client.trim("", before=1)
        assert not owner(actors, ROOM).received(wire.Trim)
        with pytest.raises(InvalidRange, match="1 to 6"):
            await client.trim(ROOM, before=7)
        assert cluster.trimmed == {}


@in_loop
@pytest.mark.guarantee("G8")
async def test_trim_retries_transient_refusals_and_raises_unavailable_on_a_timeout() -> None:
    async with system({ROOM: 5}) as (client, actors, _):
        owner(actors, ROOM).refuse_requests = [(Code.UNAVAILABLE, "busy"), (Code.NOT_HERE, "elsewhere")]
        assert await client.trim(ROOM, before=3) == 3
    async with system({ROOM: 5}, limits=Limits(request_timeout_ms=50)) as (client, actors, _):
        owner(actors, ROOM).silent = True
        with pytest.raises(Unavailable, match="TRIM"):
            await client.trim(ROOM, before=4)


@in_loop
async def test_an_invalid_trim_response_is_retried() -> None:
    async with system({ROOM: 5}) as (client, actors, _):
        answers: list[Any] = [1, None, [3]]
        request = FakeSessionActor.answer

        def answer(connection: Any, asked: Any) -> Any:
            fine = request(owner(actors, ROOM), connection, asked)
            return answers.pop() if isinstance(asked, wire.Trim) and answers else fine

        owner(actors, ROOM).answer = answer  # type: ignore[method-assign]
        assert await client.trim(ROOM, before=3) == 3
        assert answers == []


# ---------------------------------------------------------------------- history


@in_loop
@pytest.mark.guarantee("G8")
async def test_history_is_readable_only_from_the_first_available_seq() -> None:
    async with system({ROOM: 9}, {ROOM: 5}) as (client, _, _):
        for after, which in ((0, "messages 1 to 4 are"), (3, "message 4 is")):
            with pytest.raises(HistoryTrimmed, match=f"{which} gone from session '{ROOM}': read on with after=4") as raised:
                await client.history(ROOM, after=after)
            assert (raised.value.session, raised.value.first_gone, raised.value.first_available) == (ROOM, after + 1, 5)
        assert seqs(await client.history(ROOM, after=raised.value.first_available - 1)) == [5, 6, 7, 8, 9]
        assert seqs(await client.history(ROOM, after=6, limit=2)) == [7, 8]
        assert await client.history(ROOM, after=9) == []


@in_loop
async def test_history_with_the_last_argument_returns_only_untrimmed_messages() -> None:
    async with system({ROOM: 9, ELSEWHERE: 4}, {ROOM: 5, ELSEWHERE: 5}) as (client, actors, _):
        assert seqs(await client.history(ROOM, last=3)) == [7, 8, 9]
        assert seqs(await client.history(ROOM, last=5)) == [5, 6, 7, 8, 9]
        assert seqs(await client.history(ROOM, last=100)) == [5, 6, 7, 8, 9]
        owner(actors, ROOM).page_messages = 2
        assert seqs(await client.history(ROOM, last=100)) == [5, 6, 7, 8, 9], "in several pages"
        assert await client.history(ELSEWHERE, last=3) == []


@in_loop
@pytest.mark.guarantee("G7")
async def test_history_raises_if_the_session_is_trimmed_between_two_pages() -> None:
    async with system({ROOM: 20}) as (client, actors, cluster):
        actor = owner(actors, ROOM)
        actor.page_messages = 4
        trim_when(actor, lambda after: after == 8, lambda: cluster.trimmed.update({ROOM: 15}))
        with pytest.raises(HistoryTrimmed) as raised:
            await client.history(ROOM)
        assert raised.value.first_available == 15
        assert seqs(await client.history(ROOM, after=14)) == [15, 16, 17, 18, 19, 20]
        trim_when(actor, lambda after: after == 18, lambda: cluster.trimmed.update({ROOM: 20}))
        assert seqs(await client.history(ROOM, last=6)) == [20], "last= returns the untrimmed messages"


def trim_when(actor: FakeSessionActor, asked: Callable[[int], bool], trim: Callable[[], None]) -> None:
    """Call `trim` just before the actor responds to the page request that `asked` selects."""
    whole = actor.answer

    def request(connection: Any, one: Any) -> Any:
        if isinstance(one, wire.History) and asked(one.after):
            trim()
        return whole(connection, one)

    actor.answer = request  # type: ignore[method-assign]


@in_loop
async def test_a_read_is_retried_if_the_response_wrongly_claims_that_its_messages_are_trimmed() -> None:
    """The response reports a trim, although the first requested message is still available."""
    async with system({ROOM: 5}) as (client, actors, _):
        wrong: list[Any] = [[3, 5], [0, 5], [True, 5]]
        whole = owner(actors, ROOM).answer
        owner(actors, ROOM).answer = lambda *asked: (  # type: ignore[method-assign]
            wrong.pop() if isinstance(asked[1], wire.History) and wrong else whole(*asked)
        )
        assert seqs(await client.history(ROOM, after=2)) == [3, 4, 5]
        assert wrong == []


# ---------------------------------------------------------------------- subscriptions


@in_loop
@pytest.mark.guarantee("G7", "G8")
async def test_a_subscription_can_start_only_at_or_after_the_first_available_seq() -> None:
    async with system({ROOM: 9}, {ROOM: 5}) as (client, _, _):
        messages = client.subscribe(ROOM)
        found, trimmed = await until_trimmed(messages)
        assert (found, trimmed.session, trimmed.first_available) == ([], ROOM, 5)
        async with client.subscribe(ROOM, after=trimmed.first_available - 1) as rest:
            assert seqs([await anext(rest) for _ in range(5)]) == [5, 6, 7, 8, 9]
            await client.trim(ROOM, before=10)
            await client.send(ROOM, b"10")
            assert (await anext(rest)).seq == 10, "a trim does not affect a reader at the head"


@in_loop
async def test_a_subscription_reports_a_trim_when_it_is_iterated_and_not_when_it_is_opened() -> None:
    async with system({ROOM: 9}, {ROOM: 5}) as (client, actors, _), client.subscribe(ROOM) as messages:
        await until(lambda: not owner(actors, ROOM).subscriptions, "the end there")
        for _ in range(2):
            with pytest.raises(HistoryTrimmed):
                await anext(messages)


@in_loop
@pytest.mark.guarantee("G7")
async def test_a_slow_reader_gets_its_buffered_messages_before_the_history_trimmed_error() -> None:
    async with system({ROOM: 20_000}) as (client, _, cluster), client.subscribe(ROOM) as messages:
        first = await anext(messages)
        cluster.trimmed[ROOM] = 19_000
        found, trimmed = await until_trimmed(messages)
        assert seqs([first, *found]) == list(range(1, len(found) + 2))
        assert len(found) < 18_999
        assert trimmed.first_available == 19_000
        async with client.subscribe(ROOM, after=18_999) as rest:
            assert seqs([await anext(rest) for _ in range(1_001)]) == list(range(19_000, 20_001))


@in_loop
@pytest.mark.guarantee("G7")
async def test_a_trim_during_a_lost_connection_raises_history_trimmed() -> None:
    async with system({ROOM: 3}) as (client, actors, cluster), client.subscribe(ROOM) as messages:
        assert seqs([await anext(messages) for _ in range(3)]) == [1, 2, 3]
        actor = owner(actors, ROOM)
        cluster.sessions[ROOM] += [(f"ann/{'0' * 32}", n, b"%d" % n) for n in range(4, 9)]
        cluster.trimmed[ROOM] = 6
        actor.hang_up()
        found, trimmed = await until_trimmed(messages)
        assert (found, trimmed.first_available) == ([], 6)


@in_loop
@pytest.mark.guarantee("G7")
async def test_a_subscription_raises_history_trimmed_if_messages_that_it_missed_were_trimmed() -> None:
    async with system({ROOM: 9}) as (client, actors, cluster), client.subscribe(ROOM, after=9) as messages:
        await until(lambda: owner(actors, ROOM).subscriptions, "the subscription")
        actor = owner(actors, ROOM)
        [((number, _), (connection, _))] = actor.subscriptions.items()
        cluster.sessions[ROOM] += [(f"ann/{'0' * 32}", n, b"%d" % n) for n in range(10, 15)]
        runs = {run[4]: run for run in actor.runs(ROOM, 9, 5)}
        cluster.trimmed[ROOM] = 12
        for seq in (10, 13):
            connection.send(wire.Deliver([number], page_of([runs[seq]])))
        found, trimmed = await until_trimmed(messages)
        assert (seqs(found), trimmed.first_available) == ([10], 12)


@in_loop
@pytest.mark.guarantee("G7")
async def test_history_trimmed_error_names_its_session_and_ends_a_multi_session_subscription() -> None:
    """This holds even while other sessions keep receiving messages."""
    async with system({ROOM: 9, ELSEWHERE: 5}, {ROOM: 5}) as (client, actors, cluster):
        cursors = {ROOM: 9, ELSEWHERE: 0}
        async with client.subscribe(cursors) as messages:
            assert seqs([await anext(messages) for _ in range(5)]) == [1, 2, 3, 4, 5]
            cluster.sessions[ROOM] += [(f"ann/{'0' * 32}", n, b"%d" % n) for n in range(10, 13)]
            cluster.trimmed[ROOM] = 12
            owner(actors, ROOM).hang_up()
            talking = asyncio.create_task(talk(client))
            found, trimmed = await until_trimmed(messages)
            talking.cancel()
            assert {message.session for message in found} <= {ELSEWHERE}
            assert seqs(found) == list(range(6, 6 + len(found)))
            assert (trimmed.session, trimmed.first_available) == (ROOM, 12)
            await until(lambda: not any(actor.subscriptions for actor in actors), "the ends there")
        cursors = {ROOM: 11, ELSEWHERE: 5 + len(found)}
        async with client.subscribe(cursors) as messages:
            assert [message async for message in some_of(messages, ROOM, 1)] == [12]


async def talk(client: Client) -> None:
    """Send messages to another session until cancelled."""
    for n in range(6, 1_000_000):
        await client.send(ELSEWHERE, b"%d" % n)
        await asyncio.sleep(0.001)


async def some_of(messages: Subscription, session: str, count: int) -> AsyncIterator[int]:
    async for message in messages:
        if message.session == session:
            yield message.seq
            count -= 1
            if not count:
                return


@in_loop
async def test_a_malformed_end_of_subscription_notice_makes_the_client_reconnect_and_resubscribe() -> None:
    async with system({ROOM: 2}) as (client, actors, _), client.subscribe(ROOM) as messages:
        assert seqs([await anext(messages) for _ in range(2)]) == [1, 2]
        actor = owner(actors, ROOM)
        for gone in (None, ["another room", 3], [ROOM, "3"], [ROOM], [[], 3]):
            [((number, _), (connection, _))] = actor.subscriptions.items()
            actor.subscriptions.clear()
            connection.send(wire.Ended(number, Code.TRIMMED, "gone", gone))
            await until(lambda: actor.subscriptions, "a new subscription")
        await client.send(ROOM, b"3")
        assert (await anext(messages)).seq == 3


@in_loop
async def test_a_permanent_error_while_fetching_a_gap_reaches_the_reader() -> None:
    async with system({ROOM: 9}) as (client, actors, _), client.subscribe(ROOM, after=9) as messages:
        await until(lambda: owner(actors, ROOM).subscriptions, "the subscription")
        actor = owner(actors, ROOM)
        [((number, _), (connection, _))] = actor.subscriptions.items()
        actor.refuse_requests = [(Code.CORRUPT, "a page is damaged")]
        connection.send(wire.Deliver([number], wire.ReaderBatch(ROOM, "ann", "/" + "0" * 32, 11, 11, 7, 5, [b"11"])))
        with pytest.raises(Corrupt, match="a page is damaged"):
            await anext(messages)


# ---------------------------------------------------------------------- cursors


@in_loop
async def test_a_cursor_at_trimmed_messages_keeps_raising_until_the_reader_confirms_the_gap(tmp_path: Path) -> None:
    """A cursor skips trimmed messages only after the reader acknowledges the gap."""
    async with system({ROOM: 9}, outbox=tmp_path / "bob.db") as (client, _, _):
        async with client.subscribe(ROOM, cursor="ui") as messages:
            for _ in range(2):
                await messages.confirm(await anext(messages))
        await client.trim(ROOM, before=7)
        for _ in range(2):
            messages = client.subscribe(ROOM, cursor="ui")
            found, trimmed = await until_trimmed(messages)
            assert (found, trimmed.first_available) == ([], 7), "as long as nothing was confirmed"
        await messages.confirm(trimmed)
        async with client.subscribe(ROOM, cursor="ui") as messages:
            assert seqs([await anext(messages) for _ in range(3)]) == [7, 8, 9]


@in_loop
@pytest.mark.guarantee("G7", "G8")
async def test_client_sync_reports_all_trimmed_sessions_in_one_error_at_its_end() -> None:
    """Stopping at the first trimmed session would take one `sync` call per trimmed session."""
    rooms = {f"room-{k}": 6 for k in range(40)}
    gone = {f"room-{k}": 3 + k % 5 for k in range(0, 40, 2)}
    async with system(rooms, gone) as (client, actors, _):
        at = dict.fromkeys(rooms, 0) | {"room-11": 6}

        async def sync() -> None:
            async for message in client.sync(at):
                assert message.seq == at[message.session] + 1
                at[message.session] = message.seq

        with pytest.raises(HistoryTrimmed) as trimmed:
            await sync()
        assert trimmed.value.gone == gone
        assert (trimmed.value.session, trimmed.value.first_available) in gone.items()
        assert at == {room: 0 if room in gone else 6 for room in rooms}
        assert sum(len(actor.received(wire.Subscribe)) for actor in actors) <= PARTITIONS
        at |= {session: first_available - 1 for session, first_available in gone.items()}
        await sync()
        assert at == rooms


@in_loop
@pytest.mark.guarantee("G7")
async def test_client_sync_falls_back_to_history_requests_once_it_finds_a_trimmed_session() -> None:
    rooms = {ROOM: 9} | {f"room-{k}": 500 for k in range(40)}
    async with system(rooms, {ROOM: 4}) as (client, actors, cluster):
        at = dict.fromkeys(rooms, 0)
        for actor in actors:
            actor.page_messages = 64

        async def sync() -> None:
            async for message in client.sync(at):
                assert message.seq == at[message.session] + 1
                at[message.session] = message.seq
                if (message.session, message.seq) == ("room-7", 300):
                    cluster.trimmed["room-8"] = 490

        with pytest.raises(HistoryTrimmed) as trimmed:
            await sync()
        assert sum(len(actor.received(wire.History)) for actor in actors) > 100
        assert trimmed.value.gone == {ROOM: 4, "room-8": 490}
        assert {room: seq for room, seq in at.items() if room not in trimmed.value.gone} == {
            room: 500 for room in rooms if room not in trimmed.value.gone
        }


# ---------------------------------------------------------------------- SyncClient


def test_the_sync_client_trims_and_raises_history_trimmed(tmp_path: Path) -> None:
    def work(address: str) -> None:
        with SyncClient("bob", address=address, token=TOKEN, outbox=tmp_path / "bob.db") as client:
            assert client.trim(ROOM, before=5) == 5
            with pytest.raises(HistoryTrimmed, match="after=4"):
                client.history(ROOM)
            with client.subscribe(ROOM, cursor="ui") as messages:
                with pytest.raises(HistoryTrimmed) as raised:
                    next(messages)
                messages.confirm(raised.value)
            with client.subscribe(ROOM, cursor="ui") as messages:
                assert next(messages).seq == 5
            missed = client.sync({NEAR: 0, ROOM: 0})
            found = [next(missed) for _ in range(3)]
            with pytest.raises(HistoryTrimmed) as raised:
                next(missed)
            assert (raised.value.session, seqs(found)) == (ROOM, [1, 2, 3]), "the other session was delivered"

    @in_loop
    async def in_thread() -> None:
        async with system({ROOM: 9, NEAR: 3}) as (_, actors, _):
            await asyncio.to_thread(work, ",".join(actor.server.address for actor in actors))

    in_thread()
