"""The times of a cron expression in a time zone. Pure.

cronsim only matches local times, because its own handling of clock changes depends on the expression's form. Rules:

1. Each matching local time is due once. If the clocks go back, it is due the first time. If they skip it, it is due at the
   change.
2. An expression that runs *around the clock* is instead due whenever the local time matches, so it keeps its rhythm through a
   change. Such an expression matches all 24 hours, and its minute or its hour starts with `*`.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta, tzinfo
from typing import Final

_LOCAL_EPOCH: Final = datetime(1970, 1, 1)
_SECOND: Final = timedelta(seconds=1)
_VALUES_FROM_LAST_FIELD: Final = (7, 12, 31, 24, 60, 60)


def mistake_in(cron: str) -> str | None:
    """Return why an expression is invalid, or None if it is valid."""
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
    """Apply rule 2."""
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
    while after_s - before_s > 1:
        middle_s = (before_s + after_s) // 2
        if datetime.fromtimestamp(middle_s, zone).utcoffset() == offset:
            before_s = middle_s
        else:
            after_s = middle_s
    return after_s
