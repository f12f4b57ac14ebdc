"""An app with `begin=datetime` handles exactly the messages that were stored at that time or later."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from in_process_system import in_system
from trilogue import App
from trilogue.client import UsageError
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import all_partitions
from trilogue.durable.management import group_status, operator_commands
from trilogue.testing import TestSystem

EPOCH = datetime.fromtimestamp(0, UTC)


def consumer(name, begin):
    app, seen = App(name, begin=begin), []
    app.on("order-*")(lambda event, ctx: seen.append((event.session, event.seq)))
    return app, seen


async def fill(system):
    """Return the stored messages. Many clients send at once, so that some frames have messages of several times."""

    async def send(number):
        async with system.new_client() as client:
            for turn in range(6):
                await client.send(f"order-{(number + turn) % 5}", b"")

    await asyncio.gather(*map(send, range(8)))
    await asyncio.sleep(60)  # The workers' virtual clock passes the log's.
    return [message for k in range(5) for message in await system.client.history(f"order-{k}")]


def time_of(message):
    return EPOCH + timedelta(microseconds=message.stored_at_us)


async def handled(system, app, seen):
    async with system.working(app):
        await asyncio.sleep(2)
    return sorted(seen)


@pytest.mark.part("programs")
@pytest.mark.parametrize("divides", [False, True])
@in_system
async def test_an_app_begins_exactly_at_its_time(system, divides):
    messages = await fill(system)
    frames = sum([await access.committed() for access, _ in await all_partitions(parts_of(system.client), "g")])
    times = sorted({*map(time_of, messages)})
    assert len(times) > frames
    if divides:
        await system.divide(2 * parts_of(system.client).links.known_layout.partitions)
    for number, time in enumerate([EPOCH, *times[7::14], times[-1] + timedelta(microseconds=1)]):
        wanted = sorted((one.session, one.seq) for one in messages if time_of(one) >= time)
        assert await handled(system, *consumer(f"g{number}", time)) == wanted


@pytest.mark.part("programs")
@in_system
async def test_a_later_start_continues_and_says_how_to_go_back(system):
    times = sorted(map(time_of, await fill(system)))
    await handled(system, *consumer("g", times[30]))
    for time, is_warned in (times[30], False), (times[0], True):
        app, seen = consumer("g", time)
        async with system.working(app):
            await asyncio.sleep(5)
            warnings = (await group_status.status(system.client, "g"))["warnings"]
        assert (seen, any("trilogue handlers remove g" in one for one in warnings)) == ([], is_warned)
    await asyncio.sleep(10)
    await operator_commands.remove(system.client, "g")
    assert len(await handled(system, *consumer("g", times[0]))) == len(times)


@pytest.mark.parametrize("begin", [datetime(2026, 1, 1), timedelta(hours=1), "yesterday", 0])
def test_a_time_must_be_a_datetime_with_a_zone(begin):
    with pytest.raises(UsageError, match="time zone"):
        App("g", begin=begin)


@pytest.mark.real_clock
def test_a_time_in_the_future_is_refused():
    app, _ = consumer("g", datetime.now(UTC) + timedelta(days=1))
    with pytest.raises(Exception, match="in the future"), TestSystem(app):
        pass
