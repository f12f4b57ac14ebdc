"""Counts what a system has besides the messages, the states and the grants of an export.

An internal session that ``stored_kinds`` does not describe is counted as "other", so a later release's kinds are reported too.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from trilogue.actors.protocol.format.grants import GRANTS
from trilogue.actors.protocol.format.handler_sessions import (
    described_by,
)
from trilogue.actors.protocol.format.stored_kinds import GRANT_KIND, Moving, Reach, prefixes_in, stored_kind_of
from trilogue.actors.protocol.ids import POSITIONS, RESERVED
from trilogue.actors.protocol.layout import Layout
from trilogue.client.parts import ClientParts
from trilogue.data_tools.export.grants import sessions_under

KINDS: Final = {
    "states": "states of actors and handlers, with their schedules, signals, steps and latest results",
    "state_parts": "logs of large states and of steps",
    "timers": "lists of timers and scheduled calls",
    "results": "archives of results",
    "call_events": "actors' call events",
    "failed_calls": "records of failed calls",
    "large_values": "large values, except as arguments of exported calls",
    "bookkeeping": "records of workers and classes",
    "other": "other internal sessions",
    "grants": "grants",
    "read_positions": "members' read positions",
    "content_types": "creators of sessions with many senders",
    "closed": "sessions' closed states",  # Only read.
    "retention_rules": "retention rules and limits",
}
"""The keys are part of the reports."""
_OF_ONE_SESSION: Final = prefixes_in(Reach.SESSION)


def kind_of(session: str) -> str:
    """Return the key in `KINDS` of an internal session."""
    kind = stored_kind_of(session)
    return "other" if kind is None or kind is GRANT_KIND else kind.left_behind


async def count_internal(parts: ClientParts, layout: Layout, covers: Callable[[str], bool]) -> Counter[str]:
    """Count the internal sessions that do not move, by kind. Those of a session that `covers` rejects are not counted."""
    counts = Counter[str]()
    async for session, _, _ in sessions_under(parts, layout, RESERVED):
        if session.startswith(GRANTS) and session.endswith("~"):
            continue
        if (kind := stored_kind_of(session)) is not None and kind.moving is not Moving.LEFT and kind is not GRANT_KIND:
            continue
        owner = described_by(session)
        # A long name is replaced by a digest, which does not lead to its session.
        if not session.startswith(_OF_ONE_SESSION) or owner.startswith("$") or covers(owner):
            counts[kind_of(session)] += 1
    async for session, _, _ in sessions_under(parts, layout, POSITIONS):
        counts["read_positions"] += not covers(session)
    return counts


def left_behind_lines(counts: Mapping[str, int], verb: str) -> list[str]:
    """Describe the counts. A kind from a later release is shown by its key."""
    return [f"  not {verb}: {KINDS.get(kind, kind)} ({count:,})" for kind, count in counts.items()]
