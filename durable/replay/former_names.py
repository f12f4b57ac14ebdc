"""Finds the records of renamed steps and waits (``formerly=``). Rules:

1. A renamed operation is recorded under its oldest name, from which a step's key derives. So both releases find the record,
   and a run that no journal shows had the same key.
2. The journal also notes the later names, with the call's next work. From then on, the code need not name the former ones.
"""

from collections.abc import Sequence
from typing import Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.commits.calls.call_messages import check_name
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.journal import RETURNED, JournalEntry, Kind

STEP: Final = "step"
NAMES_MAX: Final = 64  # For one keyword.


def names_in(keyword: str, given: object) -> tuple[str, ...]:
    """Return the names that a keyword has got, which takes one or several. Raises `UsageError`."""
    names = (given,) if isinstance(given, str) else given
    if not isinstance(names, tuple | list) or len(names) > NAMES_MAX or not all(isinstance(one, str) for one in names):
        raise UsageError(f"{keyword}={given!r:.100}: pass a name, or a tuple of at most {NAMES_MAX} names")
    return tuple(dict.fromkeys(check_name(f"`{keyword}`", one) for one in names))


class FormerNames:
    """The renamed operations of one attempt."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._recorded_as = dict(attempt.journal.renamed)

    def of_step(self, name: str, former: Sequence[str]) -> str:
        """Return the name under which the step is recorded, or will be."""
        journal = self._attempt.journal
        candidates = [name, *self.candidates(STEP, name, former)]
        found = next((one for one in candidates if one in journal.requested or journal.get(RETURNED, one)), None)
        recorded = found or (former[0] if former else self._recorded_as.get((STEP, name), name))
        self.note(STEP, (*former, name), recorded)
        return recorded

    def candidates(self, kind: str, name: str, former: Sequence[str]) -> list[str]:
        """Return the names under which an operation may have a record."""
        names = *former, name
        return [*names, *(self._recorded_as[kind, one] for one in names if (kind, one) in self._recorded_as)]

    def note(self, kind: str, names: Sequence[str], recorded: str) -> None:
        """Note that the operation with these names is recorded under that one."""
        for name in names:
            if name != recorded and self._recorded_as.get((kind, name)) != recorded:
                self._recorded_as[kind, name] = recorded
                self._attempt.notes.append(JournalEntry(Kind.RENAMED, "", 0, (kind, name, recorded)))

    def later_name(self, step: str) -> str | None:
        """Return the newest name of the step that is recorded under this one, if it was renamed."""
        return next((name for (kind, name), one in reversed(self._recorded_as.items()) if (kind, one) == (STEP, step)), None)
