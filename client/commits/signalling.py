"""Sends a signal or a stop to a stored call, as an amendment of its actor's commit (``signals``). No worker is needed. Rules:

1. If a worker is about to decide what becomes of the signal or the stop, its sender waits for that, for a bounded time.
2. The signals of restricted callers may fill only half of the room, so that those of all other callers still succeed.
3. Signals that no call wants must not block one that is needed. So the running call's first signal with a name may use another
   half of the room, and twice the room if the call is suspended for it.
4. A signal goes to the call's present run (``failures.chains``), and its token is the same for all runs.
5. A handler's signal to a failed call is kept in a note, because a replay does not send it again. A continuation may have begun
   without that note, so the present run is then looked up again.
6. A signal is refused if its question already has an answer: a stored signal, or the end of its wait in the journal. Where that
   cannot be seen yet, as before a continuation has inherited its journal, the signal is stored, and no wait gets it.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import InvalidArguments, MessageTooLarge, Overloaded, Unavailable
from trilogue.actors.protocol.limits import MIB, Limits
from trilogue.client.commits.amending import NumberedCommit, amend_commit
from trilogue.client.commits.commits import GroupSessionNames, HandlerCommit
from trilogue.client.commits.failures.chains import PresentRun, present_run
from trilogue.client.commits.failures.kept import publish
from trilogue.client.commits.failures.notes import FailureNote, NoteKind
from trilogue.client.commits.partition_io import PartitionAccess, with_partition_for
from trilogue.client.commits.record_io import entries_of_kind, journal_of
from trilogue.client.commits.signals import (
    RENAMED_KIND,
    REQUEST_KIND,
    SIGNALS_BYTES_MAX,
    SIGNALS_MAX,
    WOKEN_KIND,
    CallSignal,
    asks_once,
    token_of,
)
from trilogue.client.parts import ClientParts

POLL_FIRST_S: Final = 0.004
POLL_S_MAX: Final = 0.25
BODY_SHARE: Final = 16  # The signals take at most this fraction of a message, so that a full commit still fits beside them.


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
    """Implement `CallHandle.signal`. Return None if the signal is kept for a failed call (rule 5)."""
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
    if not asks_once(next((one[3] for one in entries_of_kind(commit, logged, REQUEST_KIND)), None)):
        return False
    renamed = {
        name: recorded for *_, (kind, name, recorded) in entries_of_kind(commit, logged, RENAMED_KIND) if kind == "signal"
    }
    wait = [b"signal", renamed.get(signal.name, signal.name).encode(errors="surrogatepass")]  # See ``matching.waits``.
    return has_rival or any(one[1].split(b" ", 2)[::2] == wait for one in entries_of_kind(commit, logged, WOKEN_KIND))


def _note_for(run: PresentRun, signal: CallSignal, limits: Limits) -> FailureNote | None:
    """Return the note of rule 5, if the call has failed, may still want the signal, and has room for it."""
    if run.failure is None or not run.has_failed or run.notes.is_called_off(run.failure) or _has(run.commit, signal.token):
        return None
    others = [one for one in run.notes.signals_since(run.failure) if one != signal]
    try:
        _check_room(HandlerCommit(run.seq, signals=others), signal, limits, is_restricted=False)
    except Overloaded:
        return None
    return run.failure.followed_by(NoteKind.SIGNALLED, [signal])


def _check_room(commit: HandlerCommit, signal: CallSignal, limits: Limits, is_restricted: bool) -> None:
    bytes_max = min(SIGNALS_BYTES_MAX, limits.body_bytes_max // BODY_SHARE)
    if signal.size_bytes > bytes_max // 2:
        text = f"the signal {signal.name!r} takes {signal.size_bytes:,} bytes, and the limit is {bytes_max // 2:,}"
        raise MessageTooLarge(f"{text}: store the value in a session, and signal its seq")
    halves = 1 if is_restricted else 2
    if signal.seq == commit.cursor + 1 and not any((one.seq, one.name) == (signal.seq, signal.name) for one in commit.signals):
        halves = 4 if commit.suspension is not None and signal.name in commit.suspension.receives else halves + 1
    room_bytes = min(halves * bytes_max // 2, max(bytes_max, limits.body_bytes_max - MIB))  # A commit takes up to 1 MiB.
    size_bytes = sum(one.size_bytes for one in (*commit.signals, signal))
    if 2 * len(commit.signals) >= halves * SIGNALS_MAX or size_bytes > room_bytes:
        raise Overloaded(f"the actor has no room beside the {len(commit.signals):,} signals that its calls have not received")


async def poll_commit(
    parts: ClientParts, group: str, session: str, holds: Callable[[HandlerCommit], bool], patience_s: float
) -> HandlerCommit | None:
    """Return the session's newest commit once `holds` is true of it, or None after `patience_s` (rule 1)."""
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
