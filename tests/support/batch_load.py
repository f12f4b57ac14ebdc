"""Concurrent writers and readers of atomic batches, and their checker, for simulations and for real processes.

Each body is ``NAME INDEX COUNT`` plus padding, so the checker can tell from any message alone where its batch begins and ends.
"""

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from trilogue.client import Client, Message, Unavailable, UnexpectedSeq

SESSION = "batched"
KINDS = ("plain", "keyed", "conditional", "conditional and keyed", "single")
ALL = 1_000_000

Label = tuple[str, int, int]


def label_of(message: Message) -> Label:
    name, index, count = message.body.split()
    return name.decode(), int(index), int(count)


async def answered(call: Callable[[], Awaitable[Any]]) -> Any:
    """Repeat the call until the system responds."""
    while True:
        with contextlib.suppress(Unavailable):
            return await call()


class BatchLoad:
    """One writer of each kind and three readers on one session. `run` returns the anomalies once `is_over()` is true."""

    def __init__(self, rng: Random, is_over: Callable[[], bool], pause_s: float, large_bytes: int) -> None:
        self._rng, self._is_over, self._pause_s, self._large_bytes = rng, is_over, pause_s, large_bytes
        self.counts = Counter[str]()
        self._acked: dict[int, Label] = {}
        self._seen: dict[str, dict[int, Label]] = {"history": {}, "newest": {}, "subscription": {}}
        self._ends: set[tuple[str, int]] = set()  # The seqs at which a read has reported the session's end.
        self._found: list[str] = []

    async def run(self, clients: list[Client]) -> list[str]:
        """All `clients` must have the same sender name. The first one only reads."""
        reader, *writers = clients
        following = asyncio.create_task(self._follow(reader))
        await asyncio.gather(*(self._write(writers, kind) for kind in KINDS), self._read_on(reader), self._read_end(reader))
        log = {one.seq: label_of(one) for one in await answered(lambda: reader.history(SESSION, limit=ALL))}
        while len(self._seen["subscription"]) < len(log) and not following.done():  # noqa: ASYNC110
            await asyncio.sleep(self._pause_s)
        if not following.cancel():
            self._found.append(f"ended: the subscription has stopped with {following.exception()!r}")
        return [*self._found, *self._anomalies(log)]

    async def _continues(self) -> bool:
        await asyncio.sleep(self._rng.uniform(0, self._pause_s))
        return not self._is_over()

    async def _write(self, clients: list[Client], kind: str) -> None:
        rng, last_seq = self._rng, 0
        for number in itertools.count():
            if not await self._continues():
                return
            name, count = f"{KINDS.index(kind)}-{number}", 1 if kind == "single" else rng.choice((2, 3, 7, 40))
            size = self._large_bytes // count if rng.random() < 0.02 else 0
            bodies = [f"{name} {k} {count}".encode().ljust(size) for k in range(count)]
            if "conditional" in kind and rng.random() < 0.7:
                last_seq = (await answered(lambda: clients[0].heads([SESSION])))[SESSION]
            expected_seq, key = last_seq if "conditional" in kind else None, name if "keyed" in kind else None
            try:
                seqs = await self._store(clients, bodies, expected_seq, key)
            except UnexpectedSeq as refusal:
                self.counts["refused"] += 1
                last_seq = refusal.last_seq
                continue
            self.counts[kind] += 1
            if expected_seq not in (None, seqs[0] - 1):
                self._found.append(f"unexpected: {name} starts at {seqs[0]}, but was to follow {expected_seq}")
            if key is not None and (again := await self._store(clients, bodies, expected_seq, key)) != seqs:
                self._found.append(f"moved: {name} got {seqs}, and then {again}")
            self._acked.update((seq, (name, k, count)) for k, seq in enumerate(seqs))
            last_seq = seqs[-1]

    async def _store(self, clients: list[Client], bodies: list[bytes], expected_seq: int | None, key: str | None) -> list[int]:
        """Repeat the batch until it has an outcome. With a key, each attempt uses a random client. Some are cancelled early."""
        if len(bodies) == 1:
            return [(await clients[0].send(SESSION, bodies[0])).seq]
        while True:
            client = self._rng.choice(clients) if key is not None else clients[0]
            try:
                async with asyncio.timeout(self._rng.uniform(0, 0.005) if self._rng.random() < 0.2 else None):
                    return [ack.seq for ack in await client.send_batch(SESSION, bodies, expected_seq=expected_seq, key=key)]
            except Unavailable, TimeoutError:
                self.counts["repeated"] += 1

    async def _read_on(self, client: Client) -> None:
        seen = self._seen["history"]
        while await self._continues():
            messages = await answered(lambda: client.history(SESSION, after=len(seen), limit=ALL))
            seen.update((one.seq, label_of(one)) for one in messages)
            self._ends.add(("history", len(seen)))
            self.counts["reads"] += 1

    async def _read_end(self, client: Client) -> None:
        while await self._continues():
            self._ends.add(("heads", (await answered(lambda: client.heads([SESSION])))[SESSION]))
            for one in await answered(lambda: client.history(SESSION, last=1)):
                self._seen["newest"][one.seq] = label_of(one)
                self._ends.add(("newest", one.seq))
            self.counts["reads"] += 2

    async def _follow(self, client: Client) -> None:
        async with client.subscribe(SESSION) as messages:
            async for one in messages:
                self._seen["subscription"][one.seq] = label_of(one)

    def _anomalies(self, log: dict[int, Label]) -> list[str]:
        """Compare the final log with the acks, and with everything that the readers saw."""
        found = [
            f"partial: seq {seq} is {name} {index} of {count}, but the other messages are not around it"
            for seq, (name, index, count) in log.items()
            if [log.get(seq - index + k) for k in range(count)] != [(name, k, count) for k in range(count)]
        ]
        found += [f"duplicate: {label} is stored {times} times" for label, times in Counter(log.values()).items() if times > 1]
        found += [
            f"ack: seq {seq} is {log.get(seq)}, but was acked for {self._acked.get(seq)}"
            for seq in sorted(log.keys() | self._acked.keys())
            if log.get(seq) != self._acked.get(seq)
        ]
        found += [
            f"visible: {who} ended at seq {seq}, which is {log.get(seq)}"
            for who, seq in sorted(self._ends)
            if seq and (seq not in log or log[seq][1] != log[seq][2] - 1)
        ]
        return found + [
            f"read: {who} saw {label} at seq {seq}, which is {log.get(seq)}"
            for who, seen in self._seen.items()
            for seq, label in seen.items()
            if log.get(seq) != label
        ]
