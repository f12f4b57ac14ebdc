"""Lists the sessions for which a handler has a state.

This module scans the names of the handled sessions. The stores keep a name even when all its messages are trimmed. Scanning the
commit sessions would not work: in their names, a long or unprintable session name is replaced by a digest.
"""

import re
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.ids import HIDDEN, SESSION_BYTES_MAX, check_session
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.partition_io import PartitionAccess, all_partitions
from trilogue.client.connection.routes import Divided
from trilogue.commits.commit import GroupSessionNames, HandlerCommit
from trilogue.commits.commit_codec import commit_of
from trilogue.durable.handlers.group import Group, Handler

PAGE_SESSIONS_MAX: Final = 512
PAGE_SESSIONS_FIRST: Final = 32
PAGE_BYTES: Final = 16 << 20
"""A page of sessions should hold about this many bytes of commits. The commit size is estimated from the previous page."""


class Selection(NamedTuple):
    """Selects all sessions of one handler, or only `session`. An actor's id is its session's name without `id_prefix`."""

    group: Group
    handler: Handler
    session: str | None = None
    id_prefix: str = ""

    def id_of(self, session: str) -> str:
        return session[len(self.id_prefix) :]


type Page = dict[str, HandlerCommit]
"""Sessions, each with its newest commit."""


def select(group: Group, what: type | str) -> Selection:
    """Resolve a class, a handler's pattern or a session's name. Raises `UsageError` if the group has no such handler."""
    if isinstance(what, type):
        found = [one for one in group.handlers if one.state is what]
        if len(found) > 1:
            raise UsageError(f"{what.__name__} is the state of {[one.pattern for one in found]}: pass one of these patterns")
        if not found:
            raise UsageError(f"{group.name} has no actor class or state {what.__name__}: its patterns are {group.patterns}")
        return Selection(group, found[0], id_prefix=id_prefix_of(found[0]))
    if not isinstance(what, str):
        raise UsageError(f"{what!r} is not an actor class, a handler's pattern or a session's name")
    for one in group.handlers:
        if one.pattern == what:
            return Selection(group, one)
    handler = None if (what := check_session(what)).startswith(HIDDEN) else group.handler_of(what)
    if handler is None:
        raise UsageError(f"{group.name} has no handler for {what!r}: its patterns are {group.patterns}")
    return Selection(group, handler, what)


def id_prefix_of(handler: Handler) -> str:
    """Return what precedes an actor's id in its session's name, or "" if the handler belongs to no actor class."""
    return "" if handler.runner is None else f"{handler.runner.interface.name}/"


async def ids(client: Client, selection: Selection) -> list[str]:
    return sorted([selection.id_of(session) async for page in pages(client, selection) for session in page])


async def pages(client: Client, selection: Selection) -> AsyncGenerator[Page]:
    """Yield the selected sessions that have a state, partition by partition and in name order within each."""
    parts, group = parts_of(client), selection.group.name
    size = PAGE_SESSIONS_FIRST
    unread = deque((one, "") for one in await all_partitions(parts, group))  # Each with the last name that was read there.
    while unread:
        (access, names), above = unread.popleft()
        try:
            async with aclosing(_sessions(access, names, selection, above)) as sessions:
                while some := await _take(sessions, size):
                    newest = await access.newest([*map(names.commits, some)])
                    above = some[-1]
                    size_bytes = sum(len(body or b"") for _, body in newest)
                    size = max(1, min(PAGE_SESSIONS_MAX, 2 * size, PAGE_BYTES * len(some) // (size_bytes + 1)))
                    found = ((session, commit_of(body)) for session, (_, body) in zip(some, newest, strict=True) if body)
                    if commits := {session: commit for session, commit in found if commit.state}:
                        yield commits
        except Divided:
            for child, its_names in await all_partitions(parts, group):
                if child.layout.ancestor(child.partition, names.partitions) == names.partition:
                    unread.append(((child, its_names), above))


async def _take(sessions: AsyncIterator[str], count: int) -> list[str]:
    taken: list[str] = []
    while len(taken) < count and (session := await anext(sessions, None)) is not None:
        taken.append(session)
    return taken


async def _sessions(access: PartitionAccess, names: GroupSessionNames, selection: Selection, above: str) -> AsyncGenerator[str]:
    """Yield the partition's selected sessions that sort after `above`, whether or not they have a commit."""
    group, handler, only, _ = selection

    def is_selected(session: str) -> bool:
        return not session.startswith(HIDDEN) and group.handler_of(session) is handler

    prefix = only or re.split(r"[*?\[]", handler.pattern, maxsplit=1)[0]
    # The scan excludes the prefix itself, which may also be a session's name.
    is_name = 0 < len(prefix.encode()) <= SESSION_BYTES_MAX
    if is_name and prefix > above and is_selected(prefix) and names.has(prefix):
        yield prefix
    if only is None:
        async with aclosing(access.named(prefix, above, reserved=False)) as found:
            async for bounds in found:
                if is_selected(bounds.session):
                    yield bounds.session
