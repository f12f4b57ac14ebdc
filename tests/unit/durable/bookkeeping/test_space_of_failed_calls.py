"""What is kept of failed calls is freed when they expire, and a flood of them is bounded."""

from collections import Counter

import pytest

from shops import paying
from shops.paying import Order, app, world
from trilogue import NoResult, TerminalError
from trilogue.client.client import parts_of
from trilogue.client.commit_io.kept_failures import keep_work
from trilogue.client.commit_io.partition_io import all_partitions
from trilogue.client.sync import with_client
from trilogue.commits.failures import all_kept, all_lists
from trilogue.durable.workers import failure_keeper

pytestmark = pytest.mark.real_clock
new_world = paying.new_world


def failed(system, **selection):
    return app.calls(system.client, status="failed", **selection)


def stored(system):
    """Count the messages that failures take, by the kind of their session: "e", "ed", "e:" and so on."""

    async def count(client):
        counts = Counter()
        for access, names in await all_partitions(parts_of(client), app.group.name):
            for prefix, length in (all_kept(names), 2), (all_lists(names), 2):
                async for name, first_seq, last_seq in access.named(prefix):
                    counts[name.removeprefix(prefix)[:length].rstrip("/")] += last_seq + 1 - first_seq
        return +counts

    system.settle()
    return with_client(system.client, count)


@pytest.mark.parametrize("id", ["1", "long" * 50])
def test_notes_work_and_lists_are_freed_after_the_period_of_their_shelf_and_younger_ones_stay(system, id):
    system.start(app)
    order = system.client.actor(Order, id)
    order.pay.start()
    order.decline.start()
    system.advance(days=6)
    young = order.pay.start()
    system.advance(days=1, minutes=30)
    assert stored(system) == {"e": 2, "ed": 2, "e:": 2, "r": 1, "rd": 1, "r:": 1}
    system.advance(hours=1)
    assert stored(system) == {"e": 2, "ed": 2, "e:": 2}
    system.advance(days=22, hours=22)
    assert [one.error_type for one in failed(system)] == ["KeyError", "KeyError"]
    system.advance(hours=1)
    assert [one.seq for one in failed(system)] == [young.seq]
    assert stored(system) == {"e": 2, "ed": 2, "e:": 2}
    system.advance(hours=1)
    assert stored(system) == {"e": 1, "ed": 1, "e:": 1}
    world.error = None
    assert young.resume().result().key == world.charges[-1]
    system.advance(days=31)
    assert stored(system) == {}


def test_work_whose_commit_was_never_written_is_freed_too(system, monkeypatch):
    async def keep_twice(*arguments):
        await keep_work(*arguments)
        return await keep_work(*arguments)

    monkeypatch.setattr(failure_keeper, "keep_work", keep_twice)
    system.start(app)
    system.client.actor(Order, "1").pay.start()
    assert stored(system) == {"e": 1, "ed": 2, "e:": 2}
    assert len(failed(system)) == 1
    system.stop(app)
    system.advance(days=31)
    system.start(app)
    assert stored(system) == {}


@pytest.mark.part("programs")
@pytest.mark.parametrize("actors", [1, 7, 80])
@pytest.mark.bounds(listed_refusals_max=8)
def test_a_flood_of_refusals_with_steps_keeps_the_newest_and_evicts_no_other_kind(system, actors):
    system.start(app)
    error, other = system.client.actor(Order, "0").pay.start(), system.client.actor(Order, "other").decline_too.start()
    handles = []
    for number in range(80):
        handles.append(system.client.actor(Order, str(number % actors)).decline.start())
        with pytest.raises(TerminalError):
            handles[-1].result()
    counts, kept = stored(system), len(failed(system, method="decline"))
    assert counts == {"e": 1, "ed": 1, "e:": 1, "r": kept + 1, "rd": kept + 1, "r:": kept + 1}
    assert kept == (8 if actors == 1 else 16), "each of the two partitions has a list"
    world.error = None
    effects = len(world.effects)
    for handle in (error, other, *handles[-8:]):
        handle.resume().result()
    assert len(world.effects) == effects
    with pytest.raises(NoResult):
        handles[0].resume()


@pytest.mark.part("programs")
@pytest.mark.parametrize(
    "arguments",
    [{"step_bytes": 300_000}, {"data": bytes(300_000)}, {"data": bytes(5_000_000)}],
    ids=["steps", "arguments", "large"],
)
@pytest.mark.bounds(listed_refusal_bytes_max=1_000_000)
def test_refusals_are_bounded_by_their_size_and_the_newest_stays(system, arguments):
    system.start(app)
    handles = [system.client.actor(Order, "1").decline.start(**arguments) for _ in range(8)]
    system.settle()
    kept = 1 if len(arguments.get("data", b"")) > 1_000_000 else 3
    assert [one.seq for one in failed(system)] == [one.seq for one in handles[-kept:]]
    assert stored(system)["rd"] <= 2 * kept


@pytest.mark.part("programs")
@pytest.mark.bounds(listed_refusals_max=2)
def test_refusals_that_arrive_at_once_leave_nothing_that_no_list_has(system):
    system.start(app)
    for _ in range(3):
        system.stop(app)
        for number in range(100):
            system.client.actor(Order, str(number)).decline.start()
        system.start(app)
        counts = stored(system)
        assert counts["r"] == counts["rd"] == counts["r:"] <= 102


@pytest.mark.bounds(listed_errors_max=3)
def test_evicting_errors_gives_a_warning_and_takes_the_refusal_that_began_their_chain(system, caplog):
    system.start(app)
    order = system.client.actor(Order, "1")
    world.error = TerminalError
    refused = order.pay.start()
    system.settle()
    world.error = KeyError
    refused.resume()
    handles = [order.pay.start() for _ in range(2)]
    assert stored(system)["rd"] == 1
    assert "keeps only" not in caplog.text
    handles.append(order.pay.start())
    assert "rd" not in stored(system)
    assert [one.seq for one in failed(system)] == [one.seq for one in handles]
    assert "keeps only the newest 3 calls that have failed in Order.pay with KeyError" in caplog.text
