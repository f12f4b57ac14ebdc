"""Writes and reads large values (``calls.large_values``). Each has an internal session in the partition of its actor.

- After its last deletion, the session has a `ValueHeader`, then the value's *pieces* in order, and then any `ValueNote`s.
- The header and each piece are appended only at their own seq. So the writers of equal values share the work, a writer
  continues where a killed one has stopped, and a stored value is not written again.
- A writer ends with a note, and only then stores the reference. A review (``commit_io.value_review``) deletes a session only at
  the last seq that it has read. So either it sees the note, or the writer notices the deletion and begins again.
- A client has a bounded number of pieces under way, however many values it transfers.
- A reader checks the whole value against its writer's CRC, or against the digest if the header has none.
- A long value is read directly from a store, so that it does not delay the partition's writer.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Sequence
from contextlib import aclosing, suppress
from enum import IntEnum
from functools import partial
from hashlib import sha256
from typing import Any, Final, NamedTuple, Protocol, cast

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.errors import HistoryTrimmed, Unavailable
from trilogue.actors.protocol.format.handler_sessions import class_of, value_name, values_marker
from trilogue.actors.protocol.ids import is_handler_id, partition_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.mutations import ANY, APPEND, DELETE, Mutation, MutationOutcome, MutationResult
from trilogue.actors.runtime.huge_pages import buffer_of
from trilogue.actors.runtime.tasks import cancel_and_wait
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import History
from trilogue.client.direct.mutation_requests import MutationSender
from trilogue.client.reading.bulk import PartitionStores
from trilogue.commits.calls.call_messages import Arguments
from trilogue.commits.calls.large_values import ArrivingArguments, LargeValue, ValueRef

LONG_PIECE_BYTES_MAX: Final = 2 << 20
LONG_PIECES_AT_ONCE_MAX: Final = 2
"""The same for the pieces of a long value. Fewer pieces cost less, but other users' messages wait behind those under way."""
LONG_VALUE_BYTES_MIN: Final = 4 << 20
LEASE_S: Final = 3_600
"""How long a value waits for the call that refers to it, unless its writer asks for another time."""
_SENDER: Final = "$"


class _Sink[T](Protocol):
    def write(self, piece: bytes, /) -> object: ...
    def getvalue(self) -> T: ...


class ValueHeader(NamedTuple):
    """The first message of a value. The order of the fields is the stored format."""

    actor: str
    digest: bytes
    size_bytes: int
    piece_bytes: int
    crc: int | None = None  # A stored header may lack it.

    @property
    def ref(self) -> ValueRef:
        return ValueRef(self.digest, self.size_bytes)

    @property
    def pieces(self) -> int:
        return -(-self.size_bytes // self.piece_bytes)


class ValueUse(IntEnum):
    LEASE = 0  # A call or a schedule that refers to the value is about to be stored.
    ARGUMENTS = 1  # The call `seq` refers to the value. This ends one lease.
    RESULT = 2  # The value is about to become the outcome of the call `seq`.


class ValueNote(NamedTuple):
    """Tells a review where to look for a reference. The order of the fields is the stored format."""

    use: int
    seq: int = 0
    holder: str = ""  # The sender name of the handler that sends the leased call, or awaits the outcome.
    lease_s: int = 0


class _Places:
    """Bounds the pieces under way in one direction. Short pieces do not wait for long ones."""

    def __init__(self, limits: Limits) -> None:
        self._piece_bytes_max, self._short_max = limits.value_piece_bytes_max, limits.value_pieces_at_once_max
        self._short = asyncio.Semaphore(self._short_max)
        self._long = asyncio.Semaphore(LONG_PIECES_AT_ONCE_MAX)

    def of(self, header: ValueHeader) -> asyncio.Semaphore:
        return self._long if header.piece_bytes > self._piece_bytes_max else self._short

    def at_once(self, header: ValueHeader) -> int:
        return LONG_PIECES_AT_ONCE_MAX if header.piece_bytes > self._piece_bytes_max else self._short_max


class ValueStore:
    """One client's access to large values. `actor` is the called actor's session. Any call can raise `Unavailable`."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._mutations = MutationSender(History(links))  # Its few channels keep the senders of each session few.
        self._writing = _Places(links.limits)
        self._reading = _Places(links.limits)

    async def write_arguments(self, actor: str, value: LargeValue, holder: str = "", lease_s: int = LEASE_S) -> None:
        """Store the arguments of a call that will be stored within `lease_s`, or be in the commit of `holder` by then."""
        note = ValueNote(ValueUse.LEASE, holder=holder, lease_s=lease_s)
        await self._links.across(partial(self._write, actor, value, note))

    async def write_result(self, actor: str, value: LargeValue, seq: int) -> None:
        """Store the outcome of the unfinished call `seq`."""
        calls = await History(self._links).left(actor, seq - 1, seq)
        holder = calls[0].sender if calls and is_handler_id(calls[0].sender_id) else ""
        await self._links.across(partial(self._write, actor, value, ValueNote(ValueUse.RESULT, seq, holder)))

    async def write_noted(self, actor: str, value: LargeValue, notes: Sequence[ValueNote]) -> None:
        """Store a value from another system, with the notes that it had there. It must have at least one."""
        first, *others = notes
        await self._links.across(partial(self._write, actor, value, first))
        for note in others:
            await self.add_note(actor, value.ref, note)

    async def note_use(self, actor: str, ref: ValueRef, seq: int) -> None:
        """Keep a value for as long as the message `seq`, which refers to it. Call this before that message is handled."""
        await self.add_note(actor, ref, ValueNote(ValueUse.ARGUMENTS, seq))

    async def add_note(self, actor: str, ref: ValueRef, note: ValueNote) -> None:
        """Add a note to a value, if that is stored."""

        async def under(layout: Layout) -> None:
            name = value_name(actor, ref.digest, layout.partitions)
            now = await self._mutations.look(name, layout)
            header = await header_at(History(self._links, layout), name, now.properties.after)
            if header is not None and now.head > now.properties.after + header.pieces:
                await self._append(name, now, ANY, msgpack.packb(note), layout)

        await self._links.across(under)

    async def read(self, actor: str, ref: ValueRef) -> bytes | None:
        """Return the value, or None if it is not stored, for example because it has expired or was erased."""
        return await self._links.across(partial(self._read, actor, ref, buffer_of))

    async def read_arguments(self, actor: str, ref: ValueRef) -> Arguments | None:
        """Like `read`, for the value of a call. Also return None if the reference names another kind of value."""
        return await self._links.across(partial(self._read, actor, ref, ArrivingArguments))

    async def _write(self, actor: str, value: LargeValue, note: ValueNote, layout: Layout) -> None:
        name = value_name(actor, value.ref.digest, layout.partitions)
        marker = values_marker(class_of(actor), partition_of(actor, layout.partitions), layout.partitions)
        if not self._links.heads.of(marker):
            await self._mutations.once(Mutation(marker, APPEND, body=b"", if_head=0), _SENDER, layout)
        while True:
            now = await self._mutations.look(name, layout)
            after = now.properties.after
            header: ValueHeader | None
            if now.head == after:
                header = ValueHeader(actor, *value.ref, self._piece_bytes(value.ref, layout.log_of(name)), value.crc())
                if not await self._append(name, now, after, msgpack.packb(header), layout):
                    continue
            elif (header := await header_at(History(self._links, layout), name, after)) is None:
                await self._mutations.once(Mutation(name, DELETE, if_head=now.head), _SENDER, layout)  # It was trimmed.
                continue
            is_whole = await self._write_pieces(name, now, header, value, layout)
            if is_whole and await self._append(name, now, ANY, msgpack.packb(note), layout):
                return

    def _piece_bytes(self, ref: ValueRef, log: int) -> int:
        long_bytes = min(LONG_PIECE_BYTES_MAX, self._links.link(log).body_bytes_max)  # The system may have lower limits.
        is_long = ref.size_bytes >= LONG_VALUE_BYTES_MIN and long_bytes > 0
        limits = self._links.limits
        return min(long_bytes if is_long else limits.value_piece_bytes_max, limits.body_bytes_max)

    async def _write_pieces(
        self, name: str, now: MutationResult, header: ValueHeader, value: LargeValue, layout: Layout
    ) -> bool:
        """Append the missing pieces. Return False if one did not get its seq, as after a failover or beside another writer."""
        header_seq = now.properties.after + 1
        is_in_order = True

        async def write(index: int) -> None:
            nonlocal is_in_order
            async with self._writing.of(header):
                if is_in_order:
                    piece = cast(bytes, value.piece(index * header.piece_bytes, header.piece_bytes))  # It is only packed.
                    if not await self._append(name, now, header_seq + index, piece, layout):
                        is_in_order = False

        missing = range(max(0, now.head - header_seq), header.pieces)
        async for _ in _pipelined((write(index) for index in missing if is_in_order), self._writing.at_once(header)):
            pass
        return is_in_order

    async def _append(self, name: str, now: MutationResult, if_head: int, body: bytes, layout: Layout) -> bool:
        """Append a message after the seq `if_head`, unless the session was deleted since `now`. Return True on success."""
        mutation = Mutation(name, APPEND, body=body, life=now.properties.life, if_head=if_head)
        outcome = MutationOutcome((await self._mutations.once(mutation, _SENDER, layout)).outcome)
        if outcome not in (MutationOutcome.DONE, MutationOutcome.OVERTAKEN, MutationOutcome.OTHER_LIFE):
            raise Unavailable(f"a piece of a large value was refused: {outcome.name}")
        return outcome == MutationOutcome.DONE

    async def _read[T](self, actor: str, ref: ValueRef, new_sink: Callable[[int], _Sink[T]], layout: Layout) -> T | None:
        name = value_name(actor, ref.digest, layout.partitions)
        history = History(self._links, layout)
        head, after = await history.extent(name)
        header = await header_at(history, name, after)
        if header is None or header.ref != ref or head <= after + header.pieces:
            return None

        # A store refuses a restricted token until it has heard of the newest commit.
        is_direct = ref.size_bytes >= LONG_VALUE_BYTES_MIN and self._links.routes.trust.rights is None
        stores = PartitionStores(self._links, layout.log_of(name), None) if is_direct else None

        async def read(seq: int) -> bytes:
            async with self._reading.of(header):
                return await (_body_after(history, name, seq - 1) if stores is None else stores.body_at(name, seq))

        sink, digest = new_sink(ref.size_bytes), sha256()
        crc = size_bytes = 0
        async with aclosing(
            _pipelined(map(read, range(after + 2, after + 2 + header.pieces)), self._reading.at_once(header))
        ) as pieces:
            async for piece in pieces:
                sink.write(piece)
                size_bytes += len(piece)
                if header.crc is None:
                    digest.update(piece)
                else:
                    crc = crc32(piece, crc)
        is_intact = digest.digest() == ref.digest if header.crc is None else crc == header.crc
        return sink.getvalue() if is_intact and size_bytes == ref.size_bytes else None


async def header_at(history: History, name: str, deleted_upto: int) -> ValueHeader | None:
    """Return the header that follows a session's deleted messages, or None if there is none."""
    body = await _body_after(history, name, deleted_upto)
    return ValueHeader(*msgpack.unpackb(body)[: len(ValueHeader._fields)]) if body else None


async def _body_after(history: History, name: str, after: int) -> bytes:
    with suppress(HistoryTrimmed):
        runs, _ = await history.page(name, after, 1)
        if runs:
            return runs[0].bodies[0]
    return b""


async def _pipelined[T](requests: Iterable[Coroutine[Any, Any, T]], at_once_max: int) -> AsyncGenerator[T]:
    """Begin the requests in order, up to `at_once_max` at a time, and yield their results in order."""
    running: deque[asyncio.Task[T]] = deque()
    try:
        for request in requests:
            running.append(asyncio.create_task(request))
            if len(running) == at_once_max:
                yield await running.popleft()
        while running:
            yield await running.popleft()
    finally:
        await cancel_and_wait(running)
