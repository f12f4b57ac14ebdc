"""Lets a running call wait for a use of a named limit."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from trilogue.durable.handlers.limit_host import continues_entry
from trilogue.durable.replay.step_runs import current_run
from trilogue.durable.workers.calls.call_table import CallHost, CallTable, SupervisedCall
from trilogue.durable.workers.calls.call_waits import CallWaits
from trilogue.durable.workers.limits.limit_uses import OwnUse
from trilogue.durable.workers.rules.effects import HandledSession

PERMIT_PATIENCE_S: Final = 1.0
"""A granted use is refunded if its call's permit is not back by then. The call asks again, with twice the patience."""


class LimitWaits:
    """Makes sure that a use begins only when its call may work: it has its permit, and its job is not being stopped."""

    def __init__(self, host: CallHost, table: CallTable, waits: CallWaits) -> None:
        self._host = host
        self._table = table
        self._waits = waits
        self._loop = asyncio.get_running_loop()

    async def wait_for_limit(self, handled: HandledSession | None, acquire: Callable[[], Awaitable[OwnUse]]) -> OwnUse:
        """Let the session's call acquire a use of a named limit. A crash during that wait is not the call's fault."""
        if handled is None or (one := self._table.begun.get(handled)) is None:
            return await acquire()
        run = current_run.get()
        if run is None:
            one.machine.count_bare_use(-continues_entry.get())
        elif not (run.limit_entries and continues_entry.get()):
            run.limit_entries += 1
        has_worked = run is not None and run.limit_entries > 1
        deaths, patience_s = one.machine.take_deaths(), PERMIT_PATIENCE_S
        if deaths:
            await one.call.keep(deaths - 1)
        while True:
            if (use := await self._acquire_with_permit(one, acquire, patience_s, has_worked=has_worked)).is_refunded:
                patience_s *= 2
            elif self._host.holds.noticed and one.call.is_held:
                use.refund()
                async with self._waits.queued(handled, has_worked=has_worked):
                    await one.call.await_hold()
            else:
                break
        try:
            if deaths:
                await one.call.keep(deaths)
                if one.call.is_over:
                    raise asyncio.CancelledError
        except BaseException:
            use.refund()
            raise
        if run is None:
            one.machine.count_bare_use(+1)
        return use

    async def _acquire_with_permit(
        self, one: SupervisedCall, acquire: Callable[[], Awaitable[OwnUse]], patience_s: float, *, has_worked: bool
    ) -> OwnUse:
        """Return a use, which is refunded if the call's permit has taken longer than `patience_s`."""
        use = refunding = None
        try:
            async with self._waits.queued(one.call.handled, has_worked=has_worked):
                use = await acquire()
                if use.owner.settings.concurrency:
                    one.machine.use_began(use)
                    use.on_end = partial(_use_ended, one)
                if one.places.permit is not None and not one.places.permit.is_held:
                    use.pin()
                    refunding = self._loop.call_later(patience_s, use.refund)
        except BaseException:
            if use is not None:
                use.refund()
            raise
        if refunding is not None:
            refunding.cancel()
            use.unpin()
        return use


def _use_ended(one: SupervisedCall, use: OwnUse) -> None:
    one.machine.use_ended(use)
    one.places.give_back()
