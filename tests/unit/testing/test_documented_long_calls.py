"""The examples of docs/guides/actors/long-calls.md work as the page describes them."""

import asyncio
import re
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest import mock

import pytest

from trilogue.client import CallFailed
from trilogue.testing import TestSystem

PAGE = (Path(__file__).parents[3] / "docs/guides/actors/long-calls.md").read_text()

page = sys.modules["documented_long_calls"] = ModuleType("documented_long_calls")
for example in re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL):
    exec(compile(example, "long-calls.md", "exec", dont_inherit=True), vars(page))


@pytest.fixture
def system():
    with TestSystem(page.app) as system:
        yield system


def run(system, function, *arguments):
    async def main():
        async with system.async_client() as client:
            return await function(client, *arguments)

    return asyncio.run(main())


def test_an_approved_refund_is_paid_a_day_later(system):
    page.payments = mock.Mock(**{"refund.return_value": "receipt"})
    seq = run(system, page.begin_refund, "1")
    assert run(system, page.approve, "1", seq)
    system.advance(hours=23)
    page.payments.refund.assert_not_called()
    system.advance(hours=1)
    handle = system.client.actor(page.Order, "1").refund.handle(seq)
    assert handle.result() == "receipt"
    assert [event.value for event in handle.events()] == ["waiting for approval", "approved"]
    page.payments.refund.assert_called_once()


def test_the_reader_ends_with_the_answer_of_the_repeated_step(system, capsys):
    answers = iter([["No", "."], ["Yes", "!"]])

    async def stream(question):
        for token in next(answers):
            yield token

    page.model = SimpleNamespace(stream=stream)
    system.crash("after_step", name="model")
    run(system, page.show_answer, "Is it?")
    assert capsys.readouterr().out.splitlines()[-1] == "Yes!"


def test_a_stopped_booking_is_released(system):
    page.hotel = mock.Mock(**{"reserve.return_value": None, "release.return_value": None})
    handle = system.client.actor(page.Booking, "1").hold.start()
    system.settle()
    assert handle.cancel(running=True)
    with pytest.raises(CallFailed, match="stopped"):
        handle.result()
    assert [name for name, *_ in page.hotel.mock_calls] == ["reserve", "release"]
