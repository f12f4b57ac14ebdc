"""Notices that a step has changed a value of its method. A replay skips the step, so it would lose that change.

- The *watched* values are the state, unless the step gets only plain values, and the step's arguments, its captured variables
  and its agent's context. What the method can no longer see does not count, nor does what exists outside the call.
- They are compared before and after the step's work. A change is recorded with the step's result. Every later attempt fails
  too, until an operator lets the call continue.
- That comparison cannot decide if another branch has run meanwhile, or if the step returns what may replace the value. It is
  also left out where repeating it would slow the steps down. Such a value is *in doubt*: the journal gets its digest when the
  call is suspended, and a replay that arrives there with another one is parked.
- A crash or a retry may come first, so the digest is also committed with a step's result, as often as a credit allows. A
  replay compares the newest just before the method gets the result that was then next, if the branches have come equally far.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import cache, partial
from types import BuiltinMethodType, CellType, FunctionType, MethodType
from typing import Any, Final, NamedTuple, Protocol

from zlib_ng.zlib_ng import crc32

from trilogue.durable.replay.asyncio_internals import Waiting, awaited_by, ended_joins, is_blocked, own_variables, waiting_of
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.journal import CallTooLong, JournalEntry, Kind
from trilogue.durable.retries import RETURN_A_VALUE, Difference
from trilogue.durable.states import fields_in
from trilogue.values.comparing.changes import Copies, RoughDigest, is_watchable, rough_digest
from trilogue.values.comparing.digests import UNSTORABLE, ContentsReader
from trilogue.values.comparing.equality import are_equal
from trilogue.values.comparing.functions import variables_of
from trilogue.values.comparing.surroundings import Surroundings, reachable_from
from trilogue.values.value_format import PRIMITIVES

FIRST_CREDIT_ITEMS: Final = 50_000
STEP_CREDIT_ITEMS: Final = 1_000
"""An attempt may copy this many items for each step, on average. It may spend as much again on digests."""
SECOND_CREDIT_ITEMS: Final = 100_000  # What each second adds for digests. That is about a tenth of its time.
DIGEST_ITEMS: Final = 10  # A digest of one item takes as long as copying this many.
DIGEST_FIXED_ITEMS: Final = 100
BRANCH_ITEMS: Final = 4  # Noting where a branch is takes as long as copying this many items.
FUNCTIONS_DEPTH_MAX: Final = 4  # A function may capture itself.
_STATE: Final = "the state"
_CONTEXT: Final = "the agent's context"


class ChangesHost(Protocol):
    @property
    def context(self) -> Any:
        """The handler's `Context`."""

    @property
    def is_rebuilt(self) -> bool:
        """See `RunningCall`."""

    def changed_fields(self) -> Collection[str]:
        """Return the names of the state's fields that the event has changed so far."""

    def surroundings(self) -> Surroundings:
        """Return what the handler has from outside its call."""


class WatchedValue(NamedTuple):
    """A value, or a variable. `label` names it in each attempt, and `holder` is the value or the variable's cell."""

    label: str
    holder: Any
    read: Callable[[], Any]
    is_argument: bool = False


class Before(NamedTuple):
    """The watched values when a step began, and where each branch was."""

    name: str
    copies: list[tuple[WatchedValue, Copies]]
    places: dict[Branch, object]


class _Digests(NamedTuple):
    """A journal's newest digests. `step` is "" for those of a suspension."""

    found: list[Any]
    step: str
    position: int


def _inputs_of(value: Any, label: str = "its function", *, is_argument: bool = False, depth: int = 0) -> Iterator[WatchedValue]:
    cls = type(value)
    if cls is partial:
        yield from _inputs_of(value.func, label, depth=depth)
        for name, one in (*enumerate(value.args, 1), *value.keywords.items()):
            if type(one) not in PRIMITIVES:
                yield from _inputs_of(one, f"{label}'s argument {name!r}", is_argument=True, depth=depth)
    elif cls is MethodType or cls is BuiltinMethodType:
        yield from _inputs_of(value.__self__, f"{label}'s instance", depth=depth)
    elif cls is not FunctionType:
        yield WatchedValue(label, value, lambda: value, is_argument)
    elif depth < FUNCTIONS_DEPTH_MAX and "<locals>" in value.__code__.co_qualname:
        for name, source in variables_of(value):
            if type(source) is CellType:
                yield WatchedValue(f"the variable {name!r}", source, partial(_contents_of, source))
            if callable(inner := _contents_of(source)) or inner is source:
                yield from _inputs_of(inner, name, depth=depth + 1)


def _watched_in(work: partial[Any], program: tuple[Any, Any] | None) -> list[WatchedValue]:
    """Return the inputs of a step, or of the `program` that it runs for an agent, whose context may be of a plain class too."""
    if program is None:
        return [*_inputs_of(work)]
    function, context = program

    def read() -> Any:
        public = (item for item in getattr(context, "__dict__", {}).items() if not item[0].startswith("_"))
        return context if is_watchable(type(context)) else dict(public)

    return [*_inputs_of(function), *([] if context is None else [WatchedValue(_CONTEXT, context, read)])]


def _contents_of(source: Any) -> Any:
    with suppress(ValueError):  # The variable is not bound yet.
        return source.cell_contents if type(source) is CellType else source
    return None


class StepChanges:
    def __init__(self, attempt: Attempt, host: ChangesHost) -> None:
        self._attempt = attempt
        self._host = host
        self._surroundings = host.surroundings()
        self._state = WatchedValue(_STATE, None, lambda: host.context.state)
        self._credit = FIRST_CREDIT_ITEMS
        self._compared: set[tuple[object, str]] = set()  # The code of each function, with the labels of its inputs.
        self._outside: set[int] = set()
        self._in_doubt: dict[int, tuple[str, WatchedValue]] = {}  # With the name of a step, by the ids of their holders.
        self._recorded = attempt.journal.get(Kind.DIGESTS, "")  # None once it is compared.
        self._wanted = {name for name, *_ in _Digests(*self._recorded.value).found} if self._recorded else set()
        self._outside_once = cache(self._surroundings.reachable)  # If it is outdated, the digests are not compared.
        self._last_found: list[tuple[Any, ...]] = []
        self._items: dict[str, int] = {}  # The size of each label's last copy.
        self._paid_items = 0  # For digests, less what the steps have earned.
        self._began_us = attempt.host.now_us()
        self._undelivered: dict[str, set[type]] = {}  # The types in the results that the method has yet to get.
        self._replayed: dict[tuple[str, str], WatchedValue] = {}

    # ------------------------------------------------------------------ around a step

    def before(self, name: str, work: partial[Any], program: tuple[Any, Any] | None) -> Before | None:
        """Note the watched values as a step begins. Return None if there is nothing to compare afterwards."""
        inputs, function = _watched_in(work, program), work.func if program is None else program[0]
        code = getattr(function, "__code__", None) if type(function) in (FunctionType, MethodType) else None
        context, branches, copies = self._host.context, self._attempt.branches.by_task, []
        others = [one for one in inputs if one.read() is not context.state and not issubclass(type(one.read()), type(context))]
        self._credit += STEP_CREDIT_ITEMS
        for one in (self._state, *(one for one in others if self._may_be_own(one))):
            key = code if one is not self._state or len(others) < len(inputs) else None, one.label
            if self._credit > 0 or key not in self._compared or (one.is_argument and len(branches) == 1):
                self._compared.add(key)
                with suppress(Exception):  # Another step's thread may be changing it.
                    copies.append((one, copy := Copies(one.read())))
                    self._items[one.label] = copy.items
                    self._credit -= 0 if one.is_argument else copy.items
                    continue
            self._in_doubt.setdefault(id(one.holder), (name, one))
        if not copies:
            return None
        self._credit -= BRANCH_ITEMS * len(branches)
        return Before(name, copies, self._places())

    def _may_be_own(self, one: WatchedValue) -> bool:
        """Rule out what is quickly seen to exist outside the call, because it may be large."""
        is_variable = type(one.holder) is CellType
        if is_variable and self._surroundings.has_variable(one.holder):
            return False
        if not is_watchable(cls := type(value := one.read())):
            return is_variable
        return (one.is_argument and cls in (list, dict, tuple)) or not self._surroundings.has_object(value)

    def changed(self, before: Before, result: Any = None) -> str | None:
        """Return the label of a value that the step has changed, now that it has ended."""
        for one, copy in before.copies:
            try:
                parts = copy.changed() if (now := one.read()) is copy.value or are_equal(now, copy.value) else [one.holder]
            except Exception:
                self._in_doubt.setdefault(id(one.holder), (before.name, one))
                continue
            if not parts:
                continue
            returned = map(type, result if type(result) is tuple else [result])
            may_be_replaced = one is not self._state and is_watchable(type(now)) and type(now) in returned
            if may_be_replaced or not self._was_alone(before):
                self._in_doubt.setdefault(id(one.holder), (before.name, one))
            elif one is self._state or self._is_own(one, parts):
                return one.label
        return None

    def _is_own(self, one: WatchedValue, parts: list[Any]) -> bool:
        """Return whether the changed parts belong to the call, and the method can still see one of them."""
        ids = {*map(id, parts)}
        if self._surroundings.has_object(one.holder) or not self._outside.isdisjoint(ids):
            return False
        if type(one.holder) is not CellType and ids.isdisjoint(self._visible()):
            return False
        if ids == {id(one.holder)} != {id(one.read())} and ContentsReader().read(one.read()) is UNSTORABLE:
            return False  # The step has put a client into a variable.
        self._outside = self._surroundings.reachable()
        return self._outside.isdisjoint({*ids, id(one.holder), id(one.read())})

    def _visible(self) -> set[int]:
        return reachable_from([value for one in self._attempt.branches.by_task.values() for value in own_variables(one)])

    def _was_alone(self, before: Before) -> bool:
        if None in before.places.values() or before.places != self._places():
            return False
        others = (one for one in before.places if not one.is_inside and (one.is_own or one.parent is None))
        branches = self._attempt.branches
        return all(waiting_of(one, branches) is not Waiting.OTHER for one in others)  # It may have a thread at work.

    def _places(self) -> dict[Branch, object]:
        """Return what each branch waits for. That is None if it is about to run."""
        return {one: one.outcomes if one.is_inside else awaited_by(one) for one in self._attempt.branches.by_task.values()}

    # ------------------------------------------------------------------ digests

    def step_ended(self, name: str, result: Any) -> None:
        """Commit the digests with the result that this step has just recorded, if the credit allows."""
        attempt, branches = self._attempt, self._attempt.branches
        self._undelivered[name] = {*map(type, result if type(result) is tuple else [result])}
        self._paid_items -= STEP_CREDIT_ITEMS
        if not self._in_doubt or attempt.is_replaying or attempt.ending is not None:
            return
        items = sum(self._items.get(one.label, 0) for _, one in self._in_doubt.values()) + len(branches.by_task)
        paid_items = self._paid_items + DIGEST_FIXED_ITEMS + DIGEST_ITEMS * items
        if paid_items > FIRST_CREDIT_ITEMS + SECOND_CREDIT_ITEMS * (attempt.host.now_us() - self._began_us) / 1e6:
            return
        self._paid_items = paid_items
        first = attempt.journal.get(Kind.RETURNED, name) if attempt.is_straight else next(iter(attempt.order.line), None)
        if first is not None and first.kind == Kind.RETURNED and first.subject in self._undelivered and self._is_quiet():
            replaced = set[type]().union(*self._undelivered.values())  # The method may yet assign such a result.
            in_doubt = [
                (step, one)
                for step, one in self._in_doubt.values()
                if one is self._state or not (step in attempt.working or type(one.read()) in replaced)
            ]
            with suppress(Exception):  # Another step's thread may be changing a value.
                if (found := self._digests(in_doubt, self._outside_once)) != self._last_found:
                    self._add(found, first.subject, self._position())

    def _is_quiet(self) -> bool:
        """Return whether the other branches do nothing until the next outcome is given to one of them."""
        branches = self._attempt.branches
        others = (one for one in branches.by_task.values() if one is not branches.current())

        def may_act(one: Branch) -> bool:
            if one.is_inside:
                return one.is_held and not is_blocked(one)
            return bool(ended_joins(one.task)) or waiting_of(one, branches) is Waiting.OTHER

        return not any(map(may_act, others))

    def _position(self) -> int:
        return sum(crc32(one.id, one.outcomes) for one in self._attempt.branches.by_task.values())

    def record(self) -> None:
        """Add the digests of the values in doubt to the journal, because the call is suspended."""
        earlier = self._attempt.journal.get(Kind.DIGESTS, "")
        found = self._digests([*self._in_doubt.values()], self._surroundings.reachable)
        if found or (earlier and _Digests(*earlier.value).step):
            self._add(found)

    def _digests(self, in_doubt: list[tuple[str, WatchedValue]], find_outside: Callable[[], set[int]]) -> list[tuple[Any, ...]]:
        found: list[tuple[Any, ...]] = []
        if len(others := [(name, one) for name, one in in_doubt if one is not self._state]) < len(in_doubt):
            fields = fields_in(self._state.read())
            found += [("", name, *rough_digest(fields[name])) for name in self._host.changed_fields()]
        if others:
            visible, outside = self._visible(), find_outside()
            for name, one in others:
                is_kept = type(one.holder) is CellType or one.label == _CONTEXT or id(one.holder) in visible
                if is_kept and id(one.holder) not in outside:
                    found.append((name, one.label, *rough_digest(one.read(), outside)))
        return found

    def _add(self, found: list[tuple[Any, ...]], step: str = "", position: int = 0) -> None:
        with suppress(CallTooLong):  # The next request fails for the same reason.
            entry = JournalEntry(Kind.DIGESTS, "", 0, (found, step, position))
            self._attempt.journal.check_room(len(entry.packed()))
            self._attempt.recorder.add(entry)
            self._last_found = found

    def skipped(self, name: str, work: partial[Any], program: tuple[Any, Any] | None) -> None:
        for one in _watched_in(work, program) if name in self._wanted else ():
            self._replayed.setdefault((name, one.label), one)

    def step_delivered(self, name: str) -> None:
        """Raise `Difference` if the digests were recorded just before the method got this step's result, and differ."""
        self._undelivered.pop(name, None)
        entry = None if self._host.is_rebuilt else self._recorded  # A rebuild is meant to compute other values.
        if entry and (digests := _Digests(*entry.value)).step == name and digests.position == self._position():
            self._compare(entry, f"when step {name!r} returns")

    def compare(self) -> None:
        """Raise `Difference` if the replay has arrived at its suspension, with other digests."""
        branches = self._attempt.branches
        if self._recorded is None or _Digests(*self._recorded.value).step:
            return
        for one in branches.by_task.values():
            is_waiting = type(one.subject) is bytes if one.is_inside else waiting_of(one, branches) is Waiting.BRANCHES
            if one.timers or not is_waiting:
                return
        self._compare(self._recorded, "where the call was suspended")

    def _compare(self, entry: JournalEntry, where: str) -> None:
        attempt, digests = self._attempt, _Digests(*entry.value)
        self._recorded, later = None, attempt.journal.entries[attempt.journal.entries.index(entry) :]
        if any((one.place and not digests.step) or one.kind in (Kind.CHOSEN, Kind.CHANGED) for one in later):
            return
        fields, outside = fields_in(self._state.read()), self._surroundings.reachable() if self._replayed else ()
        for name, label, *stored in digests.found:
            if watched := self._replayed.get((name, label)):
                present = rough_digest(watched.read(), outside)
            elif not name and label in fields:
                present, label = rough_digest(fields[label]), f"the field {label!r}" if label else _STATE
            else:
                continue
            if present.differs_from(RoughDigest(*stored)):
                now = f"other contents. A replay loses what a step changes, so {RETURN_A_VALUE}"
                difference = Difference(f"{label} differs {where}", "a digest of its contents", now)
                attempt.obstacle = attempt.obstacle or difference
                raise attempt.cannot_continue("")
