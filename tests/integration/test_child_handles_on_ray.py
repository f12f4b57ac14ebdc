"""Methods start, signal, stop and await their children on Ray workers, through a deploy."""

from dataclasses import dataclass

import pytest

from local_system.waiting import eventually
from trilogue import App, CallFailed, Context, SyncClient, signal_queue

DEADLINE_S = 120.0
PARENTS = 20


def release():
    app = App("handles")

    @app.actor
    @dataclass
    class Clerk:
        @signal_queue("number")
        async def count(self, ctx: Context) -> list[int]:
            numbers = []
            while number := await ctx.receive("number", int):
                numbers.append(number)
            return numbers

    @app.actor
    @dataclass
    class Office:
        async def run(self, ctx: Context) -> tuple[list[int], str]:
            kept, stopped = [await ctx.actor(Clerk, f"{ctx.id}.{name}").count.start() for name in ("kept", "stopped")]
            await kept.signal("number", 1)
            await ctx.receive("go")
            await kept.signal("number", 2)
            await kept.signal("number", 0)
            await stopped.cancel(running=True)
            try:
                await stopped.result()
            except CallFailed as error:
                return await kept.result(), error.type_name
            raise AssertionError

    return app, Office


@pytest.mark.guarantee("G12")
def test_each_start_signal_and_stop_counts_once_through_a_deploy(system):
    (old, Office), (new, _) = release(), release()
    with SyncClient() as client:
        with old.start(workers=2, num_cpus=0):
            for number in range(PARENTS):
                client.actor(Office, number).run.start()
            eventually(lambda: len(old.calls(client, Office, waits_for="signal:go")) == PARENTS, DEADLINE_S, "all wait")
        with new.start(workers=2, num_cpus=0):
            handles = [client.actor(Office, number).run.handle() for number in range(PARENTS)]
            assert all(handle.signal("go") for handle in handles)
            assert [handle.result(DEADLINE_S) for handle in handles] == [([1, 2], "CallCancelled")] * PARENTS
        assert {len(client.history(f"Clerk/{number}.kept")) for number in range(PARENTS)} == {1}
