"""Reads the results of an actor's calls in the order of their seqs, from its newest commit and its archive."""

from typing import Final

from trilogue.actors.protocol.format.handler_sessions import archived_results, identity_of
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import HandlerCommit

PAGE_MESSAGES_MAX: Final = 256


class StoredResults:
    """The results of one actor. It holds one page of the session `archive` at a time."""

    def __init__(self, access: PartitionAccess, archive: str) -> None:
        self._access = access
        self._archive = archive
        self._commit = HandlerCommit(0)
        self._head = 0
        self._read_upto = 0
        self._page: dict[int, bytes] = {}
        self._last_call = 0  # The highest seq of a call that any page has had.

    async def follow(self, commit: HandlerCommit) -> None:
        """Continue with a newer commit. The results that it omits were archived before it was stored."""
        self._commit = commit
        _, archived_count, _ = commit.archive or (0, 0, False)
        if archived_count:
            self._head = (await self._access.heads([self._archive]))[self._archive]

    async def outcome_of(self, seq: int) -> bytes | None:
        """Return the outcome of a call, or None if none is stored. Seqs must not decrease from one request to the next."""
        newest = self._commit.results
        if newest and seq >= min(newest):
            return newest.get(seq)
        while self._last_call < seq and self._read_upto < self._head:
            await self._read_page()
        return self._page.get(seq)

    async def _read_page(self) -> None:
        upto = min(self._head, self._read_upto + PAGE_MESSAGES_MAX)
        [runs] = await self._access.read([SeqRange(self._archive, self._read_upto, upto)])
        self._read_upto = runs[-1].first_seq + len(runs[-1].bodies) - 1 if runs else upto
        identity, _, _ = self._commit.archive or (0, 0, False)
        # The messages of other senders were left by a removed group.
        bodies = (body for run in runs if identity_of(run.sender_id) == identity for body in run.bodies)
        self._page = {seq: outcome for body in bodies for seq, outcome in archived_results(body).items()}
        self._last_call = max(self._page, default=self._last_call)
