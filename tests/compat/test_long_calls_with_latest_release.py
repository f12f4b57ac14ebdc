"""Long calls continue when a deploy is rolled back to the latest release, and when it is rolled forward again."""

import pytest

import releases
from evaluating import EVALUATE_LINES, IMPORT_INTERNALS, program, until
from local_system.bare import NEW, TOKEN, BareSystem

pytestmark = [pytest.mark.part("gate"), pytest.mark.case(*releases.MIDDLE, marks=pytest.mark.part("programs"))]

PROGRAM = f"""
import asyncio, json, sys, uuid
from dataclasses import dataclass, field
from typing import Annotated
from pydantic import AfterValidator
from trilogue import App, Client, Context, SyncClient
{IMPORT_INTERNALS}
app, runs = App("jobs"), []
Loud = Annotated[str, AfterValidator(str.upper)]

@app.actor
@dataclass
class Job:
    code: uuid.UUID = field(default_factory=uuid.uuid4)
    async def run(self, ctx: Context, name: Loud, turns: int = 3) -> list[str]:
        words = [name]
        try:
            for turn in range(turns):
                await ctx.once(f"step {{turn}}", runs.append, f"{{ctx.id}} {{turn}}")
                words.append(await ctx.receive(f"word {{turn}}", Loud))
        except asyncio.CancelledError:
            await ctx.once("release", runs.append, f"{{ctx.id}} release")
            words.append(await ctx.receive("reason", Loud))
        return words

async def awaited(key):
    async with Client() as client:
        access, names = await partition_for(parts_of(client), "jobs", f"Job/{{key}}")
        suspension = (await access.newest_commit(names, f"Job/{{key}}"))[1].suspension
        return suspension and [*suspension.receives]

with SyncClient(connect_timeout_s=300) as client:
    call = lambda key: client.actor(Job, key).run.handle(1)
{EVALUATE_LINES}
"""


@pytest.mark.guarantee("G20")
@pytest.mark.parametrize("release", releases.since(releases.V0_4))
def test_waiting_and_stopped_calls_survive_a_rollback_and_the_next_deploy(release, tmp_path, monkeypatch):
    released = releases.install(release, tmp_path / "code")
    with BareSystem(tmp_path, stores=1, sessions=1, record=NEW._replace(copies=1, min_copies=1)) as system:
        system.start("store-1", "session-0")
        system.take("session-0")
        system.until("session-0", state="open")
        monkeypatch.setenv("TRILOGUE_ADDRESS", ",".join(system.addresses))
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
        (tmp_path / "token").write_text(TOKEN)
        with program(PROGRAM, None) as new, program(PROGRAM, released) as old:

            def act(side, expression, key, name):
                assert side(expression) is True
                until(side, f"asyncio.run(awaited({key!r})) == [{name!r}]")

            new("(workers := app.start())")
            for key in "abc":
                act(new, f"client.actor(Job, {key!r}).run.start('ann').seq == 1", key, "word 0")
            act(new, "call('a').signal('word 0', 'new')", "a", "word 1")
            act(new, "call('b').cancel(running=True)", "b", "reason")
            new("workers.stop()")
            old("(workers := app.start())")
            act(old, "call('a').signal('word 1', 'old')", "a", "word 2")
            act(old, "call('c').cancel(running=True)", "c", "reason")
            assert old("call('b').signal('reason', 'late'), call('b').result()") == [True, ["ANN", "LATE"]]
            old("workers.stop()")
            new("(workers := app.start())")
            assert new("call('a').signal('word 2', 'again'), call('a').result()") == [True, ["ANN", "NEW", "OLD", "AGAIN"]]
            assert new("call('c').signal('reason', 'late'), call('c').result()") == [True, ["ANN", "LATE"]]
            assert (new("runs"), old("runs")) == (["a 0", "b 0", "c 0", "a 1", "b release"], ["a 2", "c release"])
