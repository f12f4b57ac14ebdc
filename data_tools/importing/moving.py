"""One round of a move: imports the export of another system into a system that is closed for it (``move_states``). Rules:

1. The first round closes a system that has never been used, and binds it to the export. Only later runs of that export follow.
   The export in turn refuses a source that has lost what it has exported (``history_checks``).
2. Each round copies messages, deletions, trims and edits. The last one adds the states, the grants and the retention rules,
   and then opens the system. It can be repeated until that is done, and changes nothing afterwards.
3. A round is the last one if its run has closed the source, or if the user says that the source is stopped. See also
   ``old_exports``.
4. A round passes over the files that an earlier one has copied whole (``copied_files``), unless it excludes sessions.
"""

import math
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any, Final

from trilogue import wire
from trilogue.actors.protocol.errors import ImportConflict, InvalidImport, counted
from trilogue.actors.protocol.format.handler_sessions import MOVE_STATE
from trilogue.actors.protocol.format.move_states import NO_MOVE, MoveStage, MoveState
from trilogue.actors.protocol.provenance import form_of
from trilogue.actors.protocol.retention_policy import RetentionPolicy, policy_in
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.client import Client, parts_of
from trilogue.cluster.running.changes import request_supervisor
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.setbacks import note_setback
from trilogue.data_tools.export.closing import move_states, set_move
from trilogue.data_tools.export.manifest import ExportManifest, Round
from trilogue.data_tools.export.sessions import ExportedEdit, ExportedSession, crc_of_body
from trilogue.data_tools.export.target import ExportTarget
from trilogue.data_tools.importing.copied_files import Present, copied_in, present_of
from trilogue.data_tools.importing.copying import BEGIN_AGAIN, Copier
from trilogue.data_tools.importing.descriptions import Descriptions
from trilogue.data_tools.importing.findings import InputFindings
from trilogue.data_tools.importing.grants import GrantImport
from trilogue.data_tools.importing.handled import WITHOUT_STATES
from trilogue.data_tools.importing.loading import SESSIONS_AT_ONCE
from trilogue.data_tools.importing.meter import Meter, share
from trilogue.data_tools.importing.old_exports import identity_of, is_whole, warnings_about
from trilogue.data_tools.importing.requests import Requests, patiently
from trilogue.data_tools.importing.revising import Reviser
from trilogue.data_tools.importing.states import StateImport

_OR_MESSAGES: Final = "To add only the export's messages to a live system, pass --messages-only"


def system_of(client: Client) -> LocatedSystem:
    """Return the system that an open client has reached."""
    routes = parts_of(client).links.routes
    return LocatedSystem([*routes.addresses], routes.trust.token, None, routes.trust.token_file, routes.trust.tls)


async def note_move(client: Client, manifest: ExportManifest) -> None:
    """Keep new calls from the keys that the export's system has used. Raises `Unavailable`."""
    # If that system had gone back itself, even an imported call's seq may be that of a lost call.
    await note_setback(system_of(client), is_move=not any(manifest.setbacks[:2]))


class MoveRound:
    """One round, through a client that is not open yet. `is_wanted` is false for an excluded session.

    The constructor raises `InvalidImport` for an export that cannot be moved.
    """

    def __init__(
        self,
        client: Client,
        target: ExportTarget,
        manifest: ExportManifest,
        is_wanted: Callable[[str], bool],
        findings: InputFindings,
        meter: Meter,
        *,
        is_source_stopped: bool,
        has_exclusions: bool,
    ) -> None:
        survey = manifest.survey
        if survey is None or survey.run != manifest.run or manifest.is_unfinished or (is_whole(manifest) and not survey.round):
            raise InvalidImport(
                f"the last run of {target.name} was interrupted, had a restricted token, left out what other runs have, or ran "
                f"before its system was upgraded: export again. {_OR_MESSAGES}"
            )
        self._client = client
        self._target = target
        self._manifest = manifest
        self._is_wanted = is_wanted
        self._is_complete = is_whole(manifest) and not has_exclusions
        self._findings = findings
        self._meter = meter
        self._round = survey.round or Round(0)
        self._left_behind = survey.left_behind
        self.is_last = bool(self._round.closing) or is_source_stopped or survey.round is None
        export = identity_of(manifest)
        self._receiving = MoveState(MoveStage.RECEIVING, "", manifest.cluster, self._round.restore, export, manifest.run)
        self._finishing = self._receiving._replace(stage=MoveStage.FINISHING, closing=self._round.closing or manifest.run_id)

    async def run(self, check_options: Callable[[], None], *, dry_run: bool) -> dict[str, Any]:
        """Return the fields of the `ImportReport`. `check_options` is called once `is_wanted` has seen all sessions."""
        async with self._client as client:
            parts_of(client).links.name_export(self._receiving.export)
            await parts_of(client).links.layout()
            with (
                closing(Descriptions()) as descriptions,
                closing(Copier(client, self._target, self._manifest, descriptions, self._is_wanted)) as copier,
            ):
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
        grants = GrantImport(parts, self._target, manifest, self._is_wanted)
        states = StateImport(client, self._target, manifest, findings, self._is_wanted, lambda one: bool(descriptions.of(one)))

        meter.begin("reading", *share(lambda: copier.files_read, len(manifest.files), "file"))
        present = present_of(manifest, found) if self._is_complete else Present()
        if self.is_last or present.sessions is None or not present.has_keys:  # Otherwise an earlier round has applied them all.
            descriptions.read(self._target, manifest, self._is_wanted)
            await self._drop_present_edits(descriptions)
        await copier.read(None if self.is_last else self._round.began_us, present, meter.tick)
        await grants.check()
        await states.read()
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

        reviser = Reviser(Requests(client), copier, descriptions, findings, is_last=self.is_last)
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
        if settings := {
            name: value for name, value in zip(("keep_rules", "keep_s", "keep_bytes"), retention, strict=True) if value
        }:
            await request_supervisor(system_of(self._client), wire.Change(settings))
