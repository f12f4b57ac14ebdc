"""What one attempt has found out about its choices of records, and how it ends over them (``review``, rule 1)."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final

from trilogue.durable.replay.journal import CallRecord, Subject
from trilogue.durable.replay.matching.records import Fit, Record

REMEDY: Final = (
    "give such calls names with options(name=…), or keep their order, and change them only for calls that get there later,"
    " as with `if ctx.now >= …`"
)

Bars = dict[Hashable, str]
"""{a choice that is wrong: the doubt if new work has relied on it, or ""}. They hold only for the code that has found them."""


class MatchFindings:
    """What the reviews of one attempt share. `refusal` and `ask_choice` return the errors that end the attempt."""

    def __init__(
        self,
        bars: Bars,
        refusal: Callable[[str], Exception],
        ask_choice: Callable[[str], Exception],
        warn: Callable[[str, str], None],
        is_waived: Callable[[Subject], bool],
    ) -> None:
        self.bars = dict(bars)
        self.warn = warn
        self.must_restart = False
        self.shuffled: dict[str, set[str]] = {}  # By method: the actors whose calls have come in another section than at first.
        self.refusal = refusal
        self._ask_choice = ask_choice
        self._earlier = bars
        self._is_waived = is_waived

    def bar(self, choice: Hashable, doubt: str = "") -> None:
        """Keep the next attempt from this choice."""
        self.must_restart |= choice not in self.bars
        self.bars[choice] = doubt

    def is_barred(self, record: Record, fit: Fit) -> bool:
        """Return whether a call must not take the record for this reason. Raises a doubt if work has relied on that."""
        if doubt := self._earlier.get((record.subject, fit)):
            self.doubt(record, doubt)
        return (record.subject, fit) in self._earlier

    def has_barred(self, record: Record) -> bool:
        """Return whether an earlier look has given the record to the wrong call."""
        return (record.subject, Fit.PLACED) in self._earlier

    def prefers_places(self, call: CallRecord) -> bool:
        """Return whether such calls have failed to move, so that each must stay in its section."""
        return (call.session, call.method, Fit.MOVED) in self._earlier

    def is_waived(self, record: Record) -> bool:
        """Return whether an operator has let the call go on despite all doubts about the record (``premises``)."""
        return self._is_waived(record.subject if record.next_call is None else record.next_call)

    def doubt(self, record: Record, text: str) -> None:
        """End the attempt, unless the doubt is waived. If the attempt must restart, the next one decides."""
        if not self.is_waived(record):
            raise self._ask_choice(f"{text}: {REMEDY}")
