"""A pattern reader's tables, batches and single messages all equal what was posted, edited, erased and trimmed."""

import asyncio
import random
from collections import defaultdict
from fnmatch import fnmatchcase

import pytest

from in_process_system import TOKEN, in_system
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.client import Client, HistoryTrimmed, Limits, Rights
from trilogue.client.reading import pattern_source
from trilogue.testing import TestSystem

pytestmark = pytest.mark.guarantee("G17")


@pytest.fixture
def pages(monkeypatch):
    """Every page that a client has received."""
    seen, page_of = [], pattern_source._page_of
    monkeypatch.setattr(pattern_source, "_page_of", lambda page: seen.append(page) or page_of(page))
    return seen


class Traffic:
    """Many short sessions and a few long ones. `rows` has each session's (seq, sender, body, headers); None is erased."""

    def __init__(self, client, seed):
        self.client, self.rng = client, random.Random(seed)
        self.rows, self.heads = defaultdict(dict), defaultdict(int)

    async def post(self, count):
        rng, posted = self.rng, []
        has_keys = rng.random() < 0.5
        for _ in range(count):
            session = f"{rng.choice(['in', 'in', 'out'])}-{rng.randrange(rng.choice([2, 150]))}"
            sender, body = rng.choice(["ann", "ann", "bö"]), rng.randbytes(rng.choice([0, 20, 300]))
            headers = rng.choice([{}, {"type": "paid"}, {"a": "", "trace": rng.randbytes(20).hex()}])
            key = rng.randbytes(8).hex() if has_keys and rng.random() < 0.2 else None
            ack = self.client.post(session, body, sender=sender, headers=headers or None, key=key)
            posted.append((ack, session, (sender, body, headers)))
        for ack, session, row in posted:
            self.rows[session][seq := (await ack).seq] = row
            self.heads[session] = max(self.heads[session], seq)

    async def revise(self, count):
        for session in self.rng.sample(sorted(self.rows), count):
            rows = self.rows[session]
            sender, _, headers = rows[seq := self.rng.choice(sorted(rows))]
            action = self.rng.choice(["replace", "erase", "trim"])
            if action == "replace":
                await self.client.replace(session, seq, b"new")
                rows[seq] = sender, b"new", headers
            elif action == "erase":
                await self.client.erase(session, seq)
                rows[seq] = sender, None, {}
            else:
                await self.client.trim(session, before=seq + 1)
                self.rows[session] = {at: row for at, row in rows.items() if at > seq}

    def expected(self, pattern):
        return {name: sorted(rows.items()) for name, rows in self.rows.items() if rows and fnmatchcase(name, pattern)}


async def take(reader, how):
    """Return the next (session, seq, row) in one of the three ways."""
    if how == "table":
        rows = (await reader.table()).select(["session", "seq", "sender", "body", "headers"]).to_pylist()
        return [(one["session"], one["seq"], (one["sender"], one["body"], dict(one["headers"]))) for one in rows]
    messages = await reader.batch() if how == "batch" else [await anext(reader)]
    return [(m.session, m.seq, (m.sender, None if m.edit == "erased" else m.body, m.headers)) for m in messages]


async def read(client, pattern, cursor, count, rng):
    """Read in random ways, and often resume from the cursor. Return the rows by session, and the sessions with gaps."""
    got, gaps = defaultdict(list), set()
    while count > 0:
        async with client.follow(pattern, cursor) as reader:
            while count > 0 and rng.random() < 0.9:
                try:
                    taken = await take(reader, rng.choice(["table", "batch", "one", "one"]))
                except HistoryTrimmed as trimmed:
                    gaps.update(trimmed.gone)
                    continue
                assert taken
                count -= len(taken)
                for session, seq, row in taken:
                    got[session].append((seq, row))
            cursor = reader.cursor
    return got, gaps


@pytest.mark.sampled("core", every=3)
@pytest.mark.parametrize("seed", range(6))
@in_system
async def test_any_mix_of_tables_batches_and_resumptions_returns_each_message_once_in_its_current_form(system, seed, pages):
    """The messages come from the feed, from a store, and after a takeover."""
    rng, traffic = random.Random(seed), Traffic(system.client, seed)
    limits = Limits(credit_bytes_max=64 * 1024) if seed % 2 else Limits()

    async def check():
        async with system.new_client(limits) as client:
            for pattern in ("in-*[13579]", "*"):
                expected = traffic.expected(pattern)
                got, gaps = await read(client, pattern, start, sum(map(len, expected.values())), rng)
                assert got == expected
                assert all(len(traffic.rows[name]) < traffic.heads[name] for name in gaps)
                assert gaps >= {name for name, rows in expected.items() if rows[0][0] > 1}

    async with system.client.follow("nothing", "now") as keeps_the_feed:
        start = keeps_the_feed.cursor
        await traffic.post(400)
        await traffic.post(400)
        await check()
    await traffic.revise(15)
    await traffic.post(300)
    await check()
    await system.take_over()
    await check()
    assert {type(places) for entries, *_ in pages for _, places, _ in entries} == {int, list}


@in_system
async def test_a_live_reader_of_tables_misses_nothing_beside_a_writer(system):
    traffic, got = Traffic(system.client, 1), defaultdict(list)

    async def write():
        for _ in range(8):
            await traffic.post(150)

    async with system.client.follow("*") as reader:
        writing = asyncio.ensure_future(write())
        while sum(map(len, got.values())) < 8 * 150:
            for session, seq, row in await take(reader, "table"):
                got[session].append((seq, row))
        await writing
    assert got == traffic.expected("*")


@in_system
async def test_a_table_of_changes_has_each_edited_message_again(system):
    client = system.client
    await client.send_batch("s", [b"one", b"two"], headers={"a": "b"})
    async with client.follow("s", changes=True) as reader:
        assert [seq for _, seq, _ in await take(reader, "table")] == [1, 2]
        await client.replace("s", 1, b"new")
        assert await take(reader, "table") == [("s", 1, ("alice", b"new", {"a": "b"}))]
        await client.erase("s", 2)
        assert await take(reader, "table") == [("s", 2, ("alice", None, {}))]


@pytest.mark.parametrize("is_restricted", [False, True])
@in_system
async def test_a_store_sends_neither_other_sessions_nor_keys(system, is_restricted, pages):
    names = [f"{kind}-{k}" for k in range(40) for kind in ("mine", "secret")]
    await asyncio.gather(*(system.client.post(name, name.encode()) for name in names))
    await asyncio.gather(*(system.client.post(name, name.encode(), key="secret") for name in names))
    token = token_with_patterns(TOKEN, Rights("bob", read=["mine-*"])) if is_restricted else TOKEN
    async with Client(address=",".join(system.known.addresses), token=token) as client:
        got, _ = await read(client, "*" if is_restricted else "mine-*", None, 80, random.Random(0))
    assert sorted(got) == sorted(names[::2])
    assert "mine-39" in repr(pages)
    assert "secret" not in repr(pages)


@pytest.mark.real_clock
def test_the_sync_client_has_the_same_tables_and_batches():
    with TestSystem() as system:
        client = system.client
        for k in range(3):
            client.send("chat-1", b"%d" % k, headers={"k": str(k)})
        with client.follow("chat-*", live=False) as reader:
            assert next(reader).body == b"0"
            cursor, table = reader.cursor, reader.table()
            with pytest.raises(StopIteration):
                reader.table()
        whole = client.table("chat-1", after=1)
        assert table.cast(whole.schema).equals(whole)
        with client.follow("chat-*", cursor) as reader:
            assert [one.body for one in reader.batch()] == [b"1", b"2"]
