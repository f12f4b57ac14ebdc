"""A program that posts in random forms and ends in a given way. Run as ``ending_program.py PLAN``, with a `Plan` in JSON.

It prints `posted BODY` for each message, and `told N` whenever it has received the failures of N messages.
"""

import asyncio
import concurrent.futures
import contextlib
import json
import multiprocessing
import os
import random
import re
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from trilogue.client import Client, ConflictingKey, PostsFailed, SyncClient, enable_tracing

TAKEN_KEY = "taken"
"""Each session already has a message with this key, so the system refuses another."""


class Plan(NamedTuple):
    ending: str
    seed: int
    sessions: list[str]
    refusals: float  # The share of messages that are refused.
    is_traced: bool
    client: dict[str, Any]


def say(*words: object) -> None:
    os.write(1, f"{' '.join(map(str, words))}\n".encode())


def told(error: BaseException) -> None:
    """Count the failures that an error of `flush` or `close` lists."""
    say("told", sum(map(int, re.findall(r"(\d+) failures? that", "\n".join(getattr(error, "__notes__", ()))))))


def steps(plan: Plan, client: Client | SyncClient) -> Iterator[tuple[str, Any]]:
    """Post in all forms, and yield what the program does in between. The last posts are never waited for."""
    rng = random.Random(plan.seed)
    bodies = (f"{number}" for number in range(10_000))

    def message() -> tuple[str, bytes, str | None]:
        say("posted", body := next(bodies))
        key = TAKEN_KEY if rng.random() < plan.refusals else rng.choice([None, f"key-{body}"])
        return rng.choice(plan.sessions), body.encode(), key

    for left in reversed(range(rng.randrange(8, 30))):
        options: dict[str, Any] = {"headers": rng.choice([None, {"a": "b"}]), "deadline_s": rng.choice([None, None, 3600])}
        future: Any
        if rng.random() < 0.6:
            session, body, key = message()
            future = client.post(session, body, key=key, **options)
        else:
            many = [message() for _ in range(rng.randrange(1, 20))]
            future = client.post_many([one[:2] for one in many], keys=[one[2] for one in many], **options)
        step = rng.choice(["go on", "go on", "cancel", "pause", "wait", "flush"] if left > 2 else ["go on", "cancel"])
        if step == "cancel" and isinstance(client, Client):
            future.cancel()
        elif step == "pause" or (step in ("wait", "flush") and not plan.client.get("close_timeout_s")):
            yield step, future


@contextlib.contextmanager
def counting(step: str) -> Iterator[None]:
    try:
        yield
    except PostsFailed as failure:
        say("told", len(failure.errors))
    except ConflictingKey as error:
        say("told", 1) if step == "wait" else told(error)


def post(plan: Plan, client: SyncClient) -> None:
    for step, future in steps(plan, client):
        with counting(step):
            {"pause": lambda: time.sleep(0.02), "wait": future.result, "flush": client.flush}[step]()


async def post_async(plan: Plan, client: Client) -> None:
    for step, future in steps(plan, client):
        with counting(step):
            await (future if step == "wait" else client.flush() if step == "flush" else asyncio.sleep(0.02))


def never_closed(plan: Plan) -> None:
    if plan.is_traced:
        enable_tracing()
    post(plan, SyncClient("ann", **plan.client).open())


async def never_closed_async(plan: Plan) -> None:
    await post_async(plan, await Client("ann", **plan.client).open())


def asyncio_run(plan: Plan) -> None:
    asyncio.run(never_closed_async(plan))


def with_block(plan: Plan) -> None:
    with SyncClient("ann", **plan.client) as client:
        post(plan, client)
        if plan.ending == "exit in with":
            sys.exit(0)
        if plan.ending == "handled exception":
            raise LookupError


async def with_block_async(plan: Plan, posted: asyncio.Event | None = None) -> None:
    async with Client("ann", **plan.client) as client:
        await post_async(plan, client)
        if plan.ending == "exit in async with":
            sys.exit(0)
        if posted is not None:
            posted.set()
            await asyncio.Event().wait()


def handled_exception(plan: Plan) -> None:
    with contextlib.suppress(LookupError):
        with_block(plan)


def cancelled_task(plan: Plan) -> None:
    async def main() -> None:
        tasks.append(asyncio.create_task(with_block_async(plan, posted := asyncio.Event())))
        await posted.wait()

    tasks: list[asyncio.Task[None]] = []
    asyncio.run(main())


def own_loop(plan: Plan) -> None:
    loop = asyncio.new_event_loop()
    if plan.ending == "loop in a daemon thread":
        threading.Thread(target=loop.run_forever, daemon=True).start()
        asyncio.run_coroutine_threadsafe(never_closed_async(plan), loop).result()
        return
    loop.run_until_complete(never_closed_async(plan))
    if plan.ending == "loop closed by hand":
        loop.close()


def late_thread(plan: Plan) -> None:
    client = SyncClient("ann", **plan.client).open()
    threading.Timer(0.1, post, (plan, client)).start()


def in_child(plan: Plan) -> None:
    method, kind = plan.ending.split(" ", 1)
    context: Any = multiprocessing.get_context(method)
    if kind == "pool":
        with context.Pool(1) as pool:
            pool.map(never_closed, [plan])
    elif kind == "executor":
        with concurrent.futures.ProcessPoolExecutor(1, context) as executor:
            executor.submit(never_closed, plan).result()
    else:
        target = {"child": never_closed, "child with asyncio": asyncio_run, "child with a thread": late_thread}[kind]
        child = context.Process(target=target, args=(plan,))
        child.start()
        child.join()
        sys.exit(child.exitcode)


ENDINGS: dict[str, Any] = {
    "with": with_block,
    "async with": lambda plan: asyncio.run(with_block_async(plan)),
    "exit in with": with_block,
    "exit in async with": lambda plan: asyncio.run(with_block_async(plan)),
    "handled exception": handled_exception,
    "never closed": never_closed,
    "late thread": late_thread,
    "asyncio.run": asyncio_run,
    "cancelled task": cancelled_task,
    "loop closed by hand": own_loop,
    "loop left open": own_loop,
    "loop in a daemon thread": own_loop,
    "fork child": in_child,
    "fork child with asyncio": in_child,
    "fork child with a thread": in_child,
    "spawn child": in_child,
    "forkserver child": in_child,
    "fork pool": in_child,
    "spawn pool": in_child,
    "fork executor": in_child,
}

if __name__ == "__main__":
    given = Plan(*json.loads(sys.argv[1]))
    if given.is_traced:
        enable_tracing()
    ENDINGS[given.ending](given)
