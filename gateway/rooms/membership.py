"""When a member joins and leaves rooms: the bodies of `POST /v1/read`, and the search for a member's first message."""

from datetime import datetime, timedelta
from itertools import takewhile
from typing import Any, Final

from trilogue.actors.protocol.format.grants import GrantTable, grants_session
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.runtime.clocks import EPOCH, MICROSECOND, wall_us
from trilogue.client.connection.queries import History, TimePosition
from trilogue.client.direct.read_positions import QueuedPosition
from trilogue.client.parts import ClientParts
from trilogue.gateway import responses
from trilogue.gateway.responses import BadRequest

GRANT_CHANGES_MAX: Final = 4_096
COMMIT_MESSAGES_MAX: Final = 100
COMMIT_US_MAX: Final = 5_000_000
"""A handler's grant and the messages of the same commit are stored in any order, usually within this time."""


def positions_of(body: bytes, rights: Rights, sessions_max: int) -> tuple[dict[str, Any], list[str]]:
    """Parse the body of `POST /v1/read`. Also return the sessions that no pattern of the token allows. Raises `BadRequest`."""
    positions, may_read = responses.value_of(body), rights.may("read")
    if not isinstance(positions, dict) or len(positions) > sessions_max:
        raise BadRequest(400, f'send up to {sessions_max} sessions with the last seq that was read in each: {{"kitchen": 17}}')
    for session, seq in positions.items():
        if isinstance(seq, dict) and {"seq"} <= seq.keys() <= {*QueuedPosition._fields} and {*map(type, seq.values())} == {int}:
            positions[session] = QueuedPosition(**seq)
        elif isinstance(seq, list | dict):
            raise BadRequest(400, f"the seq of {session!r:.100} must be a whole number or null")
    return positions, [
        session for session, seq in positions.items() if seq is not None and not may_read(check_session(session))
    ]


async def seq_at_joining(parts: ClientParts, member: str, session: str, since: datetime, *, is_granted: bool) -> int:
    """Return the session's last seq when the member got its grant or joined, or at `since` if that is later or unknown.

    Each log has its own clock, so times are compared as ages. The room's clock is read first, which errs towards earlier seqs.
    """
    history = parts.history
    room_us, now_us = (await _now_in(history, session)).time_us, wall_us()
    age_us_max, ages_us, grant = now_us - (since - EPOCH) // MICROSECOND, [], None
    if is_granted:
        grants = await _now_in(history, grants_session(member))
        grant = await _first_grant(history, grants_session(member), grants, session, age_us_max + COMMIT_US_MAX)
        ages_us.append(age_us_max if grant is None else grants.time_us - grant.stored_at_us)
    positions = await parts.positions.load(member)
    if positions.has(session) and session in positions.changes:
        ages_us.append(now_us - 1000 * positions.changes[session].at_ms)
    at_us = max(0, room_us - max(0, min(age_us_max, max(ages_us, default=age_us_max))))
    seq = (await history.seek([session], EPOCH + at_us * MICROSECOND, with_gone=True))[session].start(0)
    if grant is not None and grant.sender.startswith("@"):
        earlier = reversed(await history.left(session, max(0, seq - COMMIT_MESSAGES_MAX), seq))
        seq -= len([*takewhile(lambda one: one.sender == grant.sender and at_us - one.stored_at_us < COMMIT_US_MAX, earlier)])
    return seq


async def _now_in(history: History, session: str) -> TimePosition:
    return (await history.seek([session], timedelta(0)))[session]


async def _first_grant(history: History, grants: str, now: TimePosition, session: str, age_us_max: int) -> Message | None:
    """Return the first change within this age that has granted the session permanently, unless it may be compacted."""
    start = (await history.seek([grants], EPOCH + max(0, now.time_us - age_us_max) * MICROSECOND))[grants]
    if now.last_seq - start.seq > GRANT_CHANGES_MAX:
        return None
    table, found = GrantTable(), None
    for message in await history.left(grants, start.seq - 1, now.last_seq):
        was_granted = session in table.levels
        table.take(message.body)
        if session in table.levels and not was_granted:
            found = message
    return found
