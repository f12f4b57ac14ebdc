"""The last step of an export's run: it reads the grants (``grants``), and counts what is left behind (``left_behind``)."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import pyarrow as pa

from trilogue.actors.protocol.retention_policy import policy_in
from trilogue.client.parts import ClientParts
from trilogue.cluster.export.formats import DAMAGED, read_ranges
from trilogue.cluster.export.grants import GrantsOfMember, current_grants, read_grants
from trilogue.cluster.export.history_checks import HistoryChecks
from trilogue.cluster.export.left_behind import KINDS, count_internal, count_properties
from trilogue.cluster.export.manifest import RANGES, ExportManifest, ExportScope, Survey
from trilogue.cluster.export.target import ExportTarget


class Surveyed(NamedTuple):
    """`members` is None if the files that `survey` names are still right. Otherwise it names none yet."""

    survey: Survey
    members: list[GrantsOfMember] | None
    warnings: list[str]


async def take_survey(
    parts: ClientParts, checks: HistoryChecks, target: ExportTarget, manifest: ExportManifest, selected: ExportScope
) -> Surveyed:
    """Survey the system for a run that has selected these sessions. It changes nothing, and needs an unrestricted token."""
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
    counts = await _counts(parts, checks, target, manifest, covers)
    counts["grants"] = sum(one.unselected for one in members)
    is_same = members == [*known.values()] and not warnings
    left_behind = {kind: counts[kind] for kind in KINDS if counts[kind]}
    grants = sum(len(one.levels) for one in members)
    survey = Survey(manifest.run, scope, before.files if is_same else (), grants, left_behind)
    return Surveyed(survey, None if is_same else members, warnings)


async def _counts(
    parts: ClientParts, checks: HistoryChecks, target: ExportTarget, manifest: ExportManifest, covers: Callable[[str], bool]
) -> Counter[str]:
    counts = await count_internal(parts, checks.layout, covers)
    for partition, log in enumerate(checks.layout.logs):
        tables = []
        for file in manifest.of_partition(partition):
            with suppress(*DAMAGED):  # The run that visits this partition reports it.
                tables.append(await asyncio.to_thread(read_ranges, target, file))
        for sessions in checks.readable_sessions(pa.concat_tables([RANGES.empty_table(), *tables]), partition):
            counts += await count_properties(parts, log, sessions)
    policy = await parts.links.status(policy_in)
    counts["retention_rules"] = len(policy.rules) + bool(policy.keep_s) + bool(policy.keep_bytes)
    return counts
