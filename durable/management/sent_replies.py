"""Finds the replies that actors have sent. A reply is stored only as a one-way call in its receiver's session.

Many actors may reply to one receiver, so a rebuild reads each receiver's session once, and keeps what its group has sent there.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Iterator
from typing import Final

from trilogue.actors.protocol.format.handler_sessions import identity_of
from trilogue.actors.protocol.format.records import RUN, Run
from trilogue.actors.protocol.ids import MOVED_HANDLER_ID, is_handler_id, sender_of
from trilogue.client.commit_io.partition_io import partition_for
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import HandlerCommit, rank_of

ENTRY_OVERHEAD_BYTES: Final = 256

type _Bodies = dict[tuple[int, int], bytes | None]
"""{(rank of the identity, n): body}. The body is None if the message was edited."""


class _Receiver:
    """The messages of a group's handlers in one session, without a gap up to seq `upto`."""

    def __init__(self) -> None:
        self.upto = 0
        self.by_sender: dict[str, _Bodies] = {}
        self.size_bytes = ENTRY_OVERHEAD_BYTES

    def add(self, run: Run, sender_prefix: str, bytes_max: int) -> None:
        if run.first_seq > self.upto + 1 or self.size_bytes > bytes_max:
            self.clear()
        self.upto = run.first_seq + len(run.bodies) - 1
        if (
            run.sender_id.startswith(sender_prefix)
            and is_handler_id(run.sender_id)
            and not run.sender_id.endswith(MOVED_HANDLER_ID)
        ):
            bodies = self.by_sender.setdefault(sender_of(run.sender_id), {})
            for n, body in enumerate(run.bodies, run.first_n):
                bodies[rank_of(identity_of(run.sender_id)), n] = None if run.kind != RUN else body
                self.size_bytes += len(body) + ENTRY_OVERHEAD_BYTES

    def clear(self) -> None:
        self.by_sender = {}
        self.size_bytes = ENTRY_OVERHEAD_BYTES


class SentReplies:
    """The messages that a group's actors have sent to the receivers of their replies."""

    def __init__(self, parts: ClientParts, group: str) -> None:
        self._parts = parts
        # If one receiver alone needs more, its older messages count as no longer stored.
        self._bytes_max = parts.links.limits.sent_replies_bytes_max
        self._group = group
        self._receivers: OrderedDict[str, _Receiver] = OrderedDict()  # The least recently used comes first.
        self._size_bytes = 0
        self._reading = asyncio.Lock()

    async def newest_first(self, sender: str, target: str, commit: HandlerCommit, number: int) -> Iterator[bytes]:
        """Return what `sender` has sent to `target` up to its commit `number`, back to the first message that is gone."""
        async with self._reading:
            bodies = dict((await self._read(target)).by_sender.get(sender, {}))
        refused = commit.parked.refused if commit.parked is not None else ()
        for its_target, identity, first_n, unsent in (*refused, *commit.sends):  # These may not have arrived yet.
            if its_target == target:
                bodies |= {(rank_of(identity), n): body for n, body in enumerate(unsent, first_n)}
        # A later commit continues the numbers of `commit`, or uses its own number as a new identity.
        end = (rank_of(commit.identity), commit.next_n.get(target, 1)) if commit.next_n else (number + 1, 0)
        return _until_edited(bodies[key] for key in sorted(bodies, reverse=True) if key < end)

    async def _read(self, session: str) -> _Receiver:
        receiver = self._receivers.pop(session, None)
        if receiver is None:
            receiver = _Receiver()
        else:
            self._size_bytes -= receiver.size_bytes
        access, _ = await partition_for(self._parts, self._group, session)
        head = (await access.heads([session]))[session]
        async for run in access.runs(SeqRange(session, receiver.upto, head)):
            receiver.add(run, f"@{self._group}/", self._bytes_max)
        if receiver.upto < head:
            receiver.clear()
            receiver.upto = head
        while self._receivers and self._size_bytes + receiver.size_bytes > self._bytes_max:
            _, evicted = self._receivers.popitem(last=False)
            self._size_bytes -= evicted.size_bytes
        self._receivers[session] = receiver
        self._size_bytes += receiver.size_bytes
        return receiver


def _until_edited(bodies: Iterator[bytes | None]) -> Iterator[bytes]:
    for body in bodies:
        if body is None:
            return
        yield body
