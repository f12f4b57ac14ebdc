"""Named limits in plain steps, and in a test system."""

import asyncio
import threading
from dataclasses import dataclass

import pytest

from local_system.waiting import eventually
from trilogue import App, Context
from trilogue.client import UsageError
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock


def test_threads_share_a_limit_whose_rate_does_not_delay_a_test():
    app = App("job")
    limit, pairs, active, seen = app.limit("service", rate=1, per=3600, concurrency=2), threading.Barrier(2), set(), []

    def request(k):
        active.add(k)
        seen.append(len(active))
        pairs.wait(60)
        active.remove(k)

    def plain(k):
        with limit():
            request(k)

    async def in_own_loop(k):
        async with limit():
            request(k)

    @app.actor
    @dataclass
    class Job:
        async def run(self, ctx: Context) -> None:
            await asyncio.gather(
                *(ctx.once(f"{k}", plain if k % 2 else lambda k: asyncio.run(in_own_loop(k)), k) for k in range(8))
            )

        def block(self) -> None:
            plain(0)

        async def bare(self) -> None:
            async with limit:
                pass

    with TestSystem(app) as system:
        job = system.client.actor(Job, "1")
        job.run()
        assert (len(seen), max(seen)) == (8, 2)
        with pytest.raises(Exception, match="would block the worker"):
            job.block()
        with pytest.raises(Exception, match="call <limit job/service> to use it"):
            job.bare()
    with pytest.raises(UsageError, match="works only in a worker"):
        plain(0)


@pytest.mark.part("programs")
def test_waiting_threads_block_no_other_step_and_end_with_their_call():
    app, may_end, entered, cancelled = App("job"), threading.Event(), [], []
    limit = app.limit("service", concurrency=1)

    def request(k):
        entered.append(k)
        try:
            with limit():
                may_end.wait(120)
        except asyncio.CancelledError:
            cancelled.append(k)

    @app.actor
    @dataclass
    class Job:
        async def run(self, ctx: Context) -> None:
            await asyncio.gather(*(ctx.once(f"{k}", request, k) for k in range(300)))

    with TestSystem(app) as system:
        handle = system.client.actor(Job, "1").run.start()
        try:
            eventually(lambda: len(entered) == 300, 60, "all steps have a thread")
            assert handle.cancel(running=True)
            eventually(lambda: len(cancelled) == 299, 60, "the waits have ended")
        finally:
            may_end.set()
