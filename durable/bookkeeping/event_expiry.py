"""Trims the call events (``event_log``) that have expired. A worker of the actors' group does this regularly. Rules:

1. Retention itself never removes events, because it cannot know whether their call is unfinished.
2. A call's events expire once retention has removed its message, and it has ended `key_honoured_ms` ago, like a result.
3. That it ended so long ago shows in a later record of that age, or in the age of the actor's newest commit.
"""

from contextlib import aclosing, suppress
from datetime import timedelta

from trilogue import wire
from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.handler_sessions import LogKind, described_by
from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.protocol.retention_policy import policy_in
from trilogue.client.commit_io.event_reader import last_before, record_at
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits.chunked_log import all_states
from trilogue.commits.commit import GroupSessionNames
from trilogue.durable.bookkeeping.parked_list import PAGE_SESSIONS


async def expire_events(access: PartitionAccess, names: GroupSessionNames) -> None:
    """Review the events of a group's actors in one partition."""
    rules, keep_s, keep_bytes = policy_in(await access.links.ask(access.log, dict, wire.Status()))
    if not keep_s and not keep_bytes and all(rule.is_forever for rule in rules):
        return
    async with aclosing(access.with_messages(all_states(names, LogKind.EVENTS), PAGE_SESSIONS)) as pages:
        async for page in pages:
            actors = {name: actor for name, _, last_seq in page if (actor := await _actor_of(access, name, last_seq))}
            await _review(access, names, actors)


async def _actor_of(access: PartitionAccess, name: str, head: int) -> str:
    if not (actor := described_by(name)).startswith(RESERVED):
        return actor
    with suppress(HistoryTrimmed):
        return (await record_at(access.history, name, head)).session
    return ""


async def _review(access: PartitionAccess, names: GroupSessionNames, actors: dict[str, str]) -> None:
    """Apply rules 2 and 3. `actors` maps sessions of events to their actors."""
    history, age = access.history, timedelta(milliseconds=access.limits.key_honoured_ms)
    young = await history.seek([*actors, *actors.values()], age)
    for name, actor in actors.items():
        last_old, first_call = young[name].seq - 1, young[actor].first_available
        if last_old < young[name].first_available or first_call == 1:
            continue
        with suppress(HistoryTrimmed):  # The actor was forgotten meanwhile.
            ended = (await record_at(history, name, last_old)).ended
            number, commit = await access.newest_commit(names, actor)
            if number < (await history.seek([names.commits(actor)], age))[names.commits(actor)].seq:
                ended = max(ended, commit.cursor)
            upto, _ = await last_before(history, name, min(first_call, ended + 1), last_old)
            if upto >= young[name].first_available:
                await history.trim(name, upto + 1)
