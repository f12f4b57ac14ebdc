"""`trilogue export`: writes the new messages of the chosen sessions as Parquet files to a directory or an object store.

A file belongs to the export once the manifest lists it, and the manifest is rewritten after each file. After an interruption,
the next run removes the unlisted files, and resumes after the listed ones. A run first migrates an earlier format
(``formats``), and applies deletions and edits to the existing files (``data_files``). Memory holds the pages that are being
received, two row groups, and one partition's seq ranges.

**One writer.** If the destination has locks, a second process is refused. Otherwise the newest one wins. Each writes a random
id into the manifest and into its file names, and stops if the manifest has another id. Suppose that B starts while A is about
to list a file. B waits before it removes unlisted files, and checks the id before each removal. A checks after listing the file
that it still exists, and otherwise removes the entry.

**Restores.** If the system was set back to before the export, nothing is changed (``history_checks``). Each change of the
manifest saves a new mark, after checking the mark from before the read. So a restore during an export is noticed too.
"""

import asyncio
import contextlib
import random
import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.delivery.fan_out import MESSAGE_COST_BYTES
from trilogue.actors.protocol.errors import (
    DataError,
    InvalidRange,
    TrilogueError,
    Unavailable,
    UsageError,
    WrongCluster,
    counted,
)
from trilogue.actors.protocol.format.marks import NO_MARK, NO_SETBACKS, Mark
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.messages import Edit
from trilogue.actors.protocol.timing.backoff import reconnect_after_s
from trilogue.client.client import parts_of
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange, SessionBounds, each
from trilogue.cluster import file_owners, files
from trilogue.cluster.running.locate import LocatedSystem, client_of
from trilogue.cluster.terminal import Progress
from trilogue.data_tools.export import manifest as manifests
from trilogue.data_tools.export.closing import check_is_no_target, close_source, move_states, reopen_source
from trilogue.data_tools.export.data_files import Bodies, FileWriter, delete_rows, edit_file
from trilogue.data_tools.export.formats import migrate, read_manifest, read_ranges, write_ranges
from trilogue.data_tools.export.history_checks import SET_BACK, HistoryChecks
from trilogue.data_tools.export.large_calls import with_large_arguments
from trilogue.data_tools.export.manifest import ExportManifest, deletions_in, is_ours
from trilogue.data_tools.export.selection import ExportSelection, Selector, changed_in
from trilogue.data_tools.export.states import StateExport
from trilogue.data_tools.export.survey import Surveyed, begin_round, take_survey
from trilogue.data_tools.export.target import MARKER, ExportTarget
from trilogue.data_tools.external_files.destinations import check_destination
from trilogue.data_tools.external_files.file_trees import UNFINISHED
from trilogue.data_tools.portions import in_portions

OUTAGE_RETRIES_S: Final = 80.0
"""How long an unavailable partition is retried. Each attempt itself waits half a minute, so two minutes pass in total."""


async def export(
    system: LocatedSystem,
    where: str,
    chosen: ExportSelection,
    progress: Progress,
    limits: Limits = DEFAULT_LIMITS,
    on_fraction: Callable[[float], None] = lambda _: None,
    *,
    is_last: bool = False,
) -> dict[str, Any]:
    """Run an export and return the `--json` report. `on_fraction` gets the share of the work that is done, from 0 to 1.

    Raises `UsageError`, `Unavailable`, `OSError`, or `WrongCluster` for another system's export and after a restore.
    """
    for session in chosen.sessions:
        check_session(session)
    if is_last:
        system.trust.need_all_rights("close the system")
        if chosen.sessions or chosen.partition is not None:
            raise UsageError("--last closes the whole system, so it exports everything: leave sessions out when you import")
    started = time.monotonic()
    target = ExportTarget.open(where)
    if target.is_local:
        file_owners.refuse_root(Path(target.root), MARKER, source=system.data)
    async with client_of(system) as client:
        parts = parts_of(client)
        tables = parts.tables
        layout = await parts.links.layout()
        if chosen.partition is not None and not 0 <= chosen.partition < layout.partitions:
            raise UsageError(f"there is no partition {chosen.partition}: the partitions are 0 to {layout.partitions - 1}")
        warnings = _check_directory(target, tables.cluster, system.data)
        earlier, _ = await asyncio.to_thread(_check, target, tables.cluster, layout)
        selector = Selector(parts, chosen, layout)
        await selector.resolve(partial(_exported_sessions, target, earlier))
        work = _ExportRun(target, progress, parts.links.limits)

        async def export_in(layout: Layout) -> None:
            checks = HistoryChecks(parts, target, layout)
            manifest, _ = await asyncio.to_thread(_check, target, tables.cluster, layout)

            async def checked_marks() -> dict[int, Mark]:
                return {one: await _checked_mark(checks, target, manifest, one) for one in selector.partitions(layout)}

            closing = ""
            if is_last:
                await checked_marks()  # An export that cannot be continued must not close the system.
                closing = await close_source(parts.links)
            begun = None
            if system.trust.rights is None:
                begun = await retry_until(_outage_deadline(), partial(begin_round, parts, layout, closing))
            marks = await checked_marks()
            begun = begun and replace(begun, marks=(*((one.frame, one.crc) for one in marks.values()),))
            await asyncio.to_thread(migrate, target, progress)
            restores = parts.links.routes.restores  # The writers have reported these with their marks.
            setbacks = (*restores.setbacks, restores.salt) if restores.salt else restores.setbacks
            work.manifest = await asyncio.to_thread(begin, target, tables.cluster, layout, setbacks, is_alone=is_alone)
            if not is_alone:
                await work.remove_leftovers()
            states = await work.read_states(parts, layout, selector.scope)
            for done, (partition, mark) in enumerate(marks.items()):
                progress(f"partition {partition}")
                one = _PartitionExport(work, parts, checks, partition, mark, limits)
                await one.run(selector, partial(_report_share, on_fraction, done, len(marks)))
            if states is not None:
                exported = await states.finish()
                take = partial(take_survey, parts, layout, target, work.manifest, selector.scope, begun)
                await asyncio.to_thread(work.save, await retry_until(_outage_deadline(), take), exported)

        with target.lock() as is_alone:
            await parts.links.across(export_in)
            await asyncio.to_thread(work.write_manifest, replace(work.manifest, is_unfinished=False))
    warnings += work.warnings
    return work.report() | {"is_last": is_last, "warnings": warnings, "seconds": round(time.monotonic() - started, 3)}


async def abandon_move(system: LocatedSystem, where: str) -> dict[str, Any]:
    """Open a system that the last round of a move has closed, and return the `--json` report.

    The export first stops being a last round, so that it opens no target. Raises the errors of `export`.
    """
    system.trust.need_all_rights("open the system")
    target = ExportTarget.open(where)
    async with client_of(system) as client:
        parts = parts_of(client)
        layout = await parts.links.layout()
        check_is_no_target(await move_states(parts.links))
        if target.is_local:
            file_owners.refuse_root(Path(target.root), MARKER, source=system.data)
        if await asyncio.to_thread(read_manifest, target) is None:
            raise UsageError(f"{target.name} has no export: name that of the move. If it is lost, first export into any place")
        with target.lock():
            manifest, _ = await asyncio.to_thread(_check, target, parts.tables.cluster, layout)
            if (survey := manifest.survey) is not None and survey.round is not None:
                manifest = replace(manifest, survey=replace(survey, round=replace(survey.round, closing="")))
                await asyncio.to_thread(target.write, manifests.MANIFEST, manifest.as_json())
            return {"ok": True, "was_closed": await reopen_source(parts.links)}


def _check_directory(target: ExportTarget, cluster: str, data: Path | None) -> list[str]:
    if not target.is_local:
        return []
    record = None
    with contextlib.suppress(DataError, OSError):  # The user of a restricted token may not be allowed to read it.
        record = files.read_record(data) if data is not None else None
    return check_destination(Path(target.root), cluster, record)


def _exported_sessions(target: ExportTarget, manifest: ExportManifest) -> Iterator[str]:
    """Yield the sessions that have or have had rows, with repetitions."""
    for file in manifest.files:
        with contextlib.suppress(FileNotFoundError, pa.ArrowInvalid):  # A run that needs these ranges reports the damage.
            ranges = read_ranges(target, file)
            yield from (*ranges["session"].to_pylist(), *deletions_in(ranges))


def _outage_deadline() -> float:
    return asyncio.get_running_loop().time() + OUTAGE_RETRIES_S + DEFAULT_LIMITS.answer_s


async def _checked_mark(checks: HistoryChecks, target: ExportTarget, manifest: ExportManifest, partition: int) -> Mark:
    if (mark := await retry_until(_outage_deadline(), partial(checks.current_mark, manifest, partition))) is None:
        raise _set_back(target, partition)
    return mark


def _report_share(on_fraction: Callable[[float], None], done: int, partitions: int, share: float) -> None:
    on_fraction((done + share) / partitions)


def _set_back(target: ExportTarget, partition: int) -> WrongCluster:
    return WrongCluster(
        f"{target.name} cannot be continued: in partition {partition}, {SET_BACK}; keep it, and export into another directory"
    )


def _check(target: ExportTarget, cluster: str, layout: Layout) -> tuple[ExportManifest, set[str]]:
    """Return the manifest (a new one if none exists), and the export files that the manifest does not list."""
    manifest = read_manifest(target)
    present = {name for name in target.files() if is_ours(name)}
    if manifest is None:
        if any(UNFINISHED not in name for name in present):
            raise UsageError(f"{target.name} has files of an export, and no {manifests.MANIFEST}: name another directory")
        manifest = ExportManifest(cluster, layout.partitions, 0)
    return manifest.continued_in(cluster, layout, target.name), present - manifest.names


def begin(
    target: ExportTarget, cluster: str, layout: Layout, setbacks: tuple[int, ...] = NO_SETBACKS, *, is_alone: bool
) -> ExportManifest:
    """Start an export and write its manifest.

    `is_alone` means that the caller holds the lock. In that case, the files left by interrupted exports are removed first.
    """
    manifest, leftovers = _check(target, cluster, layout)
    for leftover in leftovers if is_alone else ():
        target.remove(leftover)
    outdated = manifest.state_files
    manifest = replace(manifest.next_run(secrets.token_hex(4)), export_id=manifest.export_id or secrets.token_hex(8))
    if any(setbacks):
        manifest = replace(manifest, setbacks=(*setbacks,))
    target.write(manifests.MANIFEST, manifest.as_json())
    for path in outdated:
        target.remove(path)
    return manifest


class _Superseded(TrilogueError):
    """Another export has taken over the manifest."""

    def __init__(self, target: ExportTarget) -> None:
        super().__init__(f"another export writes to {target.name} now: this export stops, and has lost nothing")


class _ExportRun:
    manifest: ExportManifest  # Set when the export begins.

    def __init__(self, target: ExportTarget, progress: Progress, limits: Limits) -> None:
        self.target, self._limits = target, limits
        self._progress = progress
        self.messages = 0
        self.sessions = 0
        self.read_positions = {"rows": 0, "members": 0}  # Their share of `messages` and `sessions`.
        self.files = 0
        self.body_bytes = 0
        self.edited = 0
        self.deleted = 0
        self.warnings: list[str] = []
        self._survey: manifests.Survey | None = None
        self._states: StateExport | None = None

    def report(self) -> dict[str, Any]:
        return {
            "ok": True,
            "to": self.target.name,
            "cluster": self.manifest.cluster,
            "messages": self.messages,
            "sessions": self.sessions,
            "read_positions": self.read_positions,
            "files": self.files,
            "body_bytes": self.body_bytes,
            "files_in_all": len(self.manifest.files),
            "messages_in_all": sum(file.rows for file in self.manifest.files),
            "edited": self.edited,
            "deleted": self.deleted,
            "grants": self._survey.grants if self._survey else None,
            "left_behind": self._survey.left_behind if self._survey else None,
            "states": (self.manifest.states or manifests.ExportedStates()).count if self._states else None,
            "paused": self._states.paused if self._states else None,
        }

    async def read_states(self, parts: ClientParts, layout: Layout, selected: manifests.ExportScope) -> StateExport | None:
        """Begin to export the states of all sessions that any run has selected. Return None for a restricted token."""
        if parts.links.routes.trust.rights is None:
            scope = (self.manifest.survey or manifests.Survey()).scope.including(selected)
            self._states = StateExport(parts, layout, self.target, self.manifest, scope, _outage_deadline)
            await self._states.read()
        return self._states

    def save(self, surveyed: Surveyed, states: manifests.ExportedStates) -> None:
        """List the states, replace the export's survey, and remove the files of the earlier one."""
        paths: list[str] = []
        for some in in_portions(surveyed.members or (), lambda one: 1 + len(one.levels), self._limits.export_file_items_max):
            paths.append(self.manifest.new_note("grants", len(paths)))
            self.target.write_packed(paths[-1], some)
        earlier = *self.manifest.grant_files, *self.manifest.session_files, *self.manifest.key_files
        self._survey = replace(surveyed.survey, files=(*surveyed.survey.files, *paths))
        manifest = replace(self.manifest, survey=self._survey, states=states if states.groups else None)
        self.list_files(manifest, *paths, *manifest.session_files, *manifest.key_files, *manifest.state_files)
        for path in {*earlier} - manifest.names:
            self.target.remove(path)
        self.warnings += surveyed.warnings + (self._states.warnings if self._states else [])

    async def remove_leftovers(self) -> None:
        """Remove the files left by interrupted exports, so that no row appears twice. For destinations without locks."""
        leftovers = set(filter(is_ours, await asyncio.to_thread(self.target.files))) - self.manifest.names
        if leftovers:
            await asyncio.sleep(self._limits.export_takeover_ms / 1000)
        for path in sorted(leftovers):
            await asyncio.to_thread(self.check_ownership)
            await asyncio.to_thread(self.target.remove, path)

    def check_ownership(self) -> None:
        found = read_manifest(self.target)
        if found is None or (found.run_id, len(found.files)) != (self.manifest.run_id, len(self.manifest.files)):
            raise _Superseded(self.target)

    def write_manifest(self, manifest: ExportManifest) -> None:
        self.check_ownership()
        self.manifest = manifest
        self.target.write(manifests.MANIFEST, manifest.as_json())

    def list_files(self, manifest: ExportManifest, *paths: str) -> None:
        before = self.manifest
        try:
            self.write_manifest(manifest)
            if not all(map(self.target.has_file, paths)):  # Another export removed the files while this process was paused.
                self.write_manifest(before)
                raise _Superseded(self.target)
        except _Superseded:
            found = read_manifest(self.target)
            for path in set(paths) - (found.names if found is not None else set()):
                self.target.remove(path)
            raise

    async def publish(self, file: manifests.DataFile, mark: Mark) -> None:
        manifest = self.manifest.with_file(file).marked(file.partition, mark)
        await asyncio.to_thread(self.list_files, manifest, file.path, file.ranges)
        self.messages += file.rows
        self.files += 1
        self.body_bytes += file.body_bytes
        self._progress(f"partition {file.partition}: {counted(self.messages, 'row')} in {counted(self.files, 'file')} so far")


class _PartitionExport:
    """Brings the files of one partition up to date. `mark` was taken before, when the export was checked against the log."""

    def __init__(
        self, work: _ExportRun, parts: ClientParts, checks: HistoryChecks, partition: int, mark: Mark, limits: Limits
    ) -> None:
        self._work = work
        self._target = work.target
        self._tables = parts.tables
        self._values = parts.values
        self._is_unrestricted = parts.links.routes.trust.rights is None
        self._checks = checks
        self._partition = partition
        self._mark = mark
        self._limits = limits
        self._log = checks.layout.logs[partition]
        self._stores = parts.tables.stores_of(self._log)
        self._last_session = ""  # in the latest new file. The next file may continue it.
        self._numbers = count()  # for the names of new files

    async def run(self, selector: Selector, on_share: Callable[[float], None]) -> None:
        """Apply deletions and edits, and add the new messages. `on_share` gets the share of those that has been read."""
        clock = asyncio.get_running_loop().time
        deadlines: dict[int, float] = {}  # By the number of finished files, so that each new outage has its own.
        for attempt in count(1):
            try:
                await self._attempt(selector, on_share)
                break
            except Unavailable:
                if clock() >= deadlines.setdefault(self._work.files, clock() + OUTAGE_RETRIES_S):
                    raise
            await asyncio.sleep(reconnect_after_s(attempt, random.random()))
        on_share(1.0)

    async def _attempt(self, selector: Selector, on_share: Callable[[float], None]) -> None:
        upto = self._mark.frame or await self._stores.committed()
        layout, changed = self._checks.layout, None
        if selector.scope.is_everything and self._is_unrestricted:
            changed = await changed_in(self._tables, layout, self._work.manifest, self._partition)
        if changed == [] and self._work.manifest.mark_of(self._partition) != NO_MARK and await self._has_all_ranges():
            return
        if self._files:
            self._forget_unmarked_frames()
            await self._delete(changed)
            await self._edit(upto)
        exported = manifests.Exported([await asyncio.to_thread(self._all_ranges, changed)])
        if changed is None:
            new = await selector.new_ranges(layout, self._log, exported)
        else:
            new = manifests.ranges_table([(one.session, *seqs) for one in changed for seqs in exported.missing(*one)])
        spans = each(SeqRange(session, first_seq - 1, last_seq) for session, first_seq, last_seq in manifests.rows_of(new))
        total = manifests.messages_in(new)
        written = 0
        file = self._new_file()
        try:
            pages = self._tables.batches(self._stores, spans, passes_over_gone=True)
            async for batches in with_large_arguments(self._values, pages):
                file.take(batches)
                on_share((written + file.rows) / total)
                if file.has_full_row_group:
                    await file.write_part()
                    if file.is_full:
                        await self._publish(file, upto)
                        written += file.rows
                        file = self._new_file()
            if file.rows:
                await self._publish(file, upto)
        except BaseException as error:
            await file.discard(error)
            raise
        if self._files and self._work.manifest.mark_of(self._partition) == NO_MARK != self._mark:
            await self._save_mark()  # The next export then need not compare messages.

    @property
    def _files(self) -> list[manifests.DataFile]:
        return self._work.manifest.of_partition(self._partition)

    def _new_file(self) -> FileWriter:
        paths = self._work.manifest.paths(self._partition, next(self._numbers))
        return FileWriter(self._target, self._partition, *paths, self._limits)

    def _ranges(self, file: manifests.DataFile) -> pa.Table:
        try:
            return read_ranges(self._target, file)
        except (FileNotFoundError, pa.ArrowInvalid) as error:
            text = f"{self._target.name} has lost its metadata for partition {self._partition}"
            raise TrilogueError(f"{text}: {error}; export into another directory") from None

    async def _has_all_ranges(self) -> bool:
        return await asyncio.to_thread(lambda: {file.ranges for file in self._files} <= {*self._target.files()})

    def _all_ranges(self, only: list[SessionBounds] | None = None) -> pa.Table:
        ranges = pa.concat_tables([manifests.RANGES.empty_table(), *map(self._ranges, self._files)])
        if only is None:
            return ranges
        return ranges.filter(pc.is_in(ranges["session"], pa.array([one.session for one in only], pa.string())))

    async def _next_mark(self) -> Mark:
        """Return a mark that vouches for everything that was read so far."""
        try:
            self._mark = await self._tables.marks_of(self._log).at(None, self._mark)
        except InvalidRange:
            raise _set_back(self._target, self._partition) from None
        return self._mark

    async def _save_mark(self) -> None:
        manifest = self._work.manifest.marked(self._partition, await self._next_mark())
        await asyncio.to_thread(self._work.write_manifest, manifest)

    async def _publish(self, file: FileWriter, upto: int) -> None:
        mark = await self._next_mark()
        await self._work.publish(replace(await file.close(), upto=upto), mark)
        ranges = file.ranges.table
        positions = manifests.read_positions_among(ranges)
        self._work.sessions += len({*ranges["session"].to_pylist()} - {self._last_session})
        self._work.read_positions["members"] += len({*positions["session"].to_pylist()} - {self._last_session})
        self._work.read_positions["rows"] += manifests.messages_in(positions)
        self._last_session = ranges["session"][-1].as_py()

    def _forget_unmarked_frames(self) -> None:
        """Without a mark, a file's `upto` may be a frame that a restore has taken back. So all edits are fetched again."""
        manifest = self._work.manifest
        if manifest.mark_of(self._partition) == NO_MARK != self._mark:
            self._work.manifest = manifest.edited(self._partition, 0)

    async def _delete(self, changed: list[SessionBounds] | None) -> None:
        exported = await asyncio.to_thread(self._all_ranges, changed)
        if deleted := manifests.deleted_among(exported, await self._checks.deleted(self._partition, exported)):
            await self._save_mark()
            for file in self._files:
                await asyncio.to_thread(self._delete_in, file, deleted)

    def _delete_in(self, file: manifests.DataFile, deleted: dict[str, int]) -> None:
        """Remove deleted messages from a data file, and then from its seq ranges, by which the next export would find them."""
        work = self._work
        ranges = self._ranges(file)
        if not (deleted := manifests.deleted_among(ranges, deleted)):
            return
        body_bytes = delete_rows(self._target, file, deleted, work.check_ownership)
        left = manifests.without_deleted(ranges, deleted)
        _, path = work.manifest.paths(self._partition, next(self._numbers))
        write_ranges(self._target, path, left)
        work.list_files(work.manifest.with_changed(file.reduced_to(left, path, body_bytes)), path)
        self._target.remove(file.ranges)
        work.deleted += file.rows - manifests.messages_in(left)

    async def _edit(self, upto: int) -> None:
        work = self._work
        bodies: Bodies = {}

        def edit_files() -> None:
            for file in self._files:
                work.edited += edit_file(self._target, file, self._ranges(file), bodies, work.check_ownership)

        async def apply() -> None:
            await self._save_mark()
            await asyncio.to_thread(edit_files)

        size = 0
        async for edit in self._edits():
            if size > self._limits.part_bytes:
                await apply()
                bodies = {}
                size = 0
            bodies.setdefault(edit.session, {})[edit.seq] = edit.body
            size += len(edit.body or b"") + MESSAGE_COST_BYTES
        if bodies:
            await apply()
        if self._tables.may_read_all and bodies:
            await asyncio.to_thread(work.write_manifest, work.manifest.edited(self._partition, upto))

    async def _edits(self) -> AsyncIterator[Edit]:
        """Yield the edits that the files may lack."""
        if self._tables.may_read_all:
            above = min(self._work.manifest.upto_of(file, self._partition) for file in self._files)
            async for edit in self._tables.all_edits(self._stores, ("", 0), above):
                yield edit
            return
        for sessions in self._checks.readable_sessions(await asyncio.to_thread(self._all_ranges), self._partition):
            for session in sessions:
                async for edit in self._tables.all_edits(self._stores, (session, 0)):
                    yield edit
