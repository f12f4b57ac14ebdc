"""Detects that workers keep dying while they handle a partition's backlog, at no cost per message.

When a worker takes a partition, it increments a stored counter before calling any handler. It resets the counter once the
backlog is handled. So a worker that finds the counter above zero knows that its predecessor did not finish. Each call then
claims its session before the handler runs (`is_careful`). If the worker crashes, the claim shows which session was running.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import Final

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.client.durable.commits import GroupSessionNames, pack, unpack
from trilogue.client.durable.partition_io import PartitionAccess, retry_forever
from trilogue.client.workers.dispatcher import Dispatcher
from trilogue.client.workers.effects import HandledSession

POLL_S: Final = 0.1


async def recover(
    access: PartitionAccess, names: GroupSessionNames, dispatcher: Dispatcher, backlog_upto: int, counted: asyncio.Event
) -> None:
    """Increment the stored takeover counter, then set `counted`. Reset the counter when frame `backlog_upto` is handled."""
    [(number, body)] = await retry_forever(partial(access.newest, [names.takeovers]))
    unfinished = unpack(body)[0] if body else 0
    dispatcher.is_careful = unfinished > 0
    await retry_forever(partial(access.write_next, names.takeovers, number + 1, pack([unfinished + 1])))
    counted.set()
    dispatcher.owns_since(backlog_upto)
    await asyncio.sleep(POLL_S)
    while not dispatcher.progress.has_begun(backlog_upto):  # noqa: ASYNC110  # polling avoids a check for each message
        await asyncio.sleep(POLL_S)
    backlog = [(handled, handled.head) for handled in dispatcher.busy.values()]
    while backlog := [(handled, head) for handled, head in backlog if _may_kill_unnoticed(dispatcher, handled, head)]:  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    dispatcher.is_careful = False
    if await retry_forever(partial(access.write_next, names.takeovers, number + 2, pack([0]))):
        with contextlib.suppress(TrilogueError):
            await access.history.trim(names.takeovers, number + 2)


def _may_kill_unnoticed(dispatcher: Dispatcher, handled: HandledSession, head: int) -> bool:
    commit = handled.commit
    if dispatcher.busy.get(handled.session) is not handled:
        return False
    if commit is None:
        return True
    return commit.claim is None and (commit.cursor < head or any(due <= dispatcher.now_us for due, _ in commit.timers.values()))
