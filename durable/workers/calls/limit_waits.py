"""Lets a running call wait for a use of a named limit."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from trilogue.durable.handlers.limit import continues_entry
from trilogue.durable.replay.step_runs import current_run
from trilogue.durable.workers.calls.call_table import LEND_PERMIT_S, CallHost, CallTable, SupervisedCall
from trilogue.durable.workers.calls.call_waits import CallWaits
from trilogue.durable.workers.limits.limit_uses import OwnUse
from trilogue.durable.workers.rules.effects import HandledSession


class LimitWaits:
    """Makes sure that a use begins only when its call may work: it has its permit, and its job is not being stopped."""

    def __init__(self, host: CallHost, table: CallTable, waits: CallWaits) -> None:
        self._host = host
        self._table = table
        self._waits = waits
        self._loop = asyncio.get_running_loop()

    async def wait_for_limit(self, handled: HandledSession | None, acquire: Callable[[], Awaitable[OwnUse]]) -> OwnUse:
        """Let the session's call acquire a use of a named limit. A crash during that wait is not the call's fault."""
        if handled is None or (one := self._table.running.get(handled)) is None:
            return await acquire()
        run = current_run.get()
        if run is None:
            one.bare_uses = max(0, one.bare_uses - continues_entry.get())
        elif not (run.limit_entries and continues_entry.get()):
            run.limit_entries += 1
        has_worked = run is not None and run.limit_entries > 1
        deaths, one.deaths = one.deaths, 0
        if deaths:
            await one.call.keep(deaths - 1)
        while True:
            if (use := await self._acquire_with_permit(one, acquire, has_worked=has_worked)).is_refunded:
                one.lend_after_s *= 2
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
        one.bare_uses += run is None
        if use.owner.settings.concurrency:
            use.holder = one.uses = one.uses or set()
            one.uses.add(use)
        return use

    async def _acquire_with_permit(
        self, one: SupervisedCall, acquire: Callable[[], Awaitable[OwnUse]], *, has_worked: bool
    ) -> OwnUse:
        """Return a use, which is refunded if the call's permit has taken too long (``call_needs``, rule 3)."""
        use = refunding = None
        try:
            async with self._waits.queued(one.call.handled, has_worked=has_worked):
                use = await acquire()
                if one.needs.permit is not None and not one.needs.permit.is_held:
                    use.pin()
                    refunding = self._loop.call_later(LEND_PERMIT_S, use.refund)
        except BaseException:
            if use is not None:
                use.refund()
            raise
        if refunding is not None:
            refunding.cancel()
            use.unpin()
        return use
