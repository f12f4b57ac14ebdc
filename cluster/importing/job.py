"""`import_messages`: runs the steps of an import in order, and reports its progress and result."""

from __future__ import annotations

import errno
import os
import sqlite3
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, Final

from trilogue.actors.printable import text_or_base64
from trilogue.actors.protocol.errors import TrilogueError, Unavailable, UsageError, counted
from trilogue.actors.protocol.format.headers import unpack_headers
from trilogue.actors.protocol.ids import POSITIONS
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.client.client import Client, parts_of
from trilogue.cluster.export.manifest import ExportManifest
from trilogue.cluster.external_files.urls import shown_url, without_secrets
from trilogue.cluster.importing.columns import ORDER, Columns
from trilogue.cluster.importing.descriptions import Descriptions
from trilogue.cluster.importing.dialects import PANDAS
from trilogue.cluster.importing.findings import InputFindings, Unreadable
from trilogue.cluster.importing.grants import GrantImport
from trilogue.cluster.importing.handled import warn_about_workers
from trilogue.cluster.importing.loading import Loader
from trilogue.cluster.importing.meter import Meter
from trilogue.cluster.importing.ordering import Ordering
from trilogue.cluster.importing.reading import FileRecords
from trilogue.cluster.importing.rows import Row, RowParser
from trilogue.cluster.importing.sources import InputSource
from trilogue.cluster.importing.staging import StagedMessage, Staging
from trilogue.cluster.importing.states import StateImport
from trilogue.cluster.importing.times import TimeReader
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.setbacks import note_setback
from trilogue.cluster.terminal import run

PREVIEW_ROWS: Final = 10
UNSEEN_COLUMN_ROWS: Final = 1_000
"""After this many rows, the user is told that none had a named column. Only the end of the input proves that it is wrong."""


@dataclass(frozen=True, slots=True)
class ImportReport:
    """The result of `import_messages`. `messages` is the sum of `stored` and `already_present`, except in a dry run.

    Attributes:
        messages: The number of messages in the input, without the excluded ones.
        sessions: The number of sessions that those messages belong to.
        stored: The number of messages that this call stored.
        already_present: The number of messages that the system had received before this call, or has deleted.
        edited: The number of messages that were already present, and were replaced or erased to match the export.
        notes: Everything that was left out, such as unused columns and title rows.
        seconds: The duration of the call.
        preview: In a dry run, the first ten rows that would be stored, with the keys of `trilogue tail --json`.
        grants: The number of an export's grants that this call gave, changed or revoked. A dry run only counts them.
        left_behind: For an export, the counts by kind of what its system has and the import does not bring, such as "states".
            It is None for other input, and for an export without these counts.
        states: The number of an export's states of actors and handlers that this call placed or replaced. A dry run only counts
            them.
        paused: By session, why its state does not continue automatically.
    """

    messages: int
    sessions: int
    stored: int
    already_present: int
    edited: int
    notes: tuple[str, ...]
    seconds: float
    preview: tuple[dict[str, Any], ...] = field(default=(), hash=False)
    grants: int = 0
    left_behind: dict[str, int] | None = field(default=None, hash=False)
    states: int = 0
    paused: dict[str, str] = field(default_factory=dict, hash=False)


def import_messages(
    source: str | os.PathLike[str],
    *,
    columns: Mapping[str, str] | None = None,
    exclude: Iterable[str] = (),
    encoding: str | None = None,
    progress: Callable[[str], None] | None = None,
    address: str | None = None,
    token: str | os.PathLike[str] | None = None,
    tls: str | os.PathLike[str] | None = None,
    limits: Limits = DEFAULT_LIMITS,
    defaults: Mapping[str, str] | None = None,
    dialect: str | None = None,
    time_format: str | None = None,
    revive: Iterable[str] = (),
    dry_run: bool = False,
    time_zone: str | None = None,
    clock_change: str | None = None,
    reverse: bool = False,
) -> ImportReport:
    """Import an export, or JSON, Parquet or CSV files with the columns session, sender and body. The call blocks.

    Each message keeps the seq that it has in the input. If the input has no seqs, each session's messages are numbered in
    order. The whole input and all its sessions are checked before anything is stored. The call may be repeated at any time, and
    stores only the messages that are missing, and none that were deleted. It waits for up to two minutes for a failover.
    An export also brings its trims, deletions, edits and grants, and the states of actors and handlers. It never undoes a later
    change in this system.

    Args:
        source: The path or URL of an export, a folder or a file, or "-" for standard input.
        columns: Maps fields to column names, such as ``{"body": "message", "sender": "author.name"}``. An empty name ignores
            an optional field. The field ``"headers.NAME"`` keeps a column as a header, and ``"body.NAME"`` keeps it as a member
            of a JSON body. ``"messages"`` names the array that holds the messages of a JSON object, or is empty for none.
        exclude: Shell patterns for the sessions to leave out. Each must match a session of the input.
        encoding: The encoding of a text file that is not in UTF-8.
        progress: Called with a line of text at each step, about once a second, and for each warning before anything is stored.
            Without it, the warnings are logged. They are also among the report's notes.
        address: As for `Client`.
        token: As for `Client`. The token must be unrestricted.
        tls: As for `Client`.
        limits: As for `Client`.
        defaults: The session, sender or body of the rows that have none, such as ``{"session": "general"}``.
        dialect: How delimited text is quoted: "csv", "pandas", "spark", "plain" or "postgres".
        time_format: The `strptime` format of the times, or the unit of Unix times: "s", "ms", "us" or "ns".
        revive: Shell patterns for the deleted sessions whose rows are stored even if the session had them before.
        dry_run: Check everything and fill the report's `preview`, but store nothing.
        time_zone: The zone of the times that have none, such as "Europe/Paris" or "UTC".
        clock_change: "before" or "after": the offset of a time that occurs twice or never, because the clocks change then.
        reverse: Read the rows from the last to the first, for an input that lists the newest messages first.

    Raises `InvalidImport` for bad rows, and for an input with two readings, naming the option that decides. Raises
    `ImportConflict` for sessions that already have different messages. It can also raise `Forbidden`, `UsageError` or
    `OSError`. After `Unavailable`, repeat the call to import the rest.
    """
    options = ImportOptions(
        os.fspath(source), columns or {}, defaults or {}, exclude, revive, encoding, dialect, time_format, dry_run, time_zone,
        clock_change, reverse,
    )  # fmt: skip
    meter = Meter(progress)
    return ImportJob(options, limits, meter).run(partial(Client, address=address, token=token, tls=tls, limits=limits))


@dataclass(frozen=True, slots=True)
class ImportOptions:
    """The arguments of `import_messages` that describe the input."""

    source: str
    columns: Mapping[str, str]
    defaults: Mapping[str, str]
    exclude: Iterable[str]
    revive: Iterable[str]
    encoding: str | None
    dialect: str | None
    time_format: str | None
    dry_run: bool
    time_zone: str | None
    clock_change: str | None
    reverse: bool


class ImportJob:
    """One import. The constructor raises `UsageError` for invalid options."""

    def __init__(self, options: ImportOptions, limits: Limits, meter: Meter) -> None:
        self._options = options
        self._meter = meter
        self._revived = _patterns("revive", options.revive)
        self._findings = findings = InputFindings("standard input" if options.source == "-" else shown_url(options.source))
        self._columns = Columns(options.columns, options.defaults, findings)
        times = TimeReader(options.time_format, options.time_zone, options.clock_change, findings)
        self._parser = RowParser(self._columns, times, _patterns("exclude", options.exclude), limits.body_bytes_max, findings)
        self._source = InputSource(options.source, options.encoding, options.dialect, self._columns, findings)
        self._rows_read = 0
        self._grants: GrantImport | None = None
        self._states: StateImport | None = None

    def run(self, new_client: Callable[[], Client]) -> ImportReport:
        """Run all steps. Raises the errors of `import_messages`."""
        started_s = time.monotonic()
        run(_check_access(new_client()))
        try:
            with closing(Staging(self._findings)) as staging, closing(Descriptions()) as descriptions:
                with _hiding_secrets(self._options.source):
                    self._read(staging)
                    self._describe(staging, descriptions)
                self._sort(staging)
                loader = run(self._load(new_client(), staging, descriptions))
                first_rows = staging.first_rows(PREVIEW_ROWS) if self._options.dry_run else []
        except (sqlite3.OperationalError, OSError) as error:
            if isinstance(error, OSError) and error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise TrilogueError(
                f"the temporary copy of the input failed ({error}): set TMPDIR to a directory with room"
            ) from None
        return ImportReport(
            messages=staging.message_count,
            sessions=staging.session_count,
            stored=loader.stored,
            already_present=loader.present,
            edited=loader.edited,
            notes=tuple(self._findings.notes),
            seconds=round(time.monotonic() - started_s, 3),
            preview=tuple(_previewed(*row) for row in first_rows),
            grants=self._grants.changed if self._grants else 0,
            left_behind=self._left_behind(),
            states=self._states.changed if self._states else 0,
            paused=self._states.paused if self._states else {},
        )

    def _left_behind(self) -> dict[str, int] | None:
        if self._grants is None or self._states is None or (counts := self._grants.left_behind) is None:
            return None
        return dict(Counter(counts) + Counter(states=self._states.left_out))

    def _read(self, staging: Staging) -> None:
        findings, source = self._findings, self._source
        self._meter.begin("reading", lambda: f"{counted(self._rows_read, 'row')} so far", lambda: source.fraction)
        try:
            for file in source.files():
                staging.add(file.label, self._rows(file))
        except Unreadable as error:
            findings.problem(*error.args)
        findings.check()
        if unseen := self._columns.unseen():
            findings.problem("in all rows", unseen)
            findings.check()

    def _rows(self, file: FileRecords) -> Iterator[tuple[int, Row]]:
        for number, record in file.records:
            self._rows_read += 1
            self._meter.tick()
            try:
                row = self._parser.parse(record, is_typed=file.is_typed)
            except (ValueError, UsageError) as error:
                self._findings.problem(f"{file.label} {number}", error)
                continue
            if self._rows_read == UNSEEN_COLUMN_ROWS and (unseen := self._columns.unseen()):
                self._meter.warn([f"in the first {UNSEEN_COLUMN_ROWS:,} rows, {unseen}"])
            if row is not None:
                if row.session.startswith(POSITIONS):
                    self._findings.note("the counts of messages and sessions include members' read positions", 1)
                yield number, row

    def _describe(self, staging: Staging, descriptions: Descriptions) -> None:
        """Read what an export says about its sessions, unless the options give its rows other sessions or seqs."""
        if (export := self._source.export) is None or self._is_rearranged:
            return
        descriptions.read(*export, self._is_moved_whole)
        staging.drop_before_gaps((one.name, one.first_seq) for one in descriptions.sessions())

    @property
    def _is_rearranged(self) -> bool:
        return any(self._columns.named.get(field, field) != field for field in ("session", "seq"))

    def _is_moved_whole(self, session: str) -> bool:
        is_revived = any(fnmatchcase(session, pattern) for pattern in self._revived)
        return self._parser.is_wanted(session) and not is_revived and not self._is_rearranged

    def _sort(self, staging: Staging) -> None:
        rows, named = self._rows_read, self._columns.named
        self._meter.begin("sorting", *_share(lambda: staging.message_count, rows, "row"))
        for name in self._parser.float_ids:
            if self._options.dialect == PANDAS:
                staging.drop_fractions(name)
            elif self._options.dialect is None:
                fix = "add --dialect pandas to read it as 42, or --dialect csv to keep the text"
                self._findings.problem("in all rows", f"the {name} is a float such as 42.0: {fix}")
        for pattern in self._parser.unmatched:
            self._findings.problem(f"--exclude {pattern!r}", "it matches no session of the input: correct or remove it")
        seq = self._options.columns.get("seq") or ""
        trusts_seqs = self._source.is_export or self._parser.is_copy or seq == "seq" or seq.startswith("./")
        time_column = named.get("sent_at_us") or named.get("sent_at") or self._columns.time_field
        ordering = Ordering(ORDER in named, self._options.reverse, trusts_seqs, time_column, named.get("seq") or "seq")
        staging.arrange(self._meter.tick, ordering)
        for pattern in self._revived:
            if not any(fnmatchcase(session.name, pattern) for session in staging.sessions()):
                self._findings.problem(f"--revive {pattern!r}", "it matches no session of the input: correct or remove it")
        self._findings.check()
        self._meter.warn(self._findings.new_warnings())

    async def _load(self, client: Client, staging: Staging, descriptions: Descriptions) -> Loader:
        meter, findings = self._meter, self._findings
        async with client:
            loader = Loader(
                client,
                staging,
                findings,
                is_export=self._source.is_export,
                is_copy=self._parser.is_copy,
                revived=self._revived,
                descriptions=descriptions,
            )
            if (export := self._source.export) is not None:
                self._grants = GrantImport(client, *export, findings, self._parser.is_wanted, dry_run=self._options.dry_run)
                await self._grants.check()
                self._states = StateImport(client, *export, findings, self._is_moved_whole)
            try:
                meter.begin("checking", *_share(lambda: loader.checked, staging.session_count, "session"))
                await loader.check(meter.tick)
                await loader.warn_about_deleted(self._source.deletions(), meter.tick)
                if self._states is not None:
                    await self._states.check(staging)
                warn_about_workers(staging, findings, meter.tick, self._states.has if self._states else lambda _: False)
                if export is not None and not self._options.dry_run and (warning := await _note_move(client, export[1])):
                    meter.warn([warning])
                meter.warn(findings.new_warnings())
                states = None if self._options.dry_run else self._states
                if states is not None:
                    await states.hold(meter.tick)
                if not self._options.dry_run:
                    meter.begin("storing", *_share(lambda: loader.present + loader.stored, staging.message_count, "message"))
                    await loader.store(meter.tick)
                if self._grants is not None:
                    await self._grants.merge(meter.tick)
                if states is not None:
                    await states.place(meter.tick)
            except Unavailable as error:
                raise Unavailable(f"{error}; a repeated import stores only what is missing") from None
        return loader


async def _note_move(client: Client, manifest: ExportManifest) -> str:
    """Keep new calls from the keys that the export's system has used. Return "", or a warning. Raises `Unavailable`."""
    routes = parts_of(client).links.routes
    if manifest.cluster == routes.cluster:
        return ""
    system = LocatedSystem([*routes.addresses], routes.trust.token, None, routes.trust.token_file, routes.trust.tls)
    # If that system had gone back itself, even an imported call's seq may be that of a lost call.
    return await note_setback(system, is_move=not manifest.setbacks)


@contextmanager
def _hiding_secrets(source: str) -> Iterator[None]:
    """Remove the secrets of a URL from the errors of the block. Libraries quote the URL, or parts of it."""
    try:
        yield
    except (TrilogueError, OSError) as error:
        if shown_url(source) == source:
            raise
        raise type(error)(without_secrets(str(error), source)) from None


def _patterns(argument: str, patterns: Iterable[str]) -> list[str]:
    if isinstance(patterns, str):
        raise UsageError(f"{argument} takes a list of patterns: write {argument}=[{patterns!r}]")
    return [*patterns]


def _share(done: Callable[[], int], total: int, noun: str) -> tuple[Callable[[], str], Callable[[], float]]:
    """Return the functions with which `Meter` shows a step of a known size."""
    return lambda: f"{done():,} of {counted(total, noun)}", lambda: done() / max(total, 1)


async def _check_access(client: Client) -> None:
    """Raise if the system is unreachable or the token is restricted. This runs first, because reading the input may be slow."""
    async with client:
        parts_of(client).links.routes.trust.need_all_rights("import messages")


def _previewed(session: str, message: StagedMessage) -> dict[str, Any]:
    row: dict[str, Any] = {"session": session, "seq": message.seq, "sender": message.sender, "sent_at_us": message.dated_us}
    if message.headers:
        row["headers"] = unpack_headers(message.headers)
    if message.body is None:
        return row | {"edit": "erased"}
    return row | text_or_base64(message.body, "body_base64")
