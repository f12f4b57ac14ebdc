"""The caller's side of large arguments and results (``calls.large_values``).

A call whose arguments do not fit a message enters the outbox at once, with a reference in its body and the value as its
`Attachment`. So it keeps its place in the order, and an outbox file saves both in one transaction. Calls with equal arguments
share one copy of them in a process.

The value is written when the call is due to be submitted, whether or not its caller still waits. The call is submitted or
resubmitted only within `FRESH_US` after that. Later, the write is repeated, which renews the lease or restores the value.

A call's timeout does not interrupt the reading of its result, which a caller with short timeouts could never finish.

A read-only call stores nothing, so it moves its pieces in *steps*. Each is sent like a read-only call to the same actor, so it
needs the same rights and reaches the same worker. That worker holds the value in memory under a random *token*
(``workers.value_transfers``). A step is `STEP` and a `TransferStep` in msgpack:

    PUT    adds a piece to a body                   -> `VALUE`, or `BUSY` if there is no room for a new body
    RUN    runs the call with that body             -> like any read-only call
    GET    reads a piece of an outcome              -> `VALUE` and the piece
    DROP   frees the body or the outcome            -> `VALUE`

The response to a call with a large outcome is `held_outcome`, or `BUSY`. A worker that lacks the token responds with `LOST`,
and the caller begins again. Each of the three has the form of a failure.
"""

import asyncio
import contextlib
import math
import secrets
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, NamedTuple, Protocol
from weakref import WeakValueDictionary

import msgpack

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import (
    CallTimeout,
    Forbidden,
    MessageTooLarge,
    NoResult,
    ProofOfLoss,
    TrilogueError,
    Unavailable,
    VersionMismatch,
)
from trilogue.actors.protocol.format.headers import Content, HeadedBody, body_in, content_of
from trilogue.actors.protocol.limits import KIB, Limits
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.huge_pages import buffer_of
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.connection.links import Links
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.parcels import Attachment, PendingMessage
from trilogue.commits.calls import large_values
from trilogue.commits.calls.call_messages import Arguments, CallMessage, pack_call, unpack_call
from trilogue.commits.calls.large_values import LargeValue, ValueRef
from trilogue.commits.calls.outcomes import ERROR, VALUE, Failure
from trilogue.values.class_changes.classes import name_of
from trilogue.values.value_format import VALUE_BYTES_MAX, over_limit_text

FRESH_US: Final = 300_000_000
"""This is far shorter than a lease, so that a submitted call has ample time to be stored."""
VALUES_AT_ONCE_MAX: Final = 4
"""How many values a client may be writing, and how many results it may be reading."""
STEP: Final = b"\xc1"  # No msgpack value begins with this byte.
PUT: Final = 1
RUN: Final = 2
GET: Final = 3
DROP: Final = 4
TOKEN_BYTES: Final = 16
PIECE_BYTES_MAX: Final = 256 * KIB
PIECES_IN_FLIGHT_MAX: Final = 4
"""The maximum for all read-only calls of one client."""

_UPGRADE: Final = Failure(
    "VersionMismatch", "the result is too large for this client: upgrade trilogue here", "", [name_of(VersionMismatch)]
)


class StoredValues(Protocol):
    """What a caller needs from ``direct.value_store``."""

    async def write_arguments(self, actor: str, value: LargeValue) -> None: ...

    async def read(self, actor: str, ref: ValueRef) -> bytes | None:
        """Return a value, or None if it is not stored."""

    async def read_arguments(self, actor: str, ref: ValueRef) -> Arguments | None:
        """Return the arguments in a value, or None if it is not stored or is no such value."""


class DetachedBody(bytes):
    """A call's body with a reference, which carries its value until the call is enqueued."""

    value: LargeValue


class _SharedParts(list[bytes]):
    """Unlike a plain list, this can be referenced weakly."""


_shared: Final[WeakValueDictionary[ValueRef, _SharedParts]] = WeakValueDictionary()


def detached(call: CallMessage) -> DetachedBody:
    """Encode a call with large arguments. Any thread may call this."""
    small, (ref, parts) = large_values.detach_call(call)
    body = DetachedBody(small)
    body.value = LargeValue(ref, _shared.setdefault(ref, _SharedParts(parts)))
    return body


def whole_body(body: bytes, value: LargeValue) -> LargeValue:
    """Return the parts of the body with the arguments in place of their reference. The result has no digest."""
    head, _, tail = body.partition(msgpack.packb({large_values.LARGE_ARGUMENTS: value.ref.packed()}))
    return LargeValue(ValueRef(b"", len(head) + value.ref.size_bytes + len(tail)), [head, *value.parts, tail])


def whole_call(body: bytes) -> CallMessage | None:
    return unpack_call(b"".join(whole_body(body, body.value).parts) if isinstance(body, DetachedBody) else body)


class LargeCalls:
    def __init__(self, links: Links, outbox: Outbox, values: StoredValues, tasks: Tasks) -> None:
        self.troubles: dict[str, str] = {}  # Why a call's arguments are not written yet, by session.
        self._links = links
        self._outbox = outbox
        self._values = values
        self._tasks = tasks
        self._bytes_max = links.limits.body_bytes_max
        self._writing = asyncio.Semaphore(VALUES_AT_ONCE_MAX)
        self._reading = asyncio.Semaphore(VALUES_AT_ONCE_MAX)
        outbox.prepare = self._prepare

    def fit(self, session: str, body: bytes, is_restricted: bool) -> bytes:
        """Return the plain body if it fits a message, and otherwise a `DetachedBody`. Raises `MessageTooLarge`."""
        if not isinstance(body, DetachedBody) or body.value.ref.size_bytes <= self._bytes_max:
            call = whole_call(body)
            assert call is not None
            if isinstance(body, DetachedBody) and len(plain := pack_call(*call)) <= self._bytes_max:
                return plain
            body = detached(call)
        what = f"the arguments of a call to {session!r}"
        size_bytes = body.value.ref.size_bytes
        if is_restricted:
            text = f"{what} take {size_bytes:,} bytes, but HTTP and tokens with rights allow {self._bytes_max:,} for a call"
            raise MessageTooLarge(f"{text}: send the data in parts, or call from Python with the system's own token")
        if size_bytes > VALUE_BYTES_MAX:
            raise MessageTooLarge(over_limit_text(what, size_bytes))
        return body

    def split(self, group: str, session: str, content: Content, is_restricted: bool) -> tuple[Content, Attachment | None]:
        """Return the message that the outbox gets for a call, and its attachment. Raises like `fit`."""
        body = body_in(content)
        if type(body) is bytes and len(body) <= self._bytes_max:
            return content, None
        body = self.fit(session, body, is_restricted)
        attachment = Attachment(group, body.value.parts) if isinstance(body, DetachedBody) else None
        return content_of(bytes(body), content.headers if isinstance(content, HeadedBody) else b""), attachment

    async def result(self, session: str, seq: int, outcome: bytes, deadline: float) -> bytes:
        """Return the outcome to which `outcome` refers. Raises `NoResult`, or `CallTimeout` if it fails after `deadline`."""
        ref = large_values.ref_of_outcome(outcome)
        assert ref is not None

        async def once() -> bytes | None:
            async with self._reading:
                return await self._values.read(session, ref)

        try:
            whole = await retry_until(deadline, once)
        except Unavailable as error:
            raise CallTimeout(f"call {seq} to {session!r} has returned, but its result is not readable: {error}", seq) from None
        except Forbidden:
            text = f"call {seq} to {session!r} has returned a large result, which this token may not read"
            raise Forbidden(f"{text}: for so long or unusual an id, it needs `--read` with the whole name or CLASS/*") from None
        if whole is None:
            raise NoResult(f"call {seq} to {session!r} has no result: it has expired or was forgotten")
        return whole

    async def resolved(self, session: str, call: CallMessage) -> CallMessage | None:
        """Return a stored call with its whole arguments, or None if they are gone. Raises `Unavailable`."""
        if (ref := large_values.ref_of_call(call)) is None:
            return call
        arguments = await self._values.read_arguments(session, ref)
        return None if arguments is None else call._replace(arguments=arguments)

    def _prepare(self, message: PendingMessage, attachment: Attachment) -> bool:
        """Implement `Outbox.prepare`. It uses the wall clock, which also runs while the machine is suspended."""
        if abs(wall_us() - attachment.written_us) < FRESH_US:
            return True
        if not attachment.is_being_written:
            attachment.is_being_written = True
            ref = large_values.ref_of_body(message.body)
            assert ref is not None
            self._tasks.spawn(self._write(message, attachment, ref), "trilogue-arguments")
        return False

    async def _write(self, message: PendingMessage, attachment: Attachment, ref: ValueRef) -> None:
        session = message.session

        async def once() -> None:
            async with self._writing:
                await self._values.write_arguments(session, LargeValue(ref, attachment.parts))

        self.troubles[session] = "large arguments are still being sent"
        try:
            await retry_until(math.inf, once, lambda error: self.troubles.update({session: str(error)}))
            attachment.written_us = wall_us()
        except ProofOfLoss:
            return  # The client closes itself, and an outbox file keeps the call.
        except TrilogueError as error:
            if message.ticket in self._outbox.attachments:
                self._outbox.refusals.setdefault(message.ticket, error.with_traceback(None))
        finally:
            self.troubles.pop(session, None)
        attachment.is_being_written = False
        self._links.pump()


def _notice(*items: object) -> bytes:
    packed: bytes = msgpack.packb([*_UPGRADE, items])
    return ERROR + packed


NOTICE: Final = _notice()[:-1]
"""The start of `BUSY`, `LOST` and each `held_outcome`."""
NOTICE_BYTES: Final = len(NOTICE)
BUSY: Final = _notice("busy")
LOST: Final = _notice("lost")

type AskWorker = Callable[[bytes], Awaitable[bytes]]
"""Sends a small body to the actor's worker until that responds, and returns the response."""


class TransferStep(NamedTuple):
    """One request of a transfer. For PUT, `size_bytes` is the size of the whole body."""

    action: int
    token: bytes
    offset: int = 0
    size_bytes: int = 0
    piece: bytes | memoryview = b""

    def pack(self) -> bytes:
        packed: bytes = msgpack.packb(self)
        return STEP + packed


def unpack_step(body: bytes) -> TransferStep | None:
    """Decode a body that begins with `STEP`, or return None if it is malformed."""
    with contextlib.suppress(ValueError, TypeError, msgpack.UnpackException):
        items = msgpack.unpackb(memoryview(body)[1:])
        if [*map(type, items)] == [int, bytes, int, int, bytes]:
            return TransferStep(*items)
    return None


def held_outcome(token: bytes, size_bytes: int) -> bytes:
    return _notice(token, size_bytes)


class Transfers:
    def __init__(self, limits: Limits, tasks: Tasks) -> None:
        self._limits = limits
        self._tasks = tasks
        self._piece_bytes = min(PIECE_BYTES_MAX, limits.body_bytes_max // 2)
        self._in_flight = asyncio.Semaphore(PIECES_IN_FLIGHT_MAX)

    async def finish(
        self, ask: AskWorker, body: bytes | LargeValue, response: bytes, failed: Callable[[Unavailable], object]
    ) -> bytes:
        """Return the whole outcome. `response` is the call's notice, or empty if it is unsent. `failed` learns of restarts."""
        responses = [response] if response else []

        async def once() -> bytes:
            outcome = _checked(responses.pop() if responses else await self._run(ask, body))
            if not outcome.startswith(NOTICE):
                return outcome
            return await self._get(ask, *msgpack.unpackb(outcome[NOTICE_BYTES:]))

        return await retry_until(math.inf, once, failed)

    async def _run(self, ask: AskWorker, body: bytes | LargeValue) -> bytes:
        if isinstance(body, bytes):
            return await ask(body)
        token = secrets.token_bytes(TOKEN_BYTES)

        async def put(offset: int, size_bytes: int = self._piece_bytes) -> None:
            step = TransferStep(PUT, token, offset, body.ref.size_bytes, body.piece(offset, size_bytes))
            _checked(await ask(step.pack()))

        with self._dropping(ask, token):
            await put(0, 0)  # An empty piece reserves the room.
            await self._each_piece(body.ref.size_bytes, put)
            return await ask(TransferStep(RUN, token).pack())

    async def _get(self, ask: AskWorker, token: bytes, size_bytes: int) -> bytes:
        outcome = buffer_of(size_bytes)

        async def get(offset: int) -> None:
            response = await ask(TransferStep(GET, token, offset, self._piece_bytes).pack())
            outcome.seek(offset)
            outcome.write(memoryview(_checked(response if response[:1] == VALUE else LOST))[1:])

        with self._dropping(ask, token):
            await self._each_piece(size_bytes, get)
        return outcome.getvalue()

    async def _each_piece(self, size_bytes: int, move: Callable[[int], Awaitable[None]]) -> None:
        offsets = iter(range(0, size_bytes, self._piece_bytes))

        async def work() -> None:
            for offset in offsets:
                try:
                    # Without a timeout, one app that has lost its workers would hold up the transfers of all others.
                    async with self._in_flight, asyncio.timeout(self._limits.answer_s):
                        await move(offset)
                except TimeoutError:
                    raise Unavailable("its worker has stopped responding") from None

        workers = [asyncio.ensure_future(work()) for _ in range(PIECES_IN_FLIGHT_MAX)]
        try:
            await asyncio.gather(*workers)
        finally:
            while workers:
                workers.pop().cancel()

    @contextlib.contextmanager
    def _dropping(self, ask: AskWorker, token: bytes) -> Iterator[None]:
        async def drop() -> None:
            with contextlib.suppress(TimeoutError, TrilogueError):  # The value also expires.
                async with asyncio.timeout(self._limits.answer_s):
                    await ask(TransferStep(DROP, token).pack())

        try:
            yield
        finally:
            self._tasks.spawn(drop(), "trilogue-drop")


def _checked(response: bytes) -> bytes:
    if response == BUSY:
        raise Unavailable("its worker is busy with other large values")
    if response == LOST:
        raise Unavailable("its worker has changed")
    return response
