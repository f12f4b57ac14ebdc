"""Says which rows of a SUBMIT without a secret are stored. Pure.

An outbox file of an earlier format has numbered the messages of each session and sender from 1. Its pending messages are stored
under these *former numbers*, which all copies of the file agree on, whatever their age. Each row is looked up, and so is the
number before it. A row that the log lacks is new if it follows that number. Any other is refused, together with the later rows
of its session, and the client sends those in a stream.

A log decides one such submission at a time, and only after the previous one is committed. So a lookup is never outdated, and
no cached state is needed.
"""

from collections.abc import Iterator
from typing import Final

from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import has_random_id
from trilogue.actors.protocol.sequencing.sequencer_events import Retry
from trilogue.actors.protocol.sequencing.submissions import Submission

NO_ROW: Final = -1


def _names_in(one: Submission) -> list[tuple[str, str, int]]:
    batch = one.batch
    assert batch is not None
    return [*zip(batch.listed(batch.sessions), batch.listed(batch.sender_ids), batch.numbers(batch.ns), strict=True)]


def predecessors_of(one: Submission) -> Iterator[Retry]:
    """Yield a lookup for each number that precedes a row, and is not a row itself."""
    names = dict.fromkeys(_names_in(one))
    for session, sender_id, n in names:
        if n > 1 and (session, sender_id, n - 1) not in names and has_random_id(sender_id):
            yield Retry(one, session, sender_id, n - 1, [None], row_shift=NO_ROW - (n - 1))


def new_rows_of(one: Submission) -> list[int]:
    """Return the rows to store, once all lookups have ended."""
    names, new = _names_in(one), list[int]()
    stuck = {names[note.row][0] for note in one.notes if note.code == Code.CONFLICTING_RETRY}
    for row, name in enumerate(names):
        session, sender_id, n = name
        if name in one.found or session in stuck:
            continue
        if (n == 1 or (session, sender_id, n - 1) in one.found) and has_random_id(sender_id):
            one.found.add(name)
            new.append(row)
        else:
            stuck.add(session)
    return new
