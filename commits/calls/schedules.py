"""When a scheduled call is due: once, at an interval, or by a cron expression. Pure.

cronsim only matches local times, because its own handling of clock changes depends on the expression's form. So:

- Each matching local time is due once. If the clocks go back, it is due the first time. If they skip it, it is due at the
  change.
- An expression that runs *around the clock* is instead due whenever the local time matches, so it keeps its rhythm through a
  change. Such an expression matches all 24 hours, and its minute or its hour starts with `*`.
"""

import math
from bisect import bisect_left
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, Final, NamedTuple
from zoneinfo import ZoneInfo

from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.actors.protocol.ids import plain_text
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.actors.runtime.clocks import EPOCH, MICROSECOND

_LOCAL_EPOCH: Final = datetime(1970, 1, 1)
_SECOND: Final = timedelta(seconds=1)
_VALUES_FROM_LAST_FIELD: Final = (7, 12, 31, 24, 60, 60)
DELAY_S_MAX: Final = 100 * 365 * 86_400
INTERVAL_S_MIN: Final = 0.01
NAME_CHARACTERS_MAX: Final = 128
TIMES_FIELDS: Final = 6  # Two schedules are the same if this many fields are.
_TYPES: Final = [str, int, int, int, str, str, bool, int]
UNSET: Final = -1
_CRON_NICKNAMES: Final = {  # The nicknames of crontab(5), which cronsim lacks.
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

type Duration = float | timedelta


def mistake_in(cron: str) -> str | None:
    from cronsim import CronSimError

    try:
        return None if next(_matches(cron, _LOCAL_EPOCH), None) else "it matches no time"
    except CronSimError as error:
        return str(error)


def step_beyond_its_field(cron: str) -> str | None:
    """Return a term of a valid expression whose step is longer than its field, such as `*/90` for minutes, or None.

    crontab(5) reads such a term as the field's first value, which is never what its author means.
    """
    for field, values in zip(reversed(cron.split()), _VALUES_FROM_LAST_FIELD, strict=False):
        for term in field.split(","):
            if any(step.isdecimal() and int(step) > values for step in term.split("/")[1:]):
                return term
    return None


def next_time_s(cron: str, zone: tzinfo, after_s: int) -> int | None:
    """Return the first Unix time after `after_s` at which a valid expression is due, or None."""
    if _runs_around_the_clock(cron):
        return _next_match_s(cron, zone, after_s)
    for local in _matches(cron, _local_time(after_s, zone)):
        early_s, late_s = _unix_times_s(local, zone)
        due_s = early_s if early_s <= late_s else _change_s(zone, late_s, early_s)
        if due_s > after_s:
            return due_s
    return None


def _runs_around_the_clock(cron: str) -> bool:
    minute, hour, *_ = cron.split()[-5:]
    if not minute.startswith("*") and not hour.startswith("*"):
        return False
    hours = _matches(f"0 {hour} * * *", _LOCAL_EPOCH - _SECOND)
    return hour == "*" or all(next(hours).hour == expected for expected in range(24))


def _next_match_s(cron: str, zone: tzinfo, after_s: int) -> int | None:
    """Return the next time that matches, for an expression that runs *around the clock*."""
    now = _local_time(after_s, zone)
    due_s = _first_match_s(cron, zone, now, after_s)
    _, repeated_s = _unix_times_s(now, zone)
    if repeated_s > after_s:  # The clocks are about to go back, so earlier local times will come again.
        change_s = _change_s(zone, after_s, repeated_s)
        if due_s is None or due_s >= change_s:
            return _first_match_s(cron, zone, _local_time(change_s, zone) - _SECOND, change_s - 1)
    return due_s


def _first_match_s(cron: str, zone: tzinfo, after: datetime, after_s: int) -> int | None:
    """Return when the clocks next show, after `after_s`, the first matching local time that follows `after`."""
    for local in _matches(cron, after):
        early_s, late_s = _unix_times_s(local, zone)
        if early_s <= late_s and late_s > after_s:
            return early_s if early_s > after_s else late_s
    return None


def _matches(cron: str, after: datetime) -> Iterator[datetime]:
    from cronsim import CronSim

    return CronSim(cron, after)


def _local_time(time_s: int, zone: tzinfo) -> datetime:
    return datetime.fromtimestamp(time_s, zone).replace(tzinfo=None, fold=0)


def _unix_times_s(local: datetime, zone: tzinfo) -> tuple[int, int]:
    """Convert a local time with the offsets before and after a change.

    The results are equal for an ordinary time, ascending for a repeated time, and descending for a skipped time.
    """
    return round(local.replace(tzinfo=zone).timestamp()), round(local.replace(tzinfo=zone, fold=1).timestamp())


def _change_s(zone: tzinfo, before_s: int, after_s: int) -> int:
    """Return the first second that has the zone's new offset. The clocks must change once between the two times."""
    offset = datetime.fromtimestamp(before_s, zone).utcoffset()
    times_s = range(before_s, after_s)
    return before_s + bisect_left(times_s, True, key=lambda time_s: datetime.fromtimestamp(time_s, zone).utcoffset() != offset)


class Schedule(NamedTuple):
    """The times of a scheduled call. `after_us` counts from the time at which the schedule was stored.

    The stored form omits the fields with defaults unless the schedule `catches_up`.
    """

    name: str
    after_us: int
    at_us: int
    every_us: int
    cron: str
    timezone: str
    catches_up: bool = False  # True if each due time yields a call. Otherwise those that have passed together are merged.
    until_us: int = 0  # If the schedule was replaced while it was behind, when that was.

    @property
    def detail(self) -> list[Any]:
        return [*self] if self.catches_up else [*self[:TIMES_FIELDS]]

    @property
    def repeats(self) -> bool:
        return self.every_us > 0 or bool(self.cron)

    def first_us(self, stored_at_us: int) -> int | None:
        if self.at_us != UNSET:
            return self.at_us
        return stored_at_us + self.after_us if self.after_us != UNSET else self.next_us(stored_at_us, stored_at_us)

    def next_us(self, due_us: int, now_us: int) -> int | None:
        now_us = max(now_us, due_us)
        if not self.cron:
            return due_us + self.every_us * ((now_us - due_us) // self.every_us + 1)
        time_s = next_time_s(self.cron, _zone(self.timezone), now_us // 1_000_000)
        return None if time_s is None else 1_000_000 * time_s

    def following_us(self, due_us: int, now_us: int) -> int | None:
        """Return when the next call is due, if that of `due_us` runs at `now_us`, or None."""
        next_us = self.next_us(due_us, due_us if self.catches_up else now_us)
        return None if next_us is None or 0 < self.until_us < next_us else next_us


def new_schedule(
    after: Duration | None,
    at: datetime | None,
    every: Duration | None,
    cron: str | None,
    timezone: str,
    name: str | None,
    merge: bool = False,
) -> Schedule:
    """Validate the arguments of a `schedule` method. Raises `UsageError` or `InvalidRange`."""
    given = {key for key, value in (("after", after), ("at", at), ("every", every), ("cron", cron)) if value is not None}
    if len(given) != 1 and given not in ({"after", "every"}, {"at", "every"}):
        text = "a schedule needs one of after=, at=, every= and cron="
        raise UsageError(f"{text}; with every=, after= or at= sets the first time")
    repeats = every is not None or cron is not None
    if type(merge) is not bool or (merge and not repeats):
        raise UsageError(f"merge={merge!r:.100}: pass True or False, and only together with every= or cron=")
    timezone = plain_text(timezone)
    at_us = UNSET if at is None else unix_time_us("at", at)
    if cron is None and timezone != "UTC":
        raise UsageError(f"timezone={timezone!r} applies only to cron=")
    if cron is not None:
        cron = _CRON_NICKNAMES.get(str(cron := plain_text(cron)), cron)
        _check_cron(cron, timezone)
        if term := step_beyond_its_field(cron):  # A stored schedule may have one, and keeps its times.
            raise UsageError(f"cron={cron!r} is invalid (the step of {term} is longer than its field): pass every= instead")
    return Schedule(
        "" if name is None else check_schedule_name(name),
        UNSET if after is None else microseconds_in("after", after, -math.inf),
        at_us,
        0 if every is None else microseconds_in("every", every, INTERVAL_S_MIN),
        cron or "",
        timezone,
        repeats and not merge,
    )


def schedule_of(detail: Any) -> Schedule:
    """Raises `UsageError` for an invalid schedule, since anyone who may write to the session can store one."""
    if type(detail) is not list or [*map(type, detail[: len(_TYPES)])] not in (_TYPES, _TYPES[:TIMES_FIELDS]):
        raise UsageError("the schedule has an unknown shape")
    schedule = Schedule(*detail[: len(_TYPES)])
    times_us = schedule.after_us, schedule.at_us, schedule.every_us
    has_time = schedule.repeats or schedule.after_us != UNSET or schedule.at_us != UNSET
    is_too_frequent = 0 < schedule.every_us < 1e6 * INTERVAL_S_MIN
    if not has_time or is_too_frequent or min(times_us) < UNSET or max(times_us) >= 1 << 60:
        raise UsageError("the schedule has invalid times")
    if schedule.name:
        check_schedule_name(schedule.name)
    if schedule.cron:
        _check_cron(schedule.cron, schedule.timezone)
    return schedule


def check_schedule_name(name: object) -> str:
    if not isinstance(name, str) or not 0 < len(name) <= NAME_CHARACTERS_MAX or not name.isprintable():
        raise UsageError(f"name={name!r}: a schedule's name has 1 to {NAME_CHARACTERS_MAX} printable characters")
    return plain_text(name)


def microseconds_in(name: str, duration: object, least_s: float) -> int:
    """Convert the `Duration` that the argument `name` has. A negative one counts as 0. Raises `InvalidRange`."""
    duration = plain_number(duration)
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not least_s <= seconds <= DELAY_S_MAX:
        least = f"at least {least_s:g} s and " if least_s > 0 else ""
        raise InvalidRange(f"{name}={duration!r}: pass seconds or a timedelta, of {least}at most 100 years")
    return math.ceil(1e6 * max(0, seconds))


def unix_time_us(name: str, time: object) -> int:
    """Convert the `datetime` that the argument `name` has. One before 1970 counts as 0. Raises `InvalidRange`."""
    if not isinstance(time, datetime) or time.utcoffset() is None:
        raise InvalidRange(f"{name}={time!r}: pass a datetime with a time zone, such as datetime(2030, 1, 1, tzinfo=UTC)")
    return max(0, (time - EPOCH) // MICROSECOND)


def _zone(name: str) -> Any:
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except KeyError, ValueError, TypeError, OSError:
        raise UsageError(f"timezone={name!r} is unknown: pass an IANA name, such as 'Europe/Paris'") from None


def _check_cron(cron: object, timezone: str) -> None:
    _zone(timezone)
    if (why := mistake_in(cron if isinstance(cron, str) else "")) is not None:
        raise UsageError(f"cron={cron!r} is invalid ({why}): pass an expression such as '0 9 * * MON-FRI'")
