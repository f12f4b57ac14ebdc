"""Stores calls to durable actors through the outbox, and waits for their outcomes.

A call is an ordinary message, so the outbox makes it count exactly once. A timeout or a cancellation only ends the wait.

- **Listening.** Before the client submits a call on a connection, it declares there which actor classes it calls (LISTEN). The
  SessionActor then sends each result without a further request. A worker writes its calls itself, and declares them too.
- **Reminders.** On a new connection, the client lists the acked calls that it still waits for (AWAIT). It also lists each call
  once when that has waited for `REMIND_S`. It repeats the whole list only if the SessionActor has dropped a wait.
- **Repeats.** A call with the same key and body joins its original, so that repeats add no load (``repeats``).
- **Bursts.** After very many calls with keys have timed out together, the next such timeouts are postponed. Otherwise the
  repeats could occupy the event loop until they time out again, and leave it no time to send the calls and read their results.
- **Stalls.** A wait of `call` or `outcome` ends with `CallStalled` once its call has had a stall for `stall_patience_ms`, or at
  its timeout if the stall `may_end` the call. Other waits continue.

Large arguments and results travel in pieces (``large_calls``).
"""

import asyncio
import math
from collections.abc import Awaitable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from time import time_ns
from typing import Any, Final, Protocol, cast

from trilogue import wire
from trilogue.actors.net.connection import SCAN_GAP_S_EACH
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import CallTimeout, ConflictingKey, Forbidden, NoResult, TrilogueError, Unavailable
from trilogue.actors.protocol.format.handler_sessions import Stall
from trilogue.actors.protocol.format.headers import Content, HeadedBody, body_in
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.protocol.sequencing.restricted_calls import marked, not_exposed
from trilogue.actors.runtime.tasks import Tasks, Timer
from trilogue.client.calls import large_calls, tracer
from trilogue.client.calls.events import CallProgress, EventSource
from trilogue.client.calls.interface import MethodInterface
from trilogue.client.calls.large_calls import DetachedBody, LargeCalls, StoredValues, Transfers
from trilogue.client.calls.pending_schedules import PendingSchedule
from trilogue.client.calls.repeats import CallIdentity, OriginalCall, Originals, original_body
from trilogue.client.calls.waiting import EarlyResults, Listening, StallWatchers, stalled_error
from trilogue.client.connection.links import Links, PartitionLink
from trilogue.client.connection.queries import History, own_body
from trilogue.client.outbox.input_sizes import check_size
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.partition_flow import PartitionFlow
from trilogue.commits.calls.call_messages import OutgoingSignal, unpack_call
from trilogue.commits.calls.continuations import Choice, resumed_text
from trilogue.commits.calls.large_values import LargeValue, large_value
from trilogue.commits.calls.outcomes import LARGE

DEFAULT_SENDER: Final = "caller"
REMIND_S: Final = 5.0
SWEEP_GAP_S: Final = 0.02
BURST_TIMEOUTS_MIN: Final = 256
BURST_PAUSE_FACTOR: Final = 3
BURST_PAUSE_S_MAX: Final = 5.0
"""A burst postpones timeouts by `BURST_PAUSE_FACTOR` times as long as the last burst has taken, up to this duration."""
AWAIT_CALLS_MAX: Final = 2_000
QUERY_MS_MAX: Final = 86_400_000
ADVICE: Final = "is a worker running, or is the actor blocked? See `trilogue handlers status`"


class StoredCalls(Protocol):
    """What a reference needs from an actor's commits. ``commit_io.stored_calls`` implements it."""

    async def is_done(self, group: str, session: str, seq: int) -> bool: ...
    async def progress(self, group: str, session: str, seq: int) -> CallProgress: ...

    async def unfinished(self, group: str, session: str, method: str) -> int:
        """Return the seq for `ActorMethod.handle` without an argument."""

    async def cancel(self, group: str, session: str, seq: int, running: bool) -> bool: ...

    async def signal(
        self, group: str, session: str, seq: int, signal: OutgoingSignal, *, is_from_handler: bool = False
    ) -> bool | None:
        """Implement `CallHandle.signal`. None says that a failed call keeps the signal."""

    async def resume(self, group: str, session: str, seq: int, choice: Choice | None) -> int: ...

    async def resumed_as(self, group: str, session: str, seq: int) -> int | None:
        """Return the seq of the call's present run, if that is a later one (``commit_io.kept_failures``)."""

    async def continuations(self, calls: Mapping[tuple[str, str], Collection[int]]) -> dict[tuple[str, int], bytes]:
        """Return the packed continuation of each call that has failed, by session and seq. `calls` is by group and session."""

    def events(self, group: str, session: str, seq: int, after: int) -> EventSource: ...

    async def check_schedule(self, group: str, session: str, body: bytes, method: MethodInterface) -> None:
        """Raise `UsageError` if the actor would refuse this SCHEDULE message, as far as that can be found out at once."""

    async def schedules(self, group: str, session: str, method: str, timeout_s: float | None) -> list[PendingSchedule]: ...


class RepeatedOutcome(bytes):
    """What a gateway gets for a call that was a repeat. Its original `seq` may be another caller's, if the key is shared."""

    seq: int


@dataclass(eq=False, slots=True)
class _Wait:
    """One caller that waits for a call's outcome, or only for the call's ack. The outbox uses it as the message's `Waiter`."""

    _caller: Caller
    group: str
    session: str
    timeout_s: float
    wants_outcome: bool
    future: asyncio.Future[Any]
    began_s: float
    seq: int = 0
    is_repeat: bool = False
    is_patient: bool = False  # True if a stall does not end it.
    stall: tuple[float, Stall] | None = None  # With the time at which that ends it.
    is_listed: bool = False  # True once a reminder has listed the call.
    flow: PartitionFlow | None = None  # Set if this client has sent the call.
    original: OriginalCall | None = None  # Set if the call has a key.
    round: int = 0  # Identifies the group of calls in which the `Pacer` counts this call's result as outstanding.

    def done(self) -> bool:
        return self.future.done()

    def set_result(self, ack: Ack, /) -> None:
        if self.wants_outcome:
            self.is_repeat = ack.duplicate
            self._caller.expect(self, ack.seq)
            if self.flow is not None:
                self.round = self.flow.pacer.expects_result(self._caller.loop.time())
        else:
            self.future.set_result(ack)

    def set_exception(self, error: BaseException, /) -> None:
        self.future.set_exception(error)


class Caller:
    """Makes one client's calls to durable actors. A `body` is an encoded call, and a timeout of None means no limit.

    Any call can raise `CallTimeout` or `Forbidden`. With `method`, the client compares ``repeats`` without asking a worker.
    """

    stored: StoredCalls  # Set by the client.

    def __init__(self, links: Links, outbox: Outbox, sender: str | None, values: StoredValues, tasks: Tasks) -> None:
        self.loop = asyncio.get_running_loop()
        self.acts_for_members = False  # If true, all calls count as restricted, although this client's token is not.
        self.acts_for_owner = False  # If that is true too, they may have any method.
        self.originals = Originals(self._join_acked, links.limits)
        self.stall_watchers = StallWatchers()
        self.large = LargeCalls(links, outbox, values, tasks)
        self._transfers = Transfers(links.limits, tasks)
        self._bytes_max = links.limits.body_bytes_max
        self._links = links
        self._outbox = outbox
        self._sender = sender
        self._groups: dict[str, str] = {}  # {actor class: group}, as declared to the SessionActors.
        self._waits: dict[_Wait, None] = {}  # Scanning in the order of allocation is faster than scanning a set.
        self._expected: dict[tuple[str, int], list[_Wait]] = {}  # The acked calls, by (session, seq).
        # The calls for the next AWAIT. A SessionActor needs one lookup for all calls to an actor that arrive together.
        self._unannounced: dict[PartitionLink, list[Any]] = {}
        self._early: EarlyResults | None = None  # Only a worker's client has these.
        self._timer = Timer(self._sweep)
        self._sweep_at_s = math.inf
        self._reminded_s = 0.0
        self._postponed_until_s = -math.inf  # Set by a burst.
        self._relisted_s = -math.inf  # When the awaited calls were last listed again, which omits those without a caller.

    async def call(
        self,
        group: str,
        session: str,
        body: bytes,
        key: str | None,
        timeout_s: float | None,
        sender: str | None = None,
        method: MethodInterface | None = None,
    ) -> bytes:
        """Store a call, and return its outcome. Also raises the errors of `Client.send`, and `NoResult`."""
        if tracer.spans is not None:
            return cast(bytes, await self._run_traced(group, session, body, key, timeout_s, sender, method, True))
        try:
            outcome: bytes = await self._wait(self._enqueue(group, session, body, key, timeout_s, sender, True, method))
        except ConflictingKey as conflict:
            body = await self._original(conflict, group, session, body, timeout_s, method)
            outcome = await self._run(group, session, body, key, timeout_s, sender, True, method)
        return outcome

    async def store(
        self,
        group: str,
        session: str,
        body: bytes,
        key: str | None,
        timeout_s: float | None,
        sender: str | None = None,
        method: MethodInterface | None = None,
    ) -> Ack:
        """Store a call without waiting for it to run. Also raises the errors of `Client.send`."""
        if tracer.spans is not None:
            return cast(Ack, await self._run_traced(group, session, body, key, timeout_s, sender, method, False))
        try:
            ack: Ack = await self._run(group, session, body, key, timeout_s, sender, False, method)
        except ConflictingKey as conflict:
            body = await self._original(conflict, group, session, body, timeout_s, method)
            ack = await self._run(group, session, body, key, timeout_s, sender, False, method)
        return ack

    async def outcome(self, group: str, session: str, seq: int, timeout_s: float | None, method: str = "") -> bytes:
        """Wait for the outcome of the call stored as message `seq`. Also raises `NoResult`. `method` only names the span."""
        work = self.untraced_outcome(group, session, seq, timeout_s, is_for_user=True)
        if (spans := tracer.spans) is not None:
            work = spans.until(spans.begin_result(session, method, seq), work)
        try:
            return await work
        except NoResult as error:
            if (later := await self.resumed_as(group, session, seq)) is not None:
                error.resumed_as, error.args = later, (f"{error}. {resumed_text(later)}",)
            raise

    async def resumed_as(self, group: str, session: str, seq: int) -> int | None:
        """Return the seq of a failed call's continuation, or None if it has none, or if that cannot be found out at once."""
        with suppress(Unavailable, TimeoutError):
            async with asyncio.timeout(self._links.limits.answer_s):
                return await self.stored.resumed_as(group, session, seq)
        return None

    async def untraced_outcome(
        self, group: str, session: str, seq: int, timeout_s: float | None, *, is_for_user: bool = False
    ) -> bytes:
        """Like `outcome`, without a span. Only if it `is_for_user` is a large outcome read, and does a stall end the wait."""
        self._check_callable(session)
        link = self._links.link((await self._links.layout()).log_of(session))
        self._links.notify(self)
        self.expect(wait := self._new_wait(group, session, timeout_s, True), seq)
        wait.is_patient = not is_for_user
        self._request(link, wait)
        outcome: bytes = await self._wait(wait, is_for_user)
        return outcome

    def listen(self, group: str, session: str) -> Listening | None:
        """Ask for the result of a call that is about to be written. Return None if AWAIT must ask for it."""
        if self._links.routes.layout is None or self._outbox.rights() is not None:
            return None
        connection = self._links.link_of(session).connection
        if connection is None:
            return None
        self._early = self._early or EarlyResults(self._links.limits.early_results_bytes_max)
        self._declare(group, session)
        return Listening(connection, self._early.generation)

    def early_outcome(self, session: str, seq: int, listening: Listening) -> bytes | None:
        """Return the outcome of a written call, b"" if it will still arrive, or None if AWAIT must ask for it."""
        assert self._early is not None
        outcome = self._early.take(session, seq)
        return outcome if listening == (self._links.link_of(session).connection, self._early.generation) else None

    def announced_outcome(self, group: str, session: str, seq: int, timeout_s: float | None) -> Awaitable[bytes]:
        """Wait for an outcome that `early_outcome` has just found to be on its way. Also raises `NoResult`."""
        self.expect(wait := self._new_wait(group, session, timeout_s, True), seq)
        wait.is_patient = True
        return self._wait(wait, resolves=False)

    async def check_method(self, session: str, seq: int, method: str, timeout_s: float | None) -> None:
        """Raise `NoResult` if message `seq` is a call to another method. A message that is gone cannot be checked."""
        try:
            async with asyncio.timeout(timeout_s):
                body = await retry_until(math.inf, partial(self._stored_body, session, seq))
        except TimeoutError:
            text = f"call {seq} to {session!r} could not be read within {timeout_s:g} s"
            raise CallTimeout(f"{text}: {self._links.trouble or 'try again'}", seq) from None
        if (call := unpack_call(body)) is not None and call.method != method:
            raise NoResult(f"call {seq} to {session!r} is to the method {call.method!r:.100}, not to {method!r}")

    async def _stored_body(self, session: str, seq: int) -> bytes:
        """Return a call's message, or nothing if that is gone. Raises `Forbidden` and `Unavailable`."""
        if not self.may_read(session):
            return await own_body(self._links, session, seq)
        return b"".join(message.body for message in await History(self._links).left(session, seq - 1, seq))

    def may_read(self, session: str) -> bool:
        """Return whether this client may see all calls to an actor. Otherwise it sees only its own."""
        return (rights := self._outbox.rights()) is None or bool(rights.may("read")(session))

    async def query(self, group: str, session: str, body: bytes, timeout_s: float | None, sender: str | None = None) -> bytes:
        """Run a read-only call without storing it, and return its outcome. Also raises `MessageTooLarge`."""
        value = None
        if type(body) is not bytes or len(body) > self._bytes_max:
            body = self.large.fit(session, body, self.is_restricted)
            value = body.value if isinstance(body, DetachedBody) else None
        if (spans := tracer.spans) is not None:
            span, body = spans.begin_query(session, body, self._bytes_max)
        work = self._query(group, session, body if value is None else large_calls.whole_body(body, value), timeout_s, sender)
        outcome: bytes = await (work if spans is None else spans.until(span, work))
        return outcome

    async def _query(
        self, group: str, session: str, body: bytes | LargeValue, timeout_s: float | None, sender: str | None = None
    ) -> bytes:
        self._check_callable(session)
        rights, is_restricted = self._outbox.rights(), self.acts_for_members and not self.acts_for_owner
        caller = sender or self._sender or (DEFAULT_SENDER if rights is None else rights.name), is_restricted
        problem: object = "it has not returned"

        def failed(error: Unavailable) -> None:
            nonlocal problem
            problem = error

        async def once(body: bytes, layout: Layout) -> bytes:
            link = self._links.link(layout.log_of(session))
            return await link.poll(QUERY_MS_MAX, wire.Query(session, group, body, *caller))

        def ask(body: bytes) -> Awaitable[bytes]:
            return retry_until(math.inf, partial(self._links.across, partial(once, body)), failed)

        try:
            async with asyncio.timeout(timeout_s):
                response = await ask(body) if type(body) is bytes else b""
                if response and response[: large_calls.NOTICE_BYTES] != large_calls.NOTICE:
                    return response
                return await self._transfers.finish(ask, body, response, failed)
        except TimeoutError:
            raise CallTimeout(f"a read-only call to {session!r} took over {timeout_s:g} s ({problem}): {ADVICE}") from None

    def check_exposed(self, label: str, is_exposed: bool) -> None:
        """Raise `Forbidden` if this client may not call the method. The worker would refuse the call too, but later."""
        if not is_exposed and self._outbox.rights() is not None:
            raise not_exposed(label)

    def expect(self, wait: _Wait, seq: int) -> None:
        wait.seq = seq
        self._expected.setdefault((wait.session, seq), []).append(wait)

    def time_out_acked(self) -> None:
        for wait in self._waits:
            if wait.seq and not wait.done():
                wait.set_exception(self._timeout(wait))

    def time_out_hopeless(self, reasons: Mapping[str, str], waited_s: float) -> None:
        """End each limited wait that has lasted `waited_s`, if its session has a reason why the call cannot return."""
        for wait in self._waits:
            is_overdue = waited_s <= self.loop.time() - wait.began_s and wait.timeout_s < math.inf
            if wait.seq and not wait.done() and is_overdue and wait.session in reasons:
                text = f"call {wait.seq} to {wait.session!r} cannot return yet: {reasons[wait.session]}"
                wait.set_exception(CallTimeout(text, wait.seq))

    def close(self, error: TrilogueError) -> None:
        """Fail the waits for acked calls. The outbox fails the waits for calls that are not yet acked."""
        self._timer.stop()
        self.originals.close()
        for wait in self._waits:
            if wait.seq and not wait.done():
                wait.set_exception(type(error)(f"call {wait.seq} to {wait.session!r} is stored and may still run, but {error}"))

    # ------------------------------------------------------------------ called by the links (`ResultListener`)

    def opened(self, link: PartitionLink) -> None:
        if self._early is not None:  # After a restore, the seqs of these results may be used again.
            self._early.clear()
        self._send(link, wire.Listen(self._groups))
        link.has_dropped_waits = True
        self._remind([link], -math.inf)

    def divided(self) -> None:
        self._relisted_s = self.loop.time()
        for session, _ in self._expected:
            self._links.link_of(session)

    def returned(self, results: list[Any]) -> None:
        for session, seq, outcome in results:
            if self.originals.kept:
                is_taken = any(not wait.done() for wait in self._expected.get((session, seq), ()))
                self.originals.returned(session, seq, None if is_taken else outcome)
            if not (waits := self._expected.pop((session, seq), ())) and self._early is not None:
                self._early.add(session, seq, outcome)
            for wait in waits:
                if wait.future.done():
                    continue
                if outcome is not None:
                    wait.future.set_result(outcome)
                else:
                    why = "it was one-way, was skipped or trimmed or does not exist, or its result has expired or was forgotten"
                    if not self.may_read(session):
                        why = f"it is another caller's, or {why}"
                    wait.future.set_exception(NoResult(f"call {seq} to {session!r} has no result: {why}"))
                if (flow := wait.flow) is not None:
                    flow.pacer.got_result(wait.round, has_waiting=flow.waiting)

    def stalled(self, session: str, seq: int, stall: tuple[str, str, str, bool] | None) -> None:
        found = None if stall is None else Stall(*stall)
        due_s = math.inf if found and found.may_end else self.loop.time() + self._links.limits.stall_patience_ms / 1000
        for wait in self._expected.get((session, seq), ()):
            if not wait.is_patient:
                wait.stall = None if found is None else (due_s if wait.stall is None else min(due_s, wait.stall[0]), found)
                if due_s < self._sweep_at_s:
                    self._sweep_at_s = due_s
                    self._timer.at(due_s)
        self.stall_watchers.tell((session, seq), found)

    # ------------------------------------------------------------------ internals

    @property
    def is_restricted(self) -> bool:
        return self.acts_for_members or self._outbox.rights() is not None

    def _original(
        self,
        conflict: ConflictingKey,
        group: str,
        session: str,
        body: bytes,
        timeout_s: float | None,
        method: MethodInterface | None,
    ) -> Awaitable[bytes]:
        def compare(comparison: bytes) -> Awaitable[bytes]:
            if self.is_restricted:
                check_size(len(comparison), self._links.limits)
            return self._query(
                group, session, large_value(comparison) if len(comparison) > self._bytes_max else comparison, None
            )

        large = None if self.is_restricted else self.large
        return original_body(conflict, self._stored_body, session, body, method or compare, timeout_s, large)

    def _run(self, *call: Any) -> Awaitable[Any]:
        return self._wait(self._enqueue(*call))

    def _run_traced(
        self,
        group: str,
        session: str,
        body: bytes,
        key: str | None,
        timeout_s: float | None,
        sender: str | None,
        method: MethodInterface | None,
        waits: bool,
    ) -> Awaitable[Any]:
        spans, bytes_max = tracer.spans, self._outbox.limits.body_bytes_max
        assert spans is not None
        if type(body) is not bytes or len(body) > bytes_max:
            body = self.large.fit(session, body, self.is_restricted)
        if self.is_restricted:
            bytes_max -= len(marked(b"", self.acts_for_owner))  # The mark of a restricted call is added later.
        span, content = spans.begin_call(session, body, bytes_max)

        async def attempt(content: Content) -> Any:
            wait = self._enqueue(group, session, content, key, timeout_s, sender, waits, method)
            try:
                return await self._wait(wait)
            finally:
                if wait.seq:
                    spans.note_seq(span, wait.seq)

        async def run() -> Any:
            try:
                return await attempt(content)
            except ConflictingKey as conflict:
                original = await self._original(conflict, group, session, body, timeout_s, method)
                return await attempt(spans.with_trace(span, original, bytes_max))

        return spans.until(span, run())

    def _new_wait(self, group: str, session: str, timeout_s: float | None, wants_outcome: bool) -> _Wait:
        limit_s = math.inf if timeout_s is None else timeout_s
        return _Wait(self, group, session, limit_s, wants_outcome, self.loop.create_future(), self.loop.time())

    def _enqueue(
        self,
        group: str,
        session: str,
        body: Content,
        key: str | None,
        timeout_s: float | None,
        sender: str | None,
        waits: bool,
        method: MethodInterface | None = None,
    ) -> _Wait:
        rights = self._outbox.rights()
        if rights is not None and method is not None:
            self.check_exposed(method.label, method.is_exposed)
        if waits:
            self._declare(group, session)
        if sender is None and self._sender is None:
            sender = DEFAULT_SENDER if rights is None else rights.name
        attachment = None
        if type(body) is not bytes or len(body) > self._bytes_max:
            body, attachment = self.large.split(group, session, body, self.is_restricted)
        if self.acts_for_members:
            body = HeadedBody(body_in(body), marked(body.headers if isinstance(body, HeadedBody) else b"", self.acts_for_owner))
        wait = self._new_wait(group, session, timeout_s, waits)
        if key is None:
            if attachment is None:
                wait.flow = self._outbox.enqueue(session, body, sender, wait, time_ns() // 1000, None, True)
            else:
                wait.flow = self._outbox.enqueue_attached(attachment, session, body, sender, wait, time_ns() // 1000, None)
            return wait
        identity = CallIdentity(group, session, sender, key, body_in(body))
        original = self.originals.find(identity, self._outbox.refusals)
        has_joined = original is not None
        if original is None:
            # JSON comes from other programs, which may get the result elsewhere and then expect the key to be free.
            original = OriginalCall(self.originals, identity, keeps_outcome=method is not None)
            if attachment is None:
                original.flow = self._outbox.enqueue(session, body, sender, original, time_ns() // 1000, key, True)
            else:
                original.flow = self._outbox.enqueue_attached(
                    attachment, session, body, sender, original, time_ns() // 1000, key
                )
            original.ticket = self._outbox.last_ticket
            original.requested_s = wait.began_s if waits else -math.inf
            self.originals.calls[identity] = original
        wait.original = original
        wait.flow = original.flow
        if original.ack is None:
            original.waits[wait] = has_joined
        else:
            self._join_acked(original, wait)
        return wait

    def _declare(self, group: str, session: str) -> None:
        if self._groups.get(name := session.partition("/")[0]) != group:
            if self._early is not None and name in self._groups:  # A call that is on its way may now count for that group.
                self._early.clear()
            self._groups[name] = group
            for link in self._links.notify(self):
                self._send(link, wire.Listen({name: group}))

    def _join_acked(self, original: OriginalCall, wait: _Wait) -> None:
        """Respond to a repeat, or let it wait for its original's result."""
        ack = original.ack
        assert ack is not None
        if not wait.wants_outcome or original.outcome:
            self.originals.drop(ack.session, ack.seq)
            wait.seq = ack.seq
            wait.future.set_result(original.outcome if wait.wants_outcome else ack._replace(duplicate=True))
            return
        wait.set_result(ack)
        # No reminder covers a call whose callers each wait only briefly.
        if original.requested_s <= max(self._relisted_s, wait.began_s - REMIND_S):
            original.requested_s = self.loop.time()
            self._request(self._links.link_of(wait.session), wait)

    def _request(self, link: PartitionLink, wait: _Wait) -> None:
        if not self._unannounced:
            self.loop.call_soon(self._announce)
        self._unannounced.setdefault(link, []).append((wait.session, wait.group, wait.seq))

    async def _wait(self, wait: _Wait, resolves: bool = True) -> Any:
        self._waits[wait] = None
        if (due_s := wait.began_s + (wait.timeout_s if wait.timeout_s < REMIND_S else REMIND_S)) < self._sweep_at_s:
            self._sweep_at_s = due_s
            self._timer.at(due_s)
        try:
            response = await wait.future
        except BaseException:
            if wait.original is not None:
                wait.original.waits.pop(wait, None)
            if wait in (others := self._expected.get((wait.session, wait.seq), [])):
                others.remove(wait)
                if wait.original is not None:
                    if wait.stall is not None:  # A repeat must ask again, to learn of the stall.
                        wait.original.requested_s = -math.inf
                    self.originals.keep(wait.original)
                if not others:
                    del self._expected[wait.session, wait.seq]
            raise
        finally:
            del self._waits[wait]
        if wait.wants_outcome and response[:2] == LARGE and resolves:
            response = await self.large.result(wait.session, wait.seq, response, wait.began_s + wait.timeout_s)
        if wait.is_repeat and self.acts_for_members:
            response = RepeatedOutcome(response)
            response.seq = wait.seq
        return response

    def _sweep(self) -> None:
        """Fail the waits that have timed out, and send the reminders. One shared timer is cheaper than one per call."""
        now_s = self.loop.time() + 0.001  # uvloop's timers have a resolution of 1 ms
        if now_s - self._reminded_s >= REMIND_S:
            self._reminded_s = now_s
            self.originals.shrink()
            self._remind(self._links.notify(self), now_s - REMIND_S)
        next_s = self._reminded_s + REMIND_S if self._waits else math.inf
        keyed_timeouts = 0
        for wait in self._waits:
            due_s = wait.began_s + wait.timeout_s
            if wait.stall is not None:
                due_s = min(due_s, wait.stall[0])
            if wait.original is not None and due_s < self._postponed_until_s:
                due_s = self._postponed_until_s
            if due_s > now_s:
                if due_s < next_s:
                    next_s = due_s
            elif not wait.done():
                wait.set_exception(self._timeout(wait))
                keyed_timeouts += wait.original is not None
        if keyed_timeouts >= BURST_TIMEOUTS_MIN:
            self.loop.call_soon(self._postpone_timeouts, now_s)  # It runs after the callers have made their repeats.
        self._sweep_at_s = max(next_s, now_s + max(SWEEP_GAP_S, SCAN_GAP_S_EACH * len(self._waits)))
        if self._waits:
            self._timer.at(self._sweep_at_s)

    def _postpone_timeouts(self, burst_began_s: float) -> None:
        now_s = self.loop.time()
        self._postponed_until_s = now_s + min(BURST_PAUSE_FACTOR * (now_s - burst_began_s), BURST_PAUSE_S_MAX)

    def _timeout(self, wait: _Wait) -> CallTimeout:
        if wait.stall is not None:
            return stalled_error(wait.session, wait.seq, wait.stall[1])
        if wait.seq:
            text = f"call {wait.seq} to {wait.session!r} has not returned within {wait.timeout_s:g} s, and may still run"
            return CallTimeout(f"{text}: {ADVICE}", wait.seq)
        text = f"a call to {wait.session!r} was not acked within {wait.timeout_s:g} s, and may still run"
        trouble = self._links.trouble or self.large.troubles.get(wait.session)
        return CallTimeout(f"{text}: {trouble or 'repeat a call only with the same key, and a longer timeout'}")

    def _remind(self, links: list[PartitionLink], began_before_s: float) -> None:
        calls = {link.log: list[Any]() for link in links}
        unsure = {link.log for link in links if _may_have_dropped_waits(link)}
        if unsure:
            self._relisted_s = self.loop.time()
        for (session, seq), waits in self._expected.items():
            is_due = not waits[-1].is_listed and waits[0].began_s <= began_before_s
            if is_due or unsure:
                log = self._links.known_layout.log_of(session)
                if log in calls and (is_due or log in unsure):
                    waits[-1].is_listed = True
                    calls[log] += ((session, group, seq) for group in {wait.group for wait in waits})
        for link in links:
            link.has_dropped_waits = False
            self._send_awaits(link, calls[link.log])

    def _announce(self) -> None:
        unannounced, self._unannounced = self._unannounced, {}
        for link, calls in unannounced.items():
            self._send_awaits(link, calls)

    def _send_awaits(self, link: PartitionLink, calls: list[Any]) -> None:
        for at in range(0, len(calls), AWAIT_CALLS_MAX):
            self._send(link, wire.Await(calls[at : at + AWAIT_CALLS_MAX]))

    def _send(self, link: PartitionLink, message: wire.Message) -> None:
        if link.connection is not None:
            link.connection.send(message)

    def _check_callable(self, session: str) -> None:
        if (rights := self._outbox.rights()) is not None and (refusal := rights.refusal(wire.OwnCall(session, 1))):
            raise Forbidden(refusal)


def _may_have_dropped_waits(link: PartitionLink) -> bool:
    return link.connection is not None and (link.has_dropped_waits or not link.flow.is_open)
