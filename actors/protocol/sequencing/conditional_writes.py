"""Conditional writes: runs whose numbers (n) the caller chooses. Several clients may write under the same sender id.

Each number is stored once, permanently. If two clients use the same number, one is refused.

A WRITE has at most one run for each sender and session, and is answered when all its messages have an outcome. A run counts as
refused if any of its messages is refused, and as a duplicate if any was stored before.

A run of one message may have a random *write id*, which is stored as its idempotency key, so readers never see it. If its
number is taken, it is a duplicate only if the session has that key. Otherwise it is refused, whatever its body.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS
from trilogue.actors.protocol.sequencing.sequencer_events import (
    WRITTEN_BODIES,
    WRITTEN_KEYS,
    AckedEffect,
    RefusedEffect,
    RunRefusal,
)

SHARED_ID: Final = "0" * OUTBOX_ID_HEX_DIGITS
"""Takes the place of the outbox id in conditional writes, so that all clients with one sender name share a sender_id."""
WRITE_ID_PREFIX: Final = "\N{PENCIL} "


class RunOutcome(NamedTuple):
    """The outcome of a run in a conditional write.

    If `code` is 0, the run is stored and `number` is its first seq. For OUT_OF_ORDER, `number` is the expected n. `duplicate`
    is true if a message was already stored under its number. If that message was trimmed, its body may have been different.
    """

    code: int
    number: int
    duplicate: bool


def check_write_ids(runs: list[list[Any]]) -> None:
    """Raise `ProtocolError` if a run of a WRITE has any other key than a write id."""
    for run in runs:
        keys = run[WRITTEN_KEYS] if len(run) > WRITTEN_KEYS else None
        if keys and any(keys) and (len(keys) != 1 or not keys[0].startswith(WRITE_ID_PREFIX)):
            raise ProtocolError("a WRITE must not have idempotency keys")


class PendingWrite:
    """Collects the sequencer's responses to one WRITE. Raises `ProtocolError` if a sender has two runs in a session."""

    __slots__ = ("_left", "_places", "asker", "outcomes", "request", "runs")

    def __init__(self, asker: Any, request: int, runs: list[list[Any]]) -> None:
        self.asker = asker
        self.request = request
        self.runs = runs
        self.outcomes: list[Any] = [None] * len(runs)  # each has the shape of `RunOutcome`
        self._places = {(session, sender_id): k for k, (session, sender_id, *_) in enumerate(runs)}
        self._left = sum([len(run[WRITTEN_BODIES]) for run in runs])
        if not 0 < len(self._places) == len(runs):
            raise ProtocolError("a WRITE must have at least one run, and at most one per sender and session")

    def take(self, answer: AckedEffect | RefusedEffect) -> bool:
        """Record a response, and return whether all runs now have an outcome."""
        if isinstance(answer, AckedEffect):
            self._acked(answer.acks)
        else:
            self._refused(answer.refusals)
        return not self._left

    def messages_in(self, ack: Sequence[Any]) -> list[bytes]:
        """Return the bodies of the messages that an ack of this write covers."""
        session, sender_id, first_n, count, *_ = ack
        _, _, run_n, _, bodies, *_ = self.runs[self._places[session, sender_id]]
        return [*bodies[first_n - run_n : first_n - run_n + count]]

    def _acked(self, acks: Iterable[tuple[str, str, int, int, int, int]]) -> None:
        outcomes = self.outcomes
        for session, sender_id, _, messages, first_seq, duplicate in acks:
            self._left -= messages
            before = outcomes[at := self._places[session, sender_id]]
            if before is None:
                outcomes[at] = 0, first_seq, duplicate
            elif not (known := RunOutcome(*before)).code:
                outcomes[at] = 0, min(first_seq, known.number), duplicate or known.duplicate

    def _refused(self, refusals: Iterable[RunRefusal]) -> None:
        for one in refusals:
            self._left -= one.messages
            before = self.outcomes[at := self._places[one.session, one.sender_id]]
            if before is None or not RunOutcome(*before).code:
                self.outcomes[at] = one.code, one.expected_n, False
