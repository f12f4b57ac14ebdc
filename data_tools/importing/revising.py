"""Gives the sessions in the target of a move the deletions, trims, edits and properties that the export describes. Rules:

1. Deletions precede the rows, because the rows after a deletion belong to the session's next life. Only a deletion of calls
   whose keys still hold follows the rows, which have those keys.
2. Only the last round skips the trimmed seqs at a session's end, and closes sessions. Until then, rows and keys may follow.
3. Each replacement is made under a marker of its body, numbered by its original revision, so it is made once.
4. If a row is older than its edit, the edit waits for the next round.
"""

from typing import Final

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.sequencing.mutations import EPOCH_MAX, MutationOutcome, MutationResult, number_of
from trilogue.actors.protocol.sequencing.placements import Origin, Placement, merged
from trilogue.client.direct.mutation_requests import creator_id
from trilogue.data_tools.export.sessions import ERASED_CRC, ExportedSession, crc_of_body
from trilogue.data_tools.importing import markers
from trilogue.data_tools.importing.copying import Copier
from trilogue.data_tools.importing.descriptions import Descriptions
from trilogue.data_tools.importing.findings import InputFindings
from trilogue.data_tools.importing.requests import Requests

_OUTDATED_ROW: Final = "these sessions were edited during the export, which lacks the new bodies"


class Reviser:
    """Revises the described sessions of one round. `edited` counts the changed messages that were present before."""

    def __init__(
        self, requests: Requests, copier: Copier, descriptions: Descriptions, findings: InputFindings, *, is_last: bool
    ) -> None:
        self._requests = requests
        self._copier = copier
        self._descriptions = descriptions
        self._findings = findings
        self._is_last = is_last
        self.edited = 0
        self.has_waiting_edits = False

    async def delete(self, described: ExportedSession) -> None:
        """Repeat the session's deletion, because the rows after it belong to the session's next life."""
        if described.properties.was_deleted and not self._copier.has_deleted_calls(described):
            origin = Origin(described.properties._replace(closed=False), [])
            await self._place(described.name, await self._requests.look(described.name), described.properties.after, origin)

    async def revise(self, described: ExportedSession) -> None:
        """Make all other changes, after the rows are stored."""
        name, properties = described.name, described.properties
        creators = [creator_id(described.creator, properties.life)] if described.creator else []
        here = await self._requests.look(name)
        if described.first_seq > 1 and await self._requests.first_seq(name) < (
            before := min(described.first_seq, here.head + 1)
        ):
            await self._requests.trim(name, before)
        upto = described.first_seq - 1 if self._is_last else 0
        here = await self._place(name, here, upto, Origin(properties._replace(closed=False), creators))
        await self._edit(described, here.head)
        if self._is_last and properties.closed:
            await self._place(name, await self._requests.look(name), 0, Origin(properties, []))

    async def _place(self, session: str, here: MutationResult, upto: int, origin: Origin) -> MutationResult:
        """Merge the origin into the session, and skip its seqs up to `upto`."""
        head = max(here.head, upto)
        if head == here.head and merged(here.properties, origin.properties, head) == here.properties and not origin.markers:
            return here
        marker = markers.revised(head, origin)
        result = await self._requests.place(Placement(session, marker, here.head, head + 1, [], origin))
        if result.outcome != MutationOutcome.DONE:
            raise Unavailable(f"another import has changed session {session!r} meanwhile")
        return result

    async def _edit(self, described: ExportedSession, head: int) -> None:
        name = described.name
        for edit in [*self._descriptions.edits(name)]:
            if not described.properties.after < edit.seq <= head:
                continue
            if edit.body_crc == ERASED_CRC:
                await self._requests.erase(name, edit.seq)
            elif edit.seq < described.first_seq:
                continue
            elif (body := self._copier.body(name, edit.seq)) is not None and crc_of_body(body) == edit.body_crc:
                marker, n = markers.edited(edit.seq, edit.body_crc), number_of(min(edit.revision, EPOCH_MAX), 0)
                await self._requests.replace(name, edit.seq, body, edit.form, marker, n)
            else:
                self.has_waiting_edits = True
                if self._is_last:
                    self._findings.warn(_OUTDATED_ROW, session=name)
                continue
            self.edited += described.first_seq <= edit.seq <= self._copier.done(name)
