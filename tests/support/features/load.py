"""Writers and readers that use the features together, and record everything for ``checker``."""

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from random import Random
from typing import Any

import pyarrow as pa

from batch_load import answered
from features.checker import Gone, Listing, Reading, Record, Removal, Search, Seen, Version, check
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client import Client, HistoryTrimmed, InvalidRange, Message, TrilogueError, Unavailable
from trilogue.client.reading.cursors import parse_cursor
from trilogue.data_tools.export import datasets, read_tasks

KINDS = ("order", "log", "token", "chat")
"""Each kind of session has one writer. The sessions are named KIND-NUMBER, and more of them appear during a run."""
PATTERNS = ("*", "*", "*o*", "*-[02]", "log-*")
OPERATIONS = {"_post": 8, "_send_batch": 6, "_replace": 1, "_erase": 1, "_trim": 0.5, "_delete": 0.7}
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def now() -> float:
    return asyncio.get_running_loop().time()


def seen(message: Message) -> Seen:
    return Seen(now(), message.session, message.seq, message.body, message.headers, message.edit, message.stored_at_us)


class FeatureLoad:
    """Works until `is_over` returns True. Each task pauses for up to `pause_s` between its operations."""

    def __init__(self, rng: Random, record: Record, is_over: Callable[[], bool], pause_s: float) -> None:
        self.record, self.counts = record, Counter[str]()
        self._rng, self._is_over, self._pause_s = rng, is_over, pause_s
        self._found: list[str] = []
        self._numbers = itertools.count()
        self._written = asyncio.Event()

    async def run(self, writer: Client, reader: Client, address: str, token: str, patience_s: float) -> list[str]:
        """Return the anomalies. Retention has `patience_s` after the last write to delete what its rules allow."""

        async def write() -> None:
            await asyncio.gather(*(self._write(writer, kind) for kind in KINDS))
            self._written.set()

        await asyncio.gather(
            write(), self._look(writer), self._read_datasets(address, token), self._follow(reader, "early", "start", 0),
            self._follow(reader, "late", "start", 20), self._follow(writer, "now", "now", 10),
        )  # fmt: skip
        deadline = now() + patience_s
        while (overdue := self.record.overdue(await self._list(writer, "*"), deadline)) and now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(self._pause_s)
        for name in [*self.record.sessions]:
            await self._search(writer, name, 0)
        return [*self._found, *check(self.record), *(f"kept: {name} has expired messages" for name in overdue)]

    async def _pause(self, times: float = 1) -> bool:
        """Pause, and return whether to continue. After a wrong seq, the writers could not predict the next ones."""
        await asyncio.sleep(self._rng.uniform(0, times * self._pause_s))
        return not self._is_over() and not self._found

    # ------------------------------------------------------------------ writing

    async def _write(self, client: Client, kind: str) -> None:
        for step in itertools.count():
            if not await self._pause():
                return
            name = f"{kind}-{self._rng.randrange(1 + min(step // 6, 3))}"
            (what,) = self._rng.choices([*OPERATIONS], [*OPERATIONS.values()]) if name in self.record.sessions else ["_post"]
            await getattr(self, what)(client, name)
            self.counts[what.lstrip("_")] += 1

    def _new_body(self) -> bytes:
        return b"%d " % next(self._numbers) + b"." * self._rng.choice((0, 0, 0, 200, 2000))

    def _new_messages(self, name: str, count: int) -> tuple[int, list[Version]]:
        """Record `count` messages as begun. Return the seq before them, and the messages."""
        messages, tag = self.record.sessions[name].messages, str(next(self._numbers))
        choices = [{}, {"tenant": tag}, {"é": "", "Trace": tag * 40}]
        new = [Version(self._new_body(), self._rng.choice(choices), "", now()) for _ in range(count)]
        messages += ([one] for one in new)
        return len(messages) - count, new

    def _acked(self, name: str, head: int, new: list[Version], acks: list[Any]) -> None:
        for one in new:
            one.done = now()
        if (seqs := [ack.seq for ack in acks]) != [*range(head + 1, head + 1 + len(new))]:
            self._found.append(f"seqs: {name} got {seqs} after {head}")

    async def _post(self, client: Client, name: str) -> None:
        head, new = self._new_messages(name, self._rng.choice((1, 1, 4)))
        key = f"key-{head}" if len(new) == 1 and self._rng.random() < 0.3 else None
        self._acked(
            name, head, new, await asyncio.gather(*(client.post(name, one.body, key=key, headers=one.headers) for one in new))
        )
        if key is not None:
            self._acked(name, head, new, [await client.send(name, new[0].body, key=key, headers=new[0].headers)])

    async def _send_batch(self, client: Client, name: str) -> None:
        head, new = self._new_messages(name, self._rng.randint(2, 6))
        self.record.sessions[name].inside_batches.update(range(head + 1, head + len(new)))
        options = {"expected_seq": self._rng.choice((None, head)), "key": self._rng.choice((None, f"batch-{head}"))}
        send = partial(client.send_batch, name, [one.body for one in new], headers=[one.headers for one in new], **options)
        self._acked(name, head, new, await answered(send))

    async def _replace(self, client: Client, name: str) -> None:
        seq, versions = self._recent_message(name)
        if len(versions) == 1:  # An attempt without a response could otherwise overtake a later replacement.
            versions.append(Version(self._new_body(), versions[0].headers, "replaced", now()))
            await self._edit(name, seq, versions[-1], partial(client.replace, name, seq, versions[-1].body))

    async def _erase(self, client: Client, name: str) -> None:
        seq, versions = self._recent_message(name)
        if versions[-1].edit != "erased":
            versions.append(Version(b"", {}, "erased", now()))
            await self._edit(name, seq, versions[-1], partial(client.erase, name, seq))

    def _recent_message(self, name: str) -> tuple[int, list[Version]]:
        return self._rng.choice([*enumerate(self.record.sessions[name].messages, 1)][-6:])

    async def _edit(self, name: str, seq: int, version: Version, call: Callable[[], Awaitable[None]]) -> None:
        try:
            await answered(call)
            version.done = now()
        except InvalidRange:
            self.record.gone.append(Gone(now(), name, seq))

    async def _trim(self, client: Client, name: str) -> None:
        seq, _ = self._recent_message(name)
        await self._remove(name, Removal(seq, False, now()), partial(client.trim, name, before=seq + 1))

    async def _delete(self, client: Client, name: str) -> None:
        head = len(self.record.sessions[name].messages)
        await self._remove(name, Removal(head, True, now()), partial(client.delete, name, expected_seq=head))

    async def _remove(self, name: str, removal: Removal, call: Callable[[], Awaitable[object]]) -> None:
        self.record.sessions[name].removals.append(removal)
        await answered(call)
        removal.done = now()

    # ------------------------------------------------------------------ listing, and reading from a time

    async def _look(self, client: Client) -> None:
        while await self._pause(3):
            if rows := await self._list(client, self._rng.choice(PATTERNS)):
                name, *_ = self._rng.choice(rows)
                if newest := await answered(partial(client.history, name, last=8)):
                    await self._search(client, name, self._rng.choice(newest).stored_at_us + self._rng.randint(-1, 1))

    async def _list(self, client: Client, pattern: str) -> list[tuple[str, int, int]]:
        began, rows, size = now(), list[tuple[str, int, int]](), self._rng.choice((3, 100))
        while page := await answered(partial(client.sessions, pattern, after=rows[-1][0] if rows else "", limit=size)):
            rows += (one[:3] for one in page)
            self.record.gone += (Gone(now(), one.session, one.first_seq - 1) for one in page if one.first_seq > 1)
        self.record.listings.append(Listing(pattern, began, now(), rows))
        self.counts["listings"] += 1
        return rows

    async def _search(self, client: Client, name: str, since_us: int) -> None:
        began, since = now(), EPOCH + timedelta(microseconds=since_us)
        after, found = 0, None
        while found is None:
            try:
                found = await answered(partial(client.history, name, after, since=since, limit=1_000_000))
            except HistoryTrimmed as gap:
                after = gap.first_available - 1
        self.record.searches.append(Search(name, since_us, began, now(), [*map(seen, found)]))
        self.counts["searches"] += 1

    # ------------------------------------------------------------------ following a pattern

    async def _follow(self, client: Client, reader: str, cursor: str, delay: float) -> None:
        """Read in many subscriptions, each from the previous one's cursor. The last one reads to the end."""
        pattern, readings = self._rng.choice(PATTERNS), self.record.readers[reader]
        await self._pause(delay)
        while True:
            is_last = self._written.is_set()
            is_live = not is_last and self._rng.random() < 0.8
            reading = Reading(pattern, now(), "cursor" if readings else cursor, is_current=is_last or reader == "now")
            with contextlib.suppress(Unavailable):
                async with client.follow(pattern, cursor, live=is_live) as messages:
                    reading.opened = now()
                    readings.append(reading)
                    try:
                        await self._consume(messages, reading, is_live)
                    finally:
                        cursor, reading.ended = messages.cursor, now()
            if is_last and reading.is_complete:
                return
            await self._pause(self._rng.choice((0, 0, 10)) * (not is_last) + 0.1)

    async def _consume(self, messages: Any, reading: Reading, is_live: bool) -> None:
        """Read a live subscription until a random message count or a timeout. Read any other subscription to its end."""
        wanted = self._rng.choice((1, 7, 60, 200))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(10 * self._pause_s if is_live else None):
                while not is_live or len(reading.items) < wanted:
                    try:
                        got = await messages.batch() if self._rng.random() < 0.2 else [await anext(messages)]
                        reading.items += map(seen, got)
                        self.counts["followed"] += len(got)
                    except HistoryTrimmed as error:
                        gaps = [Gone(now(), name, first - 1) for name, first in error.gone.items()]
                        reading.items += gaps
                        self.record.gone += gaps
                        self.counts["gaps"] += 1
                    except StopAsyncIteration:
                        reading.is_complete = True
                        return

    # ------------------------------------------------------------------ datasets

    async def _read_datasets(self, address: str, token: str) -> None:
        """Read datasets, each after the previous one's cursor. A run that fails is repeated from the same cursor."""
        cursor, skips, is_last = None, False, False
        while not is_last:
            await self._pause(0.1 if skips or self._is_over() else 10)
            reading, is_written = Reading("*", now(), "start" if skips or cursor is None else "cursor"), self._written.is_set()
            try:
                reading.items, end = await dataset_after(cursor, address, token, skips=skips)
            except Unavailable:
                continue
            except TrilogueError as error:
                if skips or "pass skip_trimmed=True" not in str(error):
                    raise
                skips = True
                continue
            reading.opened = reading.ended = now()
            reading.is_complete, reading.is_current = True, is_written
            self.record.readers["datasets"].append(reading)
            self.counts["dataset rows"] += len(reading.items)
            cursor, skips, is_last = end, False, is_written
            await self._pause()


async def dataset_after(cursor: str | None, address: str, token: str, *, skips: bool = False) -> tuple[list[Seen], str]:
    """Do what `read_sessions(after=cursor)` and its tasks do, without Ray. Return the rows and the next cursor."""
    parts, _, end = await datasets.plan_after(None, cursor and parse_cursor(cursor), address, token, skips_trimmed=skips)
    blocks = [block for part in parts async for block in read_tasks._blocks(part, False, DEFAULT_LIMITS)]
    return [row for block in blocks for row in _rows_of(block)], end


def _rows_of(block: pa.Table) -> list[Seen]:
    times = block["stored_at"].cast(pa.int64()).to_pylist()
    return [
        Seen(now(), row["session"], row["seq"], row["body"] or b"", dict(row["headers"] or ()), None, at)
        for row, at in zip(block.select(["session", "seq", "body", "headers"]).to_pylist(), times, strict=True)
    ]
