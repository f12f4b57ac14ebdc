"""Decides when a call that is only queued lends its permit (``task_machine``, rule 3). Rules:

1. It does so if its class has `lend_permits=True`, once it has been queued for `LEND_PERMIT_S` and none of its work runs.
2. Otherwise it keeps the permit, because the cap may bound something that it holds. If the class has not said so, and other
   callers have to wait meanwhile, the worker warns.
3. But while its job is being stopped, it lends the permit if a call of its own class awaits it. That call needs a permit to
   pass the stop on.
4. A call that has given up its permit for a retry may hold what the permits' holders wait for. So if its class has not chosen,
   a late permit gives a warning too.
"""

import asyncio
from contextvars import Context
from functools import partial
from typing import Final

from trilogue.durable.task_machine import TaskInput, TaskStage
from trilogue.durable.workers.calls.call_table import CallHost, CallTimer, SupervisedCall
from trilogue.durable.workers.rules.effects import HandledSession

LEND_PERMIT_S: Final = 0.1  # After a shorter wait in a queue, getting the permit back would cost more than it gains.
LOOK_AGAIN_S: Final = 0.5
KEPT_PERMIT_WARNING_S: Final = 30.0


class Lending:
    """Looks at each queued call that has a permit. A task that stops working gives no notice, so the look is repeated."""

    def __init__(self, host: CallHost) -> None:
        self._host = host

    def look_soon(self, one: SupervisedCall) -> None:
        """Begin to count the time for which the call is only queued."""
        if one.places.permit is not None:
            one.set_timer(CallTimer.LENDING, LEND_PERMIT_S, self._look, one, LEND_PERMIT_S)

    def lend(self, one: SupervisedCall) -> bool:
        """Lend the call's permit if the rules allow that, and return whether they did."""
        machine, permit = one.machine, one.places.permit
        if machine.stage is not TaskStage.QUEUED or permit is None or not permit.is_held or one.places.taking.is_running:
            return False
        is_allowed = permit.is_lendable or (one.call.is_held and any(map(one.is_of_own_class, one.call.chain)))
        if not (is_allowed and one.only_queue(machine.steps.values() or [one.task], machine.queue)):
            return False
        machine.enter(TaskInput.LEND)
        one.places.give_back()
        return True

    def warn_of_late_permit(self, handled: HandledSession) -> asyncio.TimerHandle:
        """Set a timer for rule 4, which the call cancels once it has its permit again."""
        key = f"a call to {handled.handler.pattern} has given up its permit until a step's retry, and does not get one back"
        advice = "give the class lend_permits=False if the other calls may be waiting for a lock or a connection that it holds"
        if handled.handler.runner is None:
            advice = "take each lock or connection inside the step, because the other calls may be waiting for it"
        warn = partial(self._host.warn, key, f"{key}: {advice}")
        return asyncio.get_running_loop().call_later(KEPT_PERMIT_WARNING_S, warn, context=Context())

    def _look(self, one: SupervisedCall, queued_s: float) -> None:
        if one.machine.stage is not TaskStage.QUEUED or (permit := one.places.permit) is None or self.lend(one):
            return
        may_choose = permit.is_lendable is None and one.call.runner is not None  # A handler has no `lend_permits`.
        if queued_s >= KEPT_PERMIT_WARNING_S and may_choose and permit.is_held and permit.is_wanted:
            key = f"a call to {one.call.handled.handler.pattern} keeps its permit during a long wait for a limit or a thread"
            advice = "give the class lend_permits=True, or False if its cap bounds something that the call holds meanwhile"
            self._host.warn(key, f"{key}, while other calls wait for permits: {advice}")
        one.set_timer(CallTimer.LENDING, LOOK_AGAIN_S, self._look, one, queued_s + LOOK_AGAIN_S)
