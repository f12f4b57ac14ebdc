"""An interrupted `SyncClient` call consumes nothing, and the next call resumes correctly."""

import asyncio
import concurrent.futures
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
from trilogue import wire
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

        with Interrupter(lambda: actor.received(wire.Subscribe), arrives), pytest.raises(Interrupt):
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


def interrupted_anywhere(step: int, call: Callable[[], object]) -> bool:
    """Run `call()`, and raise `Interrupt` at the `step`-th start of a function or return of a built-in, in any module."""
    steps = itertools.count(1)

    def profile(frame: FrameType, event: str, _: object) -> None:
        if event in ("call", "c_return") and frame.f_code.co_filename != __file__ and next(steps) == step:
            raise Interrupt

    gc.disable()  # An exception in a finalizer would be ignored.
    sys.setprofile(profile)
    try:
        call()
    except Interrupt:
        return True
    finally:
        sys.setprofile(None)
        gc.enable()
    return False


def works_in_another_thread(call: Callable[[], object]) -> bool:
    returned: list[object] = []
    thread = threading.Thread(target=lambda: returned.append(call()), daemon=True)
    thread.start()
    thread.join(30)
    return bool(returned)


@pytest.mark.real_clock
@pytest.mark.parametrize("call", [lambda client: client.send("room", b"1"), lambda client: client.heads(["room"])])
def test_an_interrupt_inside_the_standard_library_leaves_the_client_working(actor: FakeSessionActor, call: Any) -> None:
    client = opened(actor).open()

    def interrupt(step: int) -> bool:
        was_interrupted = interrupted_anywhere(step, lambda: call(client))
        assert works_in_another_thread(client.flush), f"interrupted at step {step}"
        return was_interrupted

    assert each_interrupt(interrupt) > 10
    client.close()


def timed_out(wait: Callable[[], object]) -> None:
    with contextlib.suppress(TimeoutError, RuntimeError):  # The second is what `Event.wait` makes of some interrupts.
        wait()


USES_OF_A_FUTURE = {
    "done": lambda future: future.done(),
    "repr": repr,
    "cancel": lambda future: future.cancel(),
    "callback": lambda future: future.add_done_callback(id),
    "result": lambda future: timed_out(lambda: future.result(0.001)),
    "wait": lambda future: timed_out(lambda: concurrent.futures.wait([future], 0.001)),
    "as_completed": lambda future: timed_out(lambda: [*concurrent.futures.as_completed([future], 0.001)]),
}


@pytest.mark.real_clock
@pytest.mark.parametrize("use", USES_OF_A_FUTURE)
def test_an_interrupted_use_of_a_posts_future_does_not_hold_up_its_ack(actor: FakeSessionActor, use: str) -> None:
    client, interrupts = opened(actor).open(), 0
    for step in range(1, 120):
        actor.holding = True
        future = client.post("room", b"1")
        client.heads([])  # The client's thread now has the message.
        interrupts += interrupted_anywhere(step, lambda: USES_OF_A_FUTURE[use](future))  # noqa: B023
        actor.in_its_thread(actor.release)
        assert works_in_another_thread(lambda: concurrent.futures.wait([future])), f"interrupted at step {step}"  # noqa: B023
        assert future.result(0).seq == step
        if step > interrupts + 10:
            break
    assert interrupts
    client.close()


@pytest.mark.real_clock
def test_the_futures_of_posts_work_with_the_standard_librarys_waits(actor: FakeSessionActor) -> None:
    with opened(actor) as client:
        first = client.post("room", b"1")
        first.result()
        actor.holding = True
        later = [client.post("room", b"2") for _ in range(50)]
        assert concurrent.futures.wait([first, *later], return_when="FIRST_COMPLETED") == ({first}, {*later})
        assert concurrent.futures.wait(later, 0.01) == (set(), {*later})
        completed = concurrent.futures.as_completed([first, *later], 60)
        assert next(completed) is first
        actor.in_its_thread(actor.release)
        assert sorted(future.result(0).seq for future in completed) == [*range(2, 52)]
        last = [client.post("room", b"3") for _ in range(500)]
        assert concurrent.futures.wait(last, 60) == ({*last}, set())


@pytest.mark.real_clock
def test_a_client_whose_opening_is_interrupted_anywhere_can_be_closed(actor: FakeSessionActor) -> None:
    def interrupt(step: int) -> bool:
        client = opened(actor)
        was_interrupted = interrupted_anywhere(step, client.open)
        assert works_in_another_thread(client.close), f"interrupted at step {step}"
        return was_interrupted

    assert each_interrupt(interrupt) > 10


def test_a_signal_handler_can_post_during_another_post(actor: FakeSessionActor) -> None:
    with opened(actor) as client:

        def post_for_ever() -> None:
            for k in itertools.count():
                client.post(f"room-{k % 1000}", b"x")

        with (
            Interrupter(lambda: actor.received(wire.Submit), lambda: client.post("room", b"last")),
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

    def interrupt(connection: Any, asked: Any) -> Any:
        signal.pthread_kill(thread, signal.SIGUSR1)
        return answer(connection, asked)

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
