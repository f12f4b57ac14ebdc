"""Copies the rows of an export into the target of a move, with their stored times and keys (``sequencing.copies``).

The target's last seqs say what it lacks. A data file is read only if it has such rows, or the body of a missing edit. Stored
times never decrease within a log, so each partition gets its rows in the order of those times. A round before the last leaves
out the rows that were stored while it was exported, because other partitions may have older ones to come.

A later round does not even look up the seqs of a file that an earlier one has copied whole. A file never gains content under
its name, so the target records digests of names, which a copy of the export that was continued separately does not match.
"""

import asyncio
import hashlib
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from trilogue import wire
from trilogue.actors.protocol import ids, provenance
from trilogue.actors.protocol.errors import ImportConflict, InvalidImport, UsageError
from trilogue.actors.protocol.format.headers import pack_headers
from trilogue.actors.protocol.format.move_states import MoveState
from trilogue.actors.protocol.format.records import RUN
from trilogue.actors.protocol.ids import MOVED_ID, check_writable, is_imported_id, partition_of, sender_id_of, sender_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import MIB, TIME_END_US
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.actors.protocol.sequencing.copies import Copy
from trilogue.actors.protocol.sequencing.placements import PlacedMessage, placed_bytes
from trilogue.actors.protocol.sequencing.restricted_calls import is_call
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.client import Client, parts_of
from trilogue.client.pages.columns import with_headers_column
from trilogue.commits.calls.large_values import ref_of_body
from trilogue.data_tools.export.formats import DAMAGED, read_ranges
from trilogue.data_tools.export.large_calls import EXPORTED, split_exported
from trilogue.data_tools.export.manifest import DataFile, ExportManifest, messages_in, per_row, rows_of
from trilogue.data_tools.export.sessions import ExportedSession
from trilogue.data_tools.export.survey import read_keys
from trilogue.data_tools.importing import old_exports
from trilogue.data_tools.importing.descriptions import Descriptions, ImportedExport
from trilogue.data_tools.importing.requests import Requests, patiently
from trilogue.data_tools.importing.temporary_database import TemporaryDatabase

_DIGEST_BYTES: Final = 7


class CopiedFiles(NamedTuple):
    """The content of `MoveState.copied`. The order of the fields is the stored format."""

    files: int = 0  # So many of the manifest's first data files.
    data_digest: int = 0
    sessions_digest: int = 0  # 0 if some edits were left for a later round.
    keys_digest: int = 0  # 0 if some keys were left for a later round.
    sessions: int = 0  # How many sessions the manifest's data files had.

    @classmethod
    def of(cls, manifest: ExportManifest, files: int, *, has_keys: bool = True) -> CopiedFiles:
        """Describe the manifest's first data files, its descriptions and its keys."""
        data_digest = _digest(file.path for file in manifest.files[:files])
        return cls(files, data_digest, _digest(manifest.session_files), _digest(manifest.key_files) if has_keys else 0)


class Present(NamedTuple):
    """What an earlier round has copied of this manifest: its first data files, and possibly its descriptions and keys."""

    files: int = 0
    has_sessions: bool = False
    has_keys: bool = False
    sessions: int | None = None  # How many the data files have, if neither those nor the descriptions have changed.


def copied_in(states: list[MoveState]) -> tuple[int, ...]:
    """Return what all partitions have recorded, or nothing if they differ."""
    return states[0].copied if len({one.copied for one in states}) == 1 else ()


def present_of(manifest: ExportManifest, states: list[MoveState]) -> Present:
    if len(recorded := copied_in(states)) != len(CopiedFiles._fields):
        return Present()
    before = CopiedFiles(*recorded)
    now = CopiedFiles.of(manifest, before.files)
    if now.data_digest != before.data_digest:
        return Present()
    has_sessions = now.sessions_digest == before.sessions_digest
    sessions = before.sessions if has_sessions and before.files == len(manifest.files) else None
    return Present(before.files, has_sessions, now.keys_digest == before.keys_digest, sessions)


def _digest(paths: Iterable[str]) -> int:
    return int.from_bytes(hashlib.blake2b("\n".join(paths).encode(), digest_size=_DIGEST_BYTES).digest())


REQUEST_BYTES: Final = MIB
PARTITIONS_AT_ONCE: Final = 16
SENDERS_CACHED_MAX: Final = 4096
LATE_US_MAX: Final = 10_000_000
"""A message whose commit took long may miss its round. It gets the time of the message before it, up to this much later."""
BEGIN_AGAIN: Final = "begin the move again, with an empty export directory and a new system"
_TABLES: Final = """
    PRAGMA cache_size = -32768;
    CREATE TABLE sessions (name TEXT PRIMARY KEY, done, has_calls DEFAULT 0) WITHOUT ROWID;
    CREATE TABLE keys (session TEXT, seq, key TEXT, digest, PRIMARY KEY (session, seq)) WITHOUT ROWID;
    CREATE TABLE rows (
        partition, stored_at_us, session TEXT, seq, sender_id TEXT, n, sent_at_us, body, headers, is_trimmed, is_edited, is_new
    );
"""
_COLUMNS: Final = ["session", "seq", "sender_id", "n", "sent_at", "stored_at", "body", "headers"]


class Copier(TemporaryDatabase):
    """Copies one round: await `read`, and then `store`. The methods raise `Unavailable`."""

    def __init__(self, client: Client, export: ImportedExport, descriptions: Descriptions) -> None:
        super().__init__(_TABLES)
        self._client = client
        self._parts = parts_of(client)
        self._requests = Requests(client)
        self._export = export
        self._target, self._manifest, self._is_wanted = export
        self._descriptions = descriptions
        self._layout: Layout = self._parts.links.known_layout
        self.files_read = self.sessions = self.present = self.missing = self.stored = 0
        self._whole_files = len(self._manifest.files)  # The first files, of which no row is left for a later round.
        self._has_all_keys = True

    @property
    def copied(self) -> CopiedFiles:
        """What the target has whole once `store` has returned, unless sessions are excluded."""
        return CopiedFiles.of(self._manifest, self._whole_files, has_keys=self._has_all_keys)._replace(sessions=self.sessions)

    def done(self, session: str) -> int:
        """Return the seq up to which the session had nothing to copy, or 0 if it has no rows."""
        found = self._database.execute("SELECT done FROM sessions WHERE name = ?", (session,)).fetchone()
        return int(found[0]) if found else 0

    def body(self, session: str, seq: int) -> bytes | None:
        """Return the body of an edited message, or None if it is erased or has no row."""
        found = self._database.execute("SELECT body FROM rows WHERE session = ? AND seq = ?", (session, seq)).fetchone()
        return bytes(found[0]) if found and found[0] is not None else None

    def gets_rows(self, session: str) -> bool:
        """Return whether this round copies anything into the session."""
        return self._has("SELECT 1 FROM rows WHERE session = ?", session)

    def has_deleted_calls(self, described: ExportedSession) -> bool:
        """Return whether the session gets the keys of deleted calls in this round."""
        return self._has("SELECT 1 FROM keys WHERE session = ? AND seq <= ?", described.name, described.properties.after)

    def actors(self) -> Iterator[str]:
        """Yield the sessions that get calls in this round which count as imported."""
        return (name for (name,) in self._database.execute("SELECT name FROM sessions WHERE has_calls"))

    async def read(self, before_us: int | None, present: Present, on_step: Callable[[], object]) -> None:
        """Find the missing rows that were stored before this time. Raises `InvalidImport` or `ImportConflict`."""
        if present.sessions is not None and present.has_keys and not self._descriptions.has_edits:
            self.files_read, self.sessions = present.files, present.sessions
            self.present = sum(file.rows for file in self._manifest.files)
            return
        before_us = before_us or TIME_END_US
        edited = pa.array(self._descriptions.edited() if present.files else [], pa.string())
        names: list[pa.Array] = []
        for file in self._manifest.files:
            try:
                ranges = await asyncio.to_thread(read_ranges, self._target, file)
                if present.files:
                    names += ranges["session"].chunks
                if self.files_read < present.files:
                    ranges = ranges.filter(pc.is_in(ranges["session"], edited))
                    self.present += file.rows - messages_in(ranges)
                await self._read_file(file, ranges, before_us, on_step)
            except (*DAMAGED, KeyError, UsageError) as error:
                text = f"{self._target.name}: {file.path} is missing or unreadable ({error})"
                raise InvalidImport(f"{text}: {BEGIN_AGAIN}") from None
            self.files_read += 1
        self._database.execute("CREATE INDEX by_seq ON rows (session, seq)")
        self._check_gaps()
        for path in () if present.has_keys and not self.missing else self._manifest.key_files:
            await self._read_keys(path, before_us)
        self._database.execute("CREATE INDEX by_time ON rows (partition, stored_at_us, session, seq) WHERE is_new")
        await self._check_times()
        [(looked_up,)] = self._database.execute("SELECT count(*) FROM sessions")
        self.sessions = pc.count_distinct(pa.chunked_array(names, pa.string())).as_py() if present.files else looked_up

    async def _heads(self, sessions: list[str]) -> dict[str, int]:
        return await patiently(partial(self._client.heads, sessions)) if sessions else {}

    async def _read_file(self, file: DataFile, listed: pa.Table, before_us: int, on_step: Callable[[], object]) -> None:
        ranges = [one for one in rows_of(listed) if self._is_wanted(one[0])]
        done = await self._heads([*{check_writable(session) for session, _, _ in ranges}])
        for session in done:
            if (described := self._descriptions.of(session)) is not None:
                done[session] = max(done[session], described.first_seq - 1)
        self._database.executemany("INSERT OR IGNORE INTO sessions (name, done) VALUES (?, ?)", done.items())
        self.present += sum(max(0, min(last, done[session]) + 1 - first) for session, first, last in ranges)
        searched = ranges if self._descriptions.has_edits else ()
        edited = {(one[0], seq) for one in searched for seq in self._descriptions.replaced(*one)}
        after = {session: done[session] for session, _, last in ranges if last > done[session]}
        for session, seq in edited:
            after[session] = min(after.get(session, seq), seq - 1)
        if not after:
            return
        with self._target.open_input(file.path) as stream:
            parquet = pq.ParquetFile(stream)
            if parquet.metadata.num_rows != file.rows:
                raise pa.ArrowInvalid(f"it has {parquet.metadata.num_rows} rows, but the manifest lists {file.rows}")
            for number in range(parquet.num_row_groups):
                rows = with_headers_column(await asyncio.to_thread(parquet.read_row_group, number)).select(_COLUMNS)
                is_named = pc.is_in(rows["session"].cast(pa.string()), pa.array([*after], pa.string()))
                rows = rows.filter(pc.and_(is_named, pc.greater(rows["seq"], per_row(rows, after))))
                if not await asyncio.to_thread(self._add, rows, done, edited, before_us):
                    self._whole_files = min(self._whole_files, self.files_read)
                on_step()

    def _add(self, rows: pa.Table, done: dict[str, int], edited: set[tuple[str, int]], before_us: int) -> bool:
        """Keep the missing rows and the edited ones. Return False if any row is too recent for this round."""
        for name in ("sent_at", "stored_at"):
            times = rows[name].cast(pa.timestamp("us", "UTC")).cast(pa.int64())
            rows = rows.set_column(_COLUMNS.index(name), name, times)
        for name in ("session", "sender_id"):
            rows = rows.set_column(_COLUMNS.index(name), name, rows[name].cast(pa.string()))
        is_whole = old_exports.is_whole(self._manifest)
        sender_ids = map(ids.check_sender_id, pc.unique(rows["sender_id"]).to_pylist())
        imported = {one for one in sender_ids if not is_whole or is_imported_id(one)}
        partitions = {one: partition_of(one, self._layout.partitions) for one in pc.unique(rows["session"]).to_pylist()}
        actors = set()

        def wanted() -> Iterator[tuple[Any, ...]]:
            for session, seq, sender_id, n, sent_at_us, stored_at_us, body, headers in rows_of(rows):
                is_new = seq > done[session] and stored_at_us < before_us
                if is_new or (session, seq) in edited:
                    self.missing += is_new
                    if is_new and sender_id in imported and body and is_call(session, split_exported(body)[0]):
                        actors.add((session,))
                    packed = pack_headers(dict(headers)) if headers else b""
                    row = partitions[session], stored_at_us, session, seq, sender_id, n, sent_at_us, body, packed
                    yield *row, body is None or (session, seq) in edited, is_new

        self._database.executemany("INSERT INTO rows VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, 0, ?, ?)", wanted())
        self._database.executemany("UPDATE sessions SET has_calls = 1 WHERE name = ?", actors)
        return (pc.max(rows["stored_at"]).as_py() or 0) < before_us

    def _check_gaps(self) -> None:
        query = """
            SELECT session, min(seq), max(seq), count(DISTINCT seq), done FROM rows JOIN sessions ON name = session
            WHERE is_new GROUP BY session
        """
        for session, first_seq, last_seq, count, done in self._database.execute(query):
            # The earliest exports with grants do not say where a session begins.
            if count != last_seq + 1 - first_seq or (first_seq != done + 1 and old_exports.is_whole(self._manifest)):
                text = f"{self._target.name} lacks messages of session {session!r} before seq {last_seq}"
                raise InvalidImport(f"{text}: export again, or import what it has with --messages-only. Nothing was stored")

    async def _read_keys(self, path: str, before_us: int) -> None:
        keys = await asyncio.to_thread(self._export.read, read_keys, path, "has the idempotency keys")
        self._has_all_keys &= all(one.stored_at_us < before_us for one in keys)
        keys = [one for one in keys if one.stored_at_us < before_us and self._is_wanted(one.session)]
        heads = await self._heads([*{one.session for one in keys}])
        for session, key, seq, stored_at_us, digest in keys:
            if seq <= heads[session]:
                continue
            self._database.execute("INSERT OR REPLACE INTO keys VALUES (?, ?, ?, ?)", (session, seq, key, digest))
            described = self._descriptions.of(session)
            if described is not None and seq < described.first_seq:
                row = partition_of(session, self._layout.partitions), stored_at_us, session, seq
                self._database.execute("INSERT INTO rows VALUES (?, ?, ?, ?, '', 0, 0, NULL, x'', 1, 0, 1)", row)

    async def _check_times(self) -> None:
        query = "SELECT min(stored_at_us), session FROM rows WHERE is_new AND partition = ?"
        for partition, log in enumerate(self._layout.logs):
            [(first_us, session)] = self._database.execute(query, (partition,))
            last_us, *_ = await patiently(partial(self._parts.tables.stores_of(log).get, wire.States([])))
            if first_us is not None and first_us < last_us - LATE_US_MAX:
                raise ImportConflict(
                    f"session {session!r} has messages that are older than those of an earlier round, so they would lose their "
                    f"stored times. Select the same sessions in every round, or {BEGIN_AGAIN}. Nothing was stored"
                )

    async def store(self, on_step: Callable[[], object]) -> None:
        if self._has("SELECT 1 FROM rows"):
            await for_each(iter(range(self._layout.partitions)), partial(self._store_partition, on_step), PARTITIONS_AT_ONCE)

    async def _store_partition(self, on_step: Callable[[], object], partition: int) -> None:
        query = """
            SELECT stored_at_us, session, seq, sender_id, n, sent_at_us, body, headers, is_trimmed, is_edited, digest, key
            FROM rows INDEXED BY by_time LEFT JOIN keys USING (session, seq)
            WHERE is_new AND partition = ? ORDER BY stored_at_us, session, seq
        """
        links = self._parts.links
        copies: list[Copy] = []
        size_bytes = 0

        async def send() -> None:
            await patiently(partial(links.ask, self._layout.logs[partition], lambda _: None, wire.Copy(copies)))
            self.stored += sum(len(one.messages) for one in copies)
            copies.clear()
            on_step()

        is_whole = old_exports.is_whole(self._manifest)
        messages_max, bytes_max = links.limits.run_messages_max, min(REQUEST_BYTES, links.limits.submit_bytes_max)
        following = None  # What the row that continues the last copy has.
        for row in self._database.execute(query, (partition,)):
            stored_at_us, session, seq, sender_id, n, sent_at_us, body, headers, is_trimmed, is_edited, digest, key = row
            if is_trimmed:
                copies.append(Copy(session, seq, stored_at_us, [], [key], digest))
                size_bytes, following = size_bytes + copies[-1].size_bytes, None
            else:
                if body and body[:1] == EXPORTED and "/" in session:
                    body = await self._stored_call(session, seq, body)
                placed_id, producer_id = _ids_of(sender_id, is_whole)
                n = n if producer_id else 0
                is_next = following == (session, stored_at_us, producer_id, seq, n) and copies[-1].digest is None
                if is_edited or not is_next or len(copies[-1].messages) == messages_max:
                    original = (digest or b"") if is_edited else None
                    copies.append(Copy(session, seq, stored_at_us, [], [], original, producer_id, n))
                copy = copies[-1]
                if key is not None or copy.keys:
                    copy.keys.extend([None] * (len(copy.messages) - len(copy.keys)) + [key])
                message = PlacedMessage(placed_id or _imported_id(sender_id, body, headers), sent_at_us, body, headers)
                copy.messages.append(message)
                size_bytes += placed_bytes(body, headers)
                following = session, stored_at_us, producer_id, seq + 1, n + 1 if producer_id else 0
            if size_bytes >= bytes_max:
                await send()
                size_bytes, following = 0, None
        if copies:
            await send()

    async def _stored_call(self, session: str, seq: int, exported: bytes) -> bytes:
        """Store the large arguments of an exported body if it has any, and return the body without them."""
        body, value = split_exported(exported)
        if value is not None and (ref := ref_of_body(body)) is not None:
            await self._requests.write_arguments(session, value)
            await self._requests.note_use(session, ref, seq)
        return body


@lru_cache(maxsize=SENDERS_CACHED_MAX)
def _ids_of(sender_id: str, is_whole: bool) -> tuple[str, str]:
    """Return the id for this sender's messages, or "" if it depends on the body, and their `Copy.producer_id`.

    No live sender uses the first, and readers and workers take it for one of the same kind.
    """
    producer_id = sender_id if is_whole and (ids.has_epochs(sender_id) or ids.is_streamed(sender_id)) else ""
    if sender_id.endswith(SHARED_ID):
        return sender_id, producer_id
    if not is_whole or ids.has_epochs(sender_id) or is_imported_id(sender_id):
        return "", producer_id
    return sender_id_of(sender_of(sender_id), ids.MOVED_HANDLER_ID if ids.is_handler_id(sender_id) else MOVED_ID), producer_id


def _imported_id(sender_id: str, body: bytes | None, headers: bytes) -> str:
    outbox_id = provenance.imported_id_of(provenance.form_of(RUN, sender_id), body, headers) if body else ids.IMPORTED_ID
    return sender_id_of(sender_of(sender_id), outbox_id)
