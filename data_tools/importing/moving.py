"""One round of a move: imports the export of another system into a system that is closed for it (``move_states``).

The first round closes a system that has never been used, and binds it to the export. Only later runs of that export follow, and
the export in turn refuses a source that has lost what it has exported (``history_checks``). Each round copies messages
(``copying``), deletions, trims and edits. The last one adds the states (``states``), the grants and the retention rules, and
then opens the system. It can be repeated until that is done, and changes nothing afterwards. A round is the last one if its run
has closed the source, or if the user says that the source is stopped. See also ``old_exports``.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from trilogue import wire
from trilogue.actors.protocol.errors import ImportConflict, InvalidImport, Unavailable, counted
from trilogue.actors.protocol.format.handler_sessions import MOVE_STATE
from trilogue.actors.protocol.format.move_states import NO_MOVE, MoveStage, MoveState
from trilogue.actors.protocol.provenance import form_of
from trilogue.actors.protocol.retention_policy import RetentionPolicy, policy_in
from trilogue.actors.protocol.sequencing.mutations import EPOCH_MAX, MutationOutcome, MutationResult, number_of
from trilogue.actors.protocol.sequencing.placements import Origin, Placement, merged
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.client import Client, parts_of
from trilogue.client.direct.mutation_requests import creator_id
from trilogue.client.parts import ClientParts
from trilogue.cluster.running.changes import request_supervisor
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.setbacks import note_setback
from trilogue.data_tools.export.closing import move_states, set_move
from trilogue.data_tools.export.manifest import ExportManifest, Round
from trilogue.data_tools.export.sessions import ERASED_CRC, ExportedEdit, ExportedSession, crc_of_body
from trilogue.data_tools.export.survey import GrantsOfMember, concurrently, grants_of, read_grants
from trilogue.data_tools.importing import loading
from trilogue.data_tools.importing.copying import BEGIN_AGAIN, Copier, Present, copied_in, present_of
from trilogue.data_tools.importing.descriptions import Descriptions, ImportedExport
from trilogue.data_tools.importing.findings import InputFindings, Meter, share
from trilogue.data_tools.importing.loading import SESSIONS_AT_ONCE, WITHOUT_STATES
from trilogue.data_tools.importing.old_exports import identity_of, is_whole, warnings_about
from trilogue.data_tools.importing.requests import Requests, patiently
from trilogue.data_tools.importing.states import StateImport


class GrantImport:
    """Imports the grants of one export: await `check`, and then `give`. The target has no others, since it is closed."""

    def __init__(self, parts: ClientParts, export: ImportedExport) -> None:
        self._parts = parts
        self._export = export
        self._paths = export.manifest.grant_files
        self._is_wanted = export.is_wanted
        self.count = self.left_out = 0

    async def check(self) -> None:
        """Count the grants. Raises `InvalidImport` if a file is unreadable."""
        for path in self._paths:
            wanted = [self._is_wanted(session) for member in await self._read(path) for session in member.levels]
            self.count += sum(wanted)
            self.left_out += wanted.count(False)

    async def give(self, on_step: Callable[[], object]) -> None:
        """Give the grants that are missing. Raises `Unavailable`."""

        async def give_to(exported: GrantsOfMember) -> None:
            here = await grants_of(self._parts, exported.member, self._is_wanted)
            if missing := {one: level for one, level in exported.levels.items() - here.levels.items() if self._is_wanted(one)}:
                await self._parts.grants.change(exported.member, missing)
            on_step()

        for path in self._paths:
            await concurrently(lambda one: patiently(partial(give_to, one)), await self._read(path))

    async def _read(self, path: str) -> list[GrantsOfMember]:
        return await asyncio.to_thread(self._export.read, read_grants, path, "has the grants")


_OUTDATED_ROW: Final = "these sessions were edited during the export, which lacks the new bodies"


@dataclass(eq=False)
class Reviser:
    """Repeats the described deletions, trims, edits and properties. `edited` counts changed messages that were present.

    Only the last round skips the trimmed seqs at a session's end, and closes sessions: until then, rows and keys may follow. A
    replacement is made under a marker of its body, so it is made once. If a row is older than its edit, the edit waits for the
    next round.
    """

    _requests: Requests
    _copier: Copier
    _descriptions: Descriptions
    _findings: InputFindings
    _is_last: bool
    edited: int = 0
    has_waiting_edits: bool = False

    async def delete(self, described: ExportedSession) -> None:
        """Repeat the session's deletion before the rows, which belong to its next life, unless those bring its calls' keys."""
        if described.properties.was_deleted and not self._copier.has_deleted_calls(described):
            origin = Origin(described.properties._replace(closed=False), [])
            await self._place(described.name, await self._requests.look(described.name), described.properties.after, origin)

    async def revise(self, described: ExportedSession) -> None:
        """Make all other changes, after the rows are stored."""
        name, properties = described.name, described.properties
        creators = [creator_id(described.creator, properties.life)] if described.creator else []
        here = await self._requests.look(name)
        before = min(described.first_seq, here.head + 1)
        if described.first_seq > 1 and await self._requests.first_seq(name) < before:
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
        marker = loading.revised(head, origin)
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
                marker, n = loading.edited(edit.seq, edit.body_crc), number_of(min(edit.revision, EPOCH_MAX), 0)
                await self._requests.replace(name, edit.seq, body, edit.form, marker, n)
            else:
                self.has_waiting_edits = True
                if self._is_last:
                    self._findings.warn(_OUTDATED_ROW, session=name)
                continue
            self.edited += described.first_seq <= edit.seq <= self._copier.done(name)


_OR_MESSAGES: Final = "To add only the export's messages to a live system, pass --messages-only"


def system_of(client: Client) -> LocatedSystem:
    routes = parts_of(client).links.routes
    return LocatedSystem([*routes.addresses], routes.trust.token, None, routes.trust.token_file, routes.trust.tls)


async def note_move(client: Client, manifest: ExportManifest) -> None:
    """Keep new calls from the keys that the export's system has used. Raises `Unavailable`."""
    # If that system had gone back itself, even an imported call's seq may be that of a lost call.
    await note_setback(system_of(client), is_move=not any(manifest.setbacks[:2]))


class MoveRound:
    """One round, through a client that is not open yet. Raises `InvalidImport` for an export that cannot be moved."""

    def __init__(
        self,
        client: Client,
        export: ImportedExport,
        findings: InputFindings,
        meter: Meter,
        *,
        is_source_stopped: bool,
        has_exclusions: bool,
    ) -> None:
        target, manifest, _ = export
        survey = manifest.survey
        if survey is None or survey.run != manifest.run or manifest.is_unfinished or (is_whole(manifest) and not survey.round):
            raise InvalidImport(
                f"the last run of {target.name} was interrupted, had a restricted token, left out what other runs have, or ran "
                f"before its system was upgraded: export again. {_OR_MESSAGES}"
            )
        self._client = client
        self._export = export
        self._manifest = manifest
        self._is_complete = is_whole(manifest) and not has_exclusions
        self._findings = findings
        self._meter = meter
        self._round = survey.round or Round(0)
        self._left_behind = survey.left_behind
        self.is_last = bool(self._round.closing) or is_source_stopped or survey.round is None
        identity = identity_of(manifest)
        self._receiving = MoveState(MoveStage.RECEIVING, "", manifest.cluster, self._round.restore, identity, manifest.run)
        self._finishing = self._receiving._replace(stage=MoveStage.FINISHING, closing=self._round.closing or manifest.run_id)

    async def run(self, check_options: Callable[[], None], *, dry_run: bool) -> dict[str, Any]:
        """Return the fields of the `ImportReport`. `check_options` is called once `is_wanted` has seen all sessions."""
        async with self._client as client:
            parts_of(client).links.name_export(self._receiving.export)
            await parts_of(client).links.layout()
            with closing(Descriptions()) as descriptions, closing(Copier(client, self._export, descriptions)) as copier:
                return await self._run(descriptions, copier, check_options, dry_run=dry_run)

    async def _run(
        self, descriptions: Descriptions, copier: Copier, check_options: Callable[[], None], *, dry_run: bool
    ) -> dict[str, Any]:
        client, manifest, findings, meter = self._client, self._manifest, self._findings, self._meter
        parts = parts_of(client)
        found = await patiently(partial(move_states, parts.links))
        await self._check_target(found)
        has_arrived = any(one.stage == MoveStage.ARRIVED for one in found)
        has_messages = has_arrived or any(one.stage == MoveStage.FINISHING for one in found)
        retention = RetentionPolicy() if has_arrived else await self._retention()
        grants = GrantImport(parts, self._export)
        states = StateImport(client, self._export, findings, lambda one: bool(descriptions.of(one)))

        meter.begin("reading", *share(lambda: copier.files_read, len(manifest.files), "file"))
        present = present_of(manifest, found) if self._is_complete else Present()
        if self.is_last or present.sessions is None or not present.has_keys:  # Otherwise an earlier round has applied them all.
            descriptions.read(self._export)
            await self._drop_present_edits(descriptions)
        await copier.read(None if self.is_last else self._round.began_us, present, meter.tick)
        await grants.check()
        await asyncio.to_thread(states.read)
        for warning in warnings_about(manifest, is_finishing=self.is_last and not has_arrived):
            findings.warn(warning)
        check_options()
        if has_messages and copier.missing:
            raise ImportConflict(f"the last round has left out sessions that this import selects: {BEGIN_AGAIN}")
        if is_finishing := self.is_last and not has_arrived:
            await states.check()
        for session in copier.actors():
            if not states.has(session):
                findings.warn(WITHOUT_STATES, session=session)
        meter.warn(findings.new_warnings())

        reviser = Reviser(Requests(client), copier, descriptions, findings, self.is_last)
        if not dry_run and not has_messages:
            await self._close(found)
            meter.begin("storing", *share(lambda: copier.stored, copier.missing, "message"))

            def is_due(one: ExportedSession) -> bool:
                ends_now = self.is_last and (one.properties.closed or one.first_seq > 1)
                return ends_now or not present.has_sessions or copier.gets_rows(one.name) or any(descriptions.edits(one.name))

            await for_each(filter(is_due, descriptions.sessions()), reviser.delete, SESSIONS_AT_ONCE)
            await copier.store(meter.tick)
            await self._drop_present_edits(descriptions)
            await for_each(filter(is_due, descriptions.sessions()), reviser.revise, SESSIONS_AT_ONCE)
            if self._is_complete:
                copied = copier.copied._replace(sessions_digest=0) if reviser.has_waiting_edits else copier.copied
                await self._set(self._receiving._replace(copied=copied))
        if not dry_run and is_finishing:
            await self._set(self._finishing)
            await self._finish(grants, states, retention)
        if not dry_run and self.is_last:
            await self._set(self._finishing._replace(stage=MoveStage.ARRIVED))
        return {
            "messages": copier.present + copier.missing,
            "sessions": copier.sessions,
            "stored": copier.stored,
            "already_present": copier.present,
            "edited": reviser.edited,
            "grants": grants.count if is_finishing else 0,
            "left_behind": dict(Counter(self._left_behind) + Counter(grants=grants.left_out, states=states.left_out)),
            "states": states.changed,
            "paused": states.paused,
            "move": "finished" if self.is_last else "unfinished",
        }

    # ------------------------------------------------------------------ checking

    async def _check_target(self, found: list[MoveState]) -> None:
        """Raise `ImportConflict` unless the system may take this round."""
        for state in set(found) - {NO_MOVE}:
            if problem := self._mismatch(state):
                raise ImportConflict(f"{problem}. Nothing was stored")
        if any(not one.run for one in found) and (session := await self._some_session()):
            raise ImportConflict(
                f"the export comes from another system, so this is a move, but this system is in use: it has the session "
                f"{session!r}. Move into a new system, and start no writer or worker there. {_OR_MESSAGES}. Nothing was stored"
            )

    def _mismatch(self, state: MoveState) -> str:
        ours = self._finishing
        is_same_round = self.is_last and (state.export, state.closing) == (ours.export, ours.closing)
        if state.stage == MoveStage.LEFT:
            return state.refusal
        if state.stage == MoveStage.ARRIVED:
            return "" if is_same_round else f"this system is in use, since a move has opened it. {_OR_MESSAGES}"
        if state.source != ours.source:
            return f"this system is the target of a move from the system {state.source}, and the export is of {ours.source}"
        if state.restore != ours.restore:
            return f"the old system was restored from a backup since the first round: {BEGIN_AGAIN}"
        if state.export != ours.export:
            return f"the earlier rounds came from another export: continue that one, or {BEGIN_AGAIN}"
        if state.stage == MoveStage.FINISHING and not is_same_round:
            return f"this system has begun the last round, and the old one was opened or exported since: {BEGIN_AGAIN}"
        return "this copy of the export is older than an earlier round: export again" if state.run > ours.run else ""

    async def _some_session(self) -> str:
        """Return a session of the system, or "" if it has never been used."""
        parts = parts_of(self._client)
        for log in parts.links.known_layout.logs:
            names, _, _ = await patiently(partial(parts.tables.stores_of(log).get, wire.Names(wire.Among.KNOWN, "", 2)))
            if name := next((one for one in names if not one.startswith(MOVE_STATE)), ""):
                return name
        return ""

    async def _retention(self) -> RetentionPolicy:
        """Return the settings that the system still lacks. Raises `ImportConflict` if it has others of its own."""
        links, theirs = parts_of(self._client).links, self._round.retention
        # The limit is per partition, so fewer partitions need a higher one to keep the same messages.
        factor = max(1, self._manifest.partitions / links.known_layout.partitions)
        wanted = theirs._replace(keep_bytes=math.ceil(theirs.keep_bytes * factor))
        if (ours := await patiently(partial(links.status, policy_in))) not in (RetentionPolicy(), theirs, wanted):
            raise ImportConflict(
                "this system has other retention settings than the export, and they would apply to the messages' original "
                "times. Start a new system without any, and change them after the move. Nothing was stored"
            )
        return RetentionPolicy() if ours == wanted else wanted

    async def _drop_present_edits(self, descriptions: Descriptions) -> None:
        parts = parts_of(self._client)

        async def drop(log: int) -> None:
            async for one in parts.tables.all_edits(parts.tables.stores_of(log), ("", 0), 0):
                descriptions.drop_edit(ExportedEdit(one.session, one.seq, 0, crc_of_body(one.body), form_of(one.kind)))

        for log in parts.links.known_layout.logs if descriptions.has_edits else ():
            await patiently(partial(drop, log))

    # ------------------------------------------------------------------ changing

    async def _set(self, wanted: MoveState) -> None:
        links = parts_of(self._client).links
        found = await patiently(partial(move_states, links))
        if problem := next(filter(None, map(self._mismatch, set(found) - {NO_MOVE})), ""):
            raise ImportConflict(f"another import has run meanwhile: {problem}")
        if wanted.stage >= max(one.stage for one in found):  # A concurrent import of this round may be ahead.
            await set_move(links, found, wanted._replace(copied=wanted.copied or copied_in(found)))

    async def _close(self, found: list[MoveState]) -> None:
        """Close the system for this round. A state without a run shows that it may have been used before it was closed."""
        if any(not one.run for one in found):
            links = parts_of(self._client).links
            await self._set(self._receiving._replace(run=0))
            if session := await self._some_session():
                await set_move(links, await move_states(links), NO_MOVE)
                raise ImportConflict(f"this system has got the session {session!r} meanwhile: move into a new system")
        await self._set(self._receiving)

    async def _finish(self, grants: GrantImport, states: StateImport, retention: RetentionPolicy) -> None:
        meter = self._meter
        await note_move(self._client, self._manifest)
        text = f"{counted(states.changed, 'state')} and {counted(grants.count, 'grant')}"
        meter.begin("placing", lambda: text, float)
        await states.hold(meter.tick)
        await states.place(meter.tick)
        await grants.give(meter.tick)
        named = zip(("keep_rules", "keep_s", "keep_bytes"), retention, strict=True)
        if settings := {name: value for name, value in named if value}:
            await request_supervisor(system_of(self._client), wire.Change(settings))
