"""`import_messages`: runs the steps of an import in order, and reports its progress and result."""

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
from trilogue.actors.protocol.errors import ImportConflict, TrilogueError, Unavailable, UsageError, counted
from trilogue.actors.protocol.format.headers import unpack_headers
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.client.client import Client, parts_of
from trilogue.cluster.terminal import run
from trilogue.data_tools.export.closing import move_states
from trilogue.data_tools.export.manifest import ExportManifest
from trilogue.data_tools.export.target import ExportTarget
from trilogue.data_tools.external_files.urls import shown_url, without_secrets
from trilogue.data_tools.importing.columns import ORDER, Columns
from trilogue.data_tools.importing.csv_records import PANDAS
from trilogue.data_tools.importing.descriptions import Descriptions, ImportedExport
from trilogue.data_tools.importing.findings import InputFindings, Meter, Unreadable, share
from trilogue.data_tools.importing.loading import Loader, warn_about_workers
from trilogue.data_tools.importing.moving import MoveRound, note_move
from trilogue.data_tools.importing.requests import patiently
from trilogue.data_tools.importing.rows import RowParser
from trilogue.data_tools.importing.sorting import Ordering
from trilogue.data_tools.importing.sources import InputSource
from trilogue.data_tools.importing.staging import StagedMessage, Staging
from trilogue.data_tools.importing.times import TimeReader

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
        grants: The number of grants that the last round of a move gave. A dry run only counts them.
        left_behind: For an export, the counts by kind of what its system has and the import does not bring, such as "states".
            It is None for other input, and for an export without these counts.
        states: Likewise, the number of states of actors and handlers that it placed.
        paused: By session, why its state does not continue automatically.
        move: "unfinished" after a round that leaves the system closed, "finished" after the last round, and otherwise "".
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
    move: str = ""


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
    messages_only: bool = False,
    source_stopped: bool = False,
) -> ImportReport:
    """Import an export, or JSON, Parquet or CSV files with the columns session, sender and body. The call blocks.

    Each message keeps the seq that it has in the input. If the input has no seqs, each session's messages are numbered in
    order. The whole input and all its sessions are checked before anything is stored. The call may be repeated at any time, and
    stores only the messages that are missing, and none that were deleted. It waits for up to two minutes for a failover.
    Importing the export of another system is a round of a move. It needs an unused system, which takes no writes until the
    last round. A move also brings stored times, keys, trims, deletions, edits, grants, states and retention rules.

    Args:
        source: The path or URL of an export, a folder or a file, or "-" for standard input.
        columns: Maps fields to column names, such as ``{"body": "message", "sender": "author.name"}``. An empty name ignores
            an optional field. The field ``"headers.NAME"`` keeps a column as a header, and ``"body.NAME"`` keeps it as a member
            of a JSON body. ``"messages"`` names the member that holds the messages of a JSON object, or is empty for none.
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
        messages_only: Import only the messages of another system's export, so that this is no move.
        source_stopped: Make this the last round of a move, although the export has not closed its system.

    Raises `InvalidImport` for bad rows, and for an input with two readings, naming the option that decides. Raises
    `ImportConflict` for sessions that already have different messages, or a system that cannot take the round.
    It can also raise `Forbidden`, `UsageError` or `OSError`. After `Unavailable`, repeat the call to import the rest.
    """
    options = ImportOptions(
        os.fspath(source), columns or {}, defaults or {}, exclude, revive, encoding, dialect, time_format, dry_run, time_zone,
        clock_change, reverse, messages_only, source_stopped,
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
    messages_only: bool
    source_stopped: bool


class ImportJob:
    """One import. The constructor raises `UsageError` for invalid options."""

    def __init__(self, options: ImportOptions, limits: Limits, meter: Meter) -> None:
        self._options = options
        self._meter = meter
        self._revived = _patterns("revive", options.revive)
        self._findings = findings = InputFindings("standard input" if options.source == "-" else shown_url(options.source))
        self._columns = Columns(options.columns, options.defaults, findings)
        self._times = times = TimeReader(options.time_format, options.time_zone, options.clock_change, findings)
        self._parser = RowParser(self._columns, times, _patterns("exclude", options.exclude), limits.body_bytes_max, findings)
        self._source = InputSource(options.source, options.encoding, options.dialect, self._columns, findings)
        self._rows_read = 0

    def run(self, new_client: Callable[[], Client]) -> ImportReport:
        """Run all steps. Raises the errors of `import_messages`."""
        started_s = time.monotonic()
        cluster, closed = run(_check_access(new_client()))
        try:
            with _hiding_secrets(self._options.source):
                export = None if self._options.messages_only else self._source.find_export()
            if export is not None and export[1].survey is not None and export[1].cluster != cluster:
                with _hiding_secrets(self._options.source):
                    fields = self._move(new_client(), *export)
            elif self._options.source_stopped:
                raise UsageError("--source-stopped is for a move: the export of another system, made with its own token")
            elif closed:
                raise ImportConflict(f"{closed}. Nothing was stored")
            else:
                fields = self._import_messages(new_client())
        except (sqlite3.OperationalError, OSError) as error:
            if isinstance(error, OSError) and error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise TrilogueError(
                f"the temporary copy of the input failed ({error}): set TMPDIR to a directory with room"
            ) from None
        return ImportReport(**fields, notes=tuple(self._findings.notes), seconds=round(time.monotonic() - started_s, 3))

    def _move(self, client: Client, target: ExportTarget, manifest: ExportManifest) -> dict[str, Any]:
        options = self._options
        if self._revived or options.columns or options.defaults or options.reverse:
            raise UsageError(
                "the export comes from another system, so this is a move, which changes no message: to use --revive, --column, "
                "--default or --reverse, add --messages-only"
            )

        def check_options() -> None:
            self._check_excluded()
            self._findings.check()

        export, excludes = ImportedExport(target, manifest, self._parser.is_wanted), bool(self._parser.unmatched)
        move = MoveRound(
            client, export, self._findings, self._meter, is_source_stopped=options.source_stopped, has_exclusions=excludes
        )
        with _advising_to_repeat():
            return run(move.run(check_options, dry_run=options.dry_run))

    def _import_messages(self, client: Client) -> dict[str, Any]:
        with closing(Staging(self._findings)) as staging, closing(Descriptions()) as descriptions:
            with _hiding_secrets(self._options.source):
                self._read(staging)
                self._describe(descriptions)
            self._sort(staging)
            loader = run(self._load(client, staging, descriptions))
            first_rows = staging.first_rows(PREVIEW_ROWS) if self._options.dry_run else []
        return {
            "messages": staging.message_count,
            "sessions": staging.session_count,
            "stored": loader.stored,
            "already_present": loader.present,
            "edited": loader.edited,
            "preview": tuple(_previewed(*row) for row in first_rows),
            "left_behind": self._left_behind(),
        }

    def _left_behind(self) -> dict[str, int] | None:
        if self._source.export is None or (survey := (manifest := self._source.export[1]).survey) is None:
            return None
        states = manifest.states.count if manifest.states is not None else 0
        return dict(Counter(survey.left_behind) + Counter(grants=survey.grants, states=states))

    def _read(self, staging: Staging) -> None:
        findings, source = self._findings, self._source
        self._meter.begin("reading", lambda: f"{counted(self._rows_read, 'row')} so far", lambda: source.fraction)
        try:
            for file in source.files():
                for block in file.blocks:
                    staging.add(file.label, *self._parser.parse(file.label, block, is_typed=file.is_typed))
                    self._count(len(block.numbers))
        except Unreadable as error:
            findings.problem(*error.args)
        findings.check()
        if doubt := self._columns.unseen() or self._times.doubt():
            findings.problem("in all rows", doubt)
            findings.check()

    def _count(self, rows: int) -> None:
        before, self._rows_read = self._rows_read, self._rows_read + rows
        self._meter.tick()
        if before < UNSEEN_COLUMN_ROWS <= self._rows_read and (unseen := self._columns.unseen()):
            self._meter.warn([f"in the first {UNSEEN_COLUMN_ROWS:,} rows, {unseen}"])

    def _describe(self, descriptions: Descriptions) -> None:
        """Read where an export's sessions begin, unless the options give its rows other sessions or seqs."""
        is_rearranged = any(self._columns.named.get(field, field) != field for field in ("session", "seq"))
        if (export := self._source.export) is not None and not is_rearranged:
            descriptions.read(ImportedExport(*export, lambda name: not any(fnmatchcase(name, one) for one in self._revived)))

    def _check_excluded(self) -> None:
        for pattern in self._parser.unmatched:
            self._findings.problem(f"--exclude {pattern!r}", "it matches no session of the input: correct or remove it")

    def _sort(self, staging: Staging) -> None:
        rows, named = self._rows_read, self._columns.named
        self._meter.begin("sorting", *share(lambda: staging.message_count, rows, "row"))
        for name in self._parser.float_ids:
            if self._options.dialect == PANDAS:
                staging.drop_fractions(name)
            elif self._options.dialect is None:
                fix = "add --dialect pandas to read it as 42, or --dialect csv to keep the text"
                self._findings.problem("in all rows", f"the {name} is a float such as 42.0: {fix}")
        self._check_excluded()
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
            with _advising_to_repeat():
                meter.begin("checking", *share(lambda: loader.checked, staging.session_count, "session"))
                await loader.check(meter.tick)
                await loader.warn_about_deleted(self._source.deletions(), meter.tick)
                warn_about_workers(staging, findings, meter.tick)
                meter.warn(findings.new_warnings())
                if not self._options.dry_run:
                    if (export := self._source.export) is not None and export[1].cluster != parts_of(client).tables.cluster:
                        await note_move(client, export[1])
                    meter.begin("storing", *share(lambda: loader.present + loader.stored, staging.message_count, "message"))
                    await loader.store(meter.tick)
        return loader


@contextmanager
def _hiding_secrets(source: str) -> Iterator[None]:
    """Remove the secrets of a URL from the errors of the block. Libraries quote the URL, or parts of it."""
    try:
        yield
    except (TrilogueError, OSError) as error:
        if shown_url(source) == source:
            raise
        raise type(error)(without_secrets(str(error), source)) from None


@contextmanager
def _advising_to_repeat() -> Iterator[None]:
    try:
        yield
    except Unavailable as error:
        raise Unavailable(f"{error}; a repeated import stores only what is missing") from None


def _patterns(argument: str, patterns: Iterable[str]) -> list[str]:
    if isinstance(patterns, str):
        raise UsageError(f"{argument} takes a list of patterns: write {argument}=[{patterns!r}]")
    return [*patterns]


async def _check_access(client: Client) -> tuple[str, str]:
    """Raise if the system is unreachable or the token is restricted. This runs first, because reading the input may be slow.

    Return the system's id, and why a move has closed it, if one has.
    """
    async with client:
        parts = parts_of(client)
        parts.links.routes.trust.need_all_rights("import messages")
        states = await patiently(partial(move_states, parts.links))
        return parts.tables.cluster, max(one.refusal for one in states)


def _previewed(session: str, message: StagedMessage) -> dict[str, Any]:
    row: dict[str, Any] = {"session": session, "seq": message.seq, "sender": message.sender, "sent_at_us": message.dated_us}
    if message.headers:
        row["headers"] = unpack_headers(message.headers)
    if message.body is None:
        return row | {"edit": "erased"}
    return row | text_or_base64(message.body, "body_base64")
