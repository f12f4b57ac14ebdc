"""A handler's `concurrency` bounds its calls, and its threads whatever the calls do."""

import asyncio
import sqlite3
import threading
import time
from contextlib import closing
from pathlib import Path

import pytest

from in_process_system import in_system
from trilogue import App
from trilogue.client import UsageError
from trilogue.testing import TestSystem


@pytest.mark.part("programs")
@in_system
async def test_the_cap_holds_across_workers_and_leaves_other_handlers_alone(system):
    app, running, most, done = App("g"), {"a": 0, "b": 0}, {"a": 0, "b": 0}, []

    async def work(event, ctx):
        kind = event.session[0]
        running[kind] += 1
        most[kind] = max(most[kind], running[kind])
        await ctx.once("work", asyncio.sleep, 0.5)
        running[kind] -= 1
        done.append(event)

    app.on("a*", concurrency=3)(work)
    app.on("b*")(work)
    async with system.working(app, 0, 2), system.working(app, 1, 2):
        await asyncio.sleep(5)
        await system.client.post_many([(f"{kind}{k}", b"") for k in range(20) for kind in "ab"])
        await asyncio.sleep(30)
    assert (most, len(done)) == ({"a": 3, "b": 20}, 40)


@pytest.mark.real_clock
@pytest.mark.parametrize("style", ["one step", "within a limit", "many steps", "abandoned steps"])
def test_the_cap_bounds_the_threads(style):
    app, threads = App("g"), set()
    database = app.limit("database", concurrency=2)

    def write():
        threads.add(threading.current_thread())
        time.sleep(0.02)

    def write_within_limit():
        with database():
            write()

    @app.on("order-*", concurrency=3)
    async def project(event, ctx):
        if style == "many steps":
            await asyncio.gather(*(ctx.once(f"write {k}", write) for k in range(4)))
        elif style == "abandoned steps":
            for k in range(3):
                _, pending = await asyncio.wait([asyncio.ensure_future(ctx.once(f"write {k}", write))], timeout=0.005)
                for task in pending:
                    task.cancel()
                await asyncio.gather(*pending, return_exceptions=True)
        else:
            await ctx.once("write", write if style == "one step" else write_within_limit)
        ctx.state["done"] = True

    with TestSystem(app) as system:
        system.client.post_many([(f"order-{k}", b"") for k in range(12)]).result()
        system.settle()
        assert all(app.state(system.client, f"order-{k}", after=1)["done"] for k in range(12))
    assert 1 <= len(threads) <= 3


@pytest.mark.parametrize("concurrency", [0, -1, 1.5, "8", True])
def test_a_cap_is_a_positive_number(concurrency):
    async def project(event, ctx): ...

    with pytest.raises(UsageError, match="concurrency"):
        App("g").on("a*", concurrency=concurrency)(project)


def test_a_plain_handler_takes_no_cap():
    with pytest.raises(UsageError, match="write it as `async def`"):
        App("g").on("a*", concurrency=1)(lambda event, ctx: None)


@pytest.mark.real_clock
def test_the_manuals_recipe_for_sqlite_works_in_the_threads_of_steps(tmp_path, monkeypatch):
    page = (Path(__file__).parents[4] / "docs/guides/actors/steps.md").read_text()
    names = {"closing": closing, "sqlite3": sqlite3}
    exec(page.partition("### SQLite")[2].partition("```text")[2].partition("```")[0], names)
    monkeypatch.chdir(tmp_path)
    app = App("g")

    @app.on("order-*", concurrency=2)
    async def project(event, ctx):
        await ctx.once("write", names["write"], event.session, event.seq)

    with closing(sqlite3.connect("orders.db")) as database, TestSystem(app) as system:
        database.execute("CREATE TABLE events (session, seq, PRIMARY KEY (session, seq))")
        system.client.post_many([(f"order-{k % 4}", b"") for k in range(8)]).result()
        system.settle()
        assert database.execute("SELECT count(*) FROM events").fetchone() == (8,)
