"""A client rejects calls from another event loop or thread without side effects, and keeps working in its own loop."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from fake_session_actor import TOKEN, FakeSessionActor, in_loop, threaded_actor
from trilogue.client import Client, UsageError

CHILD_ENDS_AFTER_S = 60


@pytest.fixture
def actor() -> Iterator[FakeSessionActor]:
    with threaded_actor() as actor:
        yield actor


@in_loop
@pytest.mark.guarantee("G5")
async def test_calls_from_another_thread_or_loop_are_refused_without_side_effects() -> None:
    with threaded_actor() as actor:
        async with Client("ann", address=actor.server.address, token=TOKEN) as client:
            for body in (b"1", b"2"):
                await client.send("room", body)
            messages, missed, states = client.subscribe("room"), client.sync({"room": 0}), client.states()
            await anext(messages)
            calls: list[Callable[[], Any]] = [
                lambda: client.post("room", b"x"), lambda: client.cancel(asyncio.Future()), lambda: client.subscribe("room"),
                lambda: client.sync({}), lambda: messages.confirm(None),  # type: ignore[arg-type]
                lambda: client.send("room", b"x"), client.drain, client.saved, client.flush, client.close,
                lambda: client.history("room"), lambda: client.table("room"), lambda: client.heads(["room"]),
                lambda: client.trim("room", before=1),
                messages.__anext__, messages.batch, messages.__aenter__, messages.aclose, missed.__anext__, states.__anext__,
            ]  # fmt: skip

            def call_all() -> None:
                async def in_another_loop(call: Callable[[], Any]) -> None:
                    await call()

                for call in calls:
                    with pytest.raises(UsageError, match="use SyncClient"):
                        asyncio.run(in_another_loop(call))
                with pytest.raises(UsageError, match="use SyncClient"):
                    client.post("room", b"x")
                assert (client.waiting, client.state.standing, client.trouble) == (0, "online", "")

            await asyncio.to_thread(call_all)
            assert (await anext(messages)).seq == 2
            assert (await client.send("room", b"3")).seq == 3
            assert actor.cluster.bodies("room") == [b"1", b"2", b"3"]


def test_calls_from_another_loop_or_no_loop_in_the_same_thread_are_refused(actor: FakeSessionActor) -> None:
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        client = loop.run_until_complete(Client("ann", address=actor.server.address, token=TOKEN).open())
        with pytest.raises(UsageError, match="use SyncClient"):
            asyncio.run(client.send("room", b"x"))
        with pytest.raises(UsageError, match="use SyncClient"):
            client.post("room", b"x")
        assert loop.run_until_complete(client.send("room", b"1")).seq == 1
        loop.run_until_complete(client.close())
    assert actor.cluster.bodies("room") == [b"1"]
