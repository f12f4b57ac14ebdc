"""Sends the results of calls to their callers, as ``protocol.delivery.result_waiters`` directs.

A result is either in its actor's newest commit or in the *archive*, a reserved session with the actor's older results. A worker
copies results to the archive before it writes a commit that omits them. A lookup reads the commit first and the archive second,
so it cannot miss a result that is being moved.

A token that may not read an actor gets only the results of its *own* calls (OWN_CALL). Any other call has no result for it,
even one of the back end whose idempotency key it has repeated.

- A call is a token's own if a restricted caller has stored it under a name that the token may use.
- Only the call's message says that. So a call whose message is gone has no owner.
- All calls of an actor have their events in one session. The records of other calls keep only their first two fields, with
  which a reader searches (``trilogue.commits.event_log``).
- A client that may get a call's result may also ask for its status (``format.handler_sessions``), even without the right to
  read commits.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from functools import partial
from itertools import batched, chain, starmap
from typing import Any, Final

import msgpack

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.delivery.result_waiters import ResultLookup, ResultWaiters, Returned
from trilogue.actors.protocol.errors import InvalidSession, ProtocolError, Unavailable
from trilogue.actors.protocol.format.handler_sessions import (
    CANCELLED_OUTCOME,
    COMMITS,
    RESULTS,
    STATES,
    LogKind,
    Results,
    archive_identity_in,
    archived_results,
    for_restricted,
    identity_of,
    name_in_partition,
    plain_name,
    results_in_commit,
    standing_in,
)
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.ids import check_session, sender_of
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.protocol.sequencing.conditional_writes import PendingWrite
from trilogue.actors.protocol.sequencing.restricted_calls import is_awaited_call, is_restricted
from trilogue.actors.protocol.sequencing.sequencer_events import AnsweredEffect
from trilogue.actors.replication.replicated_log import StoresBehind
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.process import spawn
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.session.reads import check_read

_EVENT_SEQ_FIELD: Final = 2
LOOKUPS_AT_ONCE_MAX: Final = 32
RETURNED_BYTES_MAX: Final = 1 << 20
"""The target size of a RETURNED message. A message may exceed this size by one result, and still fits in a wire frame."""

type _Call = tuple[str, str, int]  # Its group, session and seq.


async def own_call(partition: OpenPartition, rights: Rights | None, session: str, seq: int) -> Run | None:
    """Return a run with only this message, if it is the token's own call. Raises `Unavailable`."""
    [head] = await partition.heads([session])
    if rights is None or seq > head or isinstance(run := await partition.message(session, seq), int):
        return None
    is_own = is_restricted(run.sender_id, b"".join(run.headers)) and rights.may_send_as(sender_of(run.sender_id))
    return run if is_own else None


def serve_own_call(partition: OpenPartition, connection: Connection, request: wire.OwnCall) -> None:
    call = partition, connection.rights, request.session, request.seq
    if request.group is None:
        partition.check_session(request.session)
        respond_later(connection, request.id, partial(_body, *call))
    elif request.limit is None:
        partition.check_session(request.session)
        respond_later(connection, request.id, partial(_standing, *call, check_session(request.group)))
    else:
        check_session(request.group)
        check_read(partition, request.session, request.after, request.limit)
        respond_later(connection, request.id, partial(_events, *call, request.group, request.after, request.limit))


async def _body(partition: OpenPartition, rights: Rights | None, session: str, seq: int) -> bytes | None:
    return None if (run := await own_call(partition, rights, session, seq)) is None else run.bodies[0]


async def _standing(
    partition: OpenPartition, rights: Rights | None, session: str, seq: int, group: str
) -> dict[str, Any] | None:
    may_read = rights is None or rights.may("read")(session)
    if not may_read and await own_call(partition, rights, session, seq) is None:
        return None
    name = name_in_partition(f"{COMMITS}{group}/{plain_name(session)}", partition.number, partition.partitions)
    standing = standing_in(await partition.newest_body(name), seq, partition.feeds.workers.get(group, ()), wall_us())
    return (standing if rights is None or (may_read and rights.names(name)) else standing.without_actors())._asdict()


async def _events(
    partition: OpenPartition, rights: Rights | None, session: str, seq: int, group: str, after: int, limit: int
) -> list[Any] | None:
    if await own_call(partition, rights, session, seq) is None:
        return None
    name = name_in_partition(f"{STATES}{group}{LogKind.EVENTS}/{plain_name(session)}", partition.number, partition.partitions)
    [head] = await partition.heads([name])
    if after >= head:
        return [[], head]
    page = await partition.page(name, after, min(limit, head - after), partition.limits.history_bytes_max)
    if isinstance(page, int):
        return [page, head]
    if not page:
        raise Unavailable(f"a store did not return message {after + 1} of session {name!r}")
    return [[body and _for_call(seq, body) for body in page.bodies], head]


def _for_call(seq: int, record: bytes) -> bytes:
    """Return the record, or only its first fields if it is another call's."""
    fields = msgpack.unpackb(record)
    return record if fields[_EVENT_SEQ_FIELD] == seq else bytes(msgpack.packb(fields[:_EVENT_SEQ_FIELD]))


class CallResults:
    """Must be given all of a partition's committed runs, and every ack for a connection that has sent LISTEN."""

    def __init__(self, partition: OpenPartition, waiters: ResultWaiters) -> None:
        self.waiters = waiters
        self._partition = partition

    def acked(self, connection: Any, acks: Sequence[Sequence[Any]]) -> None:
        """Register the connection as a waiter for the results of the acked calls. The connection must have sent LISTEN."""
        if (rights := connection.rights) is not None:
            may_read, groups, allowed, repeats = rights.may("read"), self.waiters.listeners[connection], [], list[_Call]()
            for ack in acks:
                session, _, _, count, first_seq, duplicate = ack
                if not duplicate or may_read(session):
                    allowed.append(ack)
                elif first_seq and (group := groups.get(session.partition("/")[0])):
                    repeats += ((group, session, seq) for seq in range(first_seq, first_seq + count))
            self._await_own(connection, repeats)
            acks = allowed
        if lookups := self.waiters.acked(connection, acks):
            self._look_up(connection, lookups)
        if self.waiters.stalls:
            self._send_stalls()

    def answered(self, effect: AnsweredEffect) -> None:
        """Like `acked`, for the rows of a submission. A repeat, or a row of a late response, may have its result already."""
        sessions = [effect.sessions] * len(effect.seqs) if isinstance(effect.sessions, str) else effect.sessions
        late = range(len(sessions)) if effect.is_late else {note.row for note in effect.notes}
        rows = enumerate(zip(sessions, effect.seqs, strict=True))
        self.acked(effect.source, [(session, "", 0, 1, seq, row in late) for row, (session, seq) in rows if "/" in session])

    def written(self, write: PendingWrite, acks: Sequence[Sequence[Any]]) -> None:
        """Like `acked`, for the awaited calls in a WRITE. Its one-way calls have no result for which its writer waits."""
        classes = self.waiters.listeners[write.asker]
        calls: list[Sequence[Any]] = []
        for ack in acks:
            session, sender_id, first_n, _, first_seq, duplicate = ack
            if first_seq and session.partition("/")[0] in classes:
                awaited = (k for k, body in enumerate(write.messages_in(ack)) if is_awaited_call(body))
                calls += ((session, sender_id, first_n + k, 1, first_seq + k, duplicate) for k in awaited)
        if calls:
            self.acked(write.asker, calls)

    def committed(self, runs: list[Run]) -> None:
        self._answer(*self.waiters.committed(runs))

    def revised(self, session: str) -> None:
        self._answer(*self.waiters.deleted(session, self._partition.sequencer.deleted_upto(session)))

    def _answer(self, returned: Returned, lookups: list[ResultLookup]) -> None:
        for connection, results in returned.items():
            _send(connection, results)
        for connection in {lookup.source for lookup in lookups}:
            self._look_up(connection, [lookup for lookup in lookups if lookup.source is connection])
        if self.waiters.stalls:
            self._send_stalls()

    def _send_stalls(self) -> None:
        notices, self.waiters.stalls = self.waiters.stalls, []
        for connection, session, seq, stall in notices:
            shown = stall if stall is None or connection.rights is None else stall._replace(session="", message="")
            connection.send(wire.Stalled(session, seq, shown))

    def await_calls(self, connection: Connection, message: wire.Await) -> None:
        lookups, unproven = list[ResultLookup](), list[_Call]()
        may_read = None if connection.rights is None else connection.rights.may("read")
        for session, group, seq in message.calls:
            if not self._is_here(group, session):
                raise ProtocolError("an item of an AWAIT message is not in this partition")
            if may_read is None or may_read(session) or self.waiters.is_waiting(connection, group, session, seq):
                lookups += self.waiters.wait_late(connection, group, session, [seq])
            else:
                unproven.append((group, session, seq))
        self._await_own(connection, unproven)
        self._begin_waits(connection, lookups)

    def _await_own(self, connection: Connection, calls: list[_Call]) -> None:
        """Let the connection wait for those of these calls that are its own."""

        async def admit(group: str, session: str, seq: int) -> list[ResultLookup]:
            try:
                is_own = await own_call(self._partition, connection.rights, session, seq) is not None
            except Unavailable, Refused:
                _ask_to_repeat(connection)
                return []
            if not is_own:
                _send(connection, [(session, seq, None)])
            return self.waiters.wait_late(connection, group, session, [seq]) if is_own and not connection.closed else []

        async def run() -> None:
            for some in batched(calls, LOOKUPS_AT_ONCE_MAX, strict=False):
                with contextlib.suppress(Unavailable):  # The connection has closed.
                    async with connection.turn():
                        self._begin_waits(connection, [*chain(*await asyncio.gather(*starmap(admit, some)))])
            connection.owes(-1)

        if calls:
            connection.owes(1)
            spawn(run(), "the callers of calls")

    def _begin_waits(self, connection: Connection, lookups: list[ResultLookup]) -> None:
        if self.waiters.is_full(connection):
            _ask_to_repeat(connection)
        if lookups:
            self._look_up(connection, lookups)
        self._send_stalls()

    def _is_here(self, group: str, session: str) -> bool:
        try:
            return bool(check_session(group)) and self._partition.owns(check_session(session))
        except InvalidSession:
            return False

    def _look_up(self, connection: Connection, lookups: list[ResultLookup]) -> None:
        async def run() -> None:
            merged = _merged(lookups)
            for at in range(0, len(merged), LOOKUPS_AT_ONCE_MAX):
                await connection.drained()
                with contextlib.suppress(Unavailable):  # The connection has closed.
                    async with connection.turn():
                        await asyncio.gather(*map(self._find, await self._find_newest(merged[at : at + LOOKUPS_AT_ONCE_MAX])))
            connection.owes(-1)

        connection.owes(1)
        spawn(run(), "results of calls")

    async def _find_newest(self, lookups: list[ResultLookup]) -> list[ResultLookup]:
        """End those of one connection's lookups that the newest commits decide, with one read for all. Return the others."""
        connection = lookups[0].source
        if len(lookups) == 1 or connection.closed:
            return lookups
        names = [self._name_under(COMMITS, one) for one in lookups]
        sessions = [*dict.fromkeys([*names, *(one.session for one in lookups)])]
        try:
            heads = await self._partition.load(sessions, lambda heads: dict(zip(sessions, heads, strict=True)))
            commits = await self._bodies({name: heads[name] for name in names if heads[name]})
        except StoresBehind:  # Separate reads would only add to the stores' load.
            for lookup in lookups:
                self.waiters.found(lookup, lookup.seqs)
            _ask_to_repeat(connection)
            return []
        except Unavailable, Refused:
            return lookups
        others, found = list[ResultLookup](), list[tuple[str, int, bytes | None]]()
        for lookup, name in zip(lookups, names, strict=True):
            cursor, results, forgets, cancelled, stall = results_in_commit(commits.get(name, b""))
            ended = sorted(seq for seq in lookup.seqs if seq <= cursor)
            is_known = (name in commits or not heads[name]) and max(lookup.seqs) <= heads[lookup.session]
            if is_known and not forgets and not cancelled and all(seq in results for seq in ended):
                self.waiters.found(lookup, ended)
                self.waiters.found_stall(lookup, cursor + 1, stall)
                found += ((lookup.session, seq, results[seq]) for seq in ended)
            else:
                others.append(lookup)
        _send(connection, found)
        self._send_stalls()
        return others

    async def _bodies(self, seqs: dict[str, int]) -> dict[str, bytes]:
        """Read one message of each session. The read ends at its size limit, and leaves out trimmed messages."""
        if not seqs:
            return {}
        wanted = [wire.PageRange(session, seq - 1, 1) for session, seq in sorted(seqs.items())]
        pages = await self._partition.log.ask(wire.Pages(wanted, is_bulk=True))
        return {page.session: page.bodies[0] for page in pages if isinstance(page, wire.ReaderBatch)}

    def _name_under(self, prefix: str, lookup: ResultLookup) -> str:
        name = f"{prefix}{lookup.group}/{plain_name(lookup.session)}"
        return name_in_partition(name, self._partition.number, self._partition.partitions)

    async def _find(self, lookup: ResultLookup) -> None:
        connection, _, session, seqs = lookup
        if connection.closed:
            return
        commits, archive = self._name_under(COMMITS, lookup), self._name_under(RESULTS, lookup)
        try:
            if max(seqs) > await self._head(session):  # Only the current writer can know that a call does not exist.
                await self._partition.log.confirm_epoch()
                await self._partition.load([session], lambda heads: self._answer_absent(lookup, heads[0]))
            commit = await self._partition.newest_body(commits)
            cursor, newest, forgets, cancelled, stall = results_in_commit(commit)
            self.waiters.found_stall(lookup, cursor + 1, stall)
            self._send_stalls()
            if cancelled := [*{*seqs}.intersection(cancelled)]:
                self.waiters.found(lookup, cancelled)
                _send(connection, [(session, seq, CANCELLED_OUTCOME) for seq in cancelled])
            if forgets and await self._partition.load([session], lambda _: self._holds(lookup, cursor, newest)):
                return
            identity = archive_identity_in(commit)
            older: Results = {}
            for seq in sorted(seq for seq in seqs if seq <= cursor):
                if identity and max(older, default=0) < seq < min(newest, default=cursor + 1):
                    older = await self._archived(archive, seq, identity)
                self.waiters.found(lookup, [seq])
                _send(connection, [(session, seq, newest.get(seq) or older.get(seq))])
                await connection.drained()
        except Unavailable, Refused:
            self.waiters.found(lookup, seqs)  # Drop the failed lookup.
            _ask_to_repeat(connection)

    def _holds(self, lookup: ResultLookup, cursor: int, results: Results) -> bool:
        """Hold the results of a commit that forgets its actor, and return True. Return False if the messages are deleted."""
        if self._partition.sequencer.deleted_upto(lookup.session) >= cursor:
            return False
        self.waiters.hold(lookup, cursor, results)
        return True

    def _answer_absent(self, lookup: ResultLookup, head: int) -> None:
        """Report that no call follows seq `head`. That must be sent before a new call gets such a seq and is acked."""
        absent = [seq for seq in lookup.seqs if seq > head]
        self.waiters.found(lookup, absent)
        _send(lookup.source, [(lookup.session, seq, None) for seq in absent])

    async def _head(self, session: str) -> int:
        return await self._partition.load([session], lambda heads: heads[0])

    async def _archived(self, archive: str, seq: int, identity: int) -> Results:
        """Search the archive of older results for the first entry that has the result of call `seq` or of a later call.

        The newest entry is tried first, because most lookups need it. Entries with a lower `identity` were left by a removed
        group. They precede all others, and are ignored.
        """
        low = 1
        high = await self._head(archive)
        found: Results = {}
        at = high
        while low <= high:
            run = await self._partition.message(archive, at)
            if isinstance(run, int):
                low = max(run, at + 1)
            elif identity_of(run.sender_id) < identity or max(results := archived_results(run.bodies[0]), default=0) < seq:
                low = at + 1
            elif min(results) <= seq:
                return results
            else:
                found = results
                high = at - 1
            at = (low + high) // 2
        return found


def _ask_to_repeat(connection: Connection) -> None:
    connection.send(wire.AwaitAgain())


def _merged(lookups: list[ResultLookup]) -> list[ResultLookup]:
    """Combine the lookups for each actor, so that its commit is read once."""
    merged: dict[tuple[str, str], ResultLookup] = {}
    for one in lookups:
        if (first := merged.setdefault((one.group, one.session), one)) is not one:
            first.seqs.extend(one.seqs)
    return [*merged.values()]


def _send(connection: Connection, results: list[tuple[str, int, bytes | None]]) -> None:
    if connection.rights is not None:
        results = [(session, seq, outcome and for_restricted(outcome)) for session, seq, outcome in results]
    first = size = 0
    for end, (session, _, outcome) in enumerate(results, 1):
        size += 4 * len(session) + len(outcome or b"")
        if size >= RETURNED_BYTES_MAX or end == len(results):
            connection.send(wire.Returned(results[first:end]))
            first = end
            size = 0
