"""Keeps the cost of an open block of a named limit counting, while blocks within it wait. Rules:

1. When a block begins, the costs of the blocks around it count from that moment too. A cost that has expired is *renewed*: it
   is taken again. Of several blocks of one limit, this applies to the innermost.
2. While a block waits for its own turn, the costs around it expire as usual. They are not refunded, and their blocks keep their
   places in a concurrency, because those blocks may already have made a request.
3. Renewals follow one global order, and only the costs earlier in that order are pinned meanwhile, so they cannot deadlock.
   Longer periods come first, so that no wait for a long period ties up a short one.
"""

import asyncio
import contextlib
from collections.abc import Iterable

from trilogue.durable.handlers.limit_host import GrantedUse, LimitHost, RenewedCost
from trilogue.wire import LimitSettings


class BlockCost:
    """The grant of one block, and its latest renewal. Only the worker's event loop may change it."""

    def __init__(self, settings: LimitSettings, units: int) -> None:
        self.settings = settings
        self.units = units
        self.granted: GrantedUse | None = None  # Set within the block.
        self._renewal: GrantedUse | None = None
        self._renewing: asyncio.Lock | None = None

    async def pin(self, host: LimitHost) -> GrantedUse | None:
        """Pin the cost, after a renewal if it has expired. Return the use that carries it, or None if the block has ended."""
        self._renewing = self._renewing or asyncio.Lock()  # Concurrent inner blocks share one renewal.
        async with self._renewing:
            while self.granted is not None:
                if (use := self._renewal or self.granted).pin():
                    return use
                self._replace_renewal(await host.use_limit(self.settings, RenewedCost(self.units)))
            self._replace_renewal(None, is_unused=True)
            return None

    def end(self, *, is_unused: bool) -> None:
        """End the grant and its renewal. Those of an unused block are refunded."""
        granted, self.granted = self.granted, None
        _end_use(granted, is_unused)
        self._replace_renewal(None, is_unused=is_unused)

    def _replace_renewal(self, renewal: GrantedUse | None, *, is_unused: bool = False) -> None:
        _end_use(self._renewal, is_unused)
        self._renewal = renewal


def _end_use(use: GrantedUse | None, is_unused: bool) -> None:
    if use is None:
        return
    if is_unused:
        use.refund()
    else:
        use()


async def count_from_now(costs: Iterable[BlockCost], host: LimitHost) -> None:
    """Apply rules 1 and 3 to the costs of nested blocks, of which the outermost is first."""
    innermost = {one.settings.name: one for one in costs if one.units}
    with contextlib.ExitStack() as pins:
        for one in sorted(innermost.values(), key=lambda one: (-one.settings.per_ms, one.settings.name)):
            if (pinned := await one.pin(host)) is not None:
                pins.callback(pinned.unpin)
