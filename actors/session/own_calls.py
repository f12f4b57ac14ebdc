"""Shows a token that may call an actor, but not read it, its *own* calls (OWN_CALL). Rules:

1. A call is a token's own if a restricted caller has stored it under a name that the token may use.
2. Only the call's message says that. So a call whose message is gone has no owner.
3. All calls of an actor have their events in one session. The records of other calls keep only their first two fields, with
   which a reader searches (``trilogue.commits.event_log``).
4. Whoever may get a call's result may also ask where it stands (``call_standing``), even without the right to read commits.
"""

from functools import partial
from typing import Any, Final

import msgpack

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.call_standing import standing_in
from trilogue.actors.protocol.format.handler_sessions import COMMITS, STATES, LogKind, name_in_partition, plain_name
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.ids import check_session, sender_of
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.protocol.sequencing.restricted_calls import is_restricted
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.session.reads import check_read

_EVENT_SEQ_FIELD: Final = 2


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
