"""Moves the large body or outcome of a read-only call in pieces, without storing anything.

Each step is sent like a read-only call to the same actor, so it needs the same rights and reaches the same worker. That worker
holds the value in memory under a random *token* (``held_values``). A step is `STEP` and a `TransferStep` in msgpack:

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
from typing import Final, NamedTuple

import msgpack

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import TrilogueError, Unavailable, VersionMismatch
from trilogue.actors.protocol.limits import KIB, Limits
from trilogue.actors.runtime.huge_pages import buffer_of
from trilogue.actors.runtime.tasks import Tasks
from trilogue.commits.calls.large_values import LargeValue
from trilogue.commits.calls.outcomes import ERROR, VALUE, Failure
from trilogue.values.class_changes.classes import name_of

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
        """Encode the step as the body of a read-only call."""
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
    """Return the response that tells the caller to GET its outcome."""
    return _notice(token, size_bytes)


class Transfers:
    """One client's transfers."""

    def __init__(self, limits: Limits, tasks: Tasks) -> None:
        self._limits = limits
        self._tasks = tasks
        self._piece_bytes = min(PIECE_BYTES_MAX, limits.body_bytes_max // 2)
        self._in_flight = asyncio.Semaphore(PIECES_IN_FLIGHT_MAX)

    async def finish(
        self, ask: AskWorker, body: bytes | LargeValue, response: bytes, failed: Callable[[Unavailable], object]
    ) -> bytes:
        """Return the whole outcome of a call. `response` is the notice that it has got, or empty if it was not sent yet.

        `failed` is told why the call begins again.
        """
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
