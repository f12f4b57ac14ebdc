"""What is kept of a failed call goes with its message and its actor, and outlasts trims and retention."""

import asyncio
import random
from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, in_system
from local_system.gateway import KEY_FILE, token_of
from trilogue import App, CallFailed, Context, NoResult, RetryPolicy, TerminalError, retried, wire
from trilogue.actors.protocol.format.handler_sessions import VALUES
from trilogue.actors.protocol.format.records import EXPIRY, Expiry
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.session.retention import expiry_rules
from trilogue.client import Client, Forbidden, InvalidRange, Prefix, Rights, UsageError, new_token
from trilogue.client.client import parts_of
from trilogue.client.commit_io import forgetting
from trilogue.client.commit_io import forgetting as unfinished_work
from trilogue.client.commit_io import kept_failures as keeping
from trilogue.client.commit_io.partition_io import all_partitions, partition_for
from trilogue.client.commit_io.value_review import ValueReview, value_pages
from trilogue.client.reading.bulk import BulkReader
from trilogue.cluster.gateway import Gateway
from trilogue.cluster.running.locate import ask
from trilogue.commits import failures
from trilogue.commits.failures import all_kept, all_lists
from trilogue.durable.bookkeeping import failure_review
from trilogue.durable.bookkeeping.kept_outcomes import release_kept
from trilogue.durable.management import operator_commands
from trilogue.durable.replay.continuing import awaited_calls
from trilogue.durable.workers import failure_keeper

app = App("kept")
SECRET = b"card 4111 1111"
LARGE = random.Random(1).randbytes(2_200_000)
TO_LETTERS = RetryPolicy(attempts=1, dead_letter="letters")


@dataclass
class World:
    broken: set = field(default_factory=lambda: {"Order", "Shop"})
    charges: list = field(default_factory=list)
    slow_s: float = 0


world = World()


@pytest.fixture(autouse=True)
def _new_world():
    vars(world).update(vars(World()))


def bug(actor) -> None:
    if type(actor).__name__ in world.broken:
        raise KeyError("the error's text")


@app.actor
@dataclass
class Order:
    sizes: list[int] = field(default_factory=list)

    @retried(RetryPolicy(attempts=1))
    async def pay(self, ctx: Context, card: bytes, receipt_bytes: int = 0) -> int:
        async def charge() -> bytes:
            world.charges.append(ctx.key)
            await asyncio.sleep(world.slow_s)
            return b"the receipt" + LARGE[:receipt_bytes]

        assert await ctx.once("charge", charge) == b"the receipt" + LARGE[:receipt_bytes]
        return self.add(card)

    def add(self, card: bytes) -> int:
        bug(self)
        self.sizes.append(len(card))
        return len(card)

    @retried(TO_LETTERS)
    async def pay_later(self, ctx: Context, card: bytes) -> int:
        return await self.pay(ctx, card)

    @retried(RetryPolicy(attempts=1))
    def add_or_park(self, card: bytes) -> int:
        return self.add(card)

    def refuse(self, card: bytes) -> None:
        raise TerminalError("no money")

    def leave(self, ctx: Context) -> None:
        ctx.forget()

    def count(self) -> int:
        return len(self.sizes)

    def download(self, ctx: Context) -> bytes:
        bug(self)
        world.charges.append(ctx.key)
        return LARGE

    async def ship(self, ctx: Context, is_large: bool) -> bytes:
        await ctx.sleep("pack", 2)
        world.charges.append(ctx.key)
        return LARGE if is_large else b"the parcel"


@app.actor
@dataclass
class Shop:
    async def sell(self, ctx: Context, method: str, size_bytes: int = 0) -> int:
        return await getattr(ctx.actor(Order, "1"), method)(LARGE[:size_bytes] or SECRET)

    @retried(RetryPolicy(attempts=1))
    async def fetch(self, ctx: Context) -> bool:
        data = await ctx.actor(Order, "1").download()
        await ctx.once("note", lambda: None)
        bug(self)
        return data == LARGE

    @retried(RetryPolicy(attempts=1))
    async def deliver(self, ctx: Context, is_large: bool) -> int:
        parcel = await ctx.actor(Order, "1").ship.start(is_large)
        await ctx.sleep("label", 1)
        bug(self)
        return len(await parcel.result())

    async def count(self, ctx: Context) -> int:
        return await ctx.actor(Order, "1").count()


async def fail(method, *arguments):
    handle = await method.start(*arguments)
    with pytest.raises((KeyError, TerminalError)):
        await handle.result()
    await asyncio.sleep(1)
    return handle


def order(system, id="1"):
    return system.client.actor(Order, id)


async def failed(system):
    return await app.calls(system.client, status="failed")


async def until_failed(system) -> None:
    while not await failed(system):  # noqa: ASYNC110  (A schedule is due by the real clock.)
        await asyncio.sleep(1)


async def kept_sessions(system, prefix=all_kept):
    partitions = await all_partitions(parts_of(system.client), "kept")
    return [(access, bounds) for access, names in partitions async for bounds in access.named(prefix(names))]


async def kept(system, prefix=all_kept) -> bytes:
    """Return the readable bytes of all notes and work."""
    runs = [run for access, one in await kept_sessions(system, prefix) for run in await access.whole(one.session, one.last_seq)]
    return b"".join(body for run in runs for body in run.bodies)


def is_on_disk(system, text: bytes) -> bool:
    return any(text in path.read_bytes() for path in system.root.rglob("*") if path.is_file())


async def until_off_disk(system, *texts: bytes) -> None:
    while any(is_on_disk(system, text) for text in texts):
        for access, _ in await all_partitions(parts_of(system.client), "kept"):
            await ask(system.store_address, TOKEN, wire.EraseNow(None).at(access.log, await access.committed()))
        await asyncio.sleep(10)


async def expire_messages_and_results(system) -> None:
    for actor in system.session_actors:
        partition = actor._services.partition
        rules = expiry_rules(partition.log.committed, partition.log.committed)
        await partition.append(Expiry(EXPIRY, rules, partition.time.now_us()))


async def archive_results(system) -> None:
    for _ in range(40):
        await order(system).count()


async def remove(client, how: str, seq: int = 1) -> None:
    arguments = {"erase": [seq], "replace": [seq, b"redacted"]}.get(how, [])
    await getattr(client, how)("Order/1", *arguments)


def restricted(system) -> Client:
    token = new_token(TOKEN, Rights("alice", read=(Prefix(""),), write=(Prefix(""),), trim=(Prefix(""),)))
    return Client("alice", address=",".join(system.known.addresses), token=token)


# ---------------------------------------------------------------------- forgetting


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("by_itself", [False, True])
@in_system
async def test_forgetting_deletes_both_shelves_and_creates_no_sessions(system, by_itself):
    async with system.working(app):
        handles = [await fail(method, SECRET) for method in (order(system).pay, order(system).refuse)]
        await order(system, "2").count()
        names = [bounds.session for _, bounds in await kept_sessions(system)]
        assert len(names) == 4
        for id in "12":
            await (order(system, id).leave() if by_itself else system.client.forget(f"Order/{id}"))
            await order(system, id).count()  # A worker finishes deleting before it runs the next call.
        assert (await kept(system), await failed(system)) == (b"", [])
        assert [bounds.session for _, bounds in await kept_sessions(system)] == names
        for handle in handles:
            with pytest.raises(NoResult):
                await handle.resume()
        await until_off_disk(system, SECRET, b"the receipt", b"the error's text")
        later = await fail(order(system).pay, b"new")
        world.broken.clear()
        assert await (await later.resume()).result() == 3


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("is_scheduled", [False, True])
@pytest.mark.parametrize("write", ["keep_work", "publish"])
@in_system
async def test_a_worker_erases_what_it_writes_after_the_actor_was_forgotten(system, write, is_scheduled):
    original, written = getattr(failure_keeper, write), asyncio.Event()

    async def late(*arguments):
        await system.client.forget("Order/1")
        result = await original(*arguments)
        written.set()
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(failure_keeper, write, late)
        patch.setattr(unfinished_work, "_check_work", lambda *_: asyncio.sleep(0))  # As for a call that has not claimed yet.
        async with system.working(app):
            method = order(system).pay_later
            await (method.schedule(after=0) if is_scheduled else method.send)(SECRET)
            await written.wait()
            await asyncio.sleep(1)
            assert (await kept(system), await failed(system)) == (b"", [])
            await system.client.forget("letters")
            await until_off_disk(system, SECRET, b"the receipt")


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("has_numbers", [True, False], ids=["this worker", "worker of 0.7.0"])
@in_system
async def test_a_scheduled_call_is_gone_after_a_forgetting_that_knows_no_failed_calls(system, has_numbers):
    async def fail_later(card: bytes) -> None:
        async with system.working(app):
            await order(system).pay_later.schedule(after=0)(card)
            await until_failed(system)
            await asyncio.sleep(1)

    async def without_number(*arguments):
        note, entry = await keeping.keep_work(*arguments)
        return note._replace(commit_number=0), entry

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(forgetting, "kept_sessions", lambda *_: [])
        if not has_numbers:
            patch.setattr(failure_keeper, "keep_work", without_number)
        await fail_later(SECRET)
        [forgotten] = await failed(system)
        await system.client.forget("Order/1")
        assert await failed(system) == []
        assert await app.resume(system.client, [forgotten]) == [None]
        await fail_later(b"new")
    world.broken.clear()
    async with system.working(app):
        await asyncio.sleep(system.limits.failures_first_review_ms / 1000 + 1)
        assert SECRET not in await kept(system)
        await app.resume(system.client, await failed(system))
        assert await order(system).count() == 1


@pytest.mark.part("programs")
@in_system
async def test_removing_a_group_frees_its_notes_work_and_lists(system):
    async with system.working(app):
        for id in "1234":
            await fail(order(system, id).pay, SECRET)
            await fail(order(system, id).refuse, SECRET)
    await asyncio.sleep(30)
    await operator_commands.remove(system.client, "kept")
    assert (await kept(system), await kept(system, all_lists)) == (b"", b"")


# ---------------------------------------------------------------------- erasing


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("how", ["erase", "replace"])
@in_system
async def test_removing_the_message_needs_no_worker_and_takes_the_kept_copies(system, how):
    async with system.working(app):
        handle = await fail(order(system).pay, SECRET)
    await remove(system.client, how)
    assert (await kept(system), await failed(system)) == (b"", [])
    with pytest.raises(NoResult):
        await handle.resume()
    if how == "replace":  # The first version of a replaced message stays in the files.
        await remove(system.client, "erase")
    await until_off_disk(system, SECRET)


@pytest.mark.part("programs")
@in_system
async def test_the_other_failures_of_the_actor_stay_even_after_a_division(system):
    async with system.working(app):
        first, _, third = [await fail(order(system).pay, card) for card in (b"a", SECRET, b"abc")]
        await remove(system.client, "erase", 2)
    await system.divide(4)
    world.broken.clear()
    async with system.working(app):
        assert [call.seq for call in await failed(system)] == [1, 3]
        assert [await (await one.resume()).result() for one in (first, third)] == [1, 3]
        await until_off_disk(system, SECRET)


async def remove_with_restricted_token(system, how: str) -> None:
    async with restricted(system) as client:
        await remove(client, how)


async def remove_over_http(system, how: str) -> None:
    gateway = Gateway(client=system.new_client, keys=[KEY_FILE])
    await gateway.open()
    token = token_of("alice", 7200, read=["*"], write=["*"], trim=["*"])
    method, body = ("PUT", "redacted") if how == "replace" else ("DELETE", b"")
    response = await AsgiRequest(gateway, method, "message/Order/1/1", body, authorization=f"Bearer {token}")
    await gateway.close()
    assert response.status == 204, response.body


@pytest.mark.sampled("programs", every=3)
@pytest.mark.parametrize(
    ("removing", "how"),
    [
        *((remove_with_restricted_token, how) for how in ("erase", "replace")),  # It may not delete an actor.
        *((remove_over_http, how) for how in ("erase", "replace")),
    ],
)
@in_system
async def test_after_a_restricted_removal_the_call_cannot_be_resumed_and_a_worker_erases_it(system, removing, how):
    async with system.working(app):
        handle = await fail(order(system).pay, SECRET)
    await removing(system, how)
    with pytest.raises(NoResult, match="were deleted"):
        await handle.resume()
    assert SECRET in await kept(system)
    async with system.working(app):
        await asyncio.sleep(system.limits.failures_first_review_ms / 1000 + 1)
    assert (await kept(system), await failed(system)) == (b"", [])
    if how != "replace":
        await until_off_disk(system, SECRET)


@pytest.mark.part("programs")
@pytest.mark.parametrize("how", ["erase", "replace"])
@in_system
async def test_a_call_whose_message_is_removed_while_it_runs_is_not_kept(system, how):
    world.slow_s = 3
    async with system.working(app):
        await order(system).pay_later.send(SECRET)
        await asyncio.sleep(1)
        await remove(system.client, how)
        await asyncio.sleep(5)
        assert len(await system.bodies("letters")) == 1
        assert (await kept(system), await failed(system)) == (b"", [])


@in_system
async def test_a_restricted_client_cannot_delete_an_actor(system):
    async with system.working(app):
        await fail(order(system).pay, SECRET)
    with pytest.raises(Forbidden, match="cannot delete 'Order/1'"):
        await remove_with_restricted_token(system, "delete")
    assert len(await system.bodies("Order/1")) == 1


@pytest.mark.part("programs")
@in_system
async def test_forget_is_refused_while_a_call_runs_and_removes_it_once_it_has_failed(system):
    world.slow_s = 3
    async with system.working(app):
        await order(system).pay_later.send(SECRET)
        await asyncio.sleep(1)
        with pytest.raises(UsageError, match="a call that has begun"):
            await system.client.forget("Order/1")
        await asyncio.sleep(5)
        assert SECRET in await kept(system)
        await system.client.forget("Order/1")
        assert (await kept(system), await failed(system)) == (b"", [])


@pytest.mark.part("programs")
@in_system
async def test_a_call_that_was_replaced_before_it_ran_is_kept_with_its_new_arguments(system):
    handle = await order(system).add.start(SECRET)
    await order(system, "2").add.start(b"new")
    await system.client.replace("Order/1", 1, *await system.bodies("Order/2"))
    async with system.working(app):
        await asyncio.sleep(system.limits.failures_first_review_ms / 1000 + 1)
        world.broken.clear()
        assert await (await handle.resume()).result() == 3


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("seq", [1, 2])
@in_system
async def test_erasing_any_message_of_a_chain_erases_its_continuations_and_none_runs(system, seq):
    async with system.working(app):
        second = await (await fail(order(system).add, SECRET)).resume()
        await asyncio.sleep(1)
    await second.resume()
    await remove(system.client, "erase", seq)
    assert [SECRET in body for body in await system.bodies("Order/1")] == [seq == 2, False, False]
    world.broken.clear()
    async with system.working(app):
        assert await order(system).count() == 0
    await remove(system.client, "erase", 1)
    await until_off_disk(system, SECRET)


@pytest.mark.part("programs")
@in_system
async def test_a_waiting_continuation_does_not_run_after_a_restricted_erasure(system):
    async with system.working(app):
        handle = await fail(order(system).add, SECRET)
    second = await handle.resume()
    await remove_with_restricted_token(system, "erase")
    world.broken.clear()
    async with system.working(app):
        with pytest.raises(CallFailed, match="cannot be continued"):
            await second.result()
        assert await order(system).count() == 0


@pytest.mark.part("programs")
@in_system
async def test_a_settled_chain_does_not_run_again_for_its_parent_after_an_erasure(system):
    async with system.working(app):
        parent = await fail(system.client.actor(Shop, "1").sell, "add")
        world.broken.clear()
        await app.resume(system.client, [call for call in await failed(system) if call.class_name == "Order"])
        assert await order(system).count() == 1
        await remove(system.client, "erase")
        assert await (await parent.resume()).result() == len(SECRET)
        assert await order(system).count() == 1


@pytest.mark.part("programs")
@in_system
async def test_a_skipped_call_is_erased_although_no_worker_has_published_its_note(system):
    async with system.working(app):
        await order(system).add_or_park.send(SECRET)
        await asyncio.sleep(1)
    assert await operator_commands.order(system.client, "kept", "Order/1", "skip")
    assert len(await failed(system)) == 1
    await remove(system.client, "erase")
    assert await failed(system) == []
    await until_off_disk(system, SECRET)


@pytest.mark.part("programs")
@in_system
async def test_erasing_covers_the_work_of_an_attempt_that_was_never_committed(system):
    original = failure_keeper.keep_work

    async def twice(*arguments):
        await original(*arguments)
        return await original(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(failure_keeper, "keep_work", twice)
        async with system.working(app):
            await fail(order(system).pay, SECRET)
    await remove(system.client, "erase")
    await until_off_disk(system, SECRET)


@pytest.mark.part("programs")
@pytest.mark.parametrize("how", ["erase", "forget"])
@in_system
async def test_erasing_covers_the_work_of_a_dead_worker_even_if_the_call_then_succeeded(system, how):
    original, written = failure_keeper.keep_work, asyncio.Event()

    async def never_commit(*arguments):
        await original(*arguments)
        written.set()
        await asyncio.Event().wait()

    async with system.working(app) as worker:
        await fail(order(system).add, b"another card")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(failure_keeper, "keep_work", never_commit)
            call = await order(system).add.start(SECRET)
            await written.wait()
            worker.cancel()
    world.broken.clear()
    async with system.working(app):
        await call.result()
        assert SECRET in await kept(system)
        await remove(system.client, how, 2)
        await until_off_disk(system, SECRET)
        assert (b"another card" in await kept(system)) == (how == "erase")


@pytest.mark.part("programs")
@in_system
async def test_erasing_covers_copies_that_have_expired(system):
    async with system.working(app):
        await fail(order(system).pay, SECRET)
    for access, bounds in await kept_sessions(system):
        await access.history.trim(bounds.session, bounds.last_seq + 1)
    await remove(system.client, "erase")
    for access, bounds in await kept_sessions(system):  # Only a deletion makes the stores rewrite other segments too.
        assert (await access.history.extent(bounds.session)).deleted_upto == bounds.last_seq
    await until_off_disk(system, SECRET)


@pytest.mark.part("programs")
@in_system
async def test_an_erasure_reads_no_more_after_many_earlier_ones(system):
    async with system.working(app):
        await asyncio.gather(*(order(system).refuse(SECRET) for _ in range(12)), return_exceptions=True)
        await asyncio.sleep(1)
    ask_store, runs, counts = BulkReader.edits, BulkReader.batches, []

    async def counting_edits(*arguments):
        edits, more = await ask_store(*arguments)
        counts[-1] += len(edits)
        return edits, more

    async def counting_runs(*arguments, **options):
        async for page in runs(*arguments, **options):
            counts[-1] += sum(map(len, page))
            yield page

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BulkReader, "edits", counting_edits)
        patch.setattr(BulkReader, "batches", counting_runs)
        for seq in range(1, 13):
            counts.append(0)
            await remove(system.client, "erase", seq)
    assert max(counts[1:]) <= 6
    assert (await kept(system), await failed(system)) == (b"", [])


@pytest.mark.part("programs")
@in_system
async def test_trims_and_retention_leave_a_failure_and_a_later_erasure_takes_it(system):
    async with system.working(app):
        first, _, _ = [await fail(order(system).pay, card) for card in (b"a", b"ab", SECRET)]
        await system.client.trim("Order/1", before=2)
        await expire_messages_and_results(system)
        await asyncio.sleep(system.limits.failures_first_review_ms / 1000 + 1)
        await remove(system.client, "erase", 3)
        assert [call.seq for call in await failed(system)] == [1, 2]
        world.broken.clear()
        assert await (await first.resume()).result() == 1
        await until_off_disk(system, SECRET)


@in_system
async def test_kept_copies_cannot_be_replaced_through_a_client(system):
    async with system.working(app):
        await fail(order(system).pay, SECRET)
    for access, bounds in await kept_sessions(system):
        with pytest.raises(InvalidRange):
            await access.parts.mutations.replace(bounds.session, 1, b"other", "alice")


# ---------------------------------------------------------------------- large values and awaited outcomes


async def values_after_review(system) -> int:
    partitions = await all_partitions(parts_of(system.client), "kept")
    for access, names in partitions:
        for _ in range(2):
            await release_kept(access, names, awaited_calls)
        await ValueReview(access, ["kept"], honours_leases=False).free_all(VALUES)
    return sum([len(page) for access, _ in partitions async for page in value_pages(access, VALUES)])


async def values_after_retention(system) -> int:
    await archive_results(system)
    await expire_messages_and_results(system)
    return await values_after_review(system)


async def values_after_expiry(system) -> int:
    await asyncio.sleep(1)
    for partition in await all_partitions(parts_of(system.client), "kept"):
        await failure_review.review_failures(*partition, ages=dict.fromkeys(failures.Shelf, timedelta(0)))
    return await values_after_retention(system)


@pytest.mark.part("programs")
@pytest.mark.parametrize("is_scheduled", [False, True])
@in_system
async def test_large_arguments_stay_for_as_long_as_the_failure(system, is_scheduled):
    async with system.working(app):
        method = order(system).pay_later
        await (method.schedule(after=0) if is_scheduled else method.send)(LARGE)
        await until_failed(system)
        assert await values_after_retention(system) == 1
        world.broken.clear()
        await app.resume(system.client, await failed(system))
        assert (await order(system).count(), len(world.charges)) == (1, 1)
        assert await values_after_expiry(system) == 0


@pytest.mark.part("programs")
@in_system
async def test_erasing_a_failed_call_frees_its_large_arguments(system):
    async with system.working(app):
        await (await fail(order(system).pay, LARGE)).resume()
        await asyncio.sleep(1)
    await remove(system.client, "erase")
    await until_off_disk(system, LARGE[1000:1040])


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("by_parent", [False, True])
@in_system
async def test_a_call_whose_body_is_just_under_the_limit_is_continued(system, by_parent):
    size_bytes = DEFAULT_LIMITS.body_bytes_max - (100 if by_parent else 50)
    async with system.working(app):
        if by_parent:
            handle = await fail(system.client.actor(Shop, "1").sell, "pay", size_bytes)
        else:
            handle = await fail(order(system).pay, LARGE[:size_bytes])
        assert await values_after_retention(system) == by_parent  # A parent's commit has no room for the body.
        world.broken.clear()
        assert await (await handle.resume()).result() == size_bytes
        assert len(world.charges) == 1
        assert await values_after_expiry(system) == 0


@pytest.mark.part("programs")
@in_system
async def test_a_large_step_result_is_kept_and_erased(system):
    async with system.working(app):
        first, _ = [await fail(order(system).pay, b"a", len(LARGE)) for _ in range(2)]
        await values_after_retention(system)
        world.broken.clear()
        assert await (await first.resume()).result() == 1
        assert len(world.charges) == 2
        for seq in (1, 2):
            await remove(system.client, "erase", seq)
        assert LARGE[1000:1040] not in await kept(system)


@pytest.mark.part("programs")
@in_system
async def test_a_large_result_stays_for_as_long_as_the_kept_journal_of_its_parent(system):
    world.broken = {"Shop"}
    async with system.working(app):
        handle = await fail(system.client.actor(Shop, "1").fetch)
        assert await values_after_retention(system) == 1
        world.broken.clear()
        assert await (await handle.resume()).result()
        assert len(world.charges) == 1
        assert await values_after_expiry(system) == 0


@pytest.mark.part("programs")
@in_system
async def test_the_large_outcome_of_a_settled_chain_stays_for_a_parent_that_continues_later(system):
    async with system.working(app):
        handle = await fail(system.client.actor(Shop, "1").fetch)
        world.broken = {"Shop"}
        await app.resume(system.client, [call for call in await failed(system) if call.class_name == "Order"])
        assert await values_after_retention(system) == 1
        second = await handle.resume()
        with pytest.raises(KeyError):
            await second.result()
        access, names = await partition_for(parts_of(system.client), "kept", "Order/1")
        for name, head in (await access.heads(failures.kept_sessions(names, "Order/1"))).items():  # The child's expire first.
            await access.history.trim(name, head + 1)
        assert await values_after_retention(system) == 1
        world.broken.clear()
        assert await (await second.resume()).result()
        assert len(world.charges) == 1
        assert await values_after_expiry(system) == 0


async def kept_outcomes(system) -> bytes:
    return await kept(system, lambda names: names.all_kept_outcomes)


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize(("id", "is_large"), [("1", False), ("long" * 50, True)], ids=["small", "large"])
@in_system
async def test_a_failed_parent_holds_the_outcomes_of_its_outstanding_children_and_no_others(system, id, is_large):
    shop = system.client.actor(Shop, id)
    async with system.working(app):
        handle = await fail(shop.deliver, is_large)
        for _ in range(40):
            await shop.count()
        assert await values_after_retention(system) == is_large
        assert (await kept_outcomes(system)).count(b"@kept/") == 1
        world.broken.clear()
        assert await (await handle.resume()).result() == (len(LARGE) if is_large else len(b"the parcel"))
        assert len(world.charges) == 1
        await values_after_review(system)
        assert await kept_outcomes(system) == b""


@pytest.mark.part("programs")
@in_system
async def test_an_expired_failure_holds_no_outcome(system):
    async with system.working(app):
        await fail(system.client.actor(Shop, "1").deliver, True)
        assert await values_after_retention(system) == 1
        assert await values_after_expiry(system) == 0
        assert await kept_outcomes(system) == b""
