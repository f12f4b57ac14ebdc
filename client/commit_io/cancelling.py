"""Cancels, stops and signals stored calls, as amendments of their actors' commits (``commits.long_calls``). No worker is
needed.

A call that has not begun, or a timer that has not fired, is *cancelled*, and never runs. One that has begun can get a *stop*
instead. A commit does not show that a brief call is running, so the connected workers are asked first
(``protocol.delivery.contests``). Only what a crashed worker had begun stays unknown.

Both concern the call's present run (``kept_failures``), and call off its failure (``commits.failures``). The stop of a failed
call with a journal is a note first. The call is then resumed, and its continuation only compensates.

If a stopped call awaits others, the workers of all groups get a *notice*, and hold those back. A notice is a contest of a
commit number that cannot exist, so each SessionActor relays it.

Signals and stops follow these rules:

- If a worker is about to decide what becomes of the signal or the stop, its sender waits for that, for a bounded time.
- The signals of restricted callers may fill only half of the room, so that those of all other callers still succeed.
- Signals that no call wants must not block one that is needed. So the running call's first signal with a name may use another
  half of the room, and twice the room if the call is suspended for it.
- A signal goes to the call's present run (``kept_failures``), and its token is the same for all runs.
- A handler's signal to a failed call is kept in a note, because a replay does not send it again. A continuation may have begun
  without that note, so the present run is then looked up again.
- A signal is refused if its question already has an answer: a stored signal, or the end of its wait in the journal. Where that
  cannot be seen yet, as before a continuation has inherited its journal, the signal is stored, and no wait gets it.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection
from enum import Enum, auto
from functools import partial
from itertools import starmap
from typing import Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.delivery.contests import Begun
from trilogue.actors.protocol.errors import InvalidArguments, MessageTooLarge, NoResult, Overloaded, Unavailable, UsageError
from trilogue.actors.protocol.limits import MIB, Limits
from trilogue.client.commit_io.amending import CommitConflict, NumberedCommit, amend_commit
from trilogue.client.commit_io.chunk_io import entries_of_kind, journal_of, with_timers
from trilogue.client.commit_io.kept_failures import PresentRun, present_run, publish
from trilogue.client.commit_io.partition_io import PartitionAccess, with_partition_for
from trilogue.client.commit_io.resuming import resume_calls
from trilogue.client.connection.queries import History
from trilogue.client.parts import ClientParts
from trilogue.commits import long_calls, origins, timers
from trilogue.commits.calls.outcomes import Cancellation, is_cancellation
from trilogue.commits.commit import SIGNALLED, GroupSessionNames, HandlerCommit
from trilogue.commits.failures import FailureNote, NoteKind
from trilogue.commits.long_calls import RENAMED_KIND, WOKEN_KIND, CallSignal, token_of

POLL_FIRST_S: Final = 0.004
POLL_S_MAX: Final = 0.25
BODY_SHARE: Final = 16  # The signals take at most this fraction of a message, so that a full commit still fits beside them.
STOP_NOTICE: Final = -1
NOTICE_S_MAX: Final = 2.0  # A worker that has not confirmed a notice by then still gets it.


class SignalRequest(NamedTuple):
    """A signal for the call that has the seq `seq` among its runs. `value` is as in `CallSignal`."""

    seq: int
    name: str
    key: str
    value: bytes | str
    is_queued: bool  # Whether the method has a `signal_queue` for the name.
    is_restricted: bool = False
    is_from_handler: bool = False

    def for_run(self, run: PresentRun) -> CallSignal:
        """Return the signal as it goes to the call's present run. A stored token may be derived from the seq of any run."""
        tokens = (token_of(seq, self.name, self.key) for seq in run.seqs)
        token = next((one for one in tokens if _has(run.commit, one)), None)
        origin = run.seq if run.chain is None else run.chain.origin
        return CallSignal(run.seq, self.name, token or token_of(origin, self.name, self.key), self.value)


async def signal_call(parts: ClientParts, group: str, session: str, request: SignalRequest) -> bool | None:
    """Implement `CallHandle.signal`. Return None if the signal is kept for a failed call."""
    limits = parts.links.limits
    _check_room(HandlerCommit(0), CallSignal(request.seq, request.name, b"", request.value), limits, request.is_restricted)

    async def change(
        access: PartitionAccess, names: GroupSessionNames, signal: CallSignal, newest: NumberedCommit
    ) -> HandlerCommit | None:
        commit = newest.commit
        if _has(commit, signal.token) or signal.seq <= commit.cursor or signal.seq in commit.cancelled:
            return None
        if not request.is_queued and await _is_answered(access, names, session, commit, signal):
            return None
        _check_room(commit, signal, limits, request.is_restricted)
        return commit._replace(signals=[*commit.signals, signal])

    async def once(access: PartitionAccess, names: GroupSessionNames) -> tuple[HandlerCommit, CallSignal, bool] | None:
        has_workers = bool((await access.workers()).get(group))
        run = await present_run(access, names, session, request.seq)
        while request.is_from_handler and (note := _note_for(run, signal := request.for_run(run), limits)) is not None:
            if signal in run.notes.signals_since(note):
                return None
            await publish(access, names, session, note)
            run = await present_run(access, names, session, request.seq)
        changing = partial(change, access, names, signal := request.for_run(run))
        amended = await amend_commit(access, names, session, changing, wakes=False, signals=True, newest=run.newest)
        return amended.commit, signal, has_workers

    def is_awaited(commit: HandlerCommit) -> bool:
        is_next = signal in commit.signals and signal.seq == commit.cursor + 1 and commit.parked is None
        return is_next and commit.suspension is not None and signal.name in commit.suspension.receives

    if (found := await retry_until(parts.links.deadline(), partial(with_partition_for, parts, group, session, once))) is None:
        return None
    commit, signal, has_workers = found
    is_stored = _has(commit, signal.token)
    if has_workers and is_awaited(commit):
        wait_s = parts.links.limits.signal_verdict_ms / 1000
        commit = await poll_commit(parts, group, session, lambda newer: signal not in newer.signals, wait_s) or commit
    if refusal := commit.taken.get(signal.token):
        raise InvalidArguments(f"call {signal.seq} of {session!r} has refused the signal {signal.name!r}: {refusal}")
    return is_stored


def _has(commit: HandlerCommit, token: bytes) -> bool:
    return token in commit.taken or any(one.token == token for one in commit.signals)


async def _is_answered(
    access: PartitionAccess, names: GroupSessionNames, session: str, commit: HandlerCommit, signal: CallSignal
) -> bool:
    """Return whether the signal's name stands for a question that has its answer, or has timed out."""
    has_rival = any((one.seq, one.name) == (signal.seq, signal.name) for one in commit.signals)
    if signal.seq != commit.cursor + 1 or commit.steps_timer:
        return has_rival
    if not has_rival and commit.suspension is not None and signal.name in commit.suspension.receives:
        return False  # The usual signal needs no journal.
    if (logged := await journal_of(access, names, session, commit)) is None:
        raise Unavailable(f"a worker has changed the journal of {session!r} concurrently: try again")
    if not long_calls.asks_once(next((one[3] for one in entries_of_kind(commit, logged, long_calls.REQUEST_KIND)), None)):
        return False
    renamed = {
        name: recorded for *_, (kind, name, recorded) in entries_of_kind(commit, logged, RENAMED_KIND) if kind == "signal"
    }
    wait = [b"signal", renamed.get(signal.name, signal.name).encode(errors="surrogatepass")]  # See ``replay.matching``.
    return has_rival or any(one[1].split(b" ", 2)[::2] == wait for one in entries_of_kind(commit, logged, WOKEN_KIND))


def _note_for(run: PresentRun, signal: CallSignal, limits: Limits) -> FailureNote | None:
    """Return the note that keeps a signal, if the call has failed, may still want the signal, and has room for it."""
    if run.failure is None or not run.has_failed or run.notes.is_called_off(run.failure) or _has(run.commit, signal.token):
        return None
    others = [one for one in run.notes.signals_since(run.failure) if one != signal]
    try:
        _check_room(HandlerCommit(run.seq, signals=others), signal, limits, is_restricted=False)
    except Overloaded:
        return None
    return run.failure.followed_by(NoteKind.SIGNALLED, [signal])


def _check_room(commit: HandlerCommit, signal: CallSignal, limits: Limits, is_restricted: bool) -> None:
    bytes_max = min(long_calls.SIGNALS_BYTES_MAX, limits.body_bytes_max // BODY_SHARE)
    if signal.size_bytes > bytes_max // 2:
        text = f"the signal {signal.name!r} takes {signal.size_bytes:,} bytes, and the limit is {bytes_max // 2:,}"
        raise MessageTooLarge(f"{text}: store the value in a session, and signal its seq")
    halves = 1 if is_restricted else 2
    if signal.seq == commit.cursor + 1 and not any((one.seq, one.name) == (signal.seq, signal.name) for one in commit.signals):
        halves = 4 if commit.suspension is not None and signal.name in commit.suspension.receives else halves + 1
    room_bytes = min(halves * bytes_max // 2, max(bytes_max, limits.body_bytes_max - MIB))  # A commit takes up to 1 MiB.
    size_bytes = sum(one.size_bytes for one in (*commit.signals, signal))
    if 2 * len(commit.signals) >= halves * long_calls.SIGNALS_MAX or size_bytes > room_bytes:
        raise Overloaded(f"the actor has no room beside the {len(commit.signals):,} signals that its calls have not received")


async def poll_commit(
    parts: ClientParts, group: str, session: str, holds: Callable[[HandlerCommit], bool], patience_s: float
) -> HandlerCommit | None:
    """Return the session's newest commit once `holds` is true of it, or None after `patience_s`."""
    clock, delay_s = asyncio.get_running_loop().time, POLL_FIRST_S
    end_s = clock() + patience_s
    newest = partial(with_partition_for, parts, group, session, lambda access, names: access.newest_commit(names, session))
    while clock() < end_s:
        await asyncio.sleep(delay_s)
        _, commit = await retry_until(parts.links.deadline(), newest)
        if holds(commit):
            return commit
        delay_s = min(1.5 * delay_s, POLL_S_MAX)
    return None


class Verdict(Enum):
    CANCELLED = auto()
    BEGUN = auto()  # A commit shows that it has begun.
    RUNNING = auto()  # Only a worker knows that it has begun. After a crash of that worker, it can be cancelled.
    STOPPING = auto()  # It has begun, and has a stop.
    NO_ROOM = auto()  # The actor has `cancelled_calls_max` cancelled calls.


async def cancel_calls(
    access: PartitionAccess,
    names: GroupSessionNames,
    session: str,
    seqs: Collection[int],
    why: Cancellation,
    *,
    stops: bool = False,
    newest: tuple[int, bytes | None] | None = None,
    have_begun: bool = False,
) -> dict[int, Verdict]:
    """Try once to cancel these calls. The result omits those for which another commit came first. Raises `Unavailable`.

    With `stops`, each call that has begun and not ended gets a stop. `newest` is as in `amend_commit`. `have_begun` says
    that the calls continue a journal.
    """
    verdicts: dict[int, Verdict] = {}
    added: list[int] = []
    stopped: list[int] = []

    async def change(newest: NumberedCommit) -> HandlerCommit | None:
        commit = newest.commit
        verdicts.update({seq: Verdict.BEGUN for seq in seqs if have_begun or commit.has_begun(seq)})
        verdicts.update({seq: Verdict.CANCELLED for seq in seqs if seq in commit.cancelled})
        waiting = sorted({*seqs} - verdicts.keys())
        begun = await _contest(access, names, session, newest.number) if waiting else []
        begun_upto = max((one.seq for one in begun), default=0)
        for seq in waiting:
            if seq <= begun_upto:
                verdicts[seq] = Verdict.RUNNING
            elif len(commit.cancelled) + len(added) >= access.limits.cancelled_calls_max and seq > commit.cursor + 1:
                verdicts[seq] = Verdict.NO_ROOM
            else:
                added.append(seq)
        if stops:
            stopped.extend(seq for seq in seqs if seq > commit.cursor and verdicts.get(seq) in (Verdict.BEGUN, Verdict.RUNNING))
        changed = _with_stops(commit, stopped)
        if added:
            changed = changed._replace(cancelled={**commit.cancelled, **dict.fromkeys(added, int(why))})
        return None if changed is commit else changed

    try:
        amended = await amend_commit(access, names, session, change, wakes=False, signals=stops, newest=newest)
    except CommitConflict:
        return {seq: verdict for seq, verdict in verdicts.items() if seq not in stopped}
    if stopped and amended.commit.call_seqs and holds_calls(amended.commit):
        await announce_stop(access, names, session)
    return verdicts | dict.fromkeys(added, Verdict.CANCELLED) | dict.fromkeys(stopped, Verdict.STOPPING)


def holds_calls(commit: HandlerCommit) -> bool:
    """Return whether the commit's unfinished call has a stop that has yet to reach the calls that it awaits."""
    stop = long_calls.stop_of(commit.cursor + 1)
    return stop in commit.signals and commit.taken.get(stop.token, long_calls.PASSING_ON) == long_calls.PASSING_ON


async def announce_stop(access: PartitionAccess, names: GroupSessionNames, session: str) -> None:
    """Give all workers the notice of this actor's stored stop. That only saves work, so a failure is ignored."""
    with contextlib.suppress(Unavailable, TimeoutError):
        async with asyncio.timeout(NOTICE_S_MAX):
            groups = map(access.names_of, sorted({names.group, *await access.workers()}))
            await asyncio.gather(*(_contest(access, one, session, STOP_NOTICE) for one in groups), return_exceptions=True)


def _with_stops(commit: HandlerCommit, seqs: Collection[int]) -> HandlerCommit:
    """Return the commit with stops for these calls. If the first has failed, its next attempt is due at once."""
    new, parked = [stop for stop in map(long_calls.stop_of, seqs) if stop not in commit.signals], commit.parked
    has_failed = parked is not None and parked.attempts and not parked.timer and parked.seq in seqs and commit.claim is None
    if parked is not None and has_failed and (new or commit.needs_operator):
        parked = parked._replace(retry_us=SIGNALLED)
    elif not new:
        return commit
    return commit._replace(signals=[*commit.signals, *new], parked=parked)


async def _contest(access: PartitionAccess, names: GroupSessionNames, session: str, number: int) -> list[Begun]:
    """Return what the workers have begun. They begin nothing else on commit `number` without writing its successor first."""
    request = wire.Contest(names.group, session, number)
    return await access.links.ask(access.log, lambda items: [*starmap(Begun, items)], request)


async def check_call_exists(history: History, session: str, seq: int) -> None:
    if seq > (await history.heads([session]))[session]:
        raise UsageError(f"{session!r} has no call {seq}")


async def call_off(
    access: PartitionAccess, names: GroupSessionNames, session: str, seq: int, run: PresentRun, *, stops: bool
) -> tuple[PresentRun, Verdict]:
    """Try once to cancel or stop the call `seq`. Return its present run, and the verdict on that. Raises `Unavailable`."""
    while (note := _closing_note(seq, run, stops=stops)) is not None:
        await publish(access, names, session, note)
        run = await present_run(access, names, session, seq)  # It may have been resumed meanwhile.
    if run.has_failed and not run.has_journal:
        return run, Verdict.CANCELLED
    if run.has_failed and stops:
        await resume_calls(access.parts, names.group, session, [lambda _: run.failure])
        if not (run := await present_run(access, names, session, seq)).has_ended:
            return run, Verdict.STOPPING  # A second stop would end the call at once if the first has parked it.
    is_waiting = run.unfinished and not (run.has_journal or run.commit.has_begun(run.seq))
    cancel = partial(cancel_calls, stops=stops, newest=run.newest, have_begun=_has_begun(seq, run, stops=stops))
    verdicts = await cancel(access, names, session, run.unfinished if is_waiting else [run.seq], Cancellation.REQUESTED)
    if run.seq not in verdicts:
        await access.wake(names, session)  # This pauses a busy worker briefly, so that the next attempt wins.
        raise CommitConflict(f"a worker kept changing {session!r} concurrently: try again")
    return run, verdicts[run.seq]


def _has_begun(seq: int, run: PresentRun, *, stops: bool) -> bool:
    """Return whether an earlier run makes the call count as begun. A cancel of a resumption's own seq only takes that back."""
    return run.has_journal and (stops or seq != run.seq or seq not in run.resumptions)


def _closing_note(seq: int, run: PresentRun, *, stops: bool) -> FailureNote | None:
    """Return the note that calls off the call's failure, unless it has that, or the request leaves the call as it is."""
    goes_on = run.commit.has_begun(run.seq) or (not stops and _has_begun(seq, run, stops=stops))
    if (failure := run.failure) is None or (goes_on and not run.has_failed):
        return None
    signals = [long_calls.stop_of(failure.seq)] if stops and run.has_journal else []
    is_noted = run.notes.is_called_off(failure) and all(one in run.notes.signals_since(failure) for one in signals)
    return None if is_noted else failure.followed_by(NoteKind.CLOSED, signals)


async def cancel_call(parts: ClientParts, group: str, session: str, seq: int, *, running: bool = False) -> bool:
    is_first_attempt = True

    async def once(access: PartitionAccess, names: GroupSessionNames) -> bool:
        nonlocal is_first_attempt
        has_workers = running and bool((await access.workers()).get(group))
        run = await present_run(access, names, session, seq)
        if running and is_first_attempt:  # A later attempt could find its own stop.
            if long_calls.stop_of(run.seq).token in run.commit.taken:
                return await _ends_by_earlier_stop(parts, group, session, run.seq, run.commit)
            is_first_attempt = False
        run, verdict = await call_off(access, names, session, seq, run, stops=running)
        if verdict is Verdict.NO_ROOM:
            most = access.limits.cancelled_calls_max
            raise Overloaded(f"{session!r} has {most:,} cancelled calls that it has not reached: let it run")
        is_queued = run.has_journal and not run.commit.has_begun(run.seq)  # It gets its stop when its turn comes.
        if verdict is Verdict.CANCELLED or (verdict is Verdict.STOPPING and is_queued):
            return True
        if run.has_failed and run.seq < seq and not running:  # An earlier request may have taken a resumption back.
            return seq in run.commit.cancelled or await _has_passed_cancelled(parts, group, session, seq, run.commit.cursor)
        return not run.has_failed and await _was_cancelled(access, names, session, run.seq, running, has_workers)

    return await retry_until(parts.links.deadline(), partial(with_partition_for, parts, group, session, once))


async def _ends_by_earlier_stop(parts: ClientParts, group: str, session: str, seq: int, commit: HandlerCommit) -> bool:
    """A method gets only one stop. But this request may be a repetition, so a brief compensation is waited for."""

    def is_decided(newer: HandlerCommit) -> bool:
        return newer.cursor >= seq or newer.suspension is not None or newer.parked is not None

    if not is_decided(commit):
        commit = await poll_commit(parts, group, session, is_decided, parts.links.limits.stop_verdict_ms / 1000) or commit
    return await _has_passed_cancelled(parts, group, session, seq, commit.cursor)


async def _was_cancelled(
    access: PartitionAccess, names: GroupSessionNames, session: str, seq: int, running: bool, has_workers: bool
) -> bool:
    """Return whether a call that has begun is cancelled.

    The call may end before its worker has seen the stop, so this waits for the worker. After a failover, one that is not yet
    connected may be running the call. Only a suspended call is sure to get its stop from such a worker.
    """
    stop = long_calls.stop_of(seq)

    def is_decided(commit: HandlerCommit) -> bool:
        is_asleep = commit.needs_operator or (commit.suspension is not None and not has_workers)
        return stop.token in commit.taken or stop not in commit.signals or is_asleep

    _, commit = await access.newest_commit(names, session)
    if running and not is_decided(commit):
        wait_s = access.limits.stop_verdict_ms / 1000
        commit = await poll_commit(access.parts, names.group, session, is_decided, wait_s) or commit
    if running and (stop.token in commit.taken or stop in commit.signals):
        return True
    if running and (failure := (await present_run(access, names, session, seq)).failure) and stop in failure.signals:
        return True  # It has failed before it got to its stop, and compensates when it is resumed.
    return await _has_passed_cancelled(access.parts, names.group, session, seq, commit.cursor)


async def _has_passed_cancelled(parts: ClientParts, group: str, session: str, seq: int, cursor: int) -> bool:
    """Return whether the actor has ended the call as cancelled. An earlier attempt may have succeeded without a response."""
    try:
        return seq <= cursor and is_cancellation(
            await parts.caller.untraced_outcome(group, session, seq, parts.links.limits.answer_s)
        )
    except NoResult:
        return False


async def cancel_timer(parts: ClientParts, group: str, session: str, name: str) -> bool:
    """Remove a timer, and return whether it existed. Raises `UsageError` if its event has begun, or if any event is running."""

    async def change(access: PartitionAccess, names: GroupSessionNames, newest: NumberedCommit) -> HandlerCommit | None:
        commit = await with_timers(access, names, session, newest.commit)
        if name not in commit.timers:
            return None
        # The next time of a repeating schedule has the same name, so the due time tells whether that has begun.
        begun = {(one.timer, one.due_us) for one in await _contest(access, names, session, newest.number)}
        if commit.unfinished_timer == name or (name, commit.timer_due_us(name)) in begun:
            raise UsageError("this scheduled call has begun: skip it instead")
        # A new commit would make the running event start again.
        if commit.claim is not None or any(timer == f"!{name}" and timer in commit.timers for timer, _ in begun):
            raise UsageError(f"{session!r} is running a call: wait for its end, or pause the actor first")
        return commit._replace(
            timers=timers.without(commit.timers, name),
            steps_timer=commit.steps_timer if commit.steps else "",
            trail=origins.with_timer(commit.trail, commit.cursor, name, 0),
        )

    async def once(access: PartitionAccess, names: GroupSessionNames) -> bool:
        return (await amend_commit(access, names, session, partial(change, access, names))).has_changed

    return await retry_until(parts.links.deadline(), partial(with_partition_for, parts, group, session, once))
