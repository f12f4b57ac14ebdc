"""Gives each session that an export describes its trims, deletions, edits and properties, after its rows are stored. Rules:

1. Only the seqs that have come from the export's system are removed or changed. Each placement logs a marker for that.
2. A session is *a copy* if all its seqs have come from there. Only a copy takes the skipped seqs, a deletion of the whole
   session, and the closed state.
3. An erasure is always repeated. A replacement is repeated unless the message was edited in this system, or an import has
   brought a later one. The import makes each replacement under a marker of its body, numbered by its original revision.
4. If a row is older than its edit, the edit waits for the next round, and so does the closing of its session.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from trilogue.actors.protocol.format.records import NO_PROPERTIES, Properties
from trilogue.actors.protocol.provenance import form_of
from trilogue.actors.protocol.sequencing.mutations import EPOCH_MAX, MutationOutcome, number_of, split_number
from trilogue.actors.protocol.sequencing.placements import Origin, Placement, merged
from trilogue.client.direct.mutation_requests import creator_id
from trilogue.cluster.export.sessions import ERASED_CRC, ExportedEdit, ExportedSession, crc_of_body
from trilogue.cluster.importing import markers
from trilogue.cluster.importing.descriptions import Descriptions
from trilogue.cluster.importing.findings import InputFindings
from trilogue.cluster.importing.planning import CLOSED, EDITED_HERE, Conflict
from trilogue.cluster.importing.requests import Requests
from trilogue.cluster.importing.staging import Staging

_OTHER_MESSAGES: Final = (
    "these sessions were trimmed or deleted where the export was made, but have other messages at those seqs here, which stay"
)
_OUTDATED_ROW: Final = "these sessions have edits whose bodies the export lacks, so export and import again"
_OLDER: Final = "messages keep an edit that a later export has brought"


class _Shared(NamedTuple):
    """A session in this system. Its seqs up to `upto` have come from the export's system."""

    upto: int
    head: int
    properties: Properties


class _EditHere(NamedTuple):
    body_crc: int
    form: int


def origin_of(cluster: str, described: ExportedSession | None, last_seq: int) -> Origin:
    """Return the origin of a placement that adds the seqs up to `last_seq` to a copy, and leaves it open."""
    moved = markers.moved(cluster, last_seq)
    if described is None:
        return Origin(NO_PROPERTIES, [moved])
    creators = [creator_id(described.creator, described.properties.life)] if described.creator else []
    return Origin(described.properties._replace(closed=False), [moved, *creators])


class Reviser:
    """Revises the described sessions of one import. `edited` counts the changed messages that were present before."""

    def __init__(self, requests: Requests, staging: Staging, descriptions: Descriptions, findings: InputFindings) -> None:
        self._requests = requests
        self._staging = staging
        self._descriptions = descriptions
        self._cluster = descriptions.cluster
        self._findings = findings
        self.edited = 0

    async def revise(self, described: ExportedSession) -> None:
        """Change one session. Raises `Conflict`."""
        name = described.name
        staged = self._staging.session(name)
        if staged is not None and (staged.plan.shift or staged.plan.is_refused):
            return
        shared = await self._shared(described, staged.last_seq if staged is not None else 0)
        is_copy = shared.upto == shared.head
        if is_copy:
            head = max(shared.head, described.first_seq - 1)
            shared = await self._place(name, shared, head, origin_of(self._cluster, described, head))
        elif shared.upto:
            theirs = described.properties._replace(after=min(described.properties.after, shared.upto), closed=False)
            shared = await self._place(name, shared, shared.head, Origin(theirs, []))
        await self._trim(described, shared)
        is_current = await self._edit(described, shared, staged.plan.present_upto if staged is not None else 0)
        if is_copy and is_current and described.properties.closed and shared.head >= described.last_seq:
            await self._place(name, shared, shared.head, Origin(described.properties, []))

    async def _shared(self, described: ExportedSession, last_row: int) -> _Shared:
        name = described.name
        found = await self._requests.probe(name, markers.moved(self._cluster, described.first_seq - 1))
        upto = max(last_row, described.first_seq - 1 if found.outcome == MutationOutcome.DONE else 0)
        if upto < found.head and await self._requests.has(name, markers.moved(self._cluster, found.head)):
            upto = found.head
        return _Shared(min(upto, found.head), found.head, found.properties)

    async def _place(self, session: str, here: _Shared, head: int, origin: Origin) -> _Shared:
        """Merge the origin into the session, and skip its seqs up to `head`."""
        if head == here.head and merged(here.properties, origin.properties, head) == here.properties:
            return here
        marker = markers.revised(self._cluster, head, origin.properties)
        result = await self._requests.place(Placement(session, marker, here.head, head + 1, [], origin))
        if result.outcome != MutationOutcome.DONE:
            what = CLOSED if result.outcome == MutationOutcome.CLOSED else "got a message from another writer"
            raise Conflict(f"{what}, so its trims, deletions and properties were not imported")
        return _Shared(head if here.upto == here.head else here.upto, result.head, result.properties)

    async def _trim(self, described: ExportedSession, shared: _Shared) -> None:
        if described.first_seq == 1:
            return
        name = described.name
        first_seq = await self._requests.first_seq(name)
        before = min(described.first_seq, shared.upto + 1)
        if first_seq < before:
            await self._requests.trim(name, before)
        if max(first_seq, before) < described.first_seq:
            self._findings.warn(_OTHER_MESSAGES, session=name)

    async def _edit(self, described: ExportedSession, shared: _Shared, present_upto: int) -> bool:
        """Repeat the session's edits (rule 3). Return False if some must wait (rule 4)."""
        name = described.name
        here: dict[int, _EditHere] | None = None
        is_current = True
        for edit in self._descriptions.edits(name):
            if not shared.properties.after < edit.seq <= shared.upto:
                continue
            if here is None:
                edits = self._requests.edits(name)
                here = {one.seq: _EditHere(crc_of_body(one.body), form_of(one.kind)) async for one in edits}
            ours = here.get(edit.seq)
            if ours == _EditHere(edit.body_crc, edit.form):
                continue
            if edit.body_crc == ERASED_CRC:
                await self._requests.erase(name, edit.seq)
                is_changed = edit.seq >= described.first_seq
            elif (body := self._staging.body(name, edit.seq)) is not None and crc_of_body(body) == edit.body_crc:
                is_changed = await self._replace(edit, body, ours)
            else:
                self._findings.warn(_OUTDATED_ROW, session=name)
                is_changed = is_current = False
            self.edited += is_changed and edit.seq <= present_upto
        return is_current

    async def _replace(self, edit: ExportedEdit, body: bytes, ours: _EditHere | None) -> bool:
        """Return whether the message was replaced."""
        revision = min(edit.revision, EPOCH_MAX)
        if ours is not None:
            n = await self._requests.last_number(edit.session, markers.edited(edit.seq, ours.body_crc))
            if not n or split_number(n)[0] >= revision:
                self._findings.note(_OLDER if n else EDITED_HERE, 1)
                return False
        marker = markers.edited(edit.seq, edit.body_crc)
        return await self._requests.replace(edit.session, edit.seq, body, edit.form, marker, number_of(revision, 0))
