"""Suspends the calls that only wait, and commits the journals of those that must keep their tasks."""

import asyncio
from typing import Final

from trilogue.actors.runtime.tasks import Tasks
from trilogue.durable.handlers.limit_deadlocks import SLEEPS, held_warning
from trilogue.durable.workers.calls.call_table import CallHost, CallTable, CallTimer, SupervisedCall
from trilogue.durable.workers.calls.handler_call import HandlerCall

COPY_MESSAGE_S: Final = 5.0  # A call that has run for this long copies its message to its journal.
RECORD_STEPS_S: Final = 5.0  # A step that has run beside a wait for about this long is committed without its result.
UNWINDING_S_MAX: Final = 1.0  # The task of a suspended call is cancelled if it takes longer than this to end.
LOOK_AGAIN_S_MIN: Final = 0.01
LOOK_AGAIN_S_MAX: Final = 60.0


class Suspensions:
    """Looks at each call that sleeps or waits for a signal, until it can be suspended."""

    def __init__(self, host: CallHost, table: CallTable, tasks: Tasks) -> None:
        self._host = host
        self._table = table
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()

    def look_soon(self, one: SupervisedCall, delay_s: float | None = None) -> None:
        """Suspend the call after a delay, unless a branch is busy. Such a branch gives no notice, so the look is repeated."""
        if one.call.machine.is_over:
            return
        policy = self._host.suspensions
        if delay_s is None:
            delay_s = min(len(one.call.own_requests().attempt.journal.entries) * policy.linger_s_per_entry, policy.linger_s_max)
        one.set_timer(CallTimer.SUSPENSION, delay_s, self.look, one, delay_s)

    def look(self, one: SupervisedCall, delay_s: float) -> None:
        """Suspend the call now if it only waits. `delay_s` have passed since the last look."""
        if one.call.machine.is_waiting:
            one.pause_if_asleep()
            if one.machine.steps and delay_s >= RECORD_STEPS_S:
                self._record_steps(one)
            if one.machine.uses and one.call.waits().only_waits:
                for use in one.machine.uses:
                    self._host.warn(*held_warning(use.owner.settings.name, SLEEPS))
            if one.machine.uses or (result := one.call.suspend(self._host.suspensions.brief_wait_us)) is None:
                self.look_soon(one, min(max(2 * delay_s, LOOK_AGAIN_S_MIN), LOOK_AGAIN_S_MAX))
            else:
                self._table.finish(one, result)
                last_resort = self._loop.call_later(UNWINDING_S_MAX, one.task.cancel)
                one.task.add_done_callback(lambda _: last_resort.cancel())

    def copy_message_later(self, one: SupervisedCall) -> None:
        """Copy the call's message to its journal if the call continues for `COPY_MESSAGE_S`."""
        if CallTimer.MESSAGE_COPY not in one.timers:
            one.set_timer(CallTimer.MESSAGE_COPY, COPY_MESSAGE_S, self._copy_message, one)

    def _copy_message(self, one: SupervisedCall) -> None:
        """Let a long call survive the retention of its message, unless it could only begin again anyway."""
        call = one.call
        if call.machine.is_over or call.scope is None or (call.begun_attempt is None and not one.machine.queue):
            del one.timers[CallTimer.MESSAGE_COPY]
        elif call.own_requests().copy_message():
            self._commit_journal(call)

    def _record_steps(self, one: SupervisedCall) -> None:
        """Otherwise the call would seem only to wait, and the calls behind it would time out (``sleeping_calls``, rule 6)."""
        if one.machine.record_requests(len(one.call.own_requests().attempt.journal.requested)):
            self._commit_journal(one.call)

    def _commit_journal(self, call: HandlerCall) -> None:
        commit = call.handled.commit
        self._tasks.spawn(call.keep(commit.claim.deaths if commit and commit.claim else 0), "trilogue-claim")
