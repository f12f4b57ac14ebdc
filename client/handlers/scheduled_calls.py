"""Keeps an actor's scheduled calls as timers of its handler. Pure. The timers' names and bodies are:

    METHOD:NAME     a call that is due once (a SEND message), or the next time of a repeating one (its SCHEDULE message)
    !METHOD:NAME    one occurrence of a repeating call (a SEND message)

An occurrence has its own timer, so that the schedule continues if the occurrence is skipped or dead-lettered.
"""

from __future__ import annotations

from itertools import count

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.calls.call_messages import SEND, UNSCHEDULE, CallMessage, pack_call
from trilogue.client.calls.schedules import check_schedule_name, schedule_of
from trilogue.client.durable.commits import Timers


def changed_by(timers: Timers, call: CallMessage, body: bytes, stored_at_us: int, event_us: int) -> Timers:
    """Return the timers after a SCHEDULE or UNSCHEDULE message. Raises `UsageError` if the message is invalid.

    `event_us` is the time of the current event. If the scheduled call has no name, its timer's name is derived from this time,
    so that a replay of the event produces the same name.
    """
    if call.kind == UNSCHEDULE:
        return _without(timers, call.method, None if call.detail is None else check_schedule_name(call.detail))
    schedule = schedule_of(call.detail)
    name = f"{call.method}:{schedule.name}"
    if not schedule.repeats:
        body = _occurrence(call)
        if not schedule.name:  # The tab avoids collisions, because a user's name cannot contain one.
            name = next(unused for k in count(len(timers)) if (unused := f"{name}\t{event_us}.{k}") not in timers)
    elif name in timers and timers[name][1] == body:  # Setting the same schedule again must not postpone it.
        return timers
    if (due_us := schedule.first_us(stored_at_us)) is None:
        raise UsageError(f"cron={schedule.cron!r} matches no future time")
    return {**timers, name: (max(due_us, stored_at_us) if not schedule.repeats else max(due_us, 1), body)}


def after_due(timers: Timers, name: str, call: CallMessage, body: bytes, due_us: int, now_us: int) -> Timers:
    """Return the timers after a repeating call's timer has fired.

    One timer is added for this occurrence, and one for the next due time.
    """
    timers = {**timers, f"!{name}": (due_us, _occurrence(call))}
    next_us = schedule_of(call.detail).next_us(due_us, now_us)
    return timers if next_us is None else {**timers, name: (next_us, body)}


def _occurrence(call: CallMessage) -> bytes:
    return pack_call(SEND, call.method, call.arguments, call.is_json)


def _without(timers: Timers, method: str, name: str | None) -> Timers:
    def is_cancelled(timer: str) -> bool:
        its_method, _, its_name = timer.removeprefix("!").partition(":")
        return its_method == method and name in (None, its_name)

    return {timer: value for timer, value in timers.items() if not is_cancelled(timer)}
