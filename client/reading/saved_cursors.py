"""A subscription's named cursor in the outbox file, and the check that no restore has taken its messages back.

- **Seqs.** A cursor has the last confirmed seq of each session. After a restore, other messages get those seqs again.
- **Witnesses.** A confirmation therefore also saves a *witness*: the message's seq and a digest of its time, in one number that
  grows with the seq. Witnesses are saved like a second cursor.
- **The check.** A cursor is refused if a session ends before it, or has another message at the witness's seq. A trimmed witness
  cannot be compared, but then the cursor skips no message that could be read.
"""

import asyncio
import math
from collections.abc import Mapping
from functools import partial
from typing import Final

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import HistoryTrimmed, InvalidRange
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Message
from trilogue.client.connection.queries import History
from trilogue.client.outbox.sqlite_file import OutboxOnDisk
from trilogue.client.reading.marks import PartitionMarks

DIGESTS: Final = 16_777_213
"""The number of digests of a time. It is a prime, so that round times have different digests."""
WITNESS_SEQ_END: Final = (1 << 63) // DIGESTS
CHECKS_AT_ONCE: Final = 64


class SavedCursor:
    def __init__(self, file: OutboxOnDisk, name: str, history: History) -> None:
        self._file = file
        self._name = name
        self._witnesses = f"{name}\x1fwitnesses"
        self._history = history

    def save(self, session: str, seq: int) -> asyncio.Future[None]:
        """Advance the cursor to `seq`. The future resolves when that is durable."""
        return self._file.confirm(self._name, session, seq)

    def confirm(self, message: Message | HistoryTrimmed) -> asyncio.Future[None]:
        if isinstance(message, HistoryTrimmed):
            return self.save(message.session, message.first_available - 1)
        if message.stored_at_us and message.seq < WITNESS_SEQ_END:
            witness = message.seq * DIGESTS + message.stored_at_us % DIGESTS
            self._file.outbox.advance_cursor(self._witnesses, message.session, witness)
        return self.save(message.session, message.seq)

    async def load(self, sessions: Mapping[str, object]) -> dict[str, int]:
        """Return these sessions' saved seqs. Raises `InvalidRange` after a restore, and waits while the system is down."""
        seqs = {name: seq for name, seq in (await self._file.cursors(self._name)).items() if name in sessions}
        witnesses = await self._file.cursors(self._witnesses)
        await retry_until(math.inf, partial(self._history.links.across, partial(self._check_heads, seqs)))
        names = [name for name in seqs if name in witnesses]
        for at in range(0, len(names), CHECKS_AT_ONCE):
            await retry_until(math.inf, partial(self._check_witnesses, names[at : at + CHECKS_AT_ONCE], witnesses))
        return seqs

    async def _check_heads(self, seqs: dict[str, int], layout: Layout) -> None:
        history = self._history
        for session, head in (await history.heads(seqs)).items():
            if head < seqs[session]:  # A replaced writer may report that too.
                marks = PartitionMarks(history.links, layout.log_of(session))
                await marks.confirm_writer()
                if (await history.heads([session]))[session] < seqs[session]:
                    raise self._refusal(session)

    async def _check_witnesses(self, sessions: list[str], witnesses: dict[str, int]) -> None:
        async def check(session: str) -> None:
            seq, digest = divmod(witnesses[session], DIGESTS)
            runs, _ = await self._history.page(session, seq - 1, 1)
            if runs and runs[0].stored_at_us % DIGESTS != digest:
                raise self._refusal(session)

        for outcome in await asyncio.gather(*map(check, sessions), return_exceptions=True):
            if outcome is not None and not isinstance(outcome, HistoryTrimmed):
                raise outcome

    def _refusal(self, session: str) -> InvalidRange:
        return InvalidRange(
            f"session {session!r} no longer has the messages that the cursor {self._name!r} has confirmed, as after a restore "
            "from a backup or a rescue: subscribe with another cursor name"
        )
