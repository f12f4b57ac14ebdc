"""The last step of an export's run: it reads the grants and keys, describes the sessions, and counts what is left behind."""

import asyncio
from dataclasses import replace
from operator import itemgetter
from typing import Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.ids import CATALOGUE
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.retention_policy import policy_in
from trilogue.client.parts import ClientParts
from trilogue.data_tools.export.formats import DAMAGED
from trilogue.data_tools.export.grants import GrantsOfMember, current_grants, read_grants
from trilogue.data_tools.export.history_checks import HistoryChecks
from trilogue.data_tools.export.keys import with_keys
from trilogue.data_tools.export.left_behind import KINDS, count_internal
from trilogue.data_tools.export.manifest import ExportManifest, ExportScope, Round, Survey
from trilogue.data_tools.export.sessions import write_sessions_of
from trilogue.data_tools.export.target import ExportTarget

CLOCK_SPREAD_US_MAX: Final = 1_000_000
"""A round has all that was stored before it began, unless the partitions' clocks differ by more than this."""


class Surveyed(NamedTuple):
    """`members` is None if the files that `survey` names are still right. Otherwise it names none yet."""

    survey: Survey
    members: list[GrantsOfMember] | None
    warnings: list[str]


async def begin_round(parts: ClientParts, layout: Layout, closing: str) -> Round:
    """Describe the system as a run begins."""
    times_us: list[int] = [
        await parts.links.ask(log, itemgetter(0), wire.Seek(log, [CATALOGUE], 0, True, False)) for log in layout.logs
    ]
    began_us = min(max(times_us), min(times_us) + CLOCK_SPREAD_US_MAX) + 1
    return Round(began_us, parts.links.routes.restores.restore_id or "", closing)


async def take_survey(
    parts: ClientParts,
    checks: HistoryChecks,
    target: ExportTarget,
    manifest: ExportManifest,
    selected: ExportScope,
    begun: Round | None,
) -> Surveyed:
    """Survey the system for a run that has selected these sessions. It needs an unrestricted token, and lists no file.

    `begun` is what `begin_round` has returned before the messages were read.
    """
    before = manifest.survey or Survey()
    scope = before.scope.including(selected)
    covers = scope.predicate()
    known: dict[str, GrantsOfMember] = {}
    warnings = []
    for path in before.files:
        try:
            known |= {one.member: one for one in await asyncio.to_thread(read_grants, target, path)}
        except DAMAGED as error:
            warnings.append(f"{path} is unreadable ({error}), so the grants are exported again")
    members = await current_grants(parts, checks.layout, covers, known, is_same_scope=scope == before.scope)
    described = await write_sessions_of(parts, checks.layout, covers, target, manifest)
    counts = await count_internal(parts, checks.layout, covers)
    policy = await parts.links.status(policy_in)
    if begun is not None and (selected.is_everything or selected == scope):
        begun = await with_keys(parts, checks.layout, covers, target, manifest, replace(begun, retention=policy), described)
    else:
        begun = None
        counts["retention_rules"] = len(policy.rules) + bool(policy.keep_s) + bool(policy.keep_bytes)
    counts["content_types"] = described.unknown_creators
    counts["grants"] = sum(one.unselected for one in members)
    is_same = members == [*known.values()] and not warnings
    left_behind = {kind: counts[kind] for kind in KINDS if counts[kind]}
    grants = sum(len(one.levels) for one in members)
    survey = Survey(manifest.run, scope, before.files if is_same else (), grants, left_behind, described.paths, begun)
    return Surveyed(survey, None if is_same else members, warnings)
