"""An interrupted `SyncClient` call consumes nothing, and the next call resumes correctly."""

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
from typing import Any

import pytest

from fake_session_actor import TOKEN, FakeSessionActor, in_loop, opened, threaded_actor
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.client import Client, ClientClosed, Message, SyncClient, Unsent

SIGNALS_COME_AFTER = {"CALL", "CALL_FUNCTION_EX", "CALL_KW", "JUMP_BACKWARD", "RESUME"}
"""The bytecode instructions after which CPython handles signals."""


class Interrupt(BaseException):
    """Stands in for the exception that Ctrl-C or a time limit raises in the middle of a call."""


@pytest.fixture
def actor() -> Iterator[FakeSessionActor]:
    with threaded_actor() as actor:
        yield actor


def interrupted_at[Result](step: int, call: Callable[[], Result]) -> Result:
    """Run `call()`, and raise `Interrupt` at the `step`-th point in sync.py where a signal could be handled."""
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
    """Run `call` with 1, 2, 3, … until it reports that it was not interrupted. Return the number of interrupts."""
    step = 1
    while call(step):
        step += 1
    return step - 1


class Interrupter:
    """Raises `Interrupt` in the main thread once a condition holds, from a signal handler that first calls `before`."""

    def __init__(self, condition: Callable[[], object], before: Callable[[], object] = lambda: None) -> None:
        self._condition, self._before = condition, before

    def __enter__(self) -> None:
        gc.disable()  # An exception that is raised in a garbage collector callback would be ignored.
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
        """Poll in real time, which holds the virtual clock still so that no timeout expires before the interrupt."""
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


@pytest.mark.guarantee("G7")
def test_a_message_that_arrives_during_an_interrupt_is_returned_by_the_next_call(actor: FakeSessionActor) -> None:
    with opened(actor) as writer, opened(actor) as reader:
        messages = reader.subscribe("room")

        def arrives() -> None:
            writer.send("room", b"first")
            reader.history("room")  # After this round trip, the delivery has reached the client's thread.

        with Interrupter(lambda: actor.received(MessageType.SUBSCRIBE), arrives), pytest.raises(Interrupt):
            next(messages)
        writer.send("room", b"second")
        assert [next(messages).body, next(messages).body] == [b"first", b"second"]


@pytest.mark.parametrize("make", [lambda client: client.subscribe("room"), lambda client: client.sync({"room": 0})])
@pytest.mark.guarantee("G7")
def test_an_interrupted_reader_still_gets_every_message_exactly_once(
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


@pytest.mark.guarantee("G7")
def test_an_interrupt_at_any_point_loses_no_buffered_message(actor: FakeSessionActor) -> None:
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


def test_an_interrupted_connection_state_iterator_returns_the_state_on_the_next_call(actor: FakeSessionActor) -> None:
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


def test_an_interrupted_call_causes_no_python_warnings(actor: FakeSessionActor) -> None:
    gc.collect()  # Collect the garbage of earlier tests first.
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


@pytest.mark.guarantee("G4", "G5")
def test_after_an_interrupted_post_later_posts_are_sent_and_none_is_duplicated(actor: FakeSessionActor) -> None:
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


def interrupted_after_builtin(step: int, call: Callable[[], object]) -> bool:
    """Run `call()`, and raise `Interrupt` out of the `step`-th call of a C function in sync.py, after it has done its work.

    Return whether there was such a call. Python 3.14 handles a signal there even if the function is the `__enter__` of a lock.
    """
    steps = itertools.count(1)

    def profile(frame: FrameType, event: str, _: object) -> None:
        if event == "c_return" and frame.f_code.co_filename == SyncClient.post.__code__.co_filename and next(steps) == step:
            raise Interrupt

    sys.setprofile(profile)
    try:
        call()
    except Interrupt:
        return True
    finally:
        sys.setprofile(None)
    return False


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.post("room", b"1"),
        lambda client: client.post_many([("room", b"1")]),
        lambda client: client.waiting,
        SyncClient.close,
    ],
    ids=["post", "post_many", "waiting", "close"],
)
def test_an_interrupted_call_blocks_no_other_thread(actor: FakeSessionActor, call: Callable[[SyncClient], object]) -> None:
    def interrupt(step: int) -> bool:
        client = opened(actor).open()
        was_interrupted = interrupted_after_builtin(step, lambda: call(client))
        closing = threading.Thread(target=client.close, daemon=True)
        closing.start()
        closing.join(30)
        assert not closing.is_alive(), f"interrupted at step {step}"
        return was_interrupted

    assert each_interrupt(interrupt) > 1


def test_a_signal_handler_can_post_during_another_post(actor: FakeSessionActor) -> None:
    with opened(actor) as client:

        def post_for_ever() -> None:
            for k in itertools.count():
                client.post(f"room-{k % 1000}", b"x")

        with (
            Interrupter(lambda: actor.received(MessageType.SUBMIT), lambda: client.post("room", b"last")),
            pytest.raises(Interrupt),
        ):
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


@pytest.mark.guarantee("G8")
def test_closing_again_waits_for_an_interrupted_close_to_finish(actor: FakeSessionActor) -> None:
    client = opened(actor).open()
    actor.holding = True
    future = client.post("room", b"1")
    with Interrupter(lambda: is_closing(client)), pytest.raises(Interrupt):
        client.close()
    assert not future.done()
    actor.in_its_thread(actor.release)
    client.close()
    assert future.result(0).seq == 1


@pytest.mark.guarantee("G8")
def test_closing_again_after_an_interrupted_close_raises_unsent_error(actor: FakeSessionActor) -> None:
    client = opened(actor, close_timeout_s=0.5).open()
    actor.holding = True
    client.post("room", b"1")
    with Interrupter(lambda: is_closing(client)), pytest.raises(Interrupt):
        client.close()
    with pytest.raises(Unsent):
        client.close()
    client.close()


def test_an_interrupted_open_releases_the_outbox_file(actor: FakeSessionActor, tmp_path: Path) -> None:
    answer, interrupter, thread = actor.answer, Interrupter(lambda: False), threading.get_ident()

    def interrupt(connection: Any, message_type: int, items: list[Any]) -> Any:
        signal.pthread_kill(thread, signal.SIGUSR1)
        return answer(connection, message_type, items)

    actor.answer = interrupt  # type: ignore[method-assign]
    with interrupter, pytest.raises(Interrupt):
        opened(actor, outbox=tmp_path / "ann.db").open()
    actor.answer = answer  # type: ignore[method-assign]
    with opened(actor, outbox=tmp_path / "ann.db") as client:
        assert client.send("room", b"1").seq == 1


# ---------------------------------------------------------------------- cancellation in the async client


@in_loop
@pytest.mark.guarantee("G7")
async def test_a_cancelled_wait_consumes_no_message_and_keeps_the_iterator_usable() -> None:
    with threaded_actor() as actor:
        async with Client("ann", address=actor.server.address, token=TOKEN) as client:
            for body in (b"1", b"2", b"3"):
                await client.send("room", body)
            for make in (lambda: client.subscribe("room"), lambda: client.sync({"room": 0})):
                messages, heard = make(), list[int]()
                turns = 0
                while len(heard) < 3:
                    reading = asyncio.ensure_future(anext(messages))
                    for _ in range(turns):  # Vary the delay, to cancel before, during and after the wait.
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
        assert (await anext(states)).standing == "offline", "the final state is reported"


@in_loop
@pytest.mark.guarantee("G8")
async def test_closing_again_after_a_cancelled_close_raises_unsent_error() -> None:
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
