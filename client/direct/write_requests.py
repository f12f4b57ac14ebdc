"""Conditional writes, in which the caller chooses the message's number (``protocol.sequencing.conditional_writes``).

They bypass the outbox. Rules:

1. Runs that are posted for a partition in one event loop iteration are sent in order, in one WRITE request if they fit.
2. Like any request, a WRITE is retried until its deadline. This is safe because each number is stored only once.
3. If a number is taken by a trimmed message, the SessionActor reports a duplicate even if the new body differs. So after a
   duplicate, `write` reads the stored body and compares it.
4. Runs with and without headers never share a WRITE.
5. A run is posted for one log. If a division ends that log, the run's outcome is `Divided`.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from functools import partial
from time import time_ns
from typing import Any, NamedTuple

from trilogue.actors.protocol.errors import (
    ConflictingRetry,
    Forbidden,
    HistoryTrimmed,
    NumberTooHigh,
    TrilogueError,
    Unavailable,
)
from trilogue.actors.protocol.format.headers import Content, run_columns
from trilogue.actors.protocol.format.wire_messages import Code, MessageType, error_of, is_final
from trilogue.actors.protocol.ids import sender_id_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID, RunOutcome
from trilogue.actors.protocol.sequencing.sequencer import MESSAGE_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES, RUN_ITEMS
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.connection.queries import History
from trilogue.client.connection.routes import Divided

UNKNOWN = "may be stored (repeat the call to find out)"
OnOutcome = Callable[[RunOutcome | TrilogueError], object]
"""A callback that receives a run's outcome, or the error that left the outcome unknown."""
_Response = tuple[tuple[int, int, int], list[RunOutcome | TrilogueError]]
_Posted = tuple[list[Any], bool, int, OnOutcome]  # A run, whether it has headers, its size in a request, and its callback.


class _Write(NamedTuple):
    """One WRITE, with a callback for each run. `deadline` is in event loop time."""

    log: int
    runs: list[list[Any]]
    callbacks: list[OnOutcome]
    deadline: float


class Writes:
    """The conditional writes of one client."""

    def __init__(self, history: History, tasks: Tasks) -> None:
        self._links = history.links
        self._limits = history.links.limits
        self._tasks = tasks
        self._waiting: defaultdict[int, deque[_Posted]] = defaultdict(deque)  # by log
        self._in_flight: Counter[int] = Counter()
        self._in_tasks: Counter[int] = Counter()  # WRITEs sent by background tasks. Later WRITEs must not overtake them.
        self._due: set[int] = set()  # Logs whose runs are sent in the next event loop iteration.
        self._loop = asyncio.get_running_loop()
        self._is_closed = False
        self._stored_on = 0, 0, 0  # From the latest response, for its acks: (epoch, number of copies, number of machines).
        self._callers: set[asyncio.Future[Any]] = set()

    async def write(
        self, session: str, sender: str, n: int, content: Content, outbox_id: str = SHARED_ID, layout: Layout | None = None
    ) -> Ack:
        """Implement `Client.write`. The caller has validated the arguments. `layout` is as for `History`."""
        sender_id = sender_id_of(sender, outbox_id)
        body = content if isinstance(content, bytes) else content.body
        while True:
            log = (layout or await self._links.layout()).log_of(session)
            done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
            self._callers.add(done)
            done.add_done_callback(self._callers.discard)
            self.post(log, session, sender_id, n, [content], partial(self._resolve, done))
            written, (epoch, copies, machines) = await done
            if layout is not None or not isinstance(written, Divided):
                break
        what = f"number {n} of {sender!r} in session {session!r}"
        if isinstance(written, Forbidden):
            raise written
        if isinstance(written, TrilogueError):
            raise type(written)(f"{what} {UNKNOWN}: {written}")
        if written.code == Code.OUT_OF_ORDER:
            raise NumberTooHigh(f"{what} would leave a gap: nothing was stored, and {written.number} is next", written.number)
        if written.code not in (Code.OK, Code.CONFLICTING_RETRY):
            raise error_of(written.code, f"{what} was refused: {Code(written.code).name}")
        may_be_foreign = written.duplicate and outbox_id == SHARED_ID  # Nobody else writes under any other id.
        if written.code or (may_be_foreign and not await self._is_stored(session, written.number, body, what, layout)):
            raise ConflictingRetry(f"{what} is taken: read the session's new messages, and retry with the next free number")
        self._links.heads.note(session, written.number)
        return Ack(session, written.number, sender, sender_id, n, copies, epoch, written.duplicate, machines)

    def post(self, log: int, session: str, sender_id: str, first_n: int, bodies: list[Any], notify: OnOutcome) -> None:
        """Enqueue a run, as a list of `Content`, for a session of this log. Its size must not exceed `body_bytes_max`."""
        times = [time_ns() // 1000]
        if len(bodies) > 1 or type(bodies[0]) is not bytes:
            run = [session, sender_id, first_n, times * len(bodies), *run_columns(bodies, [])]
            has_headers, size_bytes = len(run) > RUN_ITEMS, _content_bytes(run)
        else:
            run = [session, sender_id, first_n, times, bodies]
            has_headers, size_bytes = False, MESSAGE_OVERHEAD_BYTES + len(bodies[0])
        self._waiting[log].append((run, has_headers, RECORD_OVERHEAD_BYTES + size_bytes, notify))
        if log not in self._due:
            self._due.add(log)
            self._loop.call_soon(self._send_due, log)

    def close(self, error: TrilogueError) -> None:
        """Fail all pending calls with `error`. Call this after the tasks have stopped."""
        self._is_closed = True
        for done in self._callers:
            self._resolve(done, type(error)(*error.args))

    def _resolve(self, done: asyncio.Future[Any], outcome: RunOutcome | TrilogueError) -> None:
        if not done.done():
            done.set_result((outcome, self._stored_on))

    async def _is_stored(self, session: str, seq: int, body: bytes, what: str, layout: Layout | None) -> bool:
        self._links.heads.note(session, seq)
        try:
            return [one.body for one in await History(self._links, layout).history(session, seq - 1, 1, None)] == [body]
        except HistoryTrimmed:
            return False
        except (Unavailable, Forbidden) as error:
            raise Unavailable(f"{what} {UNKNOWN}: {error}") from None

    def send(self, log: int) -> bool:
        """Send the log's posted runs now, as far as `writes_at_once_max` allows. Return whether any were sent."""
        waiting = self._waiting[log]
        before = self._in_flight[log]
        while waiting and self._in_flight[log] < self._limits.writes_at_once_max and not self._is_closed:
            write = _Write(log, *self._take(waiting), self._links.deadline())
            self._in_flight[log] += 1
            link = None if self._links.has_ended(log) else self._links.link(log)
            if link is not None and link.is_readable and len(write.runs[0]) == RUN_ITEMS and not self._in_tasks[log]:
                link.ask_now(_read, partial(self._responded, write), MessageType.WRITE, write.runs)
            else:
                self._ask_in_task(write)
        return self._in_flight[log] > before

    def _send_due(self, log: int) -> None:
        self._due.remove(log)
        self.send(log)

    def _responded(self, write: _Write, response: _Response | TrilogueError) -> None:
        if isinstance(response, Unavailable) and self._loop.time() < write.deadline:
            self._ask_in_task(write)
        elif isinstance(response, TrilogueError):
            self._notify(write, [response] * len(write.runs))
        else:
            self._stored_on, outcomes = response
            self._notify(write, outcomes)

    def _ask_in_task(self, write: _Write) -> None:
        if not self._is_closed:
            self._in_tasks[write.log] += 1
            self._tasks.spawn(self._ask(write), "trilogue-write")

    async def _ask(self, write: _Write) -> None:
        log, runs, _, deadline = write
        outcomes: list[RunOutcome | TrilogueError]
        try:
            response = await self._links.ask(log, _read, MessageType.WRITE, runs, deadline=deadline)
            self._stored_on, outcomes = response
        except TrilogueError as error:
            outcomes = [error] * len(runs)
        self._in_tasks[log] -= 1
        self._notify(write, outcomes)

    def _notify(self, write: _Write, outcomes: list[RunOutcome | TrilogueError]) -> None:
        self._in_flight[write.log] -= 1
        for notify, outcome in zip(write.callbacks, outcomes, strict=True):
            notify(outcome)
        self.send(write.log)

    def _take(self, waiting: deque[_Posted]) -> tuple[list[list[Any]], list[OnOutcome]]:
        """Dequeue the runs of the next WRITE, which holds at most one run per session and sender."""
        runs: dict[tuple[str, str], list[Any]] = {}
        callbacks: list[OnOutcome] = []
        room = self._limits.submit_bytes_max
        _, all_have_headers, _, _ = waiting[0]
        while waiting and room > 0:
            run, has_headers, size_bytes, notify = waiting[0]
            if has_headers != all_have_headers or (sender := (run[0], run[1])) in runs:  # rule 4
                break
            waiting.popleft()
            runs[sender] = run
            callbacks.append(notify)
            room -= size_bytes
        return [*runs.values()], callbacks


def _content_bytes(run: list[Any]) -> int:
    _, _, _, _, bodies, *more = run
    _, headers = more or ((), ())
    return MESSAGE_OVERHEAD_BYTES * len(bodies) + sum(map(len, bodies)) + sum(map(len, headers))


def _read(response: Any) -> _Response:
    epoch, copies, machines, items = response
    for code, _, _ in items:
        if code and code != Code.OUT_OF_ORDER and not is_final(code):
            raise Unavailable(f"a write was temporarily refused: {Code(code).name}")
    return (epoch, copies, machines), [tuple.__new__(RunOutcome, item) for item in items]
