"""Refuses to start a worker whose app or class may have been renamed, so that no data is passed over or handled twice. Rules:

1. A worker must not lack a class of its group that has actors, unless it names that class as retired, or is a rollback.
2. Unless its `begin` is given, a new group must not find messages that another group, or a removed one, has handled. The same
   holds for a new class of a group, unless `backfill` names it.
3. A new handler of a group must not find any messages, unless `backfill` names it.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from itertools import starmap
from typing import Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.globs import matches
from trilogue.actors.protocol.ids import HIDDEN, SESSION_BYTES_MAX
from trilogue.actors.protocol.pattern_relations import covers
from trilogue.actors.runtime.clocks import EPOCH, wall_us
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.partition_io import Partition, PartitionAccess, with_all_partitions
from trilogue.client.reading.bulk import SessionBounds
from trilogue.commits.commit import REMOVED, GroupSessionNames, HandlerCommit
from trilogue.commits.commit_codec import commit_of
from trilogue.durable.bookkeeping.checkpoints import checkpoint_of
from trilogue.durable.catalogue.entries import dropped_classes, read_catalogue
from trilogue.durable.handlers.group import Group, Handler
from trilogue.durable.workers.group.notices import noticed_patterns

PAGE_SESSIONS: Final = 128


async def check_renames(client: Client, group: Group) -> None:
    """Raise `UsageError` if the rules refuse the worker. Nothing is written."""
    own = [one.runner.interface.name for one in group.handlers if one.runner is not None]
    dropped = [
        one for one in dropped_classes((await read_catalogue(client)).entries, group.name, own) if one not in group.retired
    ]

    async def check(partitions: list[Partition]) -> None:
        for name in dropped:
            for session in filter(None, await asyncio.gather(*(_first_actor(*one, name) for one in partitions))):
                raise _dropped(group, name, session)
        await asyncio.gather(*starmap(partial(_check_past, group, partitions[0]), partitions))

    await with_all_partitions(parts_of(client), group.name, check)


def _dropped(group: Group, name: str, session: str) -> UsageError:
    return UsageError(
        f"{group.name} cannot start, because it lacks its actor class {name}, which has actors such as {session!r}. If you "
        f'have renamed the class, keep its states with @app.actor(name="{name}"). If its actors are to be served no more, '
        f'say App("{group.name}", retired=["{name}"]), which deletes nothing'
    )


async def _first_actor(access: PartitionAccess, names: GroupSessionNames, class_name: str) -> str:
    """Return an actor of the class that has a state, a schedule or an unfinished call, or ""."""
    async with aclosing(_pages(access, names, f"{class_name}/*")) as pages:
        async for page in pages:
            newest = await access.newest([names.commits(one.session) for one in page])
            for (session, first_seq, last_seq), (_, body) in zip(page, newest, strict=True):
                commit = commit_of(body) if body else HandlerCommit(0)
                if commit.state or commit.timers or commit.steps or last_seq > max(commit.cursor, first_seq - 1):
                    return session
    return ""


async def _check_past(group: Group, first: Partition, access: PartitionAccess, names: GroupSessionNames) -> None:
    """Refuse to start if a new group, class or handler might repeat the past of this partition."""
    [(number, body)] = await access.newest([names.checkpoints])
    if is_new := not number or body == REMOVED:
        known, new = set[str](), group.handlers if group.begin is None else []
    elif body:
        checkpoint = checkpoint_of(body, wall_us())
        known = {*checkpoint.patterns, *(pattern for part in checkpoint.parts for pattern in part.patterns)}
        if not known.issuperset(group.patterns):  # The checkpoint may be from before a deploy, or from a rollback.
            known |= await noticed_patterns(*first)
        new = [one for one in group.handlers if not any(covers(pattern, one.pattern) for pattern in known)]
    else:
        return  # Retention has removed the checkpoint, so nothing says which patterns are new.
    new = [one for one in new if one.pattern not in group.backfill]
    others = [name for name, exists in (await access.groups()).items() if name != group.name or not exists] if new else []
    for handler in new:
        if not is_new and handler.runner is None:
            async with aclosing(_found_by(access, names, group, handler, known)) as pages:
                async for sessions in pages:
                    raise _new_pattern(group, handler, sessions[0])
        elif others:
            async with aclosing(_found_by(access, names, group, handler, known)) as pages:
                async for sessions in pages:
                    await _check_unhandled(access, group, handler, sessions, others, is_new=is_new)


async def _check_unhandled(
    access: PartitionAccess, group: Group, handler: Handler, sessions: Sequence[str], others: Sequence[str], *, is_new: bool
) -> None:
    """Look for sessions that any group has handled. The name of their commits outlives the removal of that group."""
    for other in others:
        commits = dict(zip(map(access.names_of(other).commits, sessions), sessions, strict=True))
        for session in (commits[name] for name, head in (await access.heads(commits)).items() if head):
            who = "it has handled before it was removed" if other == group.name else f"the app {other} has handled"
            text = f"{group.name} cannot start, because it would run messages again, with their steps, that {who}"
            option = 'begin="first"' if is_new else _backfill(group, handler)
            advice = f'To handle them again, say App("{group.name}", {option})'
            if is_new:
                advice += f'. To skip all messages that exist now, say App("{group.name}", begin="now")'
            if is_new and other != group.name:
                advice += f'. If you have renamed the app, keep App("{other}"), which keeps its states'
            raise UsageError(f"{text}, such as those of {session!r}. {advice}")


def _backfill(group: Group, handler: Handler) -> str:
    return f"backfill={[*group.backfill, handler.pattern]}"


def _new_pattern(group: Group, handler: Handler, session: str) -> UsageError:
    return UsageError(
        f"{group.name} cannot start, because its new pattern {handler.pattern!r} would handle the past messages of sessions "
        f'such as {session!r}. To handle them, say App("{group.name}", {_backfill(group, handler)}). To skip them, give the '
        'handler to a new app with begin="now"'
    )


async def _found_by(
    access: PartitionAccess, names: GroupSessionNames, group: Group, handler: Handler, known: set[str]
) -> AsyncGenerator[list[str]]:
    """Yield the handler's sessions that have messages, and that are new to its group. No list is empty."""
    async with aclosing(_pages(access, names, handler.pattern)) as pages:
        async for page in pages:
            sessions = [
                session
                for session, first_seq, last_seq in page
                if first_seq <= last_seq and group.handler_of(session) is handler
                if not any(matches(session, pattern) for pattern in known)
            ]
            newest = await access.newest([*map(names.commits, sessions)]) if sessions else []
            if found := [session for session, (_, body) in zip(sessions, newest, strict=True) if not body]:
                yield found


async def _pages(access: PartitionAccess, names: GroupSessionNames, pattern: str) -> AsyncGenerator[list[SessionBounds]]:
    """Yield the partition's sessions that match the pattern."""
    prefix, page = re.split(r"[*?\[]", pattern, maxsplit=1)[0], list[SessionBounds]()
    # The scan omits the prefix itself, which may also be a session's name.
    if 0 < len(prefix.encode()) <= SESSION_BYTES_MAX and matches(prefix, pattern) and names.has(prefix):
        extent = (await access.history.seek([prefix], EPOCH))[prefix]
        page.append(SessionBounds(prefix, extent.first_available, extent.last_seq))
    async with aclosing(access.named(prefix, reserved=False)) as found:
        async for bounds in found:
            if matches(bounds.session, pattern) and not bounds.session.startswith(HIDDEN):
                page.append(bounds)
            if len(page) == PAGE_SESSIONS:
                yield page
                page = []
    if page:
        yield page
