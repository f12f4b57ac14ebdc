"""Several pattern readers share the sessions, and their number changes."""

import asyncio
import contextlib
import random
from collections import Counter, defaultdict

import pytest

from in_process_system import in_system
from page_rows import rows_of
from trilogue import HistoryTrimmed, InvalidRange, reshare
from trilogue.client import UsageError
from trilogue.client.reading import pattern_source
from trilogue.client.reading.cursors import cursor_text, encoded, parse_cursor

pytestmark = pytest.mark.guarantee("G17")
ORDERS = [f"order-{k}" for k in range(40)]


async def fill(client, each=2):
    await asyncio.gather(*(client.post(name, b"x") for name in (*ORDERS, "other") for _ in range(each)))


async def read(client, cursor, share, seqs, count=None, **options):
    """Note up to `count` stored messages in `seqs`, and return the cursor after them."""
    async with client.follow("order-*", cursor, share=share, live=False, **options) as messages:
        with contextlib.suppress(StopAsyncIteration):
            for _ in range(10**6 if count is None else count):
                message = await anext(messages)
                seqs[message.session].append(message.seq)
    return messages.cursor


def all_once(last):
    return {name: [*range(1, last + 1)] for name in ORDERS}


@pytest.mark.sampled("core")
@pytest.mark.parametrize("shares", [1, 2, 3, 7])
@pytest.mark.parametrize("start", [None, "now"])
@in_system
async def test_each_session_goes_whole_to_one_share_and_no_other_is_sent(system, shares, start):
    client, page_of, sent = system.client, pattern_source._page_of, []
    if start is None:
        await fill(client)
    owned = [defaultdict(list) for _ in range(shares)]

    async def consume(messages, seqs):
        while True:
            for message in await messages.batch():
                seqs[message.session].append(message.seq)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pattern_source, "_page_of", lambda page: sent.append(page[0]) or page_of(page))
        readers = [await client.follow("order-*", start, share=(k, shares)).__aenter__() for k in range(shares)]
        tasks = [*map(asyncio.ensure_future, map(consume, readers, owned))]
        await fill(client, 2 if start is None else 4)
        await asyncio.sleep(1)
    for task in tasks:
        task.cancel()
    assert all(owned)
    assert sum(map(len, owned)) == len(ORDERS)
    assert {name: seqs for one in owned for name, seqs in one.items()} == all_once(4)
    assert sum(len([*rows_of(page)]) for page in sent) == 4 * len(ORDERS)


@pytest.mark.sampled("core", every=2)
@pytest.mark.parametrize("seed", range(4))
@in_system
async def test_each_message_arrives_once_while_the_numbers_of_shares_and_partitions_change(system, seed):
    client, choose, seqs = system.client, random.Random(seed), defaultdict(list)
    cursors, changes = [None], bool(seed % 2)
    for turn in range(8):
        await fill(client)
        cursors = reshare(choose.sample(cursors, len(cursors)), choose.choice([1, 2, 3, 5, 6]))
        if turn in (2, 5):
            await system.divide(4 if turn == 2 else 12)
        for k in choose.sample(range(len(cursors)), len(cursors) - choose.randrange(2)):
            count = choose.choice([0, 1, 7, 25, None])
            cursors[k] = await read(client, cursors[k], (k, len(cursors)), seqs, count, changes=changes)
    [cursor] = reshare(cursors, 1)
    cursor = await read(client, cursor, None, seqs)
    assert seqs == all_once(16)
    assert len(parse_cursor(cursor).positions) == 12, "a reader that has caught up has a plain cursor again"


@pytest.mark.parametrize("before_division", [0, 30, 200])
@in_system
async def test_a_live_reader_joins_the_positions_of_its_predecessors_through_a_division_and_a_takeover(system, before_division):
    client, seqs = system.client, defaultdict(list)
    for _ in range(3):
        await fill(client)
    old = [await read(client, None, (k, 6), seqs, 3 * k) for k in range(6)]
    async with client.follow("order-*", *reshare(old, 1)) as messages:

        async def take(total):
            while sum(map(len, seqs.values())) < total:
                message = await anext(messages)
                seqs[message.session].append(message.seq)

        await take(45 + before_division - 5)
        await system.divide(4)
        await fill(client)
        await system.take_over()
        await take(8 * len(ORDERS))
        await fill(client)
        await take(10 * len(ORDERS))
        assert seqs == all_once(10)
        assert await messages.lag_s() == 0
        assert len(parse_cursor(messages.cursor).positions) == 4


@in_system
async def test_readers_with_different_numbers_of_shares_read_the_same_keyed_and_edited_frames(system):
    client = system.client
    for seq in 1, 2, 3:
        await asyncio.gather(*(client.post(name, b"x", key=str(seq), headers={"a": "b"}) for name in (*ORDERS, "other")))
    await client.replace("order-7", 2, b"new")
    expected = sorted([(one, one.headers) async for one in client.follow("order-*", live=False)])
    assert len(expected) == 3 * len(ORDERS)
    for shares in 3, 5, 3:
        readers = [client.follow("order-*", share=(k, shares), live=False) for k in range(shares)]
        assert sorted([(one, one.headers) for reader in readers async for one in reader]) == expected


@in_system
async def test_the_shares_of_a_steady_stream_need_no_more_batches_than_one_reader(system):
    client, batches, messages = system.client, Counter(), Counter()

    async def consume(reader, shares):
        while batch := await reader.batch():
            batches[shares] += 1
            messages[shares] += len(batch)

    readers = [(await client.follow("order-*", share=(k, n)).__aenter__(), n) for n in (1, 8) for k in range(n)]
    tasks = [asyncio.ensure_future(consume(*one)) for one in readers]
    for _ in range(40):
        await fill(client, 1)
        await asyncio.sleep(0.005)
    await asyncio.sleep(0.1)
    for task in tasks:
        task.cancel()
    assert messages == {1: 40 * len(ORDERS), 8: 40 * len(ORDERS)}
    assert batches[8] <= batches[1]


@in_system
async def test_a_share_gets_the_changes_of_its_own_sessions_after_resharing(system):
    client, found = system.client, []
    await fill(client)
    cursors = [await read(client, None, (k, 3), defaultdict(list), changes=True) for k in range(3)]
    for name in ORDERS:
        await client.erase(name, 2)
        await client.trim(name, before=2)
    for k, cursor in enumerate(reshare(cursors, 5)):
        gone = []
        messages = client.follow("order-*", cursor, share=(k, 5), live=False, changes=True, on_trimmed=gone.append)
        erased = [one.session async for one in messages if one.edit == "erased"]
        assert sorted(erased) == sorted(name for error in gone for name in error.gone)
        found += erased
    assert sorted(found) == sorted(ORDERS)


@in_system
async def test_only_the_share_of_a_session_meets_its_gap(system):
    client, gaps = system.client, []
    cursors = reshare([await read(client, "now", None, {})], 4)
    await fill(client)
    await client.trim("order-3", before=2)
    for k, cursor in enumerate(cursors):
        try:
            await read(client, cursor, (k, 4), defaultdict(list))
        except HistoryTrimmed as error:
            gaps.append(error.gone)
    assert gaps == [{"order-3": 2}]


@in_system
async def test_a_cursor_is_refused_for_every_other_share(system):
    client = system.client
    await fill(client)
    whole, quarter = [await read(client, None, share, defaultdict(list), 3) for share in (None, (0, 4))]
    for cursor, share in [
        (quarter, (1, 4)),
        (quarter, (0, 8)),
        (quarter, (0, 2)),
        (quarter, None),
        (whole, (0, 4)),
        (reshare([None], 4)[0], (0, 6)),
    ]:
        with pytest.raises(UsageError, match=r"this cursor is for .*reshare") as refusal:
            client.follow("order-*", cursor, share=share)
        assert not isinstance(refusal.value, InvalidRange), "programs drop their data after an InvalidRange"
    with pytest.raises(UsageError, match="only `follow`"):
        parse_cursor(quarter)
    with pytest.raises(InvalidRange, match="another system"):
        await read(client, reshare([cursor_text("other", [(0, 0)] * 2)], 2)[1], (1, 2), {})
    with pytest.raises(InvalidRange, match="for 4 partitions"):
        await read(client, reshare([cursor_text("c", [(0, 0)] * 4)], 2)[1], (1, 2), {})


@pytest.mark.parametrize("share", [(4, 4), (-1, 4), (0, 0), (0, 257), (0.0, 2), (True, 2), ("0", "2"), 2, "0/2", (0, 1, 2)])
@in_system
async def test_a_bad_share_is_refused(system, share):
    with pytest.raises(UsageError, match="share"):
        system.client.follow("order-*", share=share)


FOUR = reshare([cursor_text("c", [(7, 1), (9, 0)])], 4)


@pytest.mark.parametrize(
    ("cursors", "shares", "text"),
    [
        (FOUR[:3], 6, "exactly one for each"),
        ([*FOUR[:3], FOUR[0]], 6, "two of these"),
        ([*FOUR[:3], reshare(FOUR, 6)[3]], 6, "exactly one for each"),
        ([*FOUR[:3], reshare([cursor_text("d", [(7, 1)])], 4)[3]], 6, "different systems"),
        ([*FOUR[:3], FOUR[3][:-2]], 6, "not a cursor"),
        ([(one,) for one in FOUR], 6, "not a cursor"),
        ([encoded("c4", [b"", 0, 1, [4000]])], 6, "not a cursor"),
        (["now"], 6, "not a position"),
        (FOUR[0], 6, "pass a list"),
        ([], 6, "pass a list"),
        (None, 6, "pass a list"),
        (FOUR, 0, "number of shares"),
    ],
)
def test_resharing_refuses_cursors_that_would_skip_or_repeat(cursors, shares, text):
    with pytest.raises(UsageError, match=text):
        reshare(cursors, shares)


def test_resharing_without_reading_does_not_lengthen_a_cursor():
    cursors = FOUR
    for shares in (7, 256, 3, 100, 4):
        cursors = reshare(cursors, shares)
    assert cursors == FOUR
