"""Reads the events of one call (``commits.event_log``) until that call has ended. No worker is needed.

- A reader first reads pages of what is stored, and then subscribes. A division or a trim makes it read pages again.
- A call's events are stored before its last commit. So the reader ends at the last record that it finds after the outcome.
- An event that is read together with its discard is left out.
- A token that may not read the actor cannot subscribe. It polls for the records of its own call (`OwnEvents`).

`CallHandle.progress` is answered here too, without reading a journal.
"""

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import HistoryTrimmed, NoResult
from trilogue.actors.protocol.format.handler_sessions import ENDED, STOPPED_OUTCOME, Standing
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.runtime.clocks import time_of
from trilogue.client import ownership
from trilogue.client.calls.events import CallEvent, CallProgress
from trilogue.client.commit_io import cancelling, kept_failures
from trilogue.client.commit_io.partition_io import PartitionAccess, access_to, read_limits, retry_forever, with_partition_for
from trilogue.client.connection.queries import History, OwnEvents, own_body, standing_of
from trilogue.client.parts import ClientParts
from trilogue.client.reading.subscriptions import Subscription
from trilogue.commits.calls.outcomes import is_cancellation, is_error
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.event_log import EventRecord, events_of, record_of

PAGE_RECORDS_MAX: Final = 1_000
WINDOW_BYTES: Final = 8 << 20  # A reader that is behind takes about this much at once.
OWN_POLL_S: Final = 0.1
OWN_POLL_S_MAX: Final = 1.0
"""A poll that finds no record doubles the interval, up to this."""


async def record_at(history: History, name: str, number: int) -> EventRecord:
    """Return one stored record. Raises `HistoryTrimmed`."""
    runs, _ = await history.page(name, number - 1, 1)
    return record_of(runs[0].bodies[0] if runs else b"")


async def last_before(history: History, name: str, seq: int, upto: int) -> tuple[int, int]:
    """Return the last record up to `upto` that precedes all of the calls from `seq` on, and the `highest` of `upto`, or 0."""
    number, newest = await _last_with(history, name, upto, lambda record: record.highest < seq)
    return number, newest.highest


async def _last_with(history: History, name: str, upto: int, test: Callable[[EventRecord], bool]) -> tuple[int, EventRecord]:
    """Return the number of the last record that passes the test, as all earlier ones must. Also return record `upto`."""
    low, high, at, newest = 0, upto, upto, EventRecord()
    while low < high:
        try:
            record = await record_at(history, name, at)
        except HistoryTrimmed as trimmed:
            low = min(high, trimmed.first_available - 1)
        else:
            newest = record if at == upto else newest
            low, high = (at, high) if test(record) else (low, at - 1)
        at = (low + high + 1) // 2
    return low, newest


async def last_event(history: History, name: str, seq: int) -> tuple[int, bytes, str] | None:
    """Return the position, the JSON and the step of the call's last event that is not discarded, if it has one."""
    head = (await history.heads([name]))[name]
    number, record = await _last_with(history, name, head, lambda record: record.ended < seq)
    discarded, upto = set[int](), None
    with contextlib.suppress(HistoryTrimmed):
        while number:  # Only records without `last`, and those of the calls that have shared a commit, take further turns.
            record = record if number == head else await record_at(history, name, number)
            if record.highest < seq or (record.seq == seq and record.last is not None and not record.last and not upto):
                break
            if record.seq == seq and record.last and not upto:
                number, upto = record.last
                continue
            for positions, group in record.backwards() if record.seq == seq else ():
                discarded.update(group.discards)
                for position in reversed(positions):
                    if position == upto if upto else position not in discarded:
                        return position, group.values[position - positions.start], group.steps[-1] if group.steps else ""
            number -= 1
    return None


async def pages(history: History, name: str, after: int, upto: int) -> AsyncGenerator[tuple[int, list[bytes]]]:
    """Yield the untrimmed messages with `after` < number <= `upto` in pages, each after its last number."""
    while after < upto:
        try:
            runs, _ = await history.page(name, after, min(upto - after, PAGE_RECORDS_MAX))
        except HistoryTrimmed as trimmed:
            after, bodies = min(upto, trimmed.first_available - 1), list[bytes]()
        else:
            bodies = [body for run in runs for body in run.bodies][: upto - after]
            after += len(bodies)
        yield after, bodies


async def check_call_is_known(parts: ClientParts, session: str, seq: int) -> None:
    if parts.caller.may_read(session):
        await cancelling.check_call_exists(parts.history, session, seq)
    else:
        await own_body(parts.links, session, seq)


class _Live(NamedTuple):
    """A subscription, and a task that ends once a division has renamed its session."""

    subscription: Subscription
    layout: Layout
    division: asyncio.Task[Layout]


class EventReader:
    """The `EventSource` of the call `seq`, after the position `after`. It waits while the system is unreachable.

    `batch` raises `UsageError` if there is no such call, `Forbidden`, and `ClientClosed`.
    """

    def __init__(
        self, parts: ClientParts, group: str, session: str, seq: int, after: int = 0, window_bytes: int = WINDOW_BYTES
    ) -> None:
        self._parts = parts
        self._group = group
        self._session = session
        self._seq = seq
        self._after = after
        self._window_bytes = window_bytes
        self._loop = parts.caller.loop
        self._pid = ownership.pid
        self._read_upto: int | None = None  # The number of the last record that was read.
        self._is_over = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self._ending: asyncio.Task[None] | None = None
        self._reading: asyncio.Task[list[CallEvent]] | None = None
        self._live: _Live | None = None
        self._pause_s = 0.0  # Before the next poll.

    async def batch(self) -> list[CallEvent]:
        self._parts.owner.check_loop()
        if self._reading is None:
            if self._is_over:
                return []
            self._parts.owner.check_open()
            self._reading = self._spawn(self._next_events())
        await asyncio.wait([reading := self._reading])
        self._reading = None
        return [] if reading.cancelled() else reading.result()

    def close(self) -> None:
        self._is_over = True
        if self._pid == ownership.pid:
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._stop)

    def _stop(self) -> None:
        self._live = None  # That closes the subscription.
        for task in self._tasks - {asyncio.current_task()}:
            task.cancel()

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = self._loop.create_task(work, name="trilogue-call-events")
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)
        return task

    def _task_ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # The code that awaits the task raises its error.

    async def _next_events(self) -> list[CallEvent]:
        if self._ending is None:
            await retry_forever(partial(check_call_is_known, self._parts, self._session, self._seq))
            self._ending = self._spawn(self._await_end())
        events: list[CallEvent] = []
        while not events and not self._is_over:
            if self._live is None:
                if self._pause_s:
                    await asyncio.wait([self._ending], timeout=self._pause_s)
                bodies = await retry_forever(partial(self._parts.links.across, partial(self._read_stored, self._ending)))
            else:
                bodies = await self._read_live(self._live, self._ending)
            events = self._events_in(bodies)
        if self._is_over:
            self._stop()
        return events

    async def _await_end(self) -> None:
        with contextlib.suppress(NoResult):
            await retry_forever(partial(self._parts.caller.untraced_outcome, self._group, self._session, self._seq, None))

    async def _read_stored(self, ending: asyncio.Task[None], layout: Layout) -> list[bytes]:
        """Return the next stored records. If they are the last ones so far, subscribe or end."""
        if has_ended := ending.done():
            ending.result()
        access = access_to(self._parts, self._session)
        name = events_of(access.names_of(self._group), self._session)
        may_read = self._parts.caller.may_read(self._session)
        history = access.history if may_read else OwnEvents(self._parts.links, self._group, self._session, self._seq)
        head = (await history.heads([name]))[name]
        if self._read_upto is None:
            self._read_upto, _ = await last_before(history, name, self._seq, head)
        upto, found, size_bytes = self._read_upto, list[bytes](), 0
        async with contextlib.aclosing(pages(history, name, upto, head)) as stored:
            async for upto, bodies in stored:  # noqa: B007
                found += bodies
                size_bytes += sum(map(len, bodies))
                if size_bytes >= self._window_bytes or (bodies and record_of(bodies[-1]).ended >= self._seq):
                    break
        self._read_upto = upto
        if upto >= head and has_ended:
            self._is_over = True
        elif not may_read:
            self._pause_s = OWN_POLL_S * (upto >= head) if found else min(2 * self._pause_s or OWN_POLL_S, OWN_POLL_S_MAX)
        elif upto >= head:
            subscription = self._parts.subscriptions.subscribe(name, upto, None, None)
            self._live = _Live(subscription, layout, self._spawn(self._parts.links.after(layout)))
        return found

    async def _read_live(self, live: _Live, ending: asyncio.Task[None]) -> list[bytes]:
        """Return the next delivered records. They come first, because a call that forgets its actor deletes them."""
        delivery = self._spawn(live.subscription.batch())
        await asyncio.wait([delivery, ending, live.division], return_when=asyncio.FIRST_COMPLETED)
        error = delivery.exception() if delivery.done() else None
        if delivery.done() and error is None:
            self._read_upto = delivery.result()[-1].seq
            return [message.body for message in delivery.result()]
        self._live = None
        delivery.cancel()
        live.division.cancel()
        await live.subscription.aclose()
        if error is not None and not isinstance(error, HistoryTrimmed) and self._parts.links.routes.layout == live.layout:
            raise error
        return []

    def _events_in(self, bodies: Iterable[bytes]) -> list[CallEvent]:
        events: dict[int, CallEvent] = {}
        for record in map(record_of, bodies):
            if record.ended >= self._seq:
                self._is_over = True
                break
            for event in _events_after(record, self._after) if record.seq == self._seq else ():
                earlier = tuple(position for position in event.discards if events.pop(position, None) is None)
                if earlier or not event.discards:
                    events[event.position] = event._replace(discards=earlier) if earlier else event
        return [*events.values()]


def _events_after(record: EventRecord, after: int) -> Iterator[CallEvent]:
    position = record.after
    for group in record.groups:
        step, seen = group.steps[-1] if group.steps else "", max(0, after - position)
        if group.discards and not seen:
            yield CallEvent(position + 1, None, step, tuple(group.discards))
        for at, value in enumerate(group.values[seen:], position + seen + 1):
            yield CallEvent(at, json.loads(value), step)
        position += group.events


async def progress_of(parts: ClientParts, group: str, session: str, seq: int, *, shows_actors: bool = True) -> CallProgress:
    """Return where the call is. Raises `UsageError` if there is no such call, `Forbidden` and `Unavailable`."""
    read = partial(with_partition_for, parts, group, session, partial(_read, session, seq, shows_actors))
    return await retry_until(parts.links.deadline(), read)


async def _read(session: str, seq: int, shows_actors: bool, access: PartitionAccess, names: GroupSessionNames) -> CallProgress:
    parts, group = access.parts, names.group
    if has_all_rights := parts.links.routes.trust.rights is None:
        run = await kept_failures.present_run(access, names, session, seq)
        runs, has_failed = [run.seq, *sorted((one for one in run.seqs if one < run.seq), reverse=True)], run.has_failed
    else:  # Only the notes of failures lead to a continuation, and most tokens may not read those.
        await check_call_is_known(parts, session, seq)
        runs, has_failed = [seq], False
    standing = await standing_of(parts.links, group, session, runs[0])
    if standing.status == ENDED:
        standing = Standing(await _ending_of(parts, group, session, runs[0]) or ("failed" if has_failed else "done"))
    elif has_all_rights and standing.status == "running":
        _, limits = await read_limits(access, group, [session])
        limited = (f"limit:{one.name}" for one in limits.values() if one.name)
        standing = standing._replace(waits_for=[*standing.waits_for, *limited])
    status, waits_for, due_us = standing if shows_actors else standing.without_actors()
    history = access.history if parts.caller.may_read(session) else OwnEvents(parts.links, group, session, seq)
    event = None
    for one in runs:
        if (found := await last_event(history, events_of(names, session), one)) is not None:
            position, value, step = found
            event = CallEvent(position, json.loads(value), step)
            break
    return CallProgress(status, tuple(waits_for), time_of(due_us), event)


async def _ending_of(parts: ClientParts, group: str, session: str, seq: int) -> str:
    """Return the status that the outcome of an ended call shows, or "" if it has none."""
    with suppress(NoResult):
        outcome = await parts.caller.untraced_outcome(group, session, seq, parts.links.limits.answer_s)
        if is_cancellation(outcome):
            return "stopped" if outcome == STOPPED_OUTCOME else "cancelled"
        return "failed" if is_error(outcome) else "succeeded"
    return ""
