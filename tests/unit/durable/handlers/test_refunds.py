"""What a stop during the wait for an inner limit does to the cost of the block around it."""

import contextlib
from dataclasses import dataclass

import pytest

from trilogue import App, Context
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("job")
quota, pace = app.limit("quota", rate=1, per=86_400), app.limit("pace", rate=1, per=3_600)
served: list[str] = []


def request():
    served.append("request")
    return contextlib.nullcontext()


def plain_on_one_line():
    with quota(), pace():
        request()


def plain_with_a_comment():
    with (
        quota(),
        # A comment.
        pace(),
    ):
        request()


def plain_with_a_request():
    with quota(), request(), pace():
        pass


async def async_on_one_line():
    async with quota(), pace():
        request()


async def async_with_a_comment():
    async with (
        quota(),
        # A comment.
        pace(),
    ):
        request()


@app.actor
@dataclass
class Job:
    async def use(self, name: str) -> None:
        async with globals()[name]():
            served.append(name)

    async def run(self, ctx: Context, name: str) -> None:
        await ctx.once("request", globals()[name])


@pytest.mark.parametrize(
    ("step", "expected"),
    [
        ("plain_on_one_line", ["pace"]),
        ("plain_with_a_comment", ["pace"]),
        ("plain_with_a_request", ["pace", "request"]),
        ("async_on_one_line", ["pace", "quota"]),
        ("async_with_a_comment", ["pace", "quota"]),
    ],
)
def test_only_async_blocks_are_refunded_whatever_their_lines(step, expected):
    served.clear()
    with TestSystem(app, rates=True) as system:
        system.client.actor(Job, "first").use("pace")
        handle = system.client.actor(Job, "stopped").run.start(step)
        system.advance(1)
        assert handle.cancel(running=True)
        system.advance(1)
        system.client.actor(Job, "next").use.start("quota")
        system.advance(60)
        assert served == expected
