"""A write task of `write_sessions`: it sends rows (``block_rows``), each under its idempotency key. Rules:

1. A session's rows are stored in the given order, which the client keeps (G4).
2. No row is given up while later ones are sent. An attempt therefore leaves a prefix of each session's rows, and a repeated or
   concurrent attempt continues in the same order.
3. A row whose key has another body is counted, and the rows after it are still sent.

This module does not import Ray.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from trilogue.actors.protocol.errors import ConflictingKey, Overloaded, PostsFailed, TrilogueError, Unavailable, UsageError
from trilogue.actors.protocol.limits import MIB
from trilogue.actors.protocol.messages import Ack
from trilogue.client.client import Client, parts_of
from trilogue.data_tools.importing.block_rows import BlockRow, where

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
    """Yield the rows in portions of a bounded size."""
    portion: list[BlockRow] = []
    size_bytes = 0
    for row in rows:
        portion.append(row)
        size_bytes += len(row.body)
        if len(portion) == SLICE_ROWS or size_bytes >= SLICE_BYTES:
            yield portion
            portion, size_bytes = [], 0
    if portion:
        yield portion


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
