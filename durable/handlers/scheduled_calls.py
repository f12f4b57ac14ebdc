"""Keeps an actor's scheduled calls as timers of its handler. Pure. The timers' names and bodies are:

    METHOD:NAME     a call that is due once (a SEND message), or the next time of a repeating one (its SCHEDULE message)
    !METHOD:NAME    one occurrence of a repeating call (a SEND message)

An occurrence has its own timer, so that the schedule continues if the occurrence is skipped or dead-lettered.

Each body also names the party that has set the schedule. The timers of a restricted party end with a line feed and its name. So
it can replace and cancel only its own schedules, and cannot occupy another party's name. All other parties share their names,
and also replace and cancel the schedules that restricted parties have under the same name.

A time (`at`, `cron`) is compared with the time of the event that sets it, so it does not depend on when a worker gets there. A
delay (`after`, `every`) counts from the moment at which it is set. Otherwise a late actor would not wait at all.
"""

from __future__ import annotations

from itertools import count
from typing import NamedTuple

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.calls.call_messages import SEND, UNSCHEDULE, CallMessage, unpack_call
from trilogue.client.calls.parties import OWN, Party, pack_timer, party_of_timer, stamp_of_timer
from trilogue.client.calls.schedules import UNSET, Schedule, check_schedule_name, schedule_of
from trilogue.durable.handlers.timer_table import VARIANT, TimerTable


class SetAt(NamedTuple):
    """When a schedule is set. For a stored SCHEDULE message, all three times are that of that message."""

    event_us: int  # The time of the current event.
    now_us: int  # Delays count from here.
    soonest_us: int  # When a call is due whose time had passed by `event_us`.
    stamp_us: int = 0  # That of the current event. A lost schedule may have had the same name and due times.


def apply(timers: TimerTable, call: CallMessage, party: Party, set_at: SetAt) -> None:
    """Apply a party's SCHEDULE or UNSCHEDULE message. Raises `UsageError` if the message is invalid.

    If the scheduled call has no name, its timer's name is derived from the event's time, so that a replay of the event produces
    the same name.
    """
    if call.kind == UNSCHEDULE:
        _unschedule(timers, call, party)
        return
    schedule = schedule_of(call.detail)
    name = f"{call.method}:{schedule.name}"
    if (due_us := schedule.first_us(set_at.event_us if schedule.cron else set_at.now_us)) is None:
        raise UsageError(f"cron={schedule.cron!r} matches no future time")
    if not schedule.repeats and not schedule.name:  # The tab avoids collisions, because a user's name cannot contain one.
        names = (f"{name}\t{set_at.event_us}.{k}" for k in count(len(timers)))
        name = next(unused for unused in names if timers.get(_name_for(party, unused)) is None)
    elif not party.is_restricted:
        timers.drop_variants(name)
    if not schedule.repeats:
        due_us = due_us if due_us > set_at.event_us else set_at.soonest_us
        timers.set(_name_for(party, name), due_us, _occurrence(call, party, set_at.stamp_us))
    elif not (party.is_restricted and _is_set_by_earlier_release(timers, name, call)):
        _set_repeating(timers, _name_for(party, name), call, party, schedule, due_us, set_at)


def split_occurrence(timers: TimerTable, name: str, call: CallMessage, body: bytes, due_us: int, now_us: int) -> None:
    """Replace a repeating call's timer, which has fired, by one for this occurrence and one for the next due time."""
    timers.set(f"!{name}", due_us, _occurrence(call, party_of_timer(body) or OWN, stamp_of_timer(body)), is_limited=False)
    if (next_us := schedule_of(call.detail).next_us(due_us, now_us)) is not None:
        timers.set(name, next_us, body, keeps_place=True, is_limited=False)


def cancels(call: CallMessage, party: Party, timer: str) -> bool:
    """Return whether the party's message is an UNSCHEDULE that applies to this timer."""
    shared_name, _, owner = timer.removeprefix("!").partition(VARIANT)
    method, _, name = shared_name.partition(":")
    may_cancel = not party.is_restricted or owner == party.sender
    return call.kind == UNSCHEDULE and call.method == method and call.detail in (None, name) and may_cancel


def _name_for(party: Party, name: str) -> str:
    return f"{name}{VARIANT}{party.sender}" if party.is_restricted else name


def _occurrence(call: CallMessage, party: Party, stamp_us: int) -> bytes:
    return pack_timer(CallMessage(SEND, call.method, call.arguments, call.is_json), party, stamp_us)


def _is_set_by_earlier_release(timers: TimerTable, name: str, call: CallMessage) -> bool:
    """Return whether this schedule exists without a party. A program that sets it at each start must not get a second one."""
    if (timer := timers.get(name)) is None:
        return False
    _, body = timer
    return party_of_timer(body) is None and unpack_call(body) == call


def _set_repeating(
    timers: TimerTable, name: str, call: CallMessage, party: Party, schedule: Schedule, due_us: int, set_at: SetAt
) -> None:
    if (replaced := timers.get(name)) is not None:
        replaced_us, replaced_body = replaced
        if unpack_call(replaced_body) == call:  # Setting the same schedule again must not postpone it, or change its keys.
            if replaced_body != (body := pack_timer(call, party, stamp_of_timer(replaced_body))):
                timers.set(name, replaced_us, body, keeps_place=True)
            return
        # The times that have passed belong to the replaced schedule, except for one that it has not run yet.
        if due_us <= (passed_us := min(set_at.soonest_us, replaced_us - 1)) and (schedule.at_us != UNSET or schedule.cron):
            due_us = schedule.next_us(due_us, passed_us) or due_us
    timers.set(name, max(due_us, 1), pack_timer(call, party, set_at.stamp_us))


def _unschedule(timers: TimerTable, call: CallMessage, party: Party) -> None:
    if call.detail is None:
        for name in (*timers.names_from(f"{call.method}:"), *timers.names_from(f"!{call.method}:")):
            if cancels(call, party, name):
                timers.drop(name)
        return
    name = f"{call.method}:{check_schedule_name(call.detail)}"
    for one in (name, f"!{name}"):
        timers.drop(_name_for(party, one))
        if not party.is_restricted:
            timers.drop_variants(one)
