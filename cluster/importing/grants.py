"""Merges the grants of an export (``export.grants``) into a system. Rules:

1. For each source system, member and session, the log permanently keeps what was last imported: the level, which is the *base*,
   and the member's version. Both are in the number of a sender id, which neither compaction nor forgetting removes. A change
   and its number are one mutation, so each change is made once.
2. A grant changes only if the export is newer than the base, and differs from it. So a repeated import undoes no later change.
3. If the grant was changed in this system too, the lower level counts.
4. Grants that were never imported from this source are not revoked.
5. A system gets no grants from an export of itself or of its backup, because they may have been revoked since.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import InvalidImport, Unavailable
from trilogue.actors.protocol.format.grants import Level, change_bodies, grants_session
from trilogue.actors.protocol.sequencing.mutations import MutationOutcome, number_of, split_number
from trilogue.client.client import Client, parts_of
from trilogue.cluster.export.formats import DAMAGED
from trilogue.cluster.export.grants import REQUESTS_AT_ONCE, GrantsOfMember, concurrently, grants_of, members_in, read_grants
from trilogue.cluster.export.manifest import ExportManifest, Survey
from trilogue.cluster.export.target import ExportTarget
from trilogue.cluster.importing import markers
from trilogue.cluster.importing.findings import InputFindings
from trilogue.cluster.importing.requests import Requests, patiently

_RANKS: Final[tuple[Level | None, ...]] = None, "read", "write"
"""The levels in ascending order. Their indexes are stored (rule 1)."""
_NO_CHANGE: Final = b"{}"
_NONE: Final = (
    "the export has no grants, because an earlier release, a restricted token or an interrupted run wrote it: export again, or "
    "grant the members their sessions again"
)
_OUTDATED: Final = "the export's last run was interrupted or had a restricted token, so its grants may be outdated"
_OWN: Final = "the export's grants are not imported, because they come from this system and may have been revoked since"
_DIFFERENT: Final = "these members keep grants or revocations of this system that differ from the export"
_UNKNOWN: Final = (
    "these members keep the grants of an earlier import, but are not in this export. If they have lost their grants where the "
    "export was made, revoke those here too"
)


class _Base(NamedTuple):
    version: int
    level: Level | None


class GrantImport:
    """Imports the grants of one export: await `check`, and then `merge`. `is_wanted` is false for an excluded session."""

    def __init__(
        self,
        client: Client,
        target: ExportTarget,
        manifest: ExportManifest,
        findings: InputFindings,
        is_wanted: Callable[[str], bool],
        *,
        dry_run: bool,
    ) -> None:
        self._parts = parts_of(client)
        self._requests = Requests(client)
        self._target = target
        self._manifest = manifest
        self._survey = manifest.survey or Survey()
        self._findings = findings
        self._is_wanted = is_wanted
        self._dry_run = dry_run
        self._in_scope = self._survey.scope.predicate()
        self._is_own = manifest.cluster == self._parts.tables.cluster
        self._turns = asyncio.Semaphore(REQUESTS_AT_ONCE)  # Both members and their grants are taken concurrently.
        self.changed = 0
        self._left_out = self._survey.grants if self._is_own else 0

    @property
    def left_behind(self) -> dict[str, int] | None:
        """The counts of the export, plus the grants that this import leaves out. It is complete after `merge`."""
        if self._manifest.survey is None:
            return None
        return dict(Counter(self._survey.left_behind) + Counter(grants=self._left_out))

    async def check(self) -> None:
        """Warn about missing grants. Raises `InvalidImport` if a file is unreadable."""
        if self._manifest.survey is None:
            self._findings.warn(_NONE)
        elif self._survey.run != self._manifest.run:
            self._findings.warn(_OUTDATED)
        if self._is_own and self._survey.grants:
            self._findings.warn(_OWN)
        for path in self._survey.files:
            await self._read(path)

    async def merge(self, on_step: Callable[[], object]) -> None:
        """Make the changes, or only count them in a dry run. Raises `Unavailable` or `VersionMismatch`."""
        if self._is_own or self._manifest.survey is None:
            return
        others = await patiently(partial(self._parts.links.across, partial(members_in, self._parts)))
        for path in self._survey.files:
            members = await self._read(path)
            await concurrently(partial(self._merge_member, on_step), members)
            for one in members:
                others.pop(one.member, None)
        await concurrently(self._warn_if_imported, others)

    async def _read(self, path: str) -> list[GrantsOfMember]:
        try:
            return await asyncio.to_thread(read_grants, self._target, path)
        except DAMAGED as error:
            raise InvalidImport(f"{self._target.name}: {path} has the grants, but {error}: export again") from None

    async def _here(self, member: str) -> GrantsOfMember:
        return await patiently(partial(grants_of, self._parts, member, self._covers))

    def _covers(self, session: str) -> bool:
        return self._in_scope(session) and self._is_wanted(session)

    async def _base(self, here: GrantsOfMember, session: str) -> _Base:
        n = 0
        if here.version:  # Otherwise the member has never had a grant here.
            async with self._turns:
                n = await self._requests.last_number(grants_session(here.member), self._sender_id(session))
        version, rank = divmod(split_number(n)[0] if n else 0, len(_RANKS))
        return _Base(version, _RANKS[rank])

    def _sender_id(self, session: str) -> str:
        return markers.granted(self._manifest.cluster, session)

    async def _merge_member(self, on_step: Callable[[], object], exported: GrantsOfMember) -> None:
        wanted = {*filter(self._is_wanted, exported.levels)}
        self._left_out += len(exported.levels) - len(wanted)
        here = await self._here(exported.member)
        await concurrently(partial(self._merge_grant, exported, here), sorted({*wanted, *here.levels}))
        on_step()

    async def _merge_grant(self, exported: GrantsOfMember, here: GrantsOfMember, session: str) -> None:
        theirs, ours = exported.levels.get(session), here.levels.get(session)
        base = await self._base(here, session)
        level = ours
        if exported.version > base.version and theirs != base.level:
            level = theirs if ours == base.level else min(theirs, ours, key=_RANKS.index)
            n = number_of(exported.version * len(_RANKS) + _RANKS.index(theirs), 0)
            [body] = [_NO_CHANGE] if level == ours else change_bodies({session: level})
            if self._dry_run or await self._append(here.member, session, n, body):
                self.changed += level != ours
        if level != theirs:
            self._findings.warn(_DIFFERENT, session=here.member)

    async def _append(self, member: str, session: str, n: int, body: bytes) -> bool:
        """Return False if a concurrent import was first."""
        async with self._turns:
            outcome = await self._requests.append(grants_session(member), self._sender_id(session), n, body)
        if outcome in (MutationOutcome.STALE, MutationOutcome.OTHER_BODY):
            return False
        if outcome not in (MutationOutcome.DONE, MutationOutcome.DUPLICATE):
            raise Unavailable(f"the grants of {member!r} have refused a change: {MutationOutcome(outcome).name}")
        return True

    async def _warn_if_imported(self, member: str) -> None:
        here = await self._here(member)
        if any(base.level for base in await concurrently(partial(self._base, here), here.levels)):
            self._findings.warn(_UNKNOWN, session=member)
