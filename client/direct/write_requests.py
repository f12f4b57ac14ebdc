"""Conditional writes, in which the caller chooses the message's number (``protocol.sequencing.conditional_writes``).

- Runs that are posted for a partition in one event loop iteration are sent in order, in one WRITE request if they fit.
- Like any request, a WRITE is retried until its deadline. This is safe because each number is stored only once.
- Each call of `Client.write` has a write id, by which the SessionActor tells its retries from other calls. If a call ends
  without a response, this client's next call with the same arguments is its repeat, and gets its id.
- A duplicate without a write id may be another caller's, so the stored message is read. The library's own writes compare its
  body.
- A run is posted for one log. If a division ends that log, the run's outcome is `Divided`.
"""

import asyncio
import secrets
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from functools import partial
from time import time_ns
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.errors import (
    ConflictingRetry,
    Forbidden,
    HistoryTrimmed,
    NumberTooHigh,
    TrilogueError,
    Unavailable,
)
from trilogue.actors.protocol.format.headers import Content, HeadedBody, body_in, compared_headers, run_columns
from trilogue.actors.protocol.format.idempotency_keys import digest_of
from trilogue.actors.protocol.format.refusals import Code, error_of, is_final
from trilogue.actors.protocol.ids import sender_id_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID, WRITE_ID_PREFIX, RunOutcome
from trilogue.actors.protocol.sequencing.record_queue import MESSAGE_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.connection.queries import History
from trilogue.client.connection.routes import Divided

UNKNOWN = "may be stored (repeat the call to find out)"
UNANSWERED_WRITES_MAX: Final = 1_024
"""The maximum number of calls that a client remembers because they got no response."""
type OnOutcome = Callable[[RunOutcome | TrilogueError], object]
"""A callback that receives a run's outcome, or the error that left the outcome unknown."""
type _Response = tuple[tuple[int, int, int], list[RunOutcome | TrilogueError]]


type _Posted = tuple[list[Any], int, OnOutcome]  # A run, its size in a request, and its callback.


class _Write(NamedTuple):
    """One WRITE, with a callback for each run. `deadline` is in event loop time."""

    log: int
    runs: list[list[Any]]
    callbacks: list[OnOutcome]
    deadline: float


class Writes:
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
        self._unanswered = deque[tuple[tuple[Any, ...], list[Any]]](maxlen=UNANSWERED_WRITES_MAX)  # (arguments, run)

    async def write_once(self, session: str, sender: str, n: int, content: Content) -> Ack:

        def arguments() -> tuple[Any, ...]:
            headers = content.headers if isinstance(content, HeadedBody) else b""
            return session, sender, n, digest_of(body_in(content)), compared_headers(headers)

        wanted = arguments() if self._unanswered else ()
        if earlier := next((entry for entry in self._unanswered if entry[0] == wanted), None):
            self._unanswered.remove(earlier)
            _, run = earlier
        else:
            columns = run_columns([content], [WRITE_ID_PREFIX + secrets.token_urlsafe(16)])
            run = [session, sender_id_of(sender, SHARED_ID), n, [time_ns() // 1000], *columns]
        try:
            return await self.write(session, sender, n, content, run=run)
        except Unavailable, asyncio.CancelledError:
            self._unanswered.append((wanted or arguments(), run))
            raise

    async def write(
        self,
        session: str,
        sender: str,
        n: int,
        content: Content,
        outbox_id: str = SHARED_ID,
        layout: Layout | None = None,
        run: list[Any] | None = None,
    ) -> Ack:
        """Store a message, or raise as `Client.write` does. Without a `run` with a write id, an equal stored body succeeds."""
        sender_id = sender_id_of(sender, outbox_id)
        while True:
            log = (layout or await self._links.layout()).log_of(session)
            done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
            self._callers.add(done)
            done.add_done_callback(self._callers.discard)
            if run is None:
                self.post(log, session, sender_id, n, [content], partial(self._resolve, done))
            else:
                self._enqueue(log, (run, RECORD_OVERHEAD_BYTES + len(content), partial(self._resolve, done)))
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
        may_be_foreign = written.duplicate and run is None and outbox_id == SHARED_ID  # Nobody else writes under any other id.
        if written.code or (may_be_foreign and not await self._is_own(session, written.number, content, what, layout)):
            raise ConflictingRetry(f"{what} is taken: read the session's new messages, and retry with the next free number")
        self._links.heads.note(session, written.number)
        return Ack(session, written.number, sender, sender_id, n, copies, epoch, written.duplicate, machines)

    def post(self, log: int, session: str, sender_id: str, first_n: int, bodies: list[Any], notify: OnOutcome) -> None:
        """Enqueue a run, as a list of `Content`, for a session of this log. Its size must not exceed `body_bytes_max`."""
        times = [time_ns() // 1000]
        if len(bodies) > 1 or type(bodies[0]) is not bytes:
            run = [session, sender_id, first_n, times * len(bodies), *run_columns(bodies, [])]
            size_bytes = _content_bytes(run)
        else:
            run = [session, sender_id, first_n, times, bodies]
            size_bytes = MESSAGE_OVERHEAD_BYTES + len(bodies[0])
        self._enqueue(log, (run, RECORD_OVERHEAD_BYTES + size_bytes, notify))

    def _enqueue(self, log: int, posted: _Posted) -> None:
        self._waiting[log].append(posted)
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

    async def _is_own(self, session: str, seq: int, content: Content, what: str, layout: Layout | None) -> bool:
        """Return whether the duplicate at `seq` is the caller's own message."""
        self._links.heads.note(session, seq)
        try:
            found = await History(self._links, layout).history(session, seq - 1, 1, None)
        except HistoryTrimmed:
            return False
        except (Unavailable, Forbidden) as error:
            raise Unavailable(f"{what} {UNKNOWN}: {error}") from None
        return [one.body for one in found] == [body_in(content)]

    def send(self, log: int) -> bool:
        """Send the log's posted runs now, as far as `writes_at_once_max` allows. Return whether any were sent."""
        waiting = self._waiting[log]
        before = self._in_flight[log]
        while waiting and self._in_flight[log] < self._limits.writes_at_once_max and not self._is_closed:
            write = _Write(log, *self._take(waiting), self._links.deadline())
            self._in_flight[log] += 1
            link = None if self._links.has_ended(log) else self._links.link(log)
            if link is not None and link.connection is not None and link.is_readable and not self._in_tasks[log]:
                link.ask_now(_read, partial(self._responded, write), wire.Write(write.runs))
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
            self._stored_on, outcomes = await self._links.ask(log, _read, wire.Write(runs), deadline=deadline)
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
        while waiting and room > 0:
            run, size_bytes, notify = waiting[0]
            if (sender := (run[0], run[1])) in runs:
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
