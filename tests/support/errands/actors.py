"""Errands stream, sleep, wait for an approval and compensate. ``python -m errands.actors ADDRESS PLACE`` runs a worker.

Each step notes in a shared file when its work begins, and which result the method has got. The worker runs in a child process,
which is restarted immediately when it is killed. Each child's process id is printed.
"""

import asyncio
import json
import logging
import os
import secrets
import sys
from dataclasses import dataclass

import uvloop

from campaigns.processes import respawn_when_killed
from local_system.bare import PATIENCE_S, TOKEN
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.client import Client
from trilogue.cluster import App, Context, read_only, signal_queue
from trilogue.durable.workers.worker import HandlerWorker

NOTES = "ERRAND_NOTES"  # The environment variable with the file's path.
WORKERS = 2
WORDS = 5
app = App("errands")


def note(*fields: object) -> None:
    with open(os.environ[NOTES], "ab", buffering=0) as file:
        file.write(f"\n{json.dumps(fields)}".encode())


async def step(ctx: Context, name: str, decision: object = None, words: int = 0) -> str:
    """Run a step that says something else each time."""

    async def work() -> str:
        text = secrets.token_hex(4)
        note(ctx.id, name, "began", decision)
        for number in range(words):
            ctx.emit(f"{text} {number}")
            await asyncio.sleep(0.03)
        return text

    note(ctx.id, name, "returned", text := await ctx.once(name, work))
    return text


@app.actor
@dataclass
class Courier:
    async def wait(self, ctx: Context) -> None:
        try:
            await ctx.receive("never")
        except asyncio.CancelledError:
            await step(ctx, "undo")
            raise


@app.actor
@dataclass
class Errand:
    finished: int = 0

    @signal_queue("approval")
    async def run(self, ctx: Context, sleep_s: float, timeout_s: float, has_courier: bool) -> list[int | None]:
        """Return the approval, followed by all further signals."""
        try:
            ctx.emit("begun")
            await asyncio.gather(step(ctx, "draft", words=WORDS), ctx.sleep("think", sleep_s))
            ctx.emit("waiting")
            if has_courier:
                await ctx.actor(Courier, f"courier of {ctx.id}").wait.options(timeout_s=None)()
            found = [await ctx.receive("approval", int, timeout=timeout_s)]
            ctx.emit("decided")
            await step(ctx, "act", found[0], words=WORDS)
            # The last timeout shares the final commit, so each signal that is ever stored must come before it.
            while (number := await ctx.receive("approval", int, timeout=0)) is not None:
                found.append(number)
        except asyncio.CancelledError:
            await self.compensate(ctx, sleep_s)
            raise
        self.finished += 1
        return found

    async def compensate(self, ctx: Context, sleep_s: float) -> None:
        try:
            await step(ctx, "undo")
            await ctx.sleep("grace", sleep_s)
            await step(ctx, "undone")
        except asyncio.CancelledError:
            await step(ctx, "second stop")
            raise

    @read_only
    def count(self) -> int:
        return self.finished


async def work(address: str, place: int) -> None:
    async with Client("worker", address=address, token=TOKEN, connect_timeout_s=PATIENCE_S) as client:
        await HandlerWorker(app.group, client, WorkerSlot(app.group.name, str(os.getpid()), place, WORKERS)).run()


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    app.group.prepare()  # The children inherit the loaded codecs.
    respawn_when_killed()
    uvloop.run(work(sys.argv[1], int(sys.argv[2])))
