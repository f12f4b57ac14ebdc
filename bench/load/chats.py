"""The client process of the workload `growing-chat`. It fills a chat, times calls to it and to small ones, and checks them.

A turn's text follows from its chat's name and its position, so the caller knows the result of each call in advance.
"""

import hashlib
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.subprocesses import Parent

TEXT_BYTES: Final = 200
RECENT_TURNS: Final = 20
PAGE_TURNS: Final = 1_000
ROUND_CALLS: Final = 50  # to each of the two chats, before it is the other's turn
KILLS: Final = 5


@dataclass
class Turn:
    """One contribution to a chat."""

    role: str
    text: str


class Chats(NamedTuple):
    """A connection to named chats.

    `say` appends a turn and returns the last `RECENT_TURNS`. `page` returns up to `PAGE_TURNS` from a position. `extend`
    appends many turns; it is given only if that stores the same state as single calls would. `replace_worker` kills the worker,
    and returns the monotonic time in ns at which the next one was ready; it is given only if workers load a chat.
    """

    say: Callable[[str, Turn], Awaitable[list[Turn]]]
    page: Callable[[str, int], Awaitable[list[Turn]]]
    extend: Callable[[str, list[Turn]], Awaitable[object]] | None = None
    replace_worker: Callable[[], Awaitable[int]] | None = None


type ChatEndpoint = Callable[[], AbstractAsyncContextManager[Chats]]
"""Connects to a running system. This object is sent to the client process, so it must be picklable."""


@dataclass(slots=True)
class ChatSample:
    """The latencies of the timed calls, and the times from a new worker being ready to its first result."""

    empty_ns: list[int] = field(default_factory=list)
    grown_ns: list[int] = field(default_factory=list)
    loads_ns: list[int] = field(default_factory=list)
    checked: int = 0  # results, including those of the calls that are not timed
    verdict: Anomalies = field(default_factory=Anomalies)


class _CheckedChat:
    """One chat, and the turns that it must hold. Its results are counted in `sample`."""

    def __init__(self, chats: Chats, name: str, sample: ChatSample) -> None:
        self.length = 0
        self._chats = chats
        self._name = name
        self._sample = sample
        self._recent = deque[Turn](maxlen=RECENT_TURNS)

    async def say(self, since_ns: int | None = None) -> int:
        """Append a turn. Return the time in ns until the result, from `since_ns` or else from the call."""
        [turn] = self._next_turns(1)
        began_ns = since_ns or time.monotonic_ns()
        result = await self._chats.say(self._name, turn)
        taken_ns = time.monotonic_ns() - began_ns
        self._check(result, [*self._recent], f"the last turns of {self.length}")
        return taken_ns

    async def grow_towards(self, length: int) -> None:
        """Make one call that appends turns, without exceeding `length`."""
        if self._chats.extend is None:
            await self.say()
        else:
            await self._chats.extend(self._name, self._next_turns(min(PAGE_TURNS, length - self.length)))

    async def read_back(self, parent: Parent) -> None:
        """Check every turn, and that there are no more."""
        for first in range(0, self.length + 1, PAGE_TURNS):
            expected = self._turns(first, min(first + PAGE_TURNS, self.length))
            self._check(await self._chats.page(self._name, first), expected, f"the page from turn {first}")
            parent.done += len(expected)

    def _next_turns(self, count: int) -> list[Turn]:
        turns = self._turns(self.length, self.length + count)
        self.length += count
        self._recent.extend(turns)
        return turns

    def _turns(self, first: int, end: int) -> list[Turn]:
        seeds = (f"{self._name}/{position}".encode() for position in range(first, end))
        return [Turn("user", hashlib.shake_128(seed).hexdigest(TEXT_BYTES // 2)) for seed in seeds]

    def _check(self, result: Sequence[Turn], expected: Sequence[Turn], what: str) -> None:
        """Count a wrong result as one anomaly."""
        self._sample.checked += 1
        if result == expected:
            return
        found = self._sample.verdict.found
        if len({turn.text for turn in result}) < len(result) or len(result) > len(expected):
            found("duplicated", f"{self._name} has a surplus turn in {what}")
        elif any(turn not in result for turn in expected):
            found("lost", f"{self._name} lacks a turn in {what}")
        else:
            found("reordered", f"{self._name} has another order in {what}")


async def measure(parent: Parent, connect: ChatEndpoint, turns: int, seconds: float) -> ChatSample:
    """Fill a chat with `turns`, time calls for `seconds`, time the loads, and read all chats back.

    Raises `Unavailable` if a call fails.
    """
    sample = ChatSample()
    try:
        async with connect() as chats:
            grown = _CheckedChat(chats, "grown", sample)
            parent.enter("filling the chat", turns)
            while grown.length < turns:
                await grown.grow_towards(turns)
                parent.done = grown.length
            used = [grown, *await _alternate(parent, chats, grown, sample, seconds)]
            if chats.replace_worker is not None:
                parent.enter("killing the worker", KILLS)
                for _ in range(KILLS):
                    sample.loads_ns.append(await grown.say(since_ns=await chats.replace_worker()))
                    parent.done += 1
            parent.enter("reading the chats", sum(chat.length for chat in used))
            for chat in used:
                await chat.read_back(parent)
    except Exception as error:  # each client library has its own errors
        raise Unavailable(f"a call failed: {type(error).__name__}: {error}") from error
    return sample


async def _alternate(
    parent: Parent, chats: Chats, grown: _CheckedChat, sample: ChatSample, seconds: float
) -> list[_CheckedChat]:
    """Time rounds of calls to a new chat and to the grown one. Return the new chats."""
    parent.enter("calling an empty chat and the grown one")
    end_ns = time.monotonic_ns() + int(seconds * 1e9)
    used: list[_CheckedChat] = []
    while not used or time.monotonic_ns() < end_ns:
        empty = _CheckedChat(chats, f"empty-{len(used)}", sample)
        used.append(empty)
        while empty.length < RECENT_TURNS:  # so that the results of both chats have the same size
            await empty.grow_towards(RECENT_TURNS)
        for chat, latencies_ns in ((empty, sample.empty_ns), (grown, sample.grown_ns)):
            latencies_ns.extend([await chat.say() for _ in range(ROUND_CALLS)])
        parent.done += 1
    return used
