"""A write task of `write_sessions`: it sends the rows of one Arrow table, each under its idempotency key. Rules:

1. A session's rows are stored in the table's order. The client orders only one sender's messages (G4), so a row waits for the
   acks of the session's earlier rows from other senders.
2. No row is given up while later ones are sent. An attempt therefore leaves a prefix of each session's rows, and a repeated or
   concurrent attempt continues in the same order.
3. A row whose key has another body is counted, and the rows after it are still sent.

This module does not import Ray.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from trilogue.actors.protocol.errors import ConflictingKey, Overloaded, PostsFailed, TrilogueError, Unavailable, UsageError
from trilogue.actors.protocol.limits import MIB
from trilogue.actors.protocol.messages import Ack
from trilogue.client.client import Client
from trilogue.cluster.importing.arrow_values import ValueReader
from trilogue.cluster.importing.findings import short
from trilogue.cluster.importing.kept import has_members, kept_body, kept_headers
from trilogue.cluster.importing.requests import OUTAGE_S_MAX
from trilogue.cluster.importing.values import body_of, is_null, name_of

SLICE_ROWS: Final = 8_192
SLICE_BYTES: Final = 32 * MIB
"""The rows that are Python objects at one time are limited in number and in size."""
POST_ROWS: Final = 1_024
"""The rows of one `post_many`. Its result shows that the system makes progress."""
Kept = tuple[tuple[str, str], ...]
"""(field, column) for each kept column (``kept``). It is not among the `Fields`, which earlier releases must unpickle."""


class Fields(NamedTuple):
    """The columns that hold the rows' keys and order, and the sender of the rows that have none."""

    key: str
    order: str | None = None
    sender: str | None = None

    def select(self, table: pa.Table, kept: Kept = ()) -> pa.Table:
        """Return the columns that are written. Raises `UsageError` if one is missing that every row needs."""
        body = () if has_members(dict(kept)) else ["body"]
        needed = ["session", *body, self.key, *([self.order] if self.order else ()), *(() if self.sender else ["sender"])]
        for name in needed:
            if name not in table.column_names:
                fix = "add it, or pass sender=" if name == "sender" else "add it, or use `rename_columns`"
                raise UsageError(f"the dataset has no column {name!r} (found: {short(table.column_names)}): {fix}")
        wanted = {*needed, "sender", "headers", *dict(kept).values()}
        return table.select([name for name in table.column_names if name in wanted])


@dataclass(slots=True)
class Written:
    """The number of rows with each outcome, and the description of one conflicting row."""

    counts: Counter[str] = field(default_factory=lambda: Counter(stored=0, already_present=0, conflicting=0))
    conflict: str = ""


class _Row(NamedTuple):
    session: str
    sender: str
    key: str
    body: bytes
    headers: dict[str, str] | None


async def write_table(client: Client, table: pa.Table, fields: Fields, kept: Kept = ()) -> Written:
    """Send the rows through an open client. Raises `UsageError` for a bad row, `Unavailable`, and the errors of `post`."""
    table = fields.select(table, kept)
    places = _sorted(table, fields.order, fields.key) if fields.order else range(table.num_rows)
    written = Written()
    for sessions in _slices(table, places, fields, kept):
        try:
            await _Sending(client, written).send(sessions)
        except TimeoutError:
            raise Unavailable(
                f"the system has stored no row for {OUTAGE_S_MAX:.0f} s: check `trilogue status`, then repeat the call"
            ) from None
    return written


def _slices(table: pa.Table, places: Iterable[int], fields: Fields, kept: Kept) -> Iterator[dict[str, list[_Row]]]:
    """Yield the rows at these places in portions, each grouped by session."""
    sessions: defaultdict[str, list[_Row]] = defaultdict(list)
    rows = size_bytes = 0
    try:
        columns = [(one.name, ValueReader(one), column) for one, column in zip(table.schema, table.columns, strict=True)]
        for place in places:
            row = _row_of({name: reader.read(column[place]) for name, reader, column in columns}, fields, kept)
            sessions[row.session].append(row)
            rows += 1
            size_bytes += sum(reader.size_bytes for _, reader, _ in columns)
            if rows == SLICE_ROWS or size_bytes >= SLICE_BYTES:
                yield sessions
                sessions = defaultdict(list)
                rows = size_bytes = 0
    except UsageError:
        raise
    except ValueError as error:
        raise UsageError(str(error)) from None
    if sessions:
        yield sessions


def _sorted(table: pa.Table, order: str, key: str) -> Iterable[int]:
    """Return the places of the rows in their order. The key decides between equal values, so that all attempts agree."""
    try:
        keys = pa.table({"order": _sortable(table[order]), "key": _sortable(table[key])})
        if keys["order"].null_count:
            raise UsageError(f"the column {order!r} has nulls: give every row a value to order it by")
        return map(int, pc.sort_indices(keys, [("order", "ascending"), ("key", "ascending")]).to_numpy())
    except pa.ArrowException as error:
        raise UsageError(f"the rows cannot be sorted by {order!r} and {key!r} ({error}): use numbers, times or text") from None


def _sortable(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Remove the encodings that pyarrow cannot sort."""
    kind = column.type
    if isinstance(kind, pa.BaseExtensionType):
        return _sortable(pa.chunked_array([chunk.storage for chunk in column.chunks], kind.storage_type))
    encoded = isinstance(kind, pa.DictionaryType | pa.RunEndEncodedType)
    kind = kind.value_type if encoded else kind
    is_view = kind in (pa.string_view(), pa.binary_view())
    return pa.chunked_array([column.to_pylist()], pa.large_binary() if is_view else kind) if encoded or is_view else column


def _row_of(record: Mapping[str, Any], fields: Fields, kept: Kept) -> _Row:
    values = {field: record[column] for field, column in kept if column in record}
    sender = fields.sender if is_null(record.get("sender")) else record["sender"]
    try:
        if (body := body_of(kept_body(values) if has_members(dict(kept)) else record["body"], None)) is None:
            raise ValueError("the body is null: filter such rows out, or give them a body")
        names = _name("session", record["session"]), _name("sender", sender), _name("key", record[fields.key])
        return _Row(*names, body, _headers(record.get("headers")) | kept_headers(values) or None)
    except ValueError as error:
        raise UsageError(f"{_where(record['session'], record[fields.key])}: {error}") from None


def _name(what: str, value: Any) -> str:
    try:
        return name_of(what, value)
    except ValueError:  # Its advice names options of `trilogue import`.
        raise ValueError(f"the {what} is {short(value)}: it must be text, an integer or a UUID") from None


def _headers(value: Any) -> dict[str, str]:
    """Convert a map or a struct. A struct has nulls for the headers of other rows."""
    if is_null(value):
        return {}
    try:
        return {name: text for name, text in dict(value).items() if text is not None}
    except (TypeError, ValueError):
        raise ValueError(f"headers is {short(value)}: it must map text to text") from None


def _where(session: object, key: object) -> str:
    return f"the row with the key {short(key)} of session {short(session)}"


def _rounds(sessions: Mapping[str, list[_Row]]) -> list[dict[str, list[_Row]]]:
    """Divide the rows into rounds, each by sender. A session's next round begins where its sender changes (rule 1)."""
    rounds: defaultdict[int, defaultdict[str, list[_Row]]] = defaultdict(lambda: defaultdict(list))
    for rows in sessions.values():
        for number, (sender, of_sender) in enumerate(groupby(rows, attrgetter("sender"))):
            rounds[number][sender] += of_sender
    return [*rounds.values()]


class _Sending:
    """Sends the rows of several sessions, for as long as they make progress."""

    def __init__(self, client: Client, written: Written) -> None:
        self._client = client
        self._written = written
        self._outage = asyncio.timeout(OUTAGE_S_MAX)
        self._posted: deque[tuple[list[_Row], asyncio.Future[Sequence[Ack]]]] = deque()

    async def send(self, sessions: Mapping[str, list[_Row]]) -> None:
        """Raise `TimeoutError` after an outage, or else the first error of a row."""
        try:
            async with self._outage:
                for by_sender in _rounds(sessions):
                    for rows in by_sender.values():
                        for start in range(0, len(rows), POST_ROWS):
                            await self._post(rows[start : start + POST_ROWS])
                    while self._posted:
                        await self._count_oldest()
        finally:
            for _, acks in self._posted:  # Otherwise asyncio logs the error of each call that was not awaited.
                if not acks.cancel() and not acks.cancelled():
                    acks.exception()

    async def _post(self, rows: list[_Row]) -> None:
        """Enqueue rows of one sender. A refused call is halved, until it fits the outbox or has only the bad row."""
        messages = [(row.session, row.body) for row in rows]
        keys, headers = [row.key for row in rows], [row.headers for row in rows]
        while True:
            try:
                self._posted.append((rows, self._client.post_many(messages, sender=rows[0].sender, keys=keys, headers=headers)))
                return
            except Overloaded:
                await (self._count_oldest() if self._posted else self._client.drain())
            except UsageError as error:
                if len(rows) == 1:
                    text = str(error).removeprefix("messages[0]: ")
                    raise type(error)(f"{_where(rows[0].session, rows[0].key)}: {text}") from None
                break
        await self._post(rows[: len(rows) // 2])
        await self._post(rows[len(rows) // 2 :])

    async def _count_oldest(self) -> None:
        rows, future = self._posted.popleft()
        errors: Mapping[int, TrilogueError] = {}
        acks: Sequence[Ack | None]
        try:
            acks = await future
        except PostsFailed as failure:
            acks, errors = failure.acks, failure.errors
        for position, error in errors.items():
            if not isinstance(error, ConflictingKey):
                raise error
            self._written.conflict = self._written.conflict or _where(rows[position].session, rows[position].key)
        self._written.counts.update(
            "conflicting" if ack is None else "already_present" if ack.duplicate else "stored" for ack in acks
        )
        if not self._outage.expired():
            self._outage.reschedule(asyncio.get_running_loop().time() + OUTAGE_S_MAX)
