"""What a caller can rely on when arguments or results do not fit a message."""

import asyncio
import contextlib
import gc
import random
import sqlite3
import tracemalloc
from dataclasses import dataclass, field, replace

import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, in_system
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.actors.protocol.format.handler_sessions import value_name
from trilogue.actors.protocol.sequencing.mutations import DELETE, Mutation
from trilogue.cli.operations import actor_calls
from trilogue.client import (
    DEFAULT_LIMITS,
    CallFailed,
    CallTimeout,
    Client,
    ConflictingKey,
    Forbidden,
    MessageTooLarge,
    NoResult,
    OutboxUnusable,
    Overloaded,
    Rights,
    Unsent,
)
from trilogue.client.calls import large_calls
from trilogue.client.client import parts_of
from trilogue.client.direct.value_store import LEASE_S, ValueStore
from trilogue.cluster import App, exposed, read_only
from trilogue.cluster.gateway import Gateway
from trilogue.commits.calls.call_messages import CALL, SCHEDULE, SEND, pack_call, unpack_call
from trilogue.commits.calls.large_values import ref_of_body, ref_of_outcome
from trilogue.commits.calls.outcomes import failure_in
from trilogue.commits.calls.schedules import new_schedule
from trilogue.durable.workers import value_transfers
from trilogue.values.value_format import VALUE_BYTES_MAX

app = App("large")
SIZE = 2_200_000
TEXT = random.Random(0).randbytes(SIZE // 2).hex()


@app.actor
@dataclass
class Shelf:
    sizes: list[int] = field(default_factory=list)

    @exposed
    def put(self, text: str, times: int = 1) -> list[int]:
        self.sizes += [len(text)] * times
        return self.sizes

    @exposed
    def make(self) -> str:
        return TEXT

    @exposed
    @read_only
    def repeat(self, text: str, times: int = 1) -> str:
        return text * times


def client_of(system, rights=None, **options):
    return Client(
        "ann",
        address=",".join(system.known.addresses),
        token=token_with_patterns(TOKEN, rights) if rights else TOKEN,
        **options,
    )


@contextlib.contextmanager
def stalled_pieces():
    """Stall each writer after its first piece. Yields an event that is set once one is stalled."""
    is_stalled, may_continue, append = asyncio.Event(), asyncio.Event(), ValueStore._append

    async def stalling(self, name, now, if_head, *more):
        if if_head > 1:
            is_stalled.set()
            await may_continue.wait()
        return await append(self, name, now, if_head, *more)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ValueStore, "_append", stalling)
        yield is_stalled
    may_continue.set()


async def delete_value(system, ref):
    parts = parts_of(system.client)
    layout = await parts.links.layout()
    await parts.mutations.once(Mutation(value_name("Shelf/a", ref.digest, layout.partitions), DELETE), "$", layout)


async def stored_sizes(system):
    """Return the size of the text in each stored call, without a worker."""
    large = parts_of(system.client).caller.large
    calls = [await large.resolved("Shelf/a", unpack_call(body)) for body in await system.bodies("Shelf/a")]
    return [len(Shelf.__trilogue_actor__.methods["put"].decode(call.arguments, False)["text"]) for call in calls]


def query_file(path, statement):
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
        return database.execute(statement).fetchone()


# ---------------------------------------------------------------------- storing a call


@in_system
async def test_a_small_call_does_not_overtake_a_large_one(system):
    put = system.client.actor(Shelf, "a").put
    await asyncio.gather(put.send("a"), put.start(TEXT), put.send("bb"), put.send(TEXT + "c"), put.send(""))
    assert await stored_sizes(system) == [1, SIZE, 2, SIZE + 1, 0]
    assert max(map(len, await system.bodies("Shelf/a"))) < 200


@in_system
async def test_only_a_call_that_does_not_fit_a_message_has_a_reference(system):
    async with system.new_client(replace(DEFAULT_LIMITS, body_bytes_max=100_000)) as client:
        put = client.actor(Shelf, "a").put
        await put.send("x" * 90_000)
        fitting = 190_000 - len((await system.bodies("Shelf/a"))[0])
        await asyncio.gather(put.send("x" * fitting), put.send("x" * (fitting + 1)))
    assert [bool(ref_of_body(body)) for body in await system.bodies("Shelf/a")] == [False, False, True]


@in_system
async def test_a_repeat_with_a_key_is_recognized_by_its_arguments(system):
    first = await system.client.actor(Shelf, "a").put.options(key="k").send(TEXT)
    async with system.new_client() as other:
        put = other.actor(Shelf, "a").put.options(key="k")
        assert (await put.send(TEXT)).seq == (await put.send(TEXT, times=1)).seq == first.seq
        for text in ("small", TEXT[::-1]):
            with pytest.raises(ConflictingKey):
                await put.send(text)
    assert await stored_sizes(system) == [SIZE]


@in_system
async def test_a_timeout_or_a_cancellation_only_ends_the_wait(system):
    put = system.client.actor(Shelf, "a").put
    with stalled_pieces() as is_stalled:
        call = asyncio.create_task(put(TEXT))
        await is_stalled.wait()
        call.cancel()
        for _ in range(2):
            with pytest.raises(CallTimeout, match="large arguments are still being sent"):
                await put.options(key="k", timeout_s=0.01)(TEXT + "a")
        await system.client.actor(Shelf, "unaffected").put.send("")
        assert system.client.waiting == 2
    await system.client.flush()
    assert await stored_sizes(system) == [SIZE, SIZE + 1]


@in_system
async def test_close_sends_a_large_call_or_reports_it(system):
    async with system.new_client() as client:
        call = asyncio.create_task(client.actor(Shelf, "a").put.send(TEXT))
        await asyncio.sleep(0)
    assert (await call).seq == 1
    async with client_of(system, close_timeout_s=0) as client:
        with stalled_pieces() as is_stalled:
            call = asyncio.create_task(client.actor(Shelf, "a").put.send(TEXT + "a"))
            await is_stalled.wait()
            for ending in (client.close(), call):
                with pytest.raises(Unsent):
                    await ending


async def leave_in_file(system):
    path = system.root / "outbox.db"
    with stalled_pieces() as is_stalled:
        async with client_of(system, outbox=path, close_timeout_s=0) as client:
            put = client.actor(Shelf, "a").put
            calls = asyncio.gather(put.send(TEXT), put.send("a"), put.send(TEXT + "a"), return_exceptions=True)
            await is_stalled.wait()
            await client.send("other", b"", headers={"must not": "lower the format"})
    await calls
    return path


@pytest.mark.part("programs")
@pytest.mark.parametrize("are_collected", [False, True])
@in_system
async def test_the_next_client_of_an_outbox_file_finishes_a_call_that_was_cut_off(system, are_collected):
    path = await leave_in_file(system)
    assert query_file(path, "SELECT count(*) FROM attachments") > (0,)
    assert await stored_sizes(system) == []
    if are_collected:
        await delete_value(system, ref_of_body(system.client.actor(Shelf, "a").put._body(SEND, [TEXT], {})))
    async with client_of(system, outbox=path) as client:
        await client.actor(Shelf, "a").put.send("")
    assert await stored_sizes(system) == [SIZE, 1, SIZE + 1, 0]
    assert query_file(path, "SELECT count(*) FROM attachments") == (0,)
    assert TEXT[5_000:5_032].encode() not in path.read_bytes()


@in_system
async def test_damaged_arguments_in_an_outbox_file_are_reported(system):
    path = await leave_in_file(system)
    query_file(path, "DELETE FROM attachments WHERE rowid = 3")
    with pytest.raises(OutboxUnusable, match="CRC"):
        await client_of(system, outbox=path).open()


@in_system
async def test_arguments_are_written_again_after_an_outage_that_outlasts_their_lease(system):
    parts, written = parts_of(system.client), asyncio.Queue()
    flow, write = parts.links.link_of("Shelf/a").flow, parts.values.write_arguments

    async def write_and_disconnect(actor, value):
        await write(actor, value)
        parts.values.write_arguments = write
        flow.closed()
        written.put_nowait(value.ref)

    parts.values.write_arguments = write_and_disconnect
    call = asyncio.create_task(system.client.actor(Shelf, "a").put.send(TEXT))
    await delete_value(system, await written.get())
    later_us = large_calls.wall_us() + LEASE_S * 1_000_000
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(large_calls, "wall_us", lambda: later_us)
        flow.opened(0.0, flow.epoch)
        parts.links.pump()
        await call
    assert await stored_sizes(system) == [SIZE]


@in_system
async def test_a_call_keeps_its_place_while_partitions_are_added(system):
    put = system.client.actor(Shelf, "a").put
    with stalled_pieces() as is_stalled:
        calls = asyncio.gather(put.send(TEXT), put.send("a"))
        await is_stalled.wait()
        await system.divide(4)
    await calls
    assert await stored_sizes(system) == [SIZE, 1]


@pytest.mark.bounds(attached_bytes_high=SIZE, attached_bytes_max=2 * SIZE)
@in_system
async def test_an_outbox_bounds_its_large_arguments(system):
    put = system.client.actor(Shelf, "a").put
    with stalled_pieces() as is_stalled:
        calls = asyncio.gather(put.send(TEXT), put.send(TEXT), put.send(TEXT + "a"))
        draining = asyncio.create_task(system.client.drain())
        await is_stalled.wait()
        with pytest.raises(Overloaded, match="drain"):
            await put.send(TEXT + "bb")
        assert not draining.done()
    await asyncio.gather(draining, calls)
    assert await stored_sizes(system) == [SIZE, SIZE, SIZE + 1]


@in_system
async def test_equal_arguments_share_one_copy_which_ends_with_their_calls(system):
    put = system.client.actor(Shelf, "a").put
    await put.send("")
    gc.collect()
    tracemalloc.start()
    calls = [put.options(key=f"{k}").send(TEXT + "own") for k in range(8)]
    held_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    await asyncio.gather(*calls)
    assert held_bytes < 2 * SIZE
    assert ref_of_body((await system.bodies("Shelf/a"))[-1]) not in large_calls._shared


@pytest.mark.part("programs")
@in_system
async def test_refused_arguments_store_nothing_and_block_no_later_call(system):
    shelf = system.client.actor(Shelf, "a")
    too_long = "a" * VALUE_BYTES_MAX
    for method in (shelf.put, shelf.repeat, shelf.put.schedule(after=1)):
        with pytest.raises(MessageTooLarge, match=r"67,174,4\d\d bytes .* 64 MiB: split"):
            await method(too_long)
    async with client_of(system, Rights("ann", read=["*"], write=["*"])) as ann:
        for method in (ann.actor(Shelf, "a").put, ann.actor(Shelf, "a").repeat):
            with pytest.raises(MessageTooLarge, match="tokens with rights allow 2,097,152"):
                await method(TEXT)
    await shelf.put.send("")
    assert await stored_sizes(system) == [0]


@pytest.mark.parametrize("actor", ["Shelf/a", "Shelf/a~1/b", "Shelf/" + "a" * 200], ids=["plain", "odd", "long"])
def test_the_right_to_read_an_actor_covers_only_its_own_values(actor):
    name = value_name(actor, bytes(32), 4)
    for pattern in ("*", "Shelf/*", actor):
        rights = Rights("ann", read=[pattern], write=["*"], trim=["*"])
        assert [bool(rights.may(what)(name)) for what in ("read", "write", "trim")] == [True, False, False]
    assert not Rights("ann", read=["Shelf/b*", "Other/*", "Shelf", "$*", "?~*", f"{actor}/*"]).may("read")(name)


# ---------------------------------------------------------------------- results


@pytest.mark.part("programs")
@in_system
async def test_a_large_result_reaches_repeats_and_handles_until_it_is_deleted(system):
    make = system.client.actor(Shelf, "a").make.options(key="k")
    async with system.working(app):
        assert await make() == TEXT
    assert await make() == await (await make.start()).result() == TEXT
    await delete_value(
        system, ref_of_outcome(await parts_of(system.client).caller.untraced_outcome("large", "Shelf/a", 1, None))
    )
    with pytest.raises(NoResult, match="expired"):
        await make.result(1)


@pytest.mark.part("programs")
@in_system
async def test_a_restricted_caller_gets_large_results_but_cannot_use_a_reference(system):
    async with system.working(app), client_of(system, Rights("ann", write=["Shelf/a"])) as ann:
        shelf, parts = ann.actor(Shelf, "a"), parts_of(ann)
        await system.client.actor(Shelf, "a").put(TEXT)
        [body] = await system.bodies("Shelf/a")
        assert await shelf.make() == await shelf.repeat(TEXT[: SIZE // 2]) + TEXT[SIZE // 2 :]
        with pytest.raises(Forbidden):
            await parts.values.read("Shelf/b", ref_of_body(body))
        forged = unpack_call(body).arguments
        await ann.send("Shelf/a", pack_call(SEND, "put", forged))
        await ann.send("Shelf/a", bytes(shelf.put._body(SCHEDULE, [TEXT], {}, new_schedule(0, None, None, None, "UTC", None))))
        assert failure_in(await parts.caller.call("large", "Shelf/a", body, None, 60))
        assert failure_in(await parts.caller.query("large", "Shelf/a", pack_call(CALL, "repeat", forged), 60))
        assert await shelf.put("") == [SIZE, 0]


@pytest.mark.part("programs")
@in_system
async def test_http_and_the_command_line_get_large_results(system):
    def command(method, *words, **options):
        return actor_calls.call(system.known, actor_calls.CommandLineCall("Shelf", "a", method, words, **options), 60)

    gateway = Gateway(client=system.new_client)
    async with system.working(app), contextlib.AsyncExitStack() as stack:
        await gateway.open()
        stack.push_async_callback(gateway.close)
        await system.client.actor(Shelf, "a").make()
        assert (await AsgiRequest(gateway, "GET", "result/Shelf/a/1", b"")).json == TEXT
        assert (await AsgiRequest(gateway, "POST", "actor/Shelf/a/make", {})).json == TEXT
        assert (await AsgiRequest(gateway, "GET", f"actor/Shelf/a/repeat?text=a&times={SIZE}", b"")).json == "a" * SIZE
        assert (await AsgiRequest(gateway, "POST", "actor/Shelf/a/put", {"text": TEXT})).status == 413
        assert (await command("make"))["result"] == TEXT
        await system.client.actor(Shelf, "a").put.options(key="k")(TEXT)
        assert (await command("put", f"text={TEXT}", key="k"))["result"] == [SIZE]
        assert (await command("put", f"text={TEXT}"))["result"] == [SIZE, SIZE]


# ---------------------------------------------------------------------- read-only calls


@pytest.mark.bounds(held_pool_bytes=1, held_tick_ms=3_600_000)
@in_system
async def test_read_only_calls_take_turns_and_store_nothing(system):
    async with system.working(app):
        repeat = system.client.actor(Shelf, "a").repeat
        with pytest.MonkeyPatch.context() as patch:
            patch.delattr(ValueStore, "_write")
            results = await asyncio.gather(repeat(TEXT), repeat(TEXT, 0), repeat("a", SIZE), repeat("b", SIZE))
        assert results == [TEXT, "", "a" * SIZE, "b" * SIZE]
        assert await system.bodies("Shelf/a") == []


@pytest.mark.parametrize("action", [large_calls.PUT, large_calls.GET])
@in_system
async def test_a_read_only_call_begins_again_if_its_worker_loses_the_value(system, action):
    respond, losses = value_transfers.HeldValues.respond, []

    def expiring(self, session, step, is_restricted):
        if step.action == action and step.offset and not losses:
            for _ in range(value_transfers.IDLE_TICKS_MAX + 1):
                self.tick()
            losses.append(len(self.values))
        return respond(self, session, step, is_restricted)

    async with system.working(app):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(value_transfers.HeldValues, "respond", expiring)
            assert await system.client.actor(Shelf, "a").repeat(TEXT) == TEXT
    assert losses == [0]


@pytest.mark.part("programs")
@in_system
async def test_a_read_only_call_names_the_limit(system):
    async with system.working(app):
        with pytest.raises(CallFailed, match="64 MiB"):
            await system.client.actor(Shelf, "a").repeat("a", VALUE_BYTES_MAX)


def test_a_restricted_caller_cannot_hold_a_body_or_get_the_outcome_of_another_actor():
    held = value_transfers.HeldValues(SIZE)
    held.hold("Shelf/a", b"token", "repeat", b"secret", False)
    for action in (large_calls.PUT, large_calls.GET, large_calls.DROP):
        assert held.respond("Shelf/b", large_calls.TransferStep(action, b"token", 0, 6), True) == large_calls.LOST
    assert len(held.values) == 1
