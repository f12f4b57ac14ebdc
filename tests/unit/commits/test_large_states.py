"""Plain fields and step results that exceed a commit."""

import asyncio
import contextlib
from dataclasses import dataclass
from random import Random
from unittest import mock
from zlib import crc32

import pytest

from in_process_system import in_system
from trilogue import App, Context, read_only
from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import PartitionAccess, partition_for
from trilogue.commits.chunked_log import states_of
from trilogue.durable.bookkeeping.sweeping import sweep
from trilogue.durable.management import operator_commands

SIZE = 2_500_000
app = App("large")
both_logs = pytest.mark.parametrize(("method", "kind"), [("keep", LogKind.STATE), ("step", LogKind.JOURNAL)])


def contents(seed, size):
    return Random(seed).randbytes(size)


def with_contents(data):
    return mock.patch.dict(globals(), contents=lambda *_: data)


@app.actor
@dataclass
class Model:
    note: str = ""
    first: bytes = b""
    second: bytes = b""

    def keep(self, seed: int, size: int = SIZE) -> int:
        self.first = contents(seed, size)
        return crc32(self.first)

    def fill(self) -> None:
        self.keep(1, 10)

    def swap(self) -> None:
        self.note += "swapped"
        self.first, self.second = self.second, self.first

    async def step(self, ctx: Context, seed: int, size: int = SIZE) -> int:
        return crc32(await ctx.once("make", contents, seed, size))

    @read_only
    def crcs(self) -> list[int]:
        return [crc32(self.first), crc32(self.second)]


def partition(system):
    return partition_for(parts_of(system.client), "large", "Model/a")


async def logged_bytes(system, kind=LogKind.STATE):
    access, names = await partition(system)
    [(log, head)] = (await access.heads([states_of(names, "Model/a", kind)])).items()
    return sum(len(body) for run in await access.whole(log, head) for body in run.bodies)


async def until_at_most(system, kind, size_bytes):
    while await logged_bytes(system, kind) > size_bytes:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


@contextlib.contextmanager
def held_between_chunks():
    """Hold back the first pipelined write. The events say that it is held, release it, and say that it has ended."""
    held, released, ended, write_new = asyncio.Event(), asyncio.Event(), asyncio.Event(), PartitionAccess.write_new

    async def write(access, session, number, *bodies):
        if len(bodies) == 1 or held.is_set():
            return await write_new(access, session, number, *bodies)
        held.set()
        await released.wait()
        count = await write_new(access, session, number, *bodies)
        ended.set()
        return count

    with mock.patch.object(PartitionAccess, "write_new", write):
        yield held, released, ended


async def killed_between_chunks(system, method):
    with held_between_chunks() as (held, _, _):
        async with system.working(app) as worker:
            handle = await getattr(system.client.actor(Model, "a"), method).start(1)
            await held.wait()
            worker.cancel()
    return handle


@pytest.mark.part("programs")
@in_system
async def test_an_unchanged_field_is_not_written_again(system):
    model = system.client.actor(Model, "a")
    async with system.working(app):
        kept = await model.keep(1)
        await model.swap()
        await model.keep(2, 1_000_000)
    async with system.working(app):
        changed = await model.keep(3, 1_100_000)
        await model.swap()
        assert 0 < await logged_bytes(system) - SIZE - 2_100_000 < 1_000
    await sweep(*await partition(system))
    async with system.working(app):
        assert await model.crcs() == [kept, changed]


@pytest.mark.part("programs")
@both_logs
@in_system
async def test_the_next_worker_finishes_the_call_and_frees_a_killed_ones_chunks(system, method, kind):
    handle = await killed_between_chunks(system, method)
    assert (await app.state(system.client, "Model/a")).first == b""
    async with system.working(app):
        assert await handle.result() == crc32(contents(1, SIZE))
        await until_at_most(system, kind, SIZE + 1_000 if method == "keep" else 0)


@both_logs
@in_system
async def test_chunks_are_swept_if_the_next_attempt_needs_none(system, method, kind):
    handle = await killed_between_chunks(system, method)
    with with_contents(b""):
        async with system.working(app):
            assert await handle.result() == 0
    assert await logged_bytes(system, kind)
    await sweep(*await partition(system))
    assert not await logged_bytes(system, kind)


@pytest.mark.parametrize("writer", ["worker", "rebuild"])
@in_system
async def test_a_slow_writer_keeps_its_chunks(system, writer):
    model, large = system.client.actor(Model, "a"), contents(1, SIZE)
    async with system.working(app):
        await model.fill()
        with with_contents(large), held_between_chunks() as (held, released, _):
            writing = asyncio.ensure_future(model.fill() if writer == "worker" else app.rebuild(system.client, "Model/a"))
            await held.wait()
            await sweep(*await partition(system))
            released.set()
            await writing
    assert crc32((await app.state(system.client, "Model/a")).first) == crc32(large)


@both_logs
@in_system
async def test_no_pipelined_chunk_follows_forgetting(system, method, kind):
    with held_between_chunks() as (held, released, ended):
        async with system.working(app):
            await getattr(system.client.actor(Model, "a"), method).start(1)
            await held.wait()
            if method == "step":  # A running step cannot be forgotten.
                for order in "pause", "skip":
                    await operator_commands.order(system.client, "large", "Model/a", order)
            await system.client.forget("Model/a")
            released.set()
            await ended.wait()
    assert not await logged_bytes(system, kind)
