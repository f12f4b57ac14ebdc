"""What one attempt has found out about its choices of records, and how it ends over them (``review``, rule 1)."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final, NoReturn

from trilogue.durable.replay.journal import CallRecord
from trilogue.durable.replay.matching.records import Fit, Record

REMEDY: Final = "keep the order of such calls, and change them only for calls that get there later, as with `if ctx.now >= …`"

Bars = dict[Hashable, str]
"""{a choice that is wrong: the doubt if new work has relied on it, or ""}. They hold only for the code that has found them."""


class MatchFindings:
    """What the reviews of one attempt share. `refusal` returns the error with which a doubt ends the attempt."""

    def __init__(self, bars: Bars, refusal: Callable[[str], Exception], warn: Callable[[str, str], None]) -> None:
        self.bars = dict(bars)
        self.warn = warn
        self.must_restart = False
        self.shuffled: dict[str, set[str]] = {}  # By method: the actors whose calls have come in another section than at first.
        self._earlier = bars
        self._refusal = refusal

    def bar(self, choice: Hashable, doubt: str = "") -> None:
        """Keep the next attempt from this choice."""
        self.must_restart |= choice not in self.bars
        self.bars[choice] = doubt

    def is_barred(self, record: Record, fit: Fit) -> bool:
        """Return whether a call must not take the record for this reason. Raises a doubt if work has relied on that."""
        if doubt := self._earlier.get((record.subject, fit)):
            self.doubt(doubt)
        return (record.subject, fit) in self._earlier

    def prefers_places(self, call: CallRecord) -> bool:
        """Return whether such calls have failed to move, so that each must stay in its section."""
        return (call.session, call.method, Fit.MOVED) in self._earlier

    def doubt(self, text: str) -> NoReturn:
        """End the attempt. If it must restart, the next attempt decides."""
        raise self._refusal(f"{text}: {REMEDY}")
