"""Replays calls that no crash and no wait would replay, to find what differs between their attempts.

A call with a journal is replayed before the commit that ends it, and before the first that suspends it. That commit waits. The
replay is a trial (``reading_host``) of the commit before, as after a crash: it runs no step, and changes nothing. Only a
difference counts. The call continues as it would in production, and the test gets the reason.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, cast

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.client.commit_io.chunk_io import load_log, read_state
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits.chunked_log import unread_log
from trilogue.commits.commit import NO_LOGS, GroupSessionNames, HandlerCommit, Parked
from trilogue.durable.handlers.resources import Resources
from trilogue.durable.management.reading_host import ReplayTrial, StoredWork
from trilogue.durable.replay.journal import Kind
from trilogue.durable.replay.recorder import journal_of
from trilogue.durable.retries import Difference
from trilogue.durable.workers.rules.effects import HandledSession, WriteCommitEffect
from trilogue.durable.workers.rules.pending_events import runs_up_to
from trilogue.testing.crashes import Failure
from trilogue.testing.loops import HandlerTimers, WorkerLoop, own_timers

POLL_S: Final = 0.002
IDLE_S: Final = 0.05
REPLAY_S_MAX: Final = 5.0
"""A replay that waits for something outside of its steps is given up after this, or after `IDLE_S` at its journal's end."""
_ADVICE: Final = "After a crash or a wait, this call would be parked. To test without such replays, set `replays=False`"


class Replays:
    """Chooses the calls of one test system to replay, and keeps their `differences` by app and session."""

    def __init__(self) -> None:
        self.is_on = True
        self.on_difference: Callable[[Failure], object] = id
        self.differences: dict[tuple[str, str], Failure] = {}
        self._suspended: set[str] = set()  # The names of the commits whose unfinished events have been suspended before.

    def precedes(self, write: WriteCommitEffect) -> bool:
        """Return whether a replay must precede this commit, which ends a call with a journal or first suspends it."""
        last, commit, name = write.handled.commit, write.commit, write.handled.name
        is_first = commit.suspension is not None and name not in self._suspended
        if is_first:
            self._suspended.add(name)
        elif not commit.steps:
            self._suspended.discard(name)
        if not self.is_on or last is None or not last.steps or last.claim is None or commit.parked is not None:
            return False  # Without a claim, the attempt has added nothing to the journal that it has replayed.
        return is_first or not commit.steps

    async def replay(
        self, access: PartitionAccess, names: GroupSessionNames, live: HandledSession, resources: Resources
    ) -> None:
        """Replay the session's unfinished event, and note its difference if it has one."""
        key = names.group, live.session
        with suppress(TrilogueError, TimeoutError):  # The worker has ended meanwhile, or the replay hangs.
            if live.commit is None or (work := await _stored_work(access, names, live, live.commit)) is None:
                return
            if journal_of(work.commit.steps, work.journal).get(Kind.CHOSEN, "") is not None:
                self.differences.pop(key, None)  # The test has accepted a difference.
                return
            parked = await _without_sleeping(trial := ReplayTrial(access, work, resources))
            if parked is not None and isinstance(error := trial.call.error, Difference):
                reason = f"{error.summary}. What may differ between attempts belongs inside a step. "
                self.differences[key] = Failure(*key, 0, False, f"{reason}{_ADVICE}.")
                self.on_difference(self.differences[key])


async def _without_sleeping(trial: ReplayTrial) -> Parked | None:
    loop = cast(WorkerLoop, asyncio.get_running_loop())

    async def skip_sleeps() -> None:
        while True:
            await loop.idle()
            if not loop.skip_sleep():
                await asyncio.sleep(POLL_S)

    token = own_timers.set(HandlerTimers())
    skipping = asyncio.create_task(skip_sleeps())
    try:
        return await trial.run(IDLE_S, REPLAY_S_MAX)
    finally:
        skipping.cancel()
        own_timers.reset(token)


async def _stored_work(
    access: PartitionAccess, names: GroupSessionNames, live: HandledSession, commit: HandlerCommit
) -> StoredWork | None:
    handled = HandledSession(live.session, live.name, live.sender, live.handler, commit=commit)
    runs = runs_up_to(live.waiting, seq := commit.cursor + 1)
    handled.waiting = [run for run in runs if run.first_seq + len(run.bodies) > seq]
    while unread_log(commit) is not None:
        if (loaded := await load_log(access, names, live.session, commit)) is None or loaded is commit:
            return None
        commit = loaded
    stored = await read_state(access, names, live.session, commit.state)
    if stored is None or not (handled.waiting or commit.unfinished_timer):
        return None
    return StoredWork(handled, commit, stored.state, (commit.logs or NO_LOGS).entries)
