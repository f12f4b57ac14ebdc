"""Names the steps through which one attempt uses the handles of calls.

A *use* is a signal, a stop or a question. It finds its recorded step as a call finds its record (``lookup``), among the uses
with the same verb for the same call. A signal's value is its argument, and its key is its name.
"""

from collections import Counter

from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.journal import CallRecord, JournalEntry, Kind
from trilogue.durable.replay.matching.call_records import call_record
from trilogue.durable.replay.matching.lookup import record_for, wanted_for


class HandleUses:
    """The recorded uses, and the names of the new ones."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._counts = Counter[str]()
        self._lookup, journal = attempt.premises.lookup, attempt.journal
        for name in journal.requested:
            if (used := journal.get(Kind.USED, name)) is not None:
                self._lookup.add(record_for(name, CallRecord(*used.value[: len(CallRecord._fields)])))

    async def step_for(self, what: str, value: bytes | None = None, key: str | None = None) -> str:
        """Return the name of the step for a use. `what` describes its verb and its call."""
        attempt = self._attempt
        call = call_record("", what, {} if value is None else {"value": value}, attempt.branches.current().id, key or "")
        call = call._replace(preview=f"`{what}` with {call.preview}" if call.preview else f"`{what}`")
        if (record := await attempt.find(wanted_for(call))) is not None:
            return str(record.subject)
        while (name := self._numbered(what)) in self._lookup.records:
            pass
        attempt.recorder.add(JournalEntry(Kind.USED, name, 0, call))
        return name

    def _numbered(self, what: str) -> str:
        self._counts[what] += 1
        return what if self._counts[what] == 1 else f"{what} (number {self._counts[what]})"
