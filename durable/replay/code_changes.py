"""Lets a call continue its journal under changed code: `Context.patched`, and the former names of steps and waits.

**A patch** is answered once for each call and name. In `if ctx.patched("tax"): await add_tax()`, a call that had passed that
point before the deploy gets False, and any other gets True.

- An attempt has passed the point if the journal continues, or if the call was suspended there.
- An attempt that has died may have begun work that the journal lacks, and the new branch could repeat that work under another
  key. So the answer is false at the journal's end too, unless that attempt's code had the patch. The *stamp* of the functions
  that ask for patches shows that, and is recorded before any work.
- A true answer is recorded at once. A false one is recorded with the next work, so that a parked replay leaves no trace.
- Code that begins new work without having asked, as after a rollback, makes the journal forget a true answer.

**A renamed step or wait** lists its former names in `formerly=`.

- A renamed operation is recorded under its oldest name, from which a step's key derives. So both releases find the record, and
  a run that no journal shows had the same key.
- The journal also notes the later names, with the call's next work. From then on, the code need not name the former ones.
"""

import dis
import inspect
from collections.abc import Sequence
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple
from zlib import crc32

from trilogue.actors.protocol.errors import UsageError
from trilogue.commits.calls.call_messages import check_name
from trilogue.durable.call_machine import CallPhase
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.journal import RETURNED, JournalEntry, Kind
from trilogue.durable.replay.replay_order import BranchRequest

HANDLERS_CACHED_MAX: Final = 1_024
_STAMP: Final = ""  # The subject of its entry.
STEP: Final = "step"
NAMES_MAX: Final = 64  # For one keyword.


class PatchingCode(NamedTuple):
    """The functions that ask for patches. The stamp is 0 if there are none."""

    stamp: int
    functions: frozenset[CodeType]

    def names(self) -> set[str]:
        listings = ([*dis.get_instructions(code)] for code in self.functions)
        triples = (three for one in listings for three in zip(one, one[1:], one[2:], strict=False))
        calls = (three for three in triples if three[0].argval == "patched")
        return {name.argval for _, name, call in calls if (name.opname, call.opname) == ("LOAD_CONST", "CALL")}


@lru_cache(HANDLERS_CACHED_MAX)
def patching_code_of(handler: Any) -> PatchingCode:
    """Search an actor class or a handler function, and the functions of its module."""
    classes = handler.__mro__ if isinstance(handler, type) else ()
    own = _functions_among([handler, *(one for cls in classes for one in vars(cls).values())])
    modules = {id(one.__globals__): one.__globals__ for one in own}
    codes = [one.__code__ for one in (*own, *_functions_among([one for held in modules.values() for one in [*held.values()]]))]
    for code in codes:
        codes += [one for one in code.co_consts if type(one) is CodeType]
    found = frozenset(one for one in codes if "patched" in one.co_names)
    described = sorted((one.co_code, [text for text in one.co_consts if type(text) is str]) for one in found)
    return PatchingCode(crc32(ascii(described).encode()) if found else 0, found)


def _functions_among(values: list[Any]) -> list[FunctionType]:
    unwrapped = (inspect.unwrap(one) for one in values if type(one) in (FunctionType, staticmethod, classmethod))
    return [one for one in unwrapped if type(one) is FunctionType]


class Patches:
    """The patches of one attempt. `may_have_gone_on` says that the attempt before it was suspended, or has died."""

    def __init__(self, attempt: Attempt, code: PatchingCode, *, may_have_gone_on: bool, is_rebuilt: bool) -> None:
        self.answers: dict[str, bool] = {}  # Those that this attempt has given.
        self.has_new_answer = False
        self._code = code
        self._is_rebuilt = is_rebuilt
        self._may_have_gone_on = may_have_gone_on and attempt.has_past
        self._recorded = dict(attempt.journal.patches)
        self._earlier_stamp = self._recorded.pop(_STAMP, 0)
        self._unasked = {name: None for name, answer in self._recorded.items() if answer}

    def answer(self, attempt: Attempt, name: str, asker: CodeType) -> bool:
        if name in self.answers:
            return self.answers[name]
        attempt.check_room(f"the patch {name!r} cannot be recorded", len(name), requests=1)
        if (answer := self._recorded.get(name)) is None:
            answer = not (self._is_rebuilt or self._has_passed(attempt, asker))
        self.answers[name] = answer
        self._unasked.pop(name, None)
        if attempt.journal.patches.get(name) != answer:
            entry = JournalEntry(Kind.PATCHED, name, 0, answer)
            self.has_new_answer |= answer
            (attempt.recorder.add if answer else attempt.notes.append)(entry)
        return bool(answer)

    def _has_passed(self, attempt: Attempt, asker: CodeType) -> bool:
        if not attempt.has_past:
            return False
        if attempt.obstacle is not None or attempt.premises.obstacle() is not None:
            return True
        journal, branch = attempt.journal, attempt.branches.current()
        ahead = (one for one in attempt.order.recorded if one.kind != Kind.STOPPED or journal.get(Kind.STOPPED, ""))
        if _has_advanced(attempt, branch):  # A retried step may run while other branches still replay.
            return any(journal.origin_of(one.subject).branch.startswith(branch.id) for one in ahead)
        if any(ahead):
            return True
        had_patch = self._earlier_stamp == self._code.stamp and asker in self._code.functions
        is_new_ground = bool(attempt.advanced) or attempt.machine.phase is CallPhase.STOPPING
        return self._may_have_gone_on and not (had_patch or is_new_ground)

    def work_begins(self, attempt: Attempt, request: BranchRequest) -> None:
        """Record what the next attempt must know of the code that does this work."""
        if attempt.journal.patches.get(_STAMP, 0) != self._code.stamp:
            attempt.recorder.add(JournalEntry(Kind.PATCHED, _STAMP, 0, self._code.stamp))
        is_new = isinstance(request.subject, str) or request.subject not in attempt.journal.requested
        if self._unasked and is_new and not (request.is_inserted or request.is_nested):
            for name in self._unasked:
                attempt.recorder.add(JournalEntry(Kind.PATCHED, name))
            self._unasked.clear()


def _has_advanced(attempt: Attempt, branch: Branch) -> bool:
    return any(one.id in attempt.advanced for one in branch.lineage())


def names_in(keyword: str, given: object) -> tuple[str, ...]:
    """Return the names that a keyword has got, which takes one or several. Raises `UsageError`."""
    names = (given,) if isinstance(given, str) else given
    if not isinstance(names, tuple | list) or len(names) > NAMES_MAX or not all(isinstance(one, str) for one in names):
        raise UsageError(f"{keyword}={given!r:.100}: pass a name, or a tuple of at most {NAMES_MAX} names")
    return tuple(dict.fromkeys(check_name(f"`{keyword}`", one) for one in names))


class FormerNames:
    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._recorded_as = dict(attempt.journal.renamed)

    def of_step(self, name: str, former: Sequence[str]) -> str:
        journal = self._attempt.journal
        candidates = [name, *self.candidates(STEP, name, former)]
        found = next((one for one in candidates if one in journal.requested or journal.get(RETURNED, one)), None)
        recorded = found or (former[0] if former else self._recorded_as.get((STEP, name), name))
        self.note(STEP, (*former, name), recorded)
        return recorded

    def candidates(self, kind: str, name: str, former: Sequence[str]) -> list[str]:
        names = *former, name
        return [*names, *(self._recorded_as[kind, one] for one in names if (kind, one) in self._recorded_as)]

    def note(self, kind: str, names: Sequence[str], recorded: str) -> None:
        for name in names:
            if name != recorded and self._recorded_as.get((kind, name)) != recorded:
                self._recorded_as[kind, name] = recorded
                self._attempt.notes.append(JournalEntry(Kind.RENAMED, "", 0, (kind, name, recorded)))

    def later_name(self, step: str) -> str | None:
        return next((name for (kind, name), one in reversed(self._recorded_as.items()) if (kind, one) == (STEP, step)), None)
