"""Keeps an actor's scheduled calls as timers of its handler. Pure. The timers' names and bodies are:

    METHOD:NAME     a call that is due once (a SEND message), or the next time of a repeating one (its SCHEDULE message)
    !METHOD:NAME    one occurrence of a repeating call (a SEND message)
    METHOD:NAME\\tID  a call without a name that is due once, or the due times that a replaced schedule still owes

An occurrence has its own timer, so that the schedule continues if the occurrence is skipped or dead-lettered. A schedule that
is behind advances by one due time after each call, so it takes no more memory, however far behind it is.

Each body also names the party that has set the schedule. The timers of a restricted party end with a line feed and its name. So
it can replace and cancel only its own schedules, and cannot occupy another party's name. All other parties share their names,
and also replace and cancel the schedules that restricted parties have under the same name.

A time (`at`, `cron`) is compared with the time of the event that sets it, so it does not depend on when a worker gets there. A
delay (`after`, `every`) counts from the moment at which it is set. Otherwise a late actor would not wait at all.
"""

from collections.abc import Callable
from itertools import count
from typing import NamedTuple

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.commits.calls import call_messages
from trilogue.commits.calls.call_messages import OWN, CallMessage, pack_timer, party_of_timer, setting_of_timer, unpack_call
from trilogue.commits.calls.schedule_rules import PastRuns, SameArguments, has_run, is_same_schedule, replacing_error
from trilogue.commits.calls.schedules import TIMES_FIELDS, UNSET, Schedule, check_schedule_name, schedule_of
from trilogue.durable.handlers.timer_table import VARIANT, TimerTable


class SetAt(NamedTuple):
    """When a schedule is set. For a stored SCHEDULE message, all three times are that of that message."""

    event_us: int  # The time of the current event.
    now_us: int  # Delays count from here.
    soonest_us: int  # When a call is due whose time had passed by `event_us`.
    stamp_us: int  # That of the current event. A lost schedule may have had the same name and due times.


class Scheduling(NamedTuple):
    session: str
    timers: TimerTable
    past_runs: PastRuns
    have_same_arguments: SameArguments
    running_timer: str = ""
    warn: Callable[[str, str], None] | None = None
    has_happened: bool = False  # True in a rebuild, which repeats only messages that have taken effect.


def apply(actor: Scheduling, call: CallMessage, party: call_messages.Party, set_at: SetAt) -> None:
    """Apply a party's SCHEDULE message, which has its cause, or an UNSCHEDULE. Raises `UsageError` if it is invalid.

    If the scheduled call has no name, its timer's name is derived from the event's time, so that a replay of the event produces
    the same name.
    """
    timers = actor.timers
    if call.kind == call_messages.UNSCHEDULE:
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
        if schedule.name:
            timers.drop_variants(name)
        _keep_overdue(actor, name, call, set_at.event_us)
    if not schedule.repeats:
        _set_single(actor, _name_for(party, name), call, party, schedule, due_us, set_at)
    elif not (party.is_restricted and _is_set_by_earlier_release(timers, name, call)):
        _set_repeating(actor, _name_for(party, name), call, party, schedule, due_us, set_at)


def split_occurrence(timers: TimerTable, name: str, call: CallMessage, body: bytes, due_us: int, now_us: int) -> int:
    """Replace a repeating call's timer, which has fired, by one for this occurrence and one for the next due time.

    Return an estimate of how many further calls are overdue.
    """
    stamp_us, cause, start_us = setting_of_timer(body)
    setting = call_messages.Setting(stamp_us, cause and call_messages.cause_of(cause, due_us - start_us))
    timers.set(f"!{name}", due_us, _occurrence(call, party_of_timer(body) or OWN, setting), is_limited=False)
    if (next_us := schedule_of(call.detail).following_us(due_us, now_us)) is None:
        return 0
    timers.set(name, next_us, body, keeps_place=True, is_limited=False)
    return (now_us - due_us) // (next_us - due_us)


def cancels(call: CallMessage, party: call_messages.Party, timer: str) -> bool:
    shared_name, _, owner = timer.removeprefix("!").partition(VARIANT)
    method, _, name = shared_name.partition("\t")[0].partition(":")
    may_cancel = not party.is_restricted or owner == party.sender
    return call.kind == call_messages.UNSCHEDULE and call.method == method and call.detail in (None, name) and may_cancel


def _name_for(party: call_messages.Party, name: str) -> str:
    return f"{name}{VARIANT}{party.sender}" if party.is_restricted else name


def _occurrence(call: CallMessage, party: call_messages.Party, setting: call_messages.Setting) -> bytes:
    return pack_timer(CallMessage(call_messages.SEND, call.method, call.arguments, call.is_json), party, setting)


def _is_set_by_earlier_release(timers: TimerTable, name: str, call: CallMessage) -> bool:
    """Return whether this schedule exists without a party. A program that sets it at each start must not get a second one."""
    if (timer := timers.get(name)) is None:
        return False
    _, body = timer
    return party_of_timer(body) is None and unpack_call(body) == call._replace(detail=call.detail[:TIMES_FIELDS], cause=0)


def _keep_overdue(actor: Scheduling, name: str, call: CallMessage, event_us: int) -> None:
    """If the call replaces a schedule whose due times have passed while the current event waited, keep those times."""
    due_us, body = actor.timers.get(name) or (event_us, b"")
    if due_us >= event_us or (old := unpack_call(body)) is None or old.kind != call_messages.SCHEDULE:
        return
    if (schedule := schedule_of(old.detail)).catches_up and not is_same_schedule(old, call, actor.have_same_arguments):
        old = old._replace(detail=schedule._replace(until_us=event_us).detail)
        actor.timers.set(f"{name}\t{due_us}", due_us, pack_timer(old, party_of_timer(body) or OWN, setting_of_timer(body)))
        actor.timers.set(name, event_us + 1, body)  # It has no time left for its successor to run.


def _set_single(
    actor: Scheduling, name: str, call: CallMessage, party: call_messages.Party, schedule: Schedule, due_us: int, set_at: SetAt
) -> None:
    at_us = max(schedule.at_us, 1) if schedule.name and schedule.at_us != UNSET else 0
    setting = call_messages.Setting(set_at.stamp_us, call.cause, at_us)
    if at_us and (replaced := actor.timers.get(name)) is not None:
        _, body = replaced
        if setting_of_timer(body).time_us == at_us and _occurrence(call, party, setting_of_timer(body)) == body:
            setting = setting_of_timer(body)  # Setting the same schedule again must not change its key.
    # A call that sets its own schedule again means to run again.
    if 0 < at_us < set_at.event_us and name != actor.running_timer and has_run(actor.past_runs, name, call, at_us):
        actor.timers.drop(name)
    else:
        actor.timers.set(name, due_us if due_us > set_at.event_us else set_at.soonest_us, _occurrence(call, party, setting))


def _set_repeating(
    actor: Scheduling, name: str, call: CallMessage, party: call_messages.Party, schedule: Schedule, due_us: int, set_at: SetAt
) -> None:
    timers = actor.timers
    if (replaced := timers.get(name)) is not None:
        replaced_us, replaced_body = replaced
        if (old := unpack_call(replaced_body)) is not None and is_same_schedule(old, call, actor.have_same_arguments):
            if actor.warn is not None and schedule.catches_up and not schedule_of(old.detail).catches_up:
                text = f"a schedule of {call.method} in {actor.session!r} has merged overdue times"
                text = f"{text}, and now makes a call for each: if one call is enough, pass merge=True"
                actor.warn(f"unmerged {class_of(actor.session)}.{call.method}", text)
            # Setting the same schedule again must not postpone it, or change its keys.
            if replaced_body != (body := pack_timer(call, party, setting_of_timer(replaced_body))):
                timers.set(name, replaced_us, body, keeps_place=True)
            return
        if not schedule.name and not actor.has_happened:
            raise replacing_error(actor.session, call.method)
        # The times that have passed belong to the replaced schedule, except for one that it has not run yet.
        if due_us <= (passed_us := min(set_at.soonest_us, replaced_us - 1)) and (schedule.at_us != UNSET or schedule.cron):
            due_us = schedule.next_us(due_us, passed_us) or due_us
    elif schedule.catches_up and schedule.at_us != UNSET and due_us < set_at.event_us:
        due_us = set_at.event_us - (set_at.event_us - due_us) % schedule.every_us  # Earlier times precede the schedule.
    # After a restore, a delay begins again. Its occurrences are counted from there, so that they keep their keys.
    start_us = 0 if schedule.cron or schedule.at_us != UNSET else set_at.now_us
    timers.set(name, max(due_us, 1), pack_timer(call, party, call_messages.Setting(set_at.stamp_us, call.cause, start_us)))


def _unschedule(timers: TimerTable, call: CallMessage, party: call_messages.Party) -> None:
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
            for overdue in timers.names_from(f"{one}\t"):
                timers.drop(overdue)
