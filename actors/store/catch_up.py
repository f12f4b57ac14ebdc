"""Serves CATCH_UP, which tells a new subscription's SessionActor what many sessions have after their given seqs.

It returns a session's messages only if they are few, and are whole records that no trim or edit has changed. For any other
session, the last seq tells the SessionActor to read ordinary pages, which apply the trims and edits.
"""

from time import monotonic
from typing import Any, Final

from trilogue.actors.index.entries import IndexPart, ReadRecord, RecordLocation
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.protocol.delivery.fan_out import MESSAGE_COST_BYTES, SHORT_PAGE_MESSAGES_MAX
from trilogue.actors.protocol.format.blocks import reader_batch_of
from trilogue.actors.protocol.format.records import BODIES, KEYED, KIND, RUN

SESSION_BYTES_MAX: Final = 64 * 1024
"""A session that lacks more than this is left to the pages."""
STEP_S: Final = 0.025
"""The response is cut short if its search of the index, or its reads, take this long."""

type _Wanted = tuple[int, str, RecordLocation]
"""A record, after its session's number in the request and its name."""


def catch_up(
    index: PartitionIndex, read: ReadRecord, sessions: list[str], afters: list[int], messages: int, size_bytes: int
) -> tuple[Any, ...]:
    """Build the response for the first few sessions, and at least one. Its runs fit the given credit."""
    heads, wanted = _locate(index, sessions, afters, messages, size_bytes)
    if wanted:
        oldest = min([location.frame_index for _, _, location in wanted])
        revised = index.maybe_revised(oldest, {session for _, session, _ in wanted})
        changed = {number for number, session, one in wanted if session in revised and _is_changed(index, session, one)}
        wanted = [one for one in wanted if one[0] not in changed] if changed else wanted
    reached = afters[: len(heads)]
    runs: list[Any] = []
    deadline = monotonic() + STEP_S
    for number, session, location in wanted:
        if runs and monotonic() > deadline and reached[number] == afters[number]:
            del heads[number:], reached[number:]
            break
        item = index.item_at(session, location, read)
        if item[KIND] in (RUN, KEYED) and location.first_seq == reached[number] + 1:  # Bodies may be gone.
            runs.append(item)
            reached[number] += len(item[BODIES])
    return heads, reached, reader_batch_of(runs) if runs else None


def _locate(
    index: PartitionIndex, sessions: list[str], afters: list[int], messages: int, size_bytes: int
) -> tuple[list[int], list[_Wanted]]:
    """Return the last seqs of as many sessions as fit the credit, and the records that they lack."""
    heads: list[int] = []
    wanted: list[_Wanted] = []
    deadline = monotonic() + STEP_S
    for number, (session, after) in enumerate(zip(sessions, afters, strict=True)):
        part = index.newest_part(session)
        head = part.last_seq if part is not None else 0
        if part is not None and 0 < (count := head - after) <= SHORT_PAGE_MESSAGES_MAX:
            locations = _whole_records(index, session, after, part)
            cost_bytes = MESSAGE_COST_BYTES * count
            for location in locations:
                cost_bytes += location.share_bytes
            if locations and cost_bytes <= SESSION_BYTES_MAX:
                messages -= count
                size_bytes -= cost_bytes
                if messages < 0 or size_bytes < 0:
                    return heads or [head], wanted
                for location in locations:
                    wanted.append((number, session, location))  # noqa: PERF401  # There is usually one.
        heads.append(head)
        if monotonic() > deadline:
            break
    return heads, wanted


def _whole_records(index: PartitionIndex, session: str, after: int, newest: IndexPart) -> list[RecordLocation]:
    """Return the records that have exactly the session's messages after this seq, if there are such."""
    if (last := newest.place(-1)).first_seq == after + 1:
        return [last]
    head = newest.last_seq
    locations = [*index.locations_from(session, after + 1)]
    is_whole = locations and locations[0].first_seq == after + 1
    return locations if is_whole and sum([one.messages for one in locations]) == head - after else []


def _is_changed(index: PartitionIndex, session: str, location: RecordLocation) -> bool:
    before, floor = index.removed(session)
    return location.first_seq < before or location.frame_index <= floor or location.first_seq <= index.last_edited(session)
