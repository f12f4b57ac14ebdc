"""Waits for the outcomes of the calls that a worker's handlers await, and ends their deadlocks. Rules:

1. A call that has not begun when its timeout ends is cancelled (``durable.cancelling``), and then never runs.
2. A call that has begun is awaited without a limit. Any cycle of waiting actors includes a call that has not begun, so rule 1
   ends every deadlock.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from typing import Final

from trilogue.actors.protocol.errors import Unavailable
from trilogue.client.calls.cancellations import Cancellation, cancelled_outcome
from trilogue.client.calls.one_way import OutgoingCall
from trilogue.client.connection.routes import Divided
from trilogue.client.durable.cancelling import cancel_calls
from trilogue.client.durable.partition_io import partition_for, retry_forever
from trilogue.client.parts import ClientParts

CANCEL_AGAIN_S: Final = 1.0
"""The interval between attempts to cancel a call. An attempt fails if the called actor commits at the same moment."""


class _Overdue:
    """The overdue calls to one actor. They are cancelled together, because separate commits would conflict."""

    def __init__(self) -> None:
        self.seqs: set[int] = set()
        self.cancelled: set[int] = set()
        self.tried: set[int] = set()
        self.turn = asyncio.Lock()


class CallOutcomes:
    """The awaited calls of one worker."""

    def __init__(self, parts: ClientParts) -> None:
        self._parts = parts
        self._overdue: dict[tuple[str, str], _Overdue] = {}

    async def outcome_of(self, call: OutgoingCall, seq: int) -> bytes:
        """Wait for the outcome of the stored call `seq`. Raises `NoResult`."""
        fetch = partial(self._parts.caller.untraced_outcome, call.group, call.session, seq, None)
        timeout_s = call.timeout_s
        while True:
            with contextlib.suppress(TimeoutError):
                async with self._limited(call, seq, timeout_s):
                    return await retry_forever(fetch)
            if await self._cancel(call, seq):
                return cancelled_outcome(Cancellation.TIMED_OUT)
            timeout_s = CANCEL_AGAIN_S

    @contextlib.asynccontextmanager
    async def _limited(self, call: OutgoingCall, seq: int, timeout_s: float | None) -> AsyncIterator[None]:
        """Raise `TimeoutError` in the block after `timeout_s`. The worker of `trilogue.testing` uses its virtual clock here."""
        async with asyncio.timeout(timeout_s):
            yield

    async def _cancel(self, call: OutgoingCall, seq: int) -> bool:
        """Try once to cancel the call, and return whether it will never run."""
        actor = call.group, call.session
        overdue = self._overdue.setdefault(actor, _Overdue())
        overdue.seqs.add(seq)
        try:
            async with overdue.turn:
                if seq not in overdue.tried:
                    seqs = overdue.seqs - overdue.tried
                    with contextlib.suppress(Unavailable, Divided):
                        access, names = await partition_for(self._parts, *actor)
                        overdue.cancelled |= await cancel_calls(access, names, call.session, seqs, Cancellation.TIMED_OUT)
                    overdue.tried |= seqs & overdue.seqs
                return seq in overdue.cancelled
        finally:
            for seqs in (overdue.seqs, overdue.tried, overdue.cancelled):
                seqs.discard(seq)
            if not overdue.seqs:
                del self._overdue[actor]
