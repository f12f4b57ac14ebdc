"""Reads and writes of one partition for workers and operators, batched across sessions where possible.

Every call raises `Unavailable` if the system does not respond before the request deadline. It raises `Divided` once the
partition's log has ended, because the names of its internal sessions are then outdated.
"""

import asyncio
import logging
import math
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from typing import Any

from trilogue import wire
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.delivery.feeds import in_feed
from trilogue.actors.protocol.delivery.named_limits import LimitStatus, LimitWait
from trilogue.actors.protocol.delivery.permits import HOST_PARTITION
from trilogue.actors.protocol.errors import ConflictingRetry, Forbidden, NumberTooHigh, TrilogueError, Unavailable
from trilogue.actors.protocol.format import folds, records
from trilogue.actors.protocol.format.blocks import reader_runs_of
from trilogue.actors.protocol.format.compacted_frame import header_of, is_compacted, payload_of_records
from trilogue.actors.protocol.format.frames import ANY_FRAME_BYTES
from trilogue.actors.protocol.format.handler_sessions import CHECKPOINTS
from trilogue.actors.protocol.format.records import GONE, KEYED, KIND, RUN, SENT_AT_US, SESSION, Run, TrimmedRun, size_of
from trilogue.actors.protocol.ids import HIDDEN, RESERVED, check_session, is_imported_id, partition_of, sender_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.sequencing.conditional_writes import RunOutcome
from trilogue.actors.protocol.sequencing.mutations import ANY, DELETE, Mutation, MutationResult
from trilogue.actors.protocol.sequencing.placements import IMPORT_SENDER
from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.actors.status import BlockingCall
from trilogue.client.connection.queries import History
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange, SessionBounds, each
from trilogue.commits import commit
from trilogue.commits.commit import REMOVED, SPAN_US, WRITER, GroupSessionNames, HandlerCommit
from trilogue.commits.commit_codec import commit_of

logger = logging.getLogger(f"{HANDLER_LOGS}.access")


async def retry_forever[T](once: Callable[[], Awaitable[T]]) -> T:
    return await retry_until(math.inf, once, lambda error: logger.info("a worker is retrying a request: %s", error))


class PartitionAccess:
    """Reads and writes one partition through an open client. The default `layout` is the newest."""

    def __init__(self, parts: ClientParts, partition: int, layout: Layout | None = None) -> None:
        self.parts = parts
        self.layout = layout or parts.links.known_layout
        self.partition = partition
        self.log = self.layout.logs[partition]
        self.history = History(parts.links, self.layout)
        self.writes = parts.writes
        self.links = parts.links
        self.limits = parts.links.limits
        self._bulk = parts.bulk

    def names_of(self, group: str) -> GroupSessionNames:
        return GroupSessionNames(commit.check_group(group), self.partition, self.layout.partitions)

    async def heads(self, sessions: Iterable[str]) -> dict[str, int]:
        return await self.history.heads(sessions)

    async def read(self, spans: Sequence[SeqRange]) -> list[list[Run]]:
        """Return the untrimmed runs of each seq range. The ranges must be in distinct sessions.

        Reading stops after `history_bytes_max`. The last returned range may then be incomplete, and later ranges are omitted.
        `pages` continues such a read.
        """
        found: dict[str, list[Run]] = {span.session: [] for span in spans}
        room = self.limits.history_bytes_max
        stores = self._bulk.stores_of(self.log)
        async with aclosing(self._bulk.batches(stores, each(spans), passes_over_gone=True)) as responses:
            async for pages in responses:
                for page in pages:
                    found[page.session] += (runs := reader_runs_of(page))
                    room -= sum(map(size_of, runs))
                if room <= 0:
                    return [*found.values()][: [*found].index(pages[-1].session) + 1]
        return [*found.values()]

    async def pages(self, *spans: SeqRange) -> AsyncGenerator[list[Run]]:
        """Yield all untrimmed runs of these ranges, in one list for each `read`. The ranges must be in distinct sessions."""
        unread = [span for span in spans if span.after < span.upto]
        while unread:
            found = await self.read(unread)
            if page := [run for runs in found for run in runs]:
                yield page
            last, unread = unread[len(found) - 1], unread[len(found) :]
            if found[-1] and (after := page[-1].first_seq + len(page[-1].bodies) - 1) < last.upto:
                unread.insert(0, last._replace(after=after))

    async def runs(self, *spans: SeqRange) -> AsyncGenerator[Run]:
        """Yield the runs of `pages` one at a time."""
        async for page in self.pages(*spans):  # It holds nothing between its pages, so it needs no closing.
            for run in page:
                yield run

    async def newest(self, sessions: Sequence[str]) -> list[tuple[int, bytes | None]]:
        """Return (last seq, body of that message) for each session. The body is None if the message does not exist."""
        heads, bodies = await self.heads(sessions), dict[str, bytes]()
        wanted = [session for session, head in heads.items() if head]
        while wanted:
            found = await self.read([SeqRange(session, heads[session] - 1, heads[session]) for session in wanted])
            bodies |= {runs[0].session: runs[0].bodies[0] for runs in found if runs}
            # The message may be missing because a worker has just appended a newer one and trimmed the session.
            now = await self.heads(session for session in wanted[: len(found)] if session not in bodies)
            wanted = [*(session for session, head in now.items() if head != heads[session]), *wanted[len(found) :]]
            heads |= now
        return [(heads[session], bodies.get(session)) for session in sessions]

    async def newest_commit(self, names: GroupSessionNames, session: str) -> tuple[int, HandlerCommit]:
        """Return the number of the session's newest commit, and that commit. It is empty if none is stored."""
        [(number, body)] = await self.newest([names.commits(session)])
        return number, commit_of(body) if body else HandlerCommit(0)

    async def whole(self, session: str, head: int) -> list[Run]:
        return [run async for run in self.runs(SeqRange(session, 0, head))]

    async def alarms(self, names: GroupSessionNames, first: int, last: int) -> tuple[int, list[Run]]:
        """Return the first ten-minute interval from `first` to `last` that has wake-ups, and those, or else (`last`, [])."""
        heads = await self.heads(map(names.alarms, range(first, last + 1)))
        for span, (session, head) in enumerate(heads.items(), first):
            if head:
                return span, await self.whole(session, head)
        return last, []

    async def committed(self) -> int:
        return await self._bulk.stores_of(self.log).committed()

    async def last_number(self, session: str, sender_id: str) -> int:
        """Return the number of the sender's last message in the session, even if that is trimmed or deleted, or 0."""

        def read(response: Any) -> int:
            _, _, [(_, last_numbers, *_)], *_ = response
            return int(last_numbers.get(sender_id, 0))

        return await self._bulk.stores_of(self.log).ask(read, wire.States([wire.SessionStateQuery(session, [sender_id], [])]))

    async def frames(self, above: int, upto: int, gone_above: float = math.inf) -> tuple[int, list[Any]]:
        """Return the last frame read, and the feed's runs after `above`. Trimmed ones after `gone_above` reveal gaps."""

        def runs_in(frame: bytes) -> Iterator[Any]:
            for item in records.unpack_items(payload_of_records(frame)):
                if item[KIND] in (RUN, KEYED):
                    yield item
                elif item[KIND] == GONE and header_of(frame, ANY_FRAME_BYTES).index > gone_above:
                    gone = TrimmedRun._make(item)
                    is_imported = is_imported_id(gone.sender_id) or sender_of(gone.sender_id) == IMPORT_SENDER
                    if not (gone.session.startswith(HIDDEN) or is_imported):  # An import may skip any number of seqs.
                        yield [RUN, *item[SESSION:SENT_AT_US], [0] * gone.messages, [b""] * gone.messages]

        def read(frames: list[bytes]) -> tuple[int, list[Any]]:
            if not frames:
                raise Unavailable(f"a store did not return frame {above + 1}")
            runs = in_feed(run for frame in frames for run in runs_in(frame))
            if any(map(is_compacted, frames)):
                for run in runs:
                    bodies = Run._make(run[: len(Run._fields)]).bodies
                    bodies[:] = [body if type(body) is bytes else b"" for body in bodies]  # Erased bodies become empty.
            return min(upto, folds.last_index_in(frames, above)), runs

        last = min(upto, above + self.limits.page_messages_max)
        return await self._bulk.stores_of(self.log).ask(read, wire.Frames(above + 1, last))

    async def heads_at(self, sessions: list[str], frame: int) -> list[int]:
        """Return each session's last seq in the frames up to `frame`."""
        return await self._bulk.heads_at(self._bulk.stores_of(self.log), sessions, frame)

    async def workers(self) -> dict[str, dict[str, bool]]:
        """Return the workers that poll this partition, as {group: {worker: whether it owns the partition}}."""
        return await self.links.ask(self.log, lambda status: dict(status["workers"]), wire.Status())

    async def workers_and_blocking_calls(self, group: str) -> tuple[dict[str, bool], list[BlockingCall], float]:
        """Return the group's part of `workers`, the calls that block them, and for how many seconds all have been silent."""

        def read(status: Any) -> tuple[dict[str, bool], list[BlockingCall], float]:
            silent_s = status["workers_silent_s"].get(group, 0)
            return status["workers"].get(group, {}), status["blocking_calls"].get(group, []), silent_s

        return await self.links.ask(self.log, read, wire.Status())

    async def write_next(self, session: str, number: int, body: bytes) -> bool:
        """Write message `number` of an internal session, unless that number is taken. Return True on success."""
        try:
            await self.writes.write(session, sender_of(WRITER), number, body, layout=self.layout)
        except ConflictingRetry, NumberTooHigh:
            return False
        return True

    async def write_new(self, session: str, number: int, *bodies: bytes) -> int:
        """Write messages from `number` on, all at once. Return how many of the first this very write has certainly stored."""
        outcomes = [asyncio.Queue[RunOutcome | TrilogueError]() for _ in bodies]
        for index, body in enumerate(bodies):
            self.writes.post(self.log, session, WRITER, number + index, [body], outcomes[index].put_nowait)
        for count, outcome in enumerate([await one.get() for one in outcomes]):
            if not isinstance(outcome, RunOutcome | Unavailable):
                raise outcome
            if isinstance(outcome, Unavailable) or outcome.code or outcome.duplicate:
                return count
        return len(bodies)

    async def note(self, session: str, body: bytes) -> int:
        return (await self.writes.write(session, "operator", 1, body, secrets.token_hex(16), self.layout)).seq

    async def write_run(self, session: str, sender_id: str, first_n: int, bodies: list[Any]) -> RunOutcome:
        """Write a run to a session in any partition, and return the outcome, even if it is a refusal."""
        future: asyncio.Future[RunOutcome | TrilogueError] = asyncio.get_running_loop().create_future()

        def resolve(outcome: RunOutcome | TrilogueError) -> None:
            if not future.done():
                future.set_result(outcome)

        self.writes.post(self.layout.log_of(session), session, sender_id, first_n, bodies, resolve)
        if isinstance(outcome := await future, TrilogueError):
            raise outcome
        return outcome

    async def delete(self, session: str, if_head: int = ANY, seq: int = 0) -> MutationResult:
        """Delete the session if its last seq is `if_head`. `seq` is as in a `Mutation`."""
        return await self.parts.mutations.once(Mutation(session, DELETE, if_head=if_head, seq=seq), "operator", self.layout)

    async def wake(self, names: GroupSessionNames, session: str, due_us: int = commit.AT_ONCE) -> None:
        await self.note(names.alarms(due_us // SPAN_US), commit.pack((due_us, session)))

    async def groups(self) -> dict[str, bool]:
        """Return {group: whether it still exists} for every group that was ever created in this partition."""
        return {group: body != REMOVED for group, body in (await self.checkpoints()).items()}

    async def checkpoints(self) -> dict[str, bytes | None]:
        """Return the newest checkpoint of each of those groups."""
        sessions = [one.session async for one in self.named(CHECKPOINTS)]
        found = zip(sessions, await self.newest(sessions), strict=True)
        return {session.removeprefix(CHECKPOINTS).rpartition("~")[0]: body for session, (_, body) in found}

    async def named(self, prefix: str, above: str = "", *, reserved: bool = True) -> AsyncGenerator[SessionBounds]:
        """Yield the sessions that extend `prefix` and sort after `above`. `$trilogue/` sessions need `reserved`."""
        stores = self._bulk.stores_of(self.log)
        async with aclosing(self._bulk.sessions(stores, max(prefix, above), reserved=reserved)) as sessions:
            async for bounds in sessions:
                if not bounds.session.startswith(prefix):
                    return
                yield bounds

    async def with_messages(self, prefix: str, size: int) -> AsyncGenerator[list[SessionBounds]]:
        """Yield those sessions of `named` that have untrimmed messages, in lists of at most `size`."""
        page: list[SessionBounds] = []
        async with aclosing(self.named(prefix)) as sessions:
            async for bounds in sessions:
                if bounds.first_seq <= bounds.last_seq:
                    page.append(bounds)
                if len(page) == size:
                    yield page
                    page = []
        if page:
            yield page


type Partition = tuple[PartitionAccess, GroupSessionNames]
"""A partition, and one group's session names in it."""


async def all_partitions(parts: ClientParts, group: str) -> list[Partition]:
    """Return all partitions of the newest layout. Raises `Forbidden` for a restricted token."""
    layout = await parts.links.layout()
    parts.links.routes.trust.need_all_rights("run or manage handlers")
    accesses = (PartitionAccess(parts, number, layout) for number in range(layout.partitions))
    return [(access, access.names_of(group)) for access in accesses]


async def with_all_partitions[T](parts: ClientParts, group: str, work: Callable[[list[Partition]], Awaitable[T]]) -> T:
    """Return the result of `work` for `all_partitions`. A division makes the work start again."""

    async def once(_: Layout) -> T:
        return await work(await all_partitions(parts, group))

    return await parts.links.across(once)


def access_to(parts: ClientParts, session: str) -> PartitionAccess:
    return PartitionAccess(parts, partition_of(check_session(session), parts.links.known_layout.partitions))


def partitions_of_handler(sender: str, partitions: int) -> Sequence[int]:
    """Return the partitions that may have the commits of the handler with this sender name."""
    _, _, session = sender.partition("/")
    # A sender name has only a digest of a long session name, which does not tell the partition.
    return range(partitions) if session.startswith(RESERVED) else [partition_of(session, partitions)]


async def partition_for(parts: ClientParts, group: str, session: str) -> Partition:
    await parts.links.layout()
    access = access_to(parts, session)
    return access, access.names_of(group)


async def with_partition_for[T](
    parts: ClientParts, group: str, session: str, work: Callable[[PartitionAccess, GroupSessionNames], Awaitable[T]]
) -> T:
    """Return the result of `work` for `partition_for`. A division makes the work start again."""

    async def once(_: Layout) -> T:
        return await work(*await partition_for(parts, group, session))

    return await parts.links.across(once)


async def workers_of(access: PartitionAccess, names: GroupSessionNames) -> dict[str, bool]:
    return (await access.workers()).get(names.group, {})


async def read_limits(
    access: PartitionAccess, group: str, sessions: Sequence[str] = ()
) -> tuple[list[LimitStatus], dict[str, LimitWait]]:
    """Return the group's limits that are in use, and the waits of these sessions. Raises `Unavailable`."""

    def read(response: Any) -> tuple[list[LimitStatus], dict[str, LimitWait]]:
        limits, waits = response
        return limits, {session: LimitWait(*wait) for session, wait in waits.items()}

    try:
        return await access.links.ask(access.layout.logs[HOST_PARTITION], read, wire.Limits(group, sessions))
    except Forbidden:
        return [], {}
