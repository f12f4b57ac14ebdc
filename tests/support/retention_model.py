"""A model of retention by session name, which follows a running system through changes of its rules."""

import asyncio
from fnmatch import fnmatchcase
from random import Random
from typing import Any

from trilogue.client import Client, HistoryTrimmed

SESSIONS = "log-1", "log-2", "order-1", "order-log", "chat"
PATTERNS = "log-*", "order-*", "*log*", "chat", "*"
HOUR_S = 3600


async def first_available(client: Client, session: str) -> int:
    try:
        await client.history(session)
    except HistoryTrimmed as trimmed:
        return trimmed.first_available
    return 1


class RetentionModel:
    """Tracks each session's head and first available seq. It assumes that messages are under an hour old and over one byte."""

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.heads, self.firsts = dict.fromkeys(SESSIONS, 0), dict.fromkeys(SESSIONS, 1)
        self.rules: list[list[Any]] = []
        self.keep_s = self.keep_bytes = 0

    def change(self) -> None:
        """Choose new settings."""
        dice, kinds = self.dice, [(0, 0), (HOUR_S, 0), (0, 2), (0, 5), (HOUR_S, 2)]
        self.rules = [[pattern, *dice.choice(kinds)] for pattern in dice.sample(PATTERNS, dice.randint(0, 3))]
        self.keep_s, self.keep_bytes = dice.choice([(0, 0), (HOUR_S, 0), (0, 1)])

    async def send(self, client: Client) -> None:
        """Send a few messages to every session at once, so that they share frames."""
        sessions = [session for session in SESSIONS for _ in range(self.dice.randint(1, 4))]
        for session, ack in zip(sessions, await asyncio.gather(*(client.send(one, b"body") for one in sessions)), strict=True):
            self.heads[session] = max(self.heads[session], ack.seq)

    async def check(self, client: Client) -> None:
        """Wait until exactly the expected messages are left, and fail as soon as any other is deleted."""
        for session, head in self.heads.items():
            _, keep_s, last = next((one for one in self.rules if fnmatchcase(session, one[0])), (None, 0, None))
            kept = (0 if self.keep_bytes else head) if last is None else last if last and not keep_s else head
            self.firsts[session] = max(self.firsts[session], head + 1 - kept)
        while (found := {session: await first_available(client, session) for session in SESSIONS}) != self.firsts:
            assert all(found[session] <= first for session, first in self.firsts.items()), (found, self.firsts, self.rules)
            await asyncio.sleep(0.01)
        for session, first in self.firsts.items():
            seqs = [message.seq for message in await client.history(session, after=first - 1)]
            assert seqs == [*range(first, self.heads[session] + 1)]
