"""Release 0.7.0 could suspend a call that had something to do. Such a call continues after the upgrade, without a nudge."""

import releases
from evaluating import EVALUATE_LINES, IMPORT_INTERNALS, program, until
from left_data import left_by

PROGRAM = f"""
import asyncio, collections, json, sys, time
from dataclasses import dataclass
from trilogue import App, Client, Context, SyncClient
from trilogue.durable.workers import worker
{IMPORT_INTERNALS}
app, runs, steps = App("orders"), collections.Counter(), []
worker.REVIEW_FIRST_S = 0.1

@app.actor
@dataclass
class Order:
    async def run(self, ctx: Context) -> str:
        runs[ctx.id] += 1
        await ctx.once("ask", steps.append, ctx.id)
        reminder = asyncio.create_task(ctx.sleep("reminder", 30 * 86_400))
        await ctx.receive("approval")
        time.sleep(0.3)  # The worker's next look at the call becomes due, and so directly follows the cancellation.
        asyncio.get_running_loop().call_soon(reminder.cancel)
        await asyncio.gather(reminder, return_exceptions=True)
        return "approved"

async def suspension(key):
    async with Client() as client:
        access, names = await partition_for(parts_of(client), "orders", f"Order/{{key}}")
        found = (await access.newest_commit(names, f"Order/{{key}}"))[1].suspension
        return found and [*found.sleeps, *found.receives]

with SyncClient(connect_timeout_s=300) as client:
    call = lambda key: client.actor(Order, key).run.handle(1)
{EVALUATE_LINES}
"""


def leave(code_of):
    with program(PROGRAM, code_of(releases.V0_7)) as old:
        old("(workers := app.start())")
        for key in "stuck", "waiting":
            assert old(f"client.actor(Order, {key!r}).run.start().seq") == 1
            until(old, f"asyncio.run(suspension({key!r})) == ['reminder', 'approval']")
        assert old("call('stuck').signal('approval')") is True
        until(old, "asyncio.run(suspension('stuck')) == ['reminder']")
        old("workers.stop()")


def test_the_calls_that_the_release_has_suspended_are_replayed_once(tmp_path):
    with left_by(releases.V0_7, "suspensions", leave, tmp_path), program(PROGRAM, None) as new:
        new("(workers := app.start())")
        until(new, "call('stuck').done() and runs['waiting'] == 1")
        new("workers.stop()")
        new("(workers := app.start())")
        assert new("call('waiting').signal('approval'), call('waiting').result()") == [True, "approved"]
        assert new("call('stuck').result(), runs, steps") == ["approved", {"stuck": 1, "waiting": 2}, []]
