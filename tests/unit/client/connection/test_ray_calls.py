"""Calls that wait for Ray's head have a deadline, and take no thread from the program."""

import asyncio
import threading

import pytest

from trilogue.actors.protocol.errors import Unavailable
from trilogue.client.connection.ray_calls import await_ray, call_ray, is_head_silent


@pytest.fixture
def head():
    """An event that the calls wait for."""
    returned = threading.Event()
    yield returned
    let_return(returned)


def let_return(head):
    head.set()
    for thread in threading.enumerate():
        if thread.name == "trilogue-ray":
            thread.join()


def test_results_and_errors_reach_the_caller():
    assert call_ray(lambda: 7) == 7
    with pytest.raises(ValueError, match="invalid literal"):
        call_ray(lambda: int("seven"))


def test_a_call_that_hangs_raises_at_its_deadline(head):
    with pytest.raises(Unavailable, match="Ray's head does not respond"):
        call_ray(head.wait, 0)


def test_a_call_that_was_given_up_in_the_queue_does_not_run_when_the_head_returns(head):
    async def scenario():
        hanging = [asyncio.create_task(await_ray(head.wait)) for _ in range(2)]
        await asyncio.sleep(1)
        with pytest.raises(Unavailable):
            call_ray(lambda: ran.append("late"), 0)
        let_return(head)
        assert await asyncio.gather(*hanging) == [True, True]

    ran = []
    asyncio.run(scenario())
    assert ran == []


def test_calls_fail_at_once_while_the_head_is_silent_and_leave_the_programs_threads_alone(head):
    async def scenario():
        hanging = [asyncio.create_task(await_ray(head.wait)) for _ in range(100)]
        await asyncio.sleep(9)
        assert not is_head_silent()
        assert await asyncio.to_thread(int, "7") == 7
        await asyncio.sleep(2)
        assert is_head_silent()
        with pytest.raises(Unavailable):
            await await_ray(lambda: 7)
        head.set()
        await asyncio.gather(*hanging)
        assert await await_ray(lambda: 7) == 7

    asyncio.run(scenario())
