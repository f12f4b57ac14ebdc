"""Changes the catalogue when a worker starts, and when a group is removed.

- A class name belongs to one group until that group is removed. If two groups shared a name, both would run every call in
  `CLASS/ID`.
- A group's class descriptions come from its most recently started worker. Nothing is written if they are unchanged.
- A new version of the catalogue is stored with a conditional write. So concurrent workers cannot overwrite each other's
  entries, or reserve the same name. Older versions are trimmed.
- Each partition gets a copy of the class names, by which its SessionActor recognizes actors. The copy also has each as
  `GROUP/CLASS`, by which a store finds an actor's commits. A copy's writer then checks it against the catalogue again, so
  an outdated copy does not stay.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from trilogue.actors.protocol.errors import TrilogueError, UsageError
from trilogue.actors.protocol.format.handler_sessions import CLASS_NAMES, class_names_in, name_in_partition
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import KIB, FixedLimits
from trilogue.client.calls.interface import ActorInterface
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.partition_io import PartitionAccess, access_to
from trilogue.commits.commit import pack
from trilogue.durable.catalogue.entries import (
    CATALOGUE,
    Catalogue,
    Entries,
    generation_of,
    is_retired,
    owner_of,
    read_catalogue,
)
from trilogue.durable.handlers.group import Group

logger = logging.getLogger(__name__)

CATALOGUE_BYTES_MAX: Final = 960 * KIB
_NO_ROOM: Final = (
    f"the schemas of this system's classes exceed {FixedLimits.descriptions_bytes_max // KIB} KiB after compression"
)


async def check_class_names(client: Client, group: Group) -> None:
    """Raise `UsageError` if another group owns the name of one of this group's classes. Nothing is written."""
    if interfaces := _interfaces(group):
        _check_names((await read_catalogue(client)).entries, group.name, [one.name for one in interfaces])


async def publish_classes(client: Client, group: Group, is_new: bool = False) -> None:
    """Reserve the names of the group's classes, and publish their descriptions. Raises `UsageError` if a name is taken.

    `is_new` says that this is the group's first start.
    """
    described = []
    if interfaces := _interfaces(group):
        from trilogue.durable.catalogue import schemas  # This module imports pydantic, which is slow to load.

        described = [(one.name, schemas.describe(one), schemas.without_schemas(one, _NO_ROOM)) for one in interfaces]
        secrets = {one.name: [paths] for one in interfaces if (paths := schemas.secrets_of(one))}

    def changed(entries: Entries) -> Entries:
        _check_names(entries, group.name, (one.name for one in interfaces))
        published = Catalogue(0, entries)
        generation = 0 if is_new else 1 + max(map(generation_of, entries.values()), default=0)
        entries = {
            name: _undeployed(entry, name in group.retired) if owner_of(entry) == group.name else entry
            for name, entry in entries.items()
        }
        for name, full, brief in described:
            earlier = published.described(name) if name in published.names else None
            own = generation_of(entries[name]) if name in entries else generation
            entries[name] = [group.name, full.after(earlier).compressed(), own, *secrets.get(name, ())]
            if len(pack(entries)) > parts_of(client).links.limits.descriptions_bytes_max:
                logger.warning("%s cannot be called with JSON: %s", name, _NO_ROOM)
                entries[name] = [group.name, brief.compressed(), own, *secrets.get(name, ())]
        if len(pack(entries)) > CATALOGUE_BYTES_MAX:
            advice = "remove apps with `trilogue handlers remove`, but only those that will never run again"
            raise UsageError(f"{group.name} cannot start, because the system has too many actor classes: {advice}")
        return entries

    await _change(client, changed)


def _undeployed(entry: list[Any], retires: bool) -> list[Any]:
    return [owner_of(entry), b""] if retires or is_retired(entry) else [owner_of(entry), b"", generation_of(entry)]


async def free_class_names(client: Client, group: str) -> None:
    await _change(client, lambda entries: {name: entry for name, entry in entries.items() if owner_of(entry) != group})


def _interfaces(group: Group) -> list[ActorInterface]:
    return [handler.runner.interface for handler in group.handlers if handler.runner is not None]


def _check_names(entries: Entries, group: str, names: Iterable[str]) -> None:
    for name in names:
        if name in entries and (owner := owner_of(entries[name])) != group:
            raise UsageError(
                f"{group} cannot start, because the actor class {name} belongs to the app {owner}, and both would run every "
                f'call. If you have renamed the app, keep App("{owner}"), which keeps its states. Otherwise give this class '
                f"another name with @app.actor(name=…). To move the name instead, run `trilogue handlers stop {owner}` and "
                f"`trilogue handlers remove {owner}`, which deletes all states of {owner}. If {group} has never run, it "
                'then needs begin="now" to skip the stored calls, or begin="first" to run them again, with their steps'
            )


async def _change(client: Client, changed: Callable[[Entries], Entries]) -> None:
    await parts_of(client).links.across(partial(_change_under, client, changed))


async def _change_under(client: Client, changed: Callable[[Entries], Entries], layout: Layout) -> None:
    access = access_to(parts_of(client), CATALOGUE)
    while True:
        current = await read_catalogue(client)
        entries = changed(current.entries)
        if entries == current.entries or await _replace(access, CATALOGUE, current.number, pack(entries)):
            break
    if entries or current.number:
        await _copy_class_names(client, layout)


async def _copy_class_names(client: Client, layout: Layout) -> None:
    parts = parts_of(client)
    count = layout.partitions

    async def was_outdated(partition: int, names: list[str]) -> bool:
        access, session = PartitionAccess(parts, partition, layout), name_in_partition(CLASS_NAMES, partition, count)
        [(number, body)] = await access.newest([session])
        is_outdated = class_names_in(body or b"") != {*names}
        if is_outdated:
            await _replace(access, session, number, pack(names))
        return is_outdated

    while True:
        entries = (await read_catalogue(client)).entries
        names = sorted([*entries, *(f"{owner_of(entry)}/{name}" for name, entry in entries.items())])
        if not any(await asyncio.gather(*(was_outdated(partition, names) for partition in range(count)))):
            return


async def _replace(access: PartitionAccess, session: str, number: int, body: bytes) -> bool:
    """Write the successor of message `number` and trim the older messages. Return False if another writer was faster."""
    is_written = await access.write_next(session, number + 1, body)
    if is_written:
        with contextlib.suppress(TrilogueError):  # If this trim fails, the next change trims these messages too.
            await access.history.trim(session, number + 1)
    return is_written
