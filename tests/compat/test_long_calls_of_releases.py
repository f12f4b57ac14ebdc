"""Long calls continue after an upgrade from any release."""

import pytest

import releases
from evaluating import EVALUATE_LINES, IMPORT_INTERNALS, program, until
from left_data import left_by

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


def act(side, expression, key, name):
    assert side(expression) is True
    until(side, f"asyncio.run(awaited({key!r})) == [{name!r}]")


def begin(side):
    side("(workers := app.start())")
    for key in "abc":
        act(side, f"client.actor(Job, {key!r}).run.start('ann').seq == 1", key, "word 0")
    act(side, "call('a').signal('word 0', 'first')", "a", "word 1")
    act(side, "call('b').cancel(running=True)", "b", "reason")
    side("workers.stop()")
    assert side("runs") == ["a 0", "b 0", "c 0", "a 1", "b release"]


def advance(side):
    side("runs.clear(), (workers := app.start())")
    act(side, "call('a').signal('word 1', 'second')", "a", "word 2")
    act(side, "call('c').cancel(running=True)", "c", "reason")
    assert side("call('b').signal('reason', 'late'), call('b').result()") == [True, ["ANN", "LATE"]]
    side("workers.stop()")
    assert side("runs") == ["a 2", "c release"]


def finish(side):
    side("runs.clear(), (workers := app.start())")
    assert side("call('a').signal('word 2', 'third'), call('a').result()") == [True, ["ANN", "FIRST", "SECOND", "THIRD"]]
    assert side("call('c').signal('reason', 'late'), call('c').result()") == [True, ["ANN", "LATE"]]
    assert side("runs") == []


@pytest.mark.guarantee("G20")
@pytest.mark.parametrize("release", releases.since(releases.V0_4))
def test_waiting_and_stopped_calls_survive_an_upgrade(release, tmp_path):
    def leave(code_of):
        with program(PROGRAM, code_of(release)) as old:
            begin(old)

    with left_by(release, "jobs", leave, tmp_path), program(PROGRAM, None) as new:
        advance(new)
        finish(new)


@pytest.mark.guarantee("G20")
def test_waiting_and_stopped_calls_survive_after_workers_of_two_releases_have_taken_turns(tmp_path):
    def leave(code_of):
        for release, stage in (releases.V0_9, begin), (releases.V0_8, advance):
            with program(PROGRAM, code_of(release)) as old:
                stage(old)

    with left_by(releases.V0_9, "jobs-after-a-rollback", leave, tmp_path), program(PROGRAM, None) as new:
        finish(new)
