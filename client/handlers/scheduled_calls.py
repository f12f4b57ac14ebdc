"""Keeps an actor's scheduled calls as timers of its handler. Pure. The timers' names and bodies are:

    METHOD:NAME     a call that is due once (a SEND message), or the next time of a repeating one (its SCHEDULE message)
    !METHOD:NAME    one occurrence of a repeating call (a SEND message)

An occurrence has its own timer, so that the schedule continues if the occurrence is skipped or dead-lettered.
"""

from __future__ import annotations

from itertools import count

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.calls.call_messages import SEND, UNSCHEDULE, CallMessage, pack_call
from trilogue.client.calls.schedules import UNSET, check_schedule_name, schedule_of
from trilogue.client.handlers.timer_table import TimerTable


def apply(timers: TimerTable, call: CallMessage, body: bytes, stored_at_us: int, event_us: int) -> None:
    """Apply a SCHEDULE or UNSCHEDULE message. Raises `UsageError` if the message is invalid.

    `event_us` is the time of the current event. If the scheduled call has no name, its timer's name is derived from this time,
    so that a replay of the event produces the same name.
    """
    if call.kind == UNSCHEDULE:
        _unschedule(timers, call)
        return
    schedule = schedule_of(call.detail)
    name = f"{call.method}:{schedule.name}"
    if (due_us := schedule.first_us(stored_at_us)) is None:
        raise UsageError(f"cron={schedule.cron!r} matches no future time")
    if not schedule.repeats:
        if not schedule.name:  # The tab avoids collisions, because a user's name cannot contain one.
            names = (f"{name}\t{event_us}.{k}" for k in count(len(timers)))
            name = next(unused for unused in names if timers.get(unused) is None)
        timers.set(name, max(due_us, stored_at_us), _occurrence(call))
        return
    if (replaced := timers.get(name)) is not None:
        replaced_us, replaced_body = replaced
        if replaced_body == body:  # Setting the same schedule again must not postpone it.
            return
        # The times that have passed belong to the replaced schedule, except for one that it has not run yet.
        if due_us <= (passed_us := min(stored_at_us, replaced_us - 1)) and schedule.at_us != UNSET:
            due_us = schedule.next_us(due_us, passed_us) or due_us
    timers.set(name, max(due_us, 1), body)


def split_occurrence(timers: TimerTable, name: str, call: CallMessage, body: bytes, due_us: int, now_us: int) -> None:
    """Replace a repeating call's timer, which has fired, by one for this occurrence and one for the next due time."""
    timers.set(f"!{name}", due_us, _occurrence(call))
    if (next_us := schedule_of(call.detail).next_us(due_us, now_us)) is not None:
        timers.set(name, next_us, body, keeps_place=True)


def cancels(call: CallMessage, timer: str) -> bool:
    """Return whether the message is an UNSCHEDULE that applies to this timer."""
    method, _, name = timer.removeprefix("!").partition(":")
    return call.kind == UNSCHEDULE and call.method == method and call.detail in (None, name)


def _occurrence(call: CallMessage) -> bytes:
    return pack_call(SEND, call.method, call.arguments, call.is_json)


def _unschedule(timers: TimerTable, call: CallMessage) -> None:
    if call.detail is None:
        names = [name for name in timers if cancels(call, name)]
    else:
        name = f"{call.method}:{check_schedule_name(call.detail)}"
        names = [name, f"!{name}"]
    for name in names:
        timers.drop(name)
