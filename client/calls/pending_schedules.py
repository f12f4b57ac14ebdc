"""Reads an actor's timers as schedules. ``handlers.scheduled_calls`` defines their names and bodies. Pure."""

import contextlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from trilogue.client.calls.interface import MethodInterface
from trilogue.commits.calls.call_messages import OWN, SCHEDULE, CallMessage, party_of_timer, unpack_call
from trilogue.commits.calls.schedules import Schedule, schedule_of


@dataclass(frozen=True, kw_only=True)
class ScheduledCall:
    """A schedule of an actor's method, as `ActorMethod.schedules` returns it."""

    name: str | None
    """The schedule's name, if it has one."""
    due: datetime
    """When the method is called next, in UTC."""
    every: timedelta | None
    """The interval, if the schedule has one."""
    cron: str | None
    """The cron expression, if the schedule has one."""
    timezone: str
    """The time zone of `cron`."""
    merge: bool = False
    """Whether the schedule makes one call for all due times that have passed."""
    arguments: dict[str, Any]
    """The call's arguments, by parameter. Those that no longer fit the method have their stored names and values."""


class PendingSchedule(NamedTuple):
    """A timer of an actor. `repeats` is None if it is due once. `sender` is "" if the actor itself has set it."""

    timer: str
    due_us: int
    call: CallMessage
    repeats: Schedule | None
    sender: str

    @property
    def name(self) -> str | None:
        return schedule_name_of(self.timer)

    def public(self, arguments: dict[str, Any]) -> ScheduledCall:
        repeats = self.repeats
        return ScheduledCall(
            name=self.name,
            due=datetime.fromtimestamp(0, UTC) + timedelta(microseconds=self.due_us),
            every=timedelta(microseconds=repeats.every_us) if repeats and repeats.every_us else None,
            cron=repeats.cron if repeats and repeats.cron else None,
            timezone=repeats.timezone if repeats else "UTC",
            merge=repeats is not None and not repeats.catches_up,
            arguments=arguments,
        )


def listed_arguments(method: MethodInterface, call: CallMessage) -> dict[str, Any]:
    """Decode a schedule's arguments, even if they were stored for another version of the method."""
    with contextlib.suppress(Exception):  # A validator may raise anything.
        return method.decode(call.arguments, call.is_json)
    return {name: _stale_argument(method, name, encoded) for name, encoded in call.arguments.items()}


def _stale_argument(method: MethodInterface, name: str, encoded: bytes | str) -> Any:
    """Return the value with its declared type, or else as it was stored, or else still encoded."""
    from trilogue.values.codec import ValueCodec  # It loads pydantic, which is slow.

    with contextlib.suppress(Exception):
        return method.values[name].load_accepted(encoded)
    with contextlib.suppress(Exception):
        return json.loads(encoded) if isinstance(encoded, str) else ValueCodec().load(encoded)
    return encoded


def method_of(timer: str) -> str:
    return timer.removeprefix("!").partition(":")[0]


def schedule_name_of(timer: str) -> str | None:
    return re.split("[\t\n]", timer.partition(":")[2], maxsplit=1)[0] or None


def pending_schedule(timer: str, due_us: int, body: bytes) -> PendingSchedule | None:
    if (call := unpack_call(body)) is None:
        return None
    repeats = schedule_of(call.detail) if call.kind == SCHEDULE else None
    return PendingSchedule(timer, due_us, call, repeats, (party_of_timer(body) or OWN).sender)


def by_due_time(timers: Mapping[str, Sequence[Any]]) -> list[tuple[str, int, bytes]]:
    """Return (name, due time, body) of the timers, earliest first, without the occurrences of repeating schedules."""
    found = [(name, due_us, body) for name, (due_us, body) in timers.items() if not name.startswith("!")]
    return sorted(found, key=lambda timer: timer[1])
