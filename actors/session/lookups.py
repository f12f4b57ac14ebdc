"""Asks stores for the last numbers of sessions that are not in memory, and for the log's end after a takeover.

Rules:

1. Only a store that holds the whole log is asked (`ReplicatedLog.ask`). Its answer covers all frames up to the one asked for.
2. If a store's index has frames that this writer has not committed, another writer has taken over: this process ends.
3. After a takeover, it asks until a store answers. Later, if none answers for a second, the submissions that wait are refused
   for now. Otherwise they would pile up.
4. Sessions are asked for in the order of their names: among a million, a store finds thousands twice as fast that way.
5. Answers are used in the order of the questions: a client sends a message again if only later ones are answered.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from functools import partial
from typing import Any

from trilogue.actors.asking import ask_until
from trilogue.actors.process import end_process, spawn
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.keys import KnownKey
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.log_clock import Times
from trilogue.actors.protocol.messages import Properties
from trilogue.actors.protocol.submissions import LookedUp, LookUp, Question, Told
from trilogue.actors.protocol.vocabulary import Say
from trilogue.actors.replication.replicated_log import ReplicatedLog


class Lookups:
    """The look-ups of one writer. `tell` is called with each answer. `now_us` is the log time."""

    def __init__(self, log: ReplicatedLog, limits: Limits, tell: Callable[[LookedUp], None], now_us: Callable[[], int]) -> None:
        self._log, self._tell, self._now_us = log, tell, now_us
        self._turn_states_max, self._wait_s = limits.turn_states_max, limits.states_wait_ms / 1000
        self._last: asyncio.Task[None] | None = None

    async def time_at_end(self, upto: int, waits: Callable[[str], None]) -> tuple[int, Times]:
        """When the last record of the log was stored, in µs, and the log's leaps.

        The log ends at frame `upto`, and all of it is committed.
        """
        last_stored_at_us, covered, _, leaps = await ask_until(
            math.inf, partial(self._ask, upto, []), lambda error: waits(str(error))
        )
        if covered != upto:
            _end(covered)
        return last_stored_at_us, leaps

    def look_up(self, order: LookUp) -> None:
        """Carry the order out in the background."""
        self._last = spawn(self._look_up(order, self._last), "look-up of sessions")

    async def _look_up(self, order: LookUp, before: asyncio.Task[None] | None) -> None:
        found = await self._ask_for_all(order.upto, sorted(order.asked))
        if before is not None:
            await before
        answered = [one for one in order.asked if one.session in found]
        for first in range(0, len(answered), self._turn_states_max):
            part = answered[first : first + self._turn_states_max]
            self._tell(LookedUp(part, [found[one.session] for one in part], self._now_us()))
            await asyncio.sleep(0)
        if len(answered) < len(order.asked):
            self._tell(LookedUp([one for one in order.asked if one.session not in found], None, self._now_us()))

    async def _ask_for_all(self, upto: int, asked: list[Question]) -> dict[str, Told]:
        """The states of these sessions; of fewer if the stores stop answering."""
        found, clock = dict[str, Told](), asyncio.get_running_loop().time
        with contextlib.suppress(Unavailable):
            while asked:
                _, covered, told, _ = await ask_until(clock() + self._wait_s, partial(self._ask, upto, asked))
                if covered > self._log.committed:
                    _end(covered)
                require(covered >= upto and 0 < len(told) <= len(asked), "a store tells what it was asked for")
                found.update(zip((one.session for one in asked), told, strict=False))
                asked = asked[len(told) :]
        return found

    async def _ask(self, upto: int, asked: list[Question]) -> tuple[int, int, list[Told], Times]:
        answer = await self._log.ask(Say.STATES, self._log.partition, upto, asked)
        match answer:
            case [int(last_stored_at_us), int(covered), list(states), list(leaps)]:
                return last_stored_at_us, covered, list(map(_told, states)), leaps
        raise ProtocolError("what a store tells of sessions has an unknown shape")


def _told(item: Any) -> Told:
    if type(item) is list and [*map(type, item[:5])] == [int, dict, bool, dict, bool]:
        last_seq, last_n, whole, keys, keys_whole, *more = item
        known_keys = {key: KnownKey(*known) for key, known in keys.items()}
        return Told(last_seq, last_n, whole, known_keys, keys_whole, *map(Properties._make, more))
    raise ProtocolError("what a store tells of a session has an unknown shape")


def _end(covered: int) -> None:
    end_process(f"a store has committed frames up to {covered}: another writer took this partition over")
