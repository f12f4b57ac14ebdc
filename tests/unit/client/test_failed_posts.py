"""Who learns that a posted message has failed."""

import asyncio
import gc
import weakref
from pathlib import Path

import pytest

from fake_session_actor import TOKEN, FakeSessionActor, in_loop, opened, system, threaded_actor, until
from trilogue.actors.protocol.format.refusals import Code
from trilogue.client import Client, GivenUp, SessionClosed, Unsent


def refuse_blue(actor: FakeSessionActor) -> None:
    actor.refuse = lambda session, *_: (Code.CLOSED, "closed", 0) if session == "blue" else None


@pytest.mark.parametrize("call", ["flush", "close"])
@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("is_bulk", [False, True])
@in_loop
async def test_an_earlier_refusal_is_raised_once(call: str, is_cancelled: bool, is_bulk: bool) -> None:
    async with system() as (client, actor):
        refuse_blue(actor)
        future = client.post_many([("red", b"1"), ("blue", b"2")]) if is_bulk else client.post("blue", b"2")
        if is_cancelled:
            future.cancel()
        await until(lambda: not client.waiting, "the refusal")
        with pytest.raises(SessionClosed) as raised:
            await getattr(client, call)()
        assert "'bob' in session 'blue'" in raised.value.__notes__[1]
        await getattr(client, call)()


@in_loop
async def test_retrieved_failures_and_withdrawn_messages_are_not_raised_again() -> None:
    async with system() as (client, actor):
        refuse_blue(actor)
        assert client.cancel(client.post("red", b"1"))
        with pytest.raises(SessionClosed):
            await client.send("blue", b"2")
        futures = [client.post("blue", b"3") for _ in range(1500)]
        await asyncio.wait(futures)
        await asyncio.sleep(60)
        assert all(isinstance(future.exception(), SessionClosed) for future in futures)
        await client.flush()


@in_loop
async def test_all_waiting_flushes_raise_an_earlier_refusal() -> None:
    async with system() as (client, actor):
        refuse_blue(actor)
        await asyncio.wait([client.post("blue", b"1")])
        client.post("red", b"2")
        outcomes = await asyncio.gather(client.flush(), client.flush(), return_exceptions=True)
        assert [*map(type, outcomes)] == [SessionClosed, SessionClosed]


@in_loop
async def test_the_failures_of_dropped_futures_are_counted_without_keeping_them() -> None:
    async with system() as (client, actor):
        refuse_blue(actor)
        futures = [weakref.ref(client.post("blue", b"1")) for _ in range(100)]
        await until(lambda: not client.waiting, "the refusals")
        await asyncio.sleep(60)
        gc.collect()
        assert not any(future() for future in futures)
        with pytest.raises(SessionClosed) as raised:
            await client.flush()
        assert raised.value.__notes__[0].startswith("100 failures")


@in_loop
async def test_close_reports_a_deadline_that_still_waits_for_its_outcome(tmp_path: Path) -> None:
    async with system(outbox=tmp_path / "a.db", close_timeout_s=0) as (client, actor):
        actor.silent = True
        client.post("red", b"1", deadline_s=0.2)
        await asyncio.sleep(0.3)
        with pytest.raises(GivenUp):
            await client.close()


def test_a_sync_client_raises_only_the_failures_that_nobody_has_retrieved() -> None:
    with threaded_actor() as actor, opened(actor) as client:
        refuse_blue(actor)
        assert isinstance(client.post("blue", b"1").exception(), SessionClosed)
        client.flush()
        client.post("blue", b"2")
        with pytest.raises(SessionClosed):
            client.send("blue", b"3")
        with pytest.raises(SessionClosed) as raised:
            client.flush()
        assert raised.value.__notes__[0].startswith("1 failure ")


@pytest.mark.parametrize(("error", "expected"), [(KeyError(), KeyError), (SystemExit(2), SystemExit), (SystemExit(), Unsent)])
def test_only_a_successful_exit_gives_way_to_the_error_from_closing(error: BaseException, expected: type, caplog) -> None:
    def program() -> None:
        with threaded_actor() as actor, opened(actor, close_timeout_s=1) as client:
            actor.holding = True
            client.post("red", b"1")
            raise error

    with pytest.raises(expected):
        program()
    assert ("was not acked" in caplog.text) == (expected is not Unsent)


def test_a_client_is_closed_with_its_event_loop() -> None:
    async def post() -> None:
        client = await Client("ann", address=actor.server.address, token=TOKEN).open()
        client.post("red", b"1")

    with threaded_actor() as actor:
        asyncio.run(post())
        assert actor.cluster.bodies("red") == [b"1"]
