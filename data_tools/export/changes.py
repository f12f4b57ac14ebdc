"""Finds the sessions that have changed since an export's last whole run, so that the next run costs nothing for the others.

That run has saved a mark for each partition before it read anything. The stores name the sessions in the later frames.
"""

from typing import Final

from trilogue import wire
from trilogue.actors.protocol.errors import InvalidRange
from trilogue.actors.protocol.format.marks import Mark
from trilogue.actors.protocol.layout import Layout
from trilogue.client.reading.bulk import BulkReader, PartitionStores, SessionBounds
from trilogue.data_tools.export.manifest import ExportManifest

CHANGED_SESSIONS_MAX: Final = 20_000
CHANGED_PAGES_MAX: Final = 40
"""Beyond these limits for a partition, listing all its sessions adds little to the time for its changes."""


async def changed_in(
    tables: BulkReader, layout: Layout, manifest: ExportManifest, partition: int
) -> list[SessionBounds] | None:
    """Return the partition's changed sessions, in name order, or None if any session may have changed.

    It needs an unrestricted token. A session without messages has the `last_seq` 0.
    """
    survey = manifest.survey
    if survey is None or survey.round is None or not survey.scope.is_everything or len(survey.round.marks) != layout.partitions:
        return None
    mark, log = Mark(*survey.round.marks[partition]), layout.logs[partition]
    stores = tables.stores_of(log)
    try:
        await tables.marks_of(log).find(None, mark)
        names = await _names_after(stores, mark.frame)
    except InvalidRange:
        return None
    if names is None:
        return None
    found: list[SessionBounds] = []
    while rest := names[len(found) :]:
        bounds = await stores.get(wire.Facts(rest, [wire.Fact.FIRST, wire.Fact.LAST]))
        found += (SessionBounds(name, *seqs) for name, seqs in zip(rest, bounds, strict=False))
    return found


async def _names_after(stores: PartitionStores, frame: int) -> list[str] | None:
    names: set[str] = set()
    for _ in range(CHANGED_PAGES_MAX):
        if (page := await stores.get(wire.ChangedSessions(frame))) is None:
            break
        some, frame = page
        names.update(some)
        if len(names) > CHANGED_SESSIONS_MAX:
            break
        if frame >= await stores.committed():
            return sorted(names)
    return None
