"""A write task of `write_sessions`: it converts a block of a Ray dataset into messages, and sends each under its key.

Ray gives all values of a block one type: beside `{"a": 1.5, "b": 2}`, the dict `{"a": 1}` becomes `{"a": 1.0, "b": None}`. A
decimal may also get more places, and a time another zone. A body must not depend on its neighbours, so it is stored in a form
that shows none of that (`_canonical`).

The client keeps the order of a session's rows, and no row is given up while later ones are sent. An attempt therefore leaves a
prefix of each session's rows, and a repeated or concurrent one continues in the same order. A row whose key has another body is
counted, and the rows after it are still sent. This module does not import Ray.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Context, Decimal
from typing import Any, Final, NamedTuple
from uuid import UUID

import pyarrow as pa

from trilogue.actors.protocol.errors import ConflictingKey, Overloaded, PostsFailed, TrilogueError, Unavailable, UsageError
from trilogue.actors.protocol.limits import MIB
from trilogue.actors.protocol.messages import Ack
from trilogue.client.client import Client, parts_of
from trilogue.data_tools.importing.arrow_records import ValueReader
from trilogue.data_tools.importing.findings import short
from trilogue.data_tools.importing.json_text import TEXTUAL, Map, NanosecondTime
from trilogue.data_tools.importing.values import (
    FLOAT_EXACT_END,
    MEMBER,
    body_of,
    has_members,
    is_null,
    kept_body,
    kept_headers,
    name_of,
)
from trilogue.data_tools.portions import in_portions

KEEP, OMIT = NULLS = "keep", "omit"
type Kept = tuple[tuple[str, str], ...]
"""(field, column) for each kept column (``values``)."""
_TEXT: Final = "text"
_EXACT: Final = Context(prec=1000)


class Fields(NamedTuple):
    """The arguments of `write_sessions` that have these names."""

    key: str
    order: str | None = None
    sender: str | None = None
    nulls: str | None = None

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


class BlockRow(NamedTuple):
    """A message. Its fields are plain values, so that a shuffle cannot change them."""

    session: str
    sender: str
    key: str
    body: bytes
    headers: dict[str, str] | None
    order_kind: str = ""  # Only values of one kind can be compared.
    order: str = ""  # A number, unless the kind is `_TEXT`.
    is_key_text: bool = True

    def place(self) -> tuple[Any, ...]:
        """Return the key for sorting. The row's key decides between equal values, so that all attempts agree."""
        order = self.order if self.order_kind == _TEXT else Decimal(self.order)
        return order, self.is_key_text, self.key if self.is_key_text else int(self.key)


def rows_of(table: pa.Table, fields: Fields, kept: Kept = ()) -> Iterator[BlockRow]:
    """Yield the messages of a block, in its order. Raises `UsageError` for a bad row."""
    table = fields.select(table, kept)
    if fields.order and getattr(table[fields.order].type, "ordered", False):
        raise UsageError(f"each block may rank the categories of {fields.order!r} differently: order by a column of numbers")
    try:
        readers = [ValueReader(one).read for one in table.schema]
        names = table.column_names
        for scalars in zip(*table.columns, strict=True):
            yield _row_of({name: read(one) for name, read, one in zip(names, readers, scalars, strict=True)}, fields, kept)
    except UsageError:
        raise
    except ValueError as error:
        raise UsageError(str(error)) from None


def where(session: object, key: object) -> str:
    """Return the words by which an error names a row."""
    return f"the row with the key {short(key)} of session {short(session)}"


def _row_of(record: Mapping[str, Any], fields: Fields, kept: Kept) -> BlockRow:
    sender = fields.sender if is_null(record.get("sender")) else record["sender"]
    key = record[fields.key]
    try:
        # A kept decimal or time may be an id, whose spelling counts.
        values = {
            field: value if isinstance(value := record[column], TEXTUAL) else _canonical(value, fields.nulls)
            for field, column in kept
            if column in record and (not field.startswith(MEMBER) or _is_member(field, record[column], fields.nulls))
        }
        given = kept_body(values) if has_members(dict(kept)) else _canonical(record["body"], fields.nulls)
        if (body := body_of(given, None)) is None:
            raise ValueError("the body is null: filter such rows out, or give them a body")
        names = _name("session", record["session"]), _name("sender", sender), _name("key", key)
        headers = _headers(record.get("headers")) | kept_headers(values) or None
        if not fields.order:
            return BlockRow(*names, body, headers)
        return BlockRow(*names, body, headers, *_order(fields.order, record[fields.order]), isinstance(key, str | bytes | UUID))
    except ValueError as error:
        raise UsageError(f"{where(record['session'], key)}: {error}") from None


def _canonical(value: Any, nulls: str | None) -> Any:
    if type(value) in (str, bytes, int):
        return value
    if isinstance(value, Map):  # Each map has its own keys.
        return Map({name: _canonical(one, nulls) for name, one in value.items()})
    if isinstance(value, dict):
        return {name: _canonical(value[name], nulls) for name in sorted(value, key=str) if _is_member(name, value[name], nulls)}
    if isinstance(value, list | tuple):
        return [_canonical(one, nulls) for one in value]
    if hasattr(value, "tolist"):  # numpy
        return _canonical(value.tolist(), nulls)
    if isinstance(value, float) and value.is_integer() and abs(value) <= FLOAT_EXACT_END:
        return int(value)
    if isinstance(value, NanosecondTime):
        return NanosecondTime(_canonical(value.coarse, nulls), value.rest_ns)
    if isinstance(value, datetime) and value.tzinfo is not None:
        return value.astimezone(UTC)
    return value.normalize(_EXACT) if isinstance(value, Decimal) else value


def _is_member(name: object, value: object, nulls: str | None) -> bool:
    if is_null(value) and nulls is None:
        fix = f"pass nulls={OMIT!r} or nulls={KEEP!r}, or make the bodies JSON text"
        raise ValueError(f"the member {short(name)} is null, or Ray has added it because another row has it: {fix}")
    return nulls == KEEP or not is_null(value)


def _order(column: str, value: Any) -> tuple[str, str]:
    """Return the kind of a value, and a text or a number that sorts as it does."""
    if is_null(value):
        raise ValueError(f"the column {column!r} has nulls: give every row a value to order it by")
    if isinstance(value, str | bytes | UUID):
        return _TEXT, value.decode("latin-1") if isinstance(value, bytes) else str(value)
    if isinstance(value, int | float | Decimal):
        return "numbers", str(Decimal(value))
    kind, rest_ns = "durations", 0
    if isinstance(value, NanosecondTime):
        value, rest_ns = value.coarse, value.rest_ns
    if isinstance(value, date | time) and not isinstance(value, datetime):
        value = datetime.combine(value, time()) if isinstance(value, date) else datetime.combine(date.min, value)
    if isinstance(value, datetime):
        kind = "times with a zone" if value.tzinfo else "times without a zone"
        value -= datetime(1970, 1, 1, tzinfo=value.tzinfo and UTC)
    if not isinstance(value, timedelta):
        raise ValueError(f"the rows cannot be sorted by {column!r}, which is {short(value)}: use numbers, times or text")
    return kind, str(value // timedelta(microseconds=1) * 1000 + rest_ns)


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
        headers = {name: text for name, text in dict(value).items() if text is not None}
        if not all(isinstance(one, str) for pair in headers.items() for one in pair):
            raise TypeError
    except TypeError, ValueError:
        raise ValueError(f"headers is {short(value)}: it must map text to text") from None
    return headers if isinstance(value, Map) else dict(sorted(headers.items()))


SLICE_ROWS: Final = 8_192
SLICE_BYTES: Final = 32 * MIB
"""The rows that are Python objects at one time are limited in number and in size."""
POST_ROWS: Final = 1_024
"""The rows of one `post_many`. Its result shows that the system makes progress."""


@dataclass(slots=True)
class Written:
    """The number of rows with each outcome, and the description of one conflicting row."""

    counts: Counter[str] = field(default_factory=lambda: Counter(stored=0, already_present=0, conflicting=0))
    conflict: str = ""


async def write_rows(client: Client, rows: Iterable[BlockRow]) -> Written:
    """Send the rows through an open client. Raises `Unavailable`, and the errors of `post`."""
    written, outage_s = Written(), parts_of(client).links.limits.import_outage_ms / 1000
    for portion in slices(rows):
        try:
            await _Sending(client, written, outage_s).send(portion)
        except TimeoutError:
            raise Unavailable(
                f"the system has stored no row for {outage_s:.0f} s: check `trilogue status`, then repeat the call"
            ) from None
    return written


def slices(rows: Iterable[BlockRow]) -> Iterator[list[BlockRow]]:
    return in_portions(rows, lambda row: len(row.body), SLICE_BYTES, SLICE_ROWS)


class _Sending:
    """Sends the rows of several sessions, for as long as they make progress."""

    def __init__(self, client: Client, written: Written, outage_s: float) -> None:
        self._outage_s = outage_s
        self._client = client
        self._written = written
        self._outage = asyncio.timeout(outage_s)
        self._posted: deque[tuple[list[BlockRow], asyncio.Future[Sequence[Ack]]]] = deque()

    async def send(self, rows: list[BlockRow]) -> None:
        """Raise `TimeoutError` after an outage, or else the first error of a row."""
        try:
            async with self._outage:
                for start in range(0, len(rows), POST_ROWS):
                    await self._post(rows[start : start + POST_ROWS])
                while self._posted:
                    await self._count_oldest()
        finally:
            for _, acks in self._posted:  # Otherwise asyncio logs the error of each call that was not awaited.
                if not acks.cancel() and not acks.cancelled():
                    acks.exception()

    async def _post(self, rows: list[BlockRow]) -> None:
        """Enqueue rows. A refused call is halved, until it fits the outbox or has only the bad row."""
        messages = [(row.session, row.body) for row in rows]
        senders, keys, headers = [row.sender for row in rows], [row.key for row in rows], [row.headers for row in rows]
        while True:
            try:
                self._posted.append((rows, self._client.post_many(messages, sender=senders, keys=keys, headers=headers)))
                return
            except Overloaded:
                await (self._count_oldest() if self._posted else self._client.drain())
            except UsageError as error:
                if len(rows) == 1:
                    text = str(error).removeprefix("messages[0]: ")
                    raise type(error)(f"{where(rows[0].session, rows[0].key)}: {text}") from None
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
            self._written.conflict = self._written.conflict or where(rows[position].session, rows[position].key)
        self._written.counts.update(
            "conflicting" if ack is None else "already_present" if ack.duplicate else "stored" for ack in acks
        )
        if not self._outage.expired():
            self._outage.reschedule(asyncio.get_running_loop().time() + self._outage_s)
