"""A call of `SyncClient` that is interrupted has taken nothing: the next one goes on."""

from __future__ import annotations

import asyncio
import contextlib
import dis
import gc
import itertools
import select
import signal
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any, TypeVar

import pytest

from fake_session_actor import TOKEN, FakeSessionActor, in_loop, opened, threaded_actor
from trilogue.actors.protocol.vocabulary import Say
from trilogue.client import Client, ClientClosed, Message, SyncClient, Unsent

Result = TypeVar("Result")
SIGNALS_COME_AFTER = {"CALL", "CALL_FUNCTION_EX", "CALL_KW", "JUMP_BACKWARD", "RESUME"}
"""The instructions behind which CPython looks for signals."""


class Interrupt(BaseException):
    """What Ctrl-C, or a time limit, raises in the middle of a call."""


@pytest.fixture
def actor() -> Iterator[FakeSessionActor]:
    with threaded_actor() as actor:
        yield actor


def interrupted_at(step: int, call: Callable[[], Result]) -> Result:
    """`call()`, with an `Interrupt` in the place number `step` of the client's code for threads where a signal may come."""
    source = SyncClient.post.__code__.co_filename
    left = step
    before: dict[FrameType, str] = {}

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal left
        if frame.f_code.co_filename != source:
            return None
        frame.f_trace_opcodes = True
        if event == "opcode":
            last = before.get(frame, "RESUME")
            before[frame] = dis.opname[frame.f_code.co_code[frame.f_lasti]]
            left -= last in SIGNALS_COME_AFTER
            if left == 0:
                left = -1
                raise Interrupt
        return trace

    sys.settrace(trace)
    try:
        return call()
    finally:
        sys.settrace(None)


def each_interrupt(call: Callable[[int], bool]) -> int:
    """Call it with 1, 2, 3, …, until it says that there was no interrupt any more; return how many there were."""
    step = 1
    while call(step):
        step += 1
    return step - 1


class Interrupter:
    """Raises `Interrupt` in the main thread when a condition comes true: in a signal's handler, which calls `before` first."""

    def __init__(self, condition: Callable[[], object], before: Callable[[], object] = lambda: None) -> None:
        self._condition, self._before = condition, before

    def __enter__(self) -> None:
        gc.disable()  # what is raised in a callback of the collector is ignored
        self._old = signal.signal(signal.SIGUSR1, self._handle)
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(threading.get_ident(),))
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()
        signal.signal(signal.SIGUSR1, self._old)
        gc.enable()

    def _run(self, thread: int) -> None:
        """To the virtual clock this thread works: it stands still until the interrupt was raised, and no time-out is over."""
        is_sent = False
        while not self._ended.is_set():
            if not is_sent and self._condition():
                signal.pthread_kill(thread, signal.SIGUSR1)
                is_sent = True
            select.select([], [], [], 0.001)

    def _handle(self, *_: object) -> None:
        self._before()
        raise Interrupt


# ---------------------------------------------------------------------- readers


def test_a_message_that_comes_while_its_reader_is_interrupted_is_the_next_one_g7(actor: FakeSessionActor) -> None:
    with opened(actor) as writer, opened(actor) as reader:
        messages = reader.subscribe("room")

        def arrives() -> None:
            writer.send("room", b"first")
            reader.history("room")  # what was delivered before this answer is in the client's thread now

        with Interrupter(lambda: actor.said(Say.SUBSCRIBE), arrives), pytest.raises(Interrupt):
            next(messages)
        writer.send("room", b"second")
        assert [next(messages).body, next(messages).body] == [b"first", b"second"]


@pytest.mark.parametrize("make", [lambda client: client.subscribe("room"), lambda client: client.sync({"room": 0})])
def test_no_interrupt_makes_a_reader_skip_repeat_or_end_early_g7(
    actor: FakeSessionActor, make: Callable[[SyncClient], Iterator[Message]]
) -> None:
    with opened(actor) as client:
        for body in (b"1", b"2", b"3"):
            client.send("room", body)

        def read(step: int) -> bool:
            messages = make(client)
            heard: list[Message] = []
            with contextlib.suppress(Interrupt):
                heard.append(interrupted_at(step, lambda: next(messages)))
            was_interrupted = not heard
            heard += (next(messages) for _ in range(3 - len(heard)))
            assert [message.seq for message in heard] == [1, 2, 3], f"interrupted at step {step}"
            return was_interrupted

        assert each_interrupt(read) > 5
        assert len(list(client.sync({"room": 0}))) == 3


def test_no_interrupt_loses_a_message_that_waits_in_the_client_g7(actor: FakeSessionActor) -> None:
    with opened(actor) as client:
        for k in range(100):
            client.post("room", b"%d" % k)
        client.flush()
        messages = client.sync({"room": 0})
        seqs = [next(messages).seq]

        def read(step: int) -> bool:
            try:
                seqs.append(interrupted_at(step, lambda: next(messages)).seq)
            except Interrupt:
                return True
            return False

        assert each_interrupt(read) > 0
        seqs += (message.seq for message in messages)
        assert seqs == list(range(1, 101))


def test_an_interrupted_wait_for_a_state_gets_it_the_next_time(actor: FakeSessionActor) -> None:
    with opened(actor) as client:

        def look(step: int) -> bool:
            states = client.states()
            try:
                interrupted_at(step, lambda: next(states))
            except Interrupt:
                assert next(states).standing in ("online", "connecting"), f"interrupted at step {step}"
                return True
            return False

        assert each_interrupt(look) > 5


def test_an_interrupted_call_leaves_nothing_behind_that_python_would_warn_of(actor: FakeSessionActor) -> None:
    gc.collect()  # what earlier tests have left
    with opened(actor) as client, warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")

        def ask(step: int) -> bool:
            try:
                assert interrupted_at(step, lambda: client.heads(["room"])) == {"room": 0}
            except Interrupt:
                return True
            return False

        assert each_interrupt(ask) > 5
        gc.collect()
    assert [str(warning.message) for warning in warned] == []


# ---------------------------------------------------------------------- senders


def test_after_an_interrupted_post_the_next_ones_are_sent_and_none_is_doubled_g4_g5(actor: FakeSessionActor) -> None:
    with opened(actor) as client:

        def post(step: int) -> bool:
            try:
                interrupted_at(step, lambda: client.post("room", b"a%d" % step))
            except Interrupt:
                client.post("room", b"b%d" % step).result(10)
                return True
            return False

        steps = each_interrupt(post)
        assert steps > 5
        client.flush()
    bodies = actor.cluster.bodies("room")
    assert len(bodies) == len(set(bodies))
    assert [body for body in bodies if body[:1] == b"b"] == [b"b%d" % step for step in range(1, steps + 1)]


def test_a_signals_handler_may_post_in_the_middle_of_a_post(actor: FakeSessionActor) -> None:
    with opened(actor) as client:

        def post_for_ever() -> None:
            for k in itertools.count():
                client.post(f"room-{k % 1000}", b"x")

        with Interrupter(lambda: actor.said(Say.SUBMIT), lambda: client.post("room", b"last")), pytest.raises(Interrupt):
            post_for_ever()
        client.flush()
    assert b"last" in actor.cluster.bodies("room")


# ---------------------------------------------------------------------- opening and closing


def is_closing(client: SyncClient) -> bool:
    try:
        client.heads([])
    except ClientClosed:
        return True
    return False


def test_an_interrupted_close_goes_on_and_the_next_one_tells_its_end_g8(actor: FakeSessionActor) -> None:
    client = opened(actor).open()
    actor.holding = True
    future = client.post("room", b"1")
    with Interrupter(lambda: is_closing(client)), pytest.raises(Interrupt):
        client.close()
    assert not future.done()
    actor.in_its_thread(actor.release)
    client.close()
    assert future.result(0).seq == 1


def test_what_an_interrupted_close_could_not_send_is_told_by_the_next_one_g8(actor: FakeSessionActor) -> None:
    client = opened(actor, close_timeout_s=0.5).open()
    actor.holding = True
    client.post("room", b"1")
    with Interrupter(lambda: is_closing(client)), pytest.raises(Interrupt):
        client.close()
    with pytest.raises(Unsent):
        client.close()
    client.close()


def test_an_interrupted_opening_leaves_the_outbox_free(actor: FakeSessionActor, tmp_path: Path) -> None:
    answer, interrupter, thread = actor.answer, Interrupter(lambda: False), threading.get_ident()

    def interrupt(connection: Any, say: int, items: list[Any]) -> Any:
        signal.pthread_kill(thread, signal.SIGUSR1)
        return answer(connection, say, items)

    actor.answer = interrupt  # type: ignore[method-assign]
    with interrupter, pytest.raises(Interrupt):
        opened(actor, outbox=tmp_path / "ann.db").open()
    actor.answer = answer  # type: ignore[method-assign]
    with opened(actor, outbox=tmp_path / "ann.db") as client:
        assert client.send("room", b"1").seq == 1


# ---------------------------------------------------------------------- the same in an event loop


@in_loop
async def test_a_cancelled_wait_takes_no_message_and_ends_no_iterator_g7() -> None:
    with threaded_actor() as actor:
        async with Client("ann", address=actor.server.address, token=TOKEN) as client:
            for body in (b"1", b"2", b"3"):
                await client.send("room", body)
            for make in (lambda: client.subscribe("room"), lambda: client.sync({"room": 0})):
                messages, heard = make(), list[int]()
                turns = 0
                while len(heard) < 3:
                    reading = asyncio.ensure_future(anext(messages))
                    for _ in range(turns):  # cancelled after so many turns of the loop: before, while and after it waits
                        await asyncio.sleep(0)
                    reading.cancel()
                    await asyncio.wait([reading])
                    if not reading.cancelled():
                        heard.append(reading.result().seq)
                    turns += 1
                assert heard == [1, 2, 3]
                await messages.aclose()
            states = client.states()
            await anext(states)
            waiting = asyncio.ensure_future(anext(states))
            await asyncio.sleep(0)
            waiting.cancel()
            await asyncio.wait([waiting])
        assert (await anext(states)).standing == "offline", "its end is told"


@in_loop
async def test_what_a_cancelled_close_could_not_send_is_told_by_the_next_one_g8() -> None:
    with threaded_actor() as actor:
        client = await Client("ann", address=actor.server.address, token=TOKEN).open()
        actor.holding = True
        client.post("room", b"1")
        closing = asyncio.create_task(client.close())
        await asyncio.sleep(0)
        closing.cancel()
        await asyncio.wait([closing])
        assert closing.cancelled()
        with pytest.raises(Unsent):
            await client.close()
        await client.close()
