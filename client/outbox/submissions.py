"""Converts the messages of a queue into the runs of `wire.Submit`. Pure, and a hot path.

The system orders each sender's messages by their numbers. A run that follows a pending message of another sender names that
message as its *predecessor*, and the SessionActor stores it only after that one. So the whole session keeps its posted order,
whichever runs are lost, refused or repeated. Messages whose senders keep changing go as one mixed run (``mixed_runs``).
"""

from collections.abc import Iterator
from itertools import compress, count
from operator import is_not
from typing import Any, Final

from trilogue.actors.protocol.sequencing.sequencer_events import (
    SUBMITTED_AFTER,
    SUBMITTED_BODIES,
    has_keys,
)
from trilogue.client.outbox.session_queue import BODY, HEADERS, KEY, NUMBERING, SENT_AT, WIDTH, Fields, N

MIXED_RUN_LENGTH_MAX: Final = 3
"""A mixed run is stored as a record for each message, so it pays only if the senders change this often."""


def add_runs(runs: list[list[Any]], fields: Fields, first: int, end: int, is_one_run: bool, has_extras: bool = True) -> None:
    """Append the runs of the messages from index `first` to `end`, and record that their numbers are submitted.

    `has_extras` may be False if no message has a key or headers.
    """
    start, stop = first * WIDTH, end * WIDTH
    numbering = fields[start + NUMBERING]
    session = numbering.session
    times = fields[start + SENT_AT : stop : WIDTH]
    bodies = fields[start + BODY : stop : WIDTH]
    after = None
    if first and (before := fields[start - WIDTH + NUMBERING]) is not numbering:
        after = before.sender_id, fields[start - WIDTH + N]
    if is_one_run:
        run = [session, numbering.sender_id, fields[start + N], times, bodies]
        runs.append(with_extras(run, fields, start, stop, after) if has_extras or after else run)
        if (last_n := fields[stop - WIDTH + N]) > numbering.submitted_n:
            numbering.submitted_n = last_n
        return
    keys = _if_used(fields[start + KEY : stop : WIDTH]) if has_extras else None
    headers = _if_used(fields[start + HEADERS : stop : WIDTH]) if has_extras else None
    numberings = fields[start + NUMBERING : stop : WIDTH]
    numbers = fields[start + N : stop : WIDTH]
    if (not keys or all(keys)) and sum(map(is_not, numberings, numberings[1:])) * MIXED_RUN_LENGTH_MAX >= end - first:
        for numbering, n in zip(numberings, numbers, strict=True):
            if n > numbering.submitted_n:
                numbering.submitted_n = n
        columns = [[one.sender_id for one in numberings], numbers, times, bodies]
        runs.append([session, [*columns, keys] if keys else columns, headers, after])
        return
    at, *ends = *compress(count(1), map(is_not, numberings, numberings[1:])), end - first
    add_runs(runs, fields, first, first + at, True)
    sender_id = numbering.sender_id
    for upto in ends:
        after = sender_id, numbers[at - 1]
        numbering = numberings[at]
        sender_id = numbering.sender_id
        if (last_n := numbers[upto - 1]) > numbering.submitted_n:
            numbering.submitted_n = last_n
        own_keys = keys and _if_used(keys[at:upto])
        own_headers = headers and _if_used(headers[at:upto])
        runs.append([session, sender_id, numbers[at], times[at:upto], bodies[at:upto], own_keys, own_headers, after])
        at = upto


def with_extras(run: list[Any], fields: Fields, start: int, stop: int, after: tuple[str, int] | None = None) -> list[Any]:
    """Append to a run what it has of keys, headers and a predecessor. Its messages are `fields[start:stop]`."""
    keys = column if any(column := fields[start + KEY : stop : WIDTH]) else None
    headers = column if any(column := fields[start + HEADERS : stop : WIDTH]) else None
    if after:
        run += keys, headers, after
    elif headers:
        run += keys, headers
    elif keys:
        run.append(keys)
    return run


def with_short_keyed_runs(runs: list[list[Any]], messages_max: int) -> Iterator[list[Any]]:
    """Yield the runs, with several in place of each one that has keys and more than `messages_max` messages."""
    for run in runs:
        if not has_keys(run) or len(run[SUBMITTED_BODIES]) <= messages_max:
            yield run
            continue
        session, sender_id, first_n, *columns = run[:SUBMITTED_AFTER]
        for at in range(0, len(run[SUBMITTED_BODIES]), messages_max):
            part = [session, sender_id, first_n + at, *(column and column[at : at + messages_max] for column in columns)]
            yield part if at else part + run[SUBMITTED_AFTER:]


def _if_used(column: list[Any]) -> list[Any] | None:
    return column if any(column) else None
