"""`import_messages`: runs the steps of an import in order, and reports its progress and result."""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from typing import Final

from trilogue.actors.protocol.errors import TrilogueError, Unavailable, UsageError, counted
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.client.client import Client, parts_of
from trilogue.cluster.importing.loading import Loader
from trilogue.cluster.importing.rows import Findings, Row, RowParser
from trilogue.cluster.importing.sources import InputFile, Source
from trilogue.cluster.importing.staging import Staging
from trilogue.cluster.importing.text_tables import Unreadable
from trilogue.cluster.terminal import Progress, run

PROGRESS_INTERVAL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class ImportReport:
    """The result of `import_messages`. `messages` is the sum of `stored` and `already_present`.

    Attributes:
        messages: The number of messages in the input, without the excluded ones.
        sessions: The number of sessions that those messages belong to.
        stored: The number of messages that this call stored.
        already_present: The number of messages that the system had received before this call.
        edited: The number of messages that were already present, and were replaced or erased to match the export.
        notes: Everything that was left out or assumed, such as unused columns and title rows.
        seconds: The duration of the call.
    """

    messages: int
    sessions: int
    stored: int
    already_present: int
    edited: int
    notes: tuple[str, ...]
    seconds: float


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
) -> ImportReport:
    """Import an export, or a JSON Lines, Parquet or CSV file with the columns session, sender and body. The call blocks.

    Each message keeps the seq that it has in the input. If the input has no seqs, each session's messages are numbered in
    order. The whole input and all its sessions are checked before anything is stored. The call may be repeated at any time, and
    stores only the messages that are missing.

    Args:
        source: The directory or URL of an export, the path of a file, or "-" for standard input.
        columns: Maps fields to column names, such as ``{"body": "message"}``. An empty name ignores an optional field.
        exclude: Shell patterns for the sessions to leave out.
        encoding: The encoding of a text file that is not in UTF-8, UTF-16 or UTF-32.
        progress: Called with a line of text at each step, and about once a second.
        address: As for `Client`.
        token: As for `Client`. The token must be unrestricted.
        tls: As for `Client`.
        limits: As for `Client`.

    Raises `InvalidImport` for bad rows, and `ImportConflict` for sessions that already have different messages. It can also
    raise `Forbidden`, `UsageError` or `OSError`. After `Unavailable`, repeat the call to import the rest.
    """
    if isinstance(exclude, str):
        raise UsageError(f"exclude takes a list of patterns: write exclude=[{exclude!r}]")
    started = time.monotonic()
    where = os.fspath(source)
    patterns = [*exclude]
    findings, meter = Findings("standard input" if where == "-" else where), _Meter(progress)
    parser = RowParser(columns or {}, limits.body_bytes_max, findings)
    opened = Source(where, encoding, parser, findings)
    new_client = partial(Client, address=address, token=token, tls=tls, limits=limits)
    run(_check_access(new_client()))
    try:
        with closing(Staging(findings)) as staging:
            _stage(opened, _RowReader(parser, patterns, findings, meter), staging, findings, meter)
            loader = run(_load(new_client(), staging, findings, meter, is_export=opened.is_export))
    except sqlite3.OperationalError as error:
        raise TrilogueError(f"the temporary copy of the input failed ({error}): set TMPDIR to a directory with room") from None
    return ImportReport(
        staging.message_count,
        staging.session_count,
        loader.stored,
        loader.present,
        loader.edited,
        tuple(findings.notes),
        round(time.monotonic() - started, 3),
    )


class _Meter:
    """Limits how often the progress of the current step is shown."""

    def __init__(self, progress: Progress | None) -> None:
        self._progress = progress
        self._describe: Callable[[], str] = str
        self._due_s = 0.0

    def begin(self, describe: Callable[[], str]) -> None:
        self._describe, self._due_s = describe, 0.0
        self.tick()

    def tick(self) -> None:
        if self._progress is not None and (now_s := time.monotonic()) >= self._due_s:
            self._due_s = now_s + PROGRESS_INTERVAL_S
            self._progress(self._describe())


@dataclass(slots=True)
class _RowReader:
    """Converts the records of files into rows to import. Invalid and excluded records are reported to `findings`."""

    parser: RowParser
    excluded: list[str]
    findings: Findings
    meter: _Meter
    count: int = 0

    def rows(self, file: InputFile) -> Iterator[tuple[int, Row]]:
        for number, record in file.records:
            self.count += 1
            self.meter.tick()
            try:
                if self.excluded and self._is_excluded(str(record[self.parser.layout(tuple(record))["session"]])):
                    self.findings.note("excluded sessions were left out", 1)
                else:
                    yield number, self.parser.parse(record)
            except (ValueError, UsageError) as error:
                self.findings.problem(f"{file.label} {number}", error)

    def _is_excluded(self, session: str) -> bool:
        return any(fnmatchcase(session, pattern) for pattern in self.excluded)


def _stage(source: Source, reader: _RowReader, staging: Staging, findings: Findings, meter: _Meter) -> None:
    meter.begin(lambda: f"reading: {counted(reader.count, 'row')} so far")
    try:
        for file in source.files():
            staging.add(file.label, reader.rows(file))
    except Unreadable as error:
        findings.problem(*error.args)
    findings.check()
    meter.begin(lambda: f"sorting: {staging.message_count:,} of {counted(reader.count, 'row')}")
    staging.arrange(meter.tick)
    findings.check()


async def _check_access(client: Client) -> None:
    """Raise if the system is unreachable or the token is restricted. This runs first, because reading the input may be slow."""
    async with client:
        parts_of(client).links.routes.trust.need_all_rights("import messages")


async def _load(client: Client, staging: Staging, findings: Findings, meter: _Meter, *, is_export: bool) -> Loader:
    async with client:
        loader = Loader(client, staging, findings, is_export=is_export)
        try:
            meter.begin(lambda: f"checking: {loader.checked:,} of {counted(staging.session_count, 'session')}")
            await loader.check(meter.tick)
            meter.begin(lambda: f"storing: {loader.present + loader.stored:,} of {counted(staging.message_count, 'message')}")
            await loader.store(meter.tick)
        except Unavailable as error:
            raise Unavailable(f"{error}; a repeated import stores only what is missing") from None
    return loader
