"""Decides when calls must claim their sessions first: after workers have died, and where a cancel contests a commit.

**Marks** show that workers keep dying in a share's backlog, at no cost per message. When a worker gains shares, it marks them
in the log before calling any handler. It clears the marks once the backlog is handled. So a worker that finds a mark on a
gained share knows that its predecessor did not finish. Each call then claims its session before the handler runs
(`is_careful`). If the worker crashes, the claim shows which session was running. The record is [count, packed marks], with a
count above zero if anything is marked.

**Contests** are described in ``protocol.delivery.contests``. The watchdog's thread answers for a blocked worker. So a contest
is noted before the begun event is read, and an event is noted before the contests are read. At least one of the two threads
then sees what the other has done.
"""

import asyncio
import contextlib
import random
import threading
from collections.abc import Callable
from functools import partial
from typing import Final

from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.delivery.shares import ALL_SHARES, pack_shares, unpack_shares
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.client.commit_io.partition_io import PartitionAccess, retry_forever
from trilogue.commits.commit import GroupSessionNames, pack, unpack
from trilogue.commits.timers import first_due_us
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.effects import HandledSession

POLL_S: Final = 0.1
BACKOFF_S_MAX: Final = 0.5
CONTESTED_SESSIONS_MAX: Final = 131_072


async def recover(
    access: PartitionAccess,
    names: GroupSessionNames,
    dispatcher: Dispatcher,
    gained: int,
    backlog_upto: int,
    counted: asyncio.Event,
) -> None:
    """Mark the worker's shares, then set `counted`. Clear the marks when frame `backlog_upto` is handled."""
    _, before = await _change_marks(access, names, lambda marks: marks | dispatcher.shares)
    if before & gained:
        dispatcher.is_careful = True
    counted.set()
    dispatcher.owns_since(backlog_upto)
    await asyncio.sleep(POLL_S)
    while not dispatcher.progress.has_begun(backlog_upto):  # noqa: ASYNC110  # polling avoids a check for each message
        await asyncio.sleep(POLL_S)
    backlog = [(handled, handled.head) for handled in dispatcher.busy.values()]
    while backlog := [(handled, head) for handled, head in backlog if _may_kill_unnoticed(dispatcher, handled, head)]:  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    dispatcher.is_careful = False
    number, _ = await _change_marks(access, names, lambda marks: marks & ~dispatcher.shares)
    with contextlib.suppress(TrilogueError):
        await access.history.trim(names.takeovers, number)


async def _change_marks(access: PartitionAccess, names: GroupSessionNames, change: Callable[[int], int]) -> tuple[int, int]:
    """Store the changed marks. Return the number of that record, and the former marks."""
    clock = asyncio.get_running_loop().time
    began_s = clock()
    while True:
        [(number, body)] = await retry_forever(partial(access.newest, [names.takeovers]))
        count, *packed = unpack(body or pack([0]))
        before = unpack_shares(packed[0]) if packed else ALL_SHARES if count else 0
        record = pack([count + 1 if (marks := change(before)) else 0, pack_shares(marks)])
        if await retry_forever(partial(access.write_next, names.takeovers, number + 1, record)):
            return number + 1, before
        # Workers often gain shares together. Without a growing delay, all but one would lose every round.
        await asyncio.sleep(random.random() * min(2 * (clock() - began_s), BACKOFF_S_MAX))


def _may_kill_unnoticed(dispatcher: Dispatcher, handled: HandledSession, head: int) -> bool:
    commit = handled.commit
    if dispatcher.busy.get(handled.session) is not handled:
        return False
    if commit is None:
        return True
    return commit.claim is None and (commit.cursor < head or first_due_us(commit.timers) <= dispatcher.now_us)


class Contested:
    """`numbers` has the number of each session's last contested commit. The oldest entries make room for new ones."""

    def __init__(self) -> None:
        self.numbers = BoundedCache[str, int](CONTESTED_SESSIONS_MAX)
        self._lock = threading.Lock()

    def note(self, session: str, number: int) -> None:
        """Note a contest. Any thread may call this."""
        with self._lock:
            self.numbers.put(session, max(number, self.numbers.get(session, number)))
