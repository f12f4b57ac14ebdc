"""A client inherited through a fork fails fast in the child and keeps working in the parent. The SessionActor is a fake."""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from fake_session_actor import TOKEN, FakeSessionActor, in_loop, opened, threaded_actor
from trilogue.client import Client, Limits

CHILD_ENDS_AFTER_S = 60


@pytest.fixture
def actor() -> Iterator[FakeSessionActor]:
    with threaded_actor() as actor:
        yield actor


def in_child(*calls: Callable[[], object]) -> list[str]:
    """Run the calls in a forked child, and return one line per result or exception. Kill the child if it hangs."""
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(CHILD_ENDS_AFTER_S)
        for call in calls:
            try:
                outcome = f"returned {call()}"
            except BaseException as error:
                outcome = f"{type(error).__name__}: {error}"
            os.write(writer, outcome.replace("\n", " ").encode() + b"\n")
        gc.collect()
        os._exit(0)
    os.close(writer)
    with open(reader) as said_by_child:
        lines = said_by_child.read().splitlines()
    assert os.waitpid(pid, 0)[1] == 0, f"the child did not exit cleanly; it printed {lines}"
    return lines


def refused_to_child() -> str:
    return f"UsageError: this client belongs to process {os.getpid()}: make a new one after the fork"


def test_an_inherited_client_refuses_every_call_in_a_forked_child(actor: FakeSessionActor) -> None:
    """The error names the process that owns the client. The client keeps working in the parent."""
    with opened(actor, limits=Limits(questions_kept_ms=3_600_000)) as client:  # No idle connection closes on a slow machine.
        for body in (b"1", b"2", b"3"):
            client.send("room", body)
        messages, missed, states = client.subscribe("room"), client.sync({"room": 0}), client.states()
        assert (next(messages).seq, next(missed).seq, next(states).standing) == (1, 1, "online")
        connections = set(actor.server.connections)
        calls: list[Callable[[], object]] = [
            lambda: client.post("room", b"x"),
            lambda: client.send("room", b"x"),
            lambda: client.cancel(asyncio.Future(loop=asyncio.new_event_loop())),  # type: ignore[arg-type]
            client.drain, client.saved, client.flush, client.open, client.states,
            lambda: client.waiting, lambda: client.state, lambda: client.trouble,
            lambda: client.history("room"), lambda: client.table("room"), lambda: client.heads(["room"]),
            lambda: client.trim("room", before=1), lambda: client.subscribe("room"), lambda: client.sync({"room": 0}),
            lambda: next(messages), lambda: next(missed), lambda: next(states), messages.__enter__,
            lambda: messages.confirm(None),  # type: ignore[arg-type]
        ]  # fmt: skip
        assert in_child(*calls) == [refused_to_child()] * len(calls)
        assert (
            in_child(messages.close, missed.close, client.close, lambda: client.__exit__(None, None, None))
            == ["returned None"] * 4
        )  # type: ignore[attr-defined]
        assert (next(messages).seq, next(missed).seq) == (2, 2)
        assert client.send("room", b"4").seq == 4
        assert set(actor.server.connections) == connections, "no connection may be reopened"


def test_forking_while_other_threads_post_does_not_hang_the_child(actor: FakeSessionActor) -> None:
    with opened(actor) as client:
        has_ended = threading.Event()

        def post_all_the_time() -> None:
            while not has_ended.is_set():
                client.send("room", b"x")

        posting = threading.Thread(target=post_all_the_time)
        posting.start()
        try:
            for _ in range(10):
                assert in_child(lambda: client.post("room", b"y"), lambda: client.waiting) == [refused_to_child()] * 2
        finally:
            has_ended.set()
            posting.join()
        client.flush()
    assert set(actor.cluster.bodies("room")) == {b"x"}


@in_loop
async def test_an_inherited_async_client_refuses_every_call_in_a_forked_child() -> None:
    """The fork happens inside the event loop. The error names the process that owns the client."""
    with threaded_actor() as actor:
        async with Client("ann", address=actor.server.address, token=TOKEN) as client:
            for body in (b"1", b"2", b"3"):
                await client.send("room", body)
            messages, missed, states = client.subscribe("room"), client.sync({"room": 0}), client.states()
            assert ((await anext(messages)).seq, (await anext(missed)).seq, (await anext(states)).waiting) == (1, 1, 0)
            awaited: list[Callable[[], Any]] = [
                lambda: client.send("room", b"x"), client.drain, client.saved, client.flush, client.open,
                lambda: client.history("room"), lambda: client.table("room"), lambda: client.heads(["room"]),
                lambda: client.trim("room", before=1),
                messages.__anext__, messages.batch, messages.__aenter__, missed.__anext__, missed.batch, states.__anext__,
            ]  # fmt: skip
            calls: list[Callable[[], object]] = [
                lambda: client.post("room", b"x"), lambda: client.cancel(None), lambda: client.subscribe("room"),  # type: ignore[arg-type]
                lambda: client.sync({}), client.states, lambda: messages.confirm(None),  # type: ignore[arg-type]
                lambda: client.waiting, lambda: client.state, lambda: client.trouble,
                *(lambda call=call: call().send(None) for call in awaited),  # type: ignore[misc]
            ]  # fmt: skip
            assert in_child(*calls) == [refused_to_child()] * len(calls)
            ends = [messages.aclose, missed.aclose, client.close]
            assert in_child(*(lambda end=end: end().send(None) for end in ends)) == ["StopIteration: "] * 3  # type: ignore[misc]
            assert ((await anext(messages)).seq, (await anext(missed)).seq) == (2, 2)
            assert (await client.send("room", b"4")).seq == 4


@pytest.mark.guarantee("G2")
def test_a_client_opened_after_a_fork_works_in_both_processes(
    actor: FakeSessionActor,
) -> None:
    """The parent and the child send identical messages, and both are stored."""
    client = opened(actor)

    def send() -> int:
        with client:
            return client.send("room", b"hello").seq

    assert in_child(send) == ["returned 1"]
    assert send() == 2


PROGRAM = """
import os, sys, warnings
from trilogue.client import SyncClient

warnings.filterwarnings("ignore", "This process .* is multi-threaded")
client = SyncClient("ann", address=sys.argv[1], token=sys.argv[2], outbox=sys.argv[3] or None).open()
client.send("room", b"1")
if os.fork() == 0:
    sys.exit()  # as programs end: exit handlers run, and what is left is collected
os.wait()
client.post("room", b"2")
"""


@pytest.mark.parametrize("outbox", ["", "ann.db"])
def test_a_program_that_forks_exits_cleanly_without_closing_its_client(
    actor: FakeSessionActor, tmp_path: Path, outbox: str
) -> None:
    """All its messages are sent."""
    path = str(tmp_path / outbox) if outbox else ""
    command = [sys.executable, "-c", PROGRAM, actor.server.address, TOKEN, path]
    ended = subprocess.run(command, check=True, timeout=CHILD_ENDS_AFTER_S, capture_output=True, text=True)
    assert (ended.stdout, ended.stderr) == ("", "")
    assert actor.cluster.bodies("room") == [b"1", b"2"]
