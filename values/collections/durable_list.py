"""`DurableList`.

Each item has a *slot*: its index in the stored list, or a higher number if it is new. The view is a sequence of slots, in
which the stored ones always ascend.
"""

import contextlib
import operator
import sys
from collections.abc import Callable, Iterable, Iterator, MutableSequence, Sequence
from reprlib import recursive_repr
from typing import Any, Self, SupportsIndex, final, overload

from trilogue.actors.protocol.errors import UsageError
from trilogue.values.collections.base import JSON_REFUSAL, DurableCollection, Flushed, attribute_names, json_refusal, split_all
from trilogue.values.collections.stored import EMPTY_LIST, SPLICE, Edit, Rope, StoredList
from trilogue.values.value_format import PRIMITIVES, join

_NO_ITEMS: Any = ()  # From a plain `()`, pyright would infer `DurableList[Never]` for `default_factory=DurableList`.


@final
class DurableList[T](DurableCollection, MutableSequence[T]):
    """A list for a state that grows: a call costs only as much as the items that it reads or changes.

    It behaves as a `list`, and equals a `list` with equal items. Changing an item in place is stored too. A slice is a plain
    `list`. All changes commit with the event, and an exception discards them. A state may hold 256 MiB in its collections.
    Reading an item that no longer fits its declared type raises `UsageError`.
    """

    __slots__ = ("_appended", "_next_slot", "_slots", "_stored")
    _plain = list
    __dir__ = attribute_names

    def __init__(self, items: Iterable[T] = _NO_ITEMS, /) -> None:
        self._open(Flushed(EMPTY_LIST, (), EMPTY_LIST))
        self.extend(items)

    def _attach(self, base: Flushed) -> None:
        super()._attach(base)
        assert isinstance(base.stored, StoredList)
        self._stored = base.stored.items
        self._next_slot = length = self._stored.length
        self._slots: Rope[int] = Rope([range(length)] if length else [])
        self._appended = 0  # How many of the newest slots follow `_slots`. This makes `append` cheap.

    # ------------------------------------------------------------------ reading

    @recursive_repr("[...]")
    def __repr__(self) -> str:
        return repr(self._plain_copy())

    def __len__(self) -> int:
        return self._slots.length + self._appended

    @overload
    def __getitem__(self, index: SupportsIndex, /) -> T: ...

    @overload
    def __getitem__(self, index: slice, /) -> list[T]: ...

    def __getitem__(self, index: SupportsIndex | slice, /) -> T | list[T]:
        if isinstance(index, slice):
            return [*map(self._get, range(len(self))[index])]
        return self._get(self._checked(index))

    def __iter__(self) -> Iterator[T]:
        index = 0
        while index < len(self):
            yield self._get(index)
            index += 1

    def __reversed__(self) -> Iterator[T]:
        return self._backwards(len(self) - 1)

    def _backwards(self, index: int) -> Iterator[T]:
        while 0 <= index < len(self):
            yield self._get(index)
            index -= 1

    def __contains__(self, value: object, /) -> bool:
        return value in self._peeking()

    def index(self, value: Any, start: int = 0, stop: int = sys.maxsize, /) -> int:
        """Return the first index of `value`, or raise `ValueError`."""
        indices = range(len(self))[start:stop]
        for index, item in zip(indices, self._peeking(indices.start), strict=False):
            if item is value or item == value:
                return index
        raise ValueError(f"{value!r} is not in list")

    def count(self, value: Any, /) -> int:
        """Return how many items equal `value`."""
        return operator.countOf(self._peeking(), value)

    def __add__(self, other: list[T] | DurableList[T]) -> list[T]:
        return [*self, *other] if isinstance(other, list | DurableList) else NotImplemented

    def __radd__(self, other: list[T]) -> list[T]:
        return [*other, *self] if isinstance(other, list) else NotImplemented

    def __mul__(self, count: SupportsIndex) -> list[T]:
        return [*self] * count if hasattr(count, "__index__") else NotImplemented

    __rmul__ = __mul__

    def __lt__(self, other: list[T] | DurableList[T]) -> bool:
        return self._compare(operator.lt, other) if isinstance(other, list | DurableList) else NotImplemented

    def __le__(self, other: list[T] | DurableList[T]) -> bool:
        return self._compare(operator.le, other) if isinstance(other, list | DurableList) else NotImplemented

    def __gt__(self, other: list[T] | DurableList[T]) -> bool:
        return self._compare(operator.gt, other) if isinstance(other, list | DurableList) else NotImplemented

    def __ge__(self, other: list[T] | DurableList[T]) -> bool:
        return self._compare(operator.ge, other) if isinstance(other, list | DurableList) else NotImplemented

    def _compare(self, holds: Callable[[Any, Any], bool], other: list[T] | DurableList[T]) -> bool:
        for ours, theirs in zip(self._peeking(), other if isinstance(other, list) else other._peeking(), strict=False):
            if not (ours is theirs or ours == theirs):
                return holds(ours, theirs)
        return holds(len(self), len(other))

    def _checked(self, index: SupportsIndex) -> int:
        try:
            at, length = operator.index(index), len(self)
        except TypeError:
            raise TypeError(f"list indices must be integers or slices, not {type(index).__name__}") from None
        if not -length <= at < length:
            raise IndexError("list index out of range")
        return at % length

    def _slot_at(self, index: int) -> int:
        slots = self._slots
        return slots.at(index) if index < slots.length else self._next_slot - self._appended + index - slots.length

    def _get(self, index: int) -> T:
        slot = self._slot_at(index)
        value: T
        if slot in self._values:
            value = self._values[slot]
        elif type(value := self._load(0, self._stored.at(slot), index)) not in PRIMITIVES:
            self._remember(slot, value, slot)
        return value

    def _peek(self, index: int) -> Any:
        """Return an item that the handler will not see, and that therefore needs no comparison at the commit."""
        slot = self._slot_at(index)
        return self._values[slot] if slot in self._values else self._load(0, self._stored.at(slot), index)

    def _peeking(self, index: int = 0) -> Iterator[Any]:
        while index < len(self):  # An item's `__eq__` may change the list.
            yield self._peek(index)
            index += 1

    # ------------------------------------------------------------------ changing

    def append(self, value: T, /) -> None:
        """Add an item at the end."""
        self._values[self._next_slot] = value
        self._next_slot += 1
        self._appended += 1

    def insert(self, index: SupportsIndex, value: T, /) -> None:
        """Add an item before `index`."""
        start, _, _ = slice(operator.index(index), None).indices(len(self))
        self._splice(start, start, [value])

    def __imul__(self, count: SupportsIndex) -> Self:
        if (times := operator.index(count)) <= 0:
            self.clear()
        elif times > 1:
            self.extend(self * (times - 1))
        return self

    @overload
    def __setitem__(self, index: SupportsIndex, value: T, /) -> None: ...

    @overload
    def __setitem__(self, index: slice, value: Iterable[T], /) -> None: ...

    def __setitem__(self, index: SupportsIndex | slice, value: Any, /) -> None:
        if not isinstance(index, slice):
            self._set(self._checked(index), value)
            return
        values = [*value]
        indices = range(len(self))[index]
        if len(values) == len(indices):
            for at, one in zip(indices, values, strict=True):
                self._set(at, one)
        elif indices.step == 1:
            self._splice(indices.start, indices.start + len(indices), values)
        else:
            raise ValueError(f"attempt to assign sequence of size {len(values)} to extended slice of size {len(indices)}")

    def _set(self, index: int, value: T) -> None:
        if type(value) not in PRIMITIVES:
            with contextlib.suppress(UsageError):
                self._get(index)  # The new item may inherit its unknown fields.
        self._values[self._slot_at(index)] = value

    def __delitem__(self, index: SupportsIndex | slice, /) -> None:
        if not isinstance(index, slice):
            self._splice(at := self._checked(index), at + 1, ())
        elif (indices := range(len(self))[index]).step == 1:
            self._splice(indices.start, indices.start + len(indices), ())
        else:
            for at in sorted(indices, reverse=True):
                self._splice(at, at + 1, ())

    def clear(self) -> None:
        """Remove all items, without decoding them."""
        self._attach(Flushed(EMPTY_LIST, (), EMPTY_LIST))

    def reverse(self) -> None:
        """Reverse the items in place."""
        self._refill(self[::-1])

    def sort(self, *, key: Callable[[T], Any] | None = None, reverse: bool = False) -> None:
        """Sort the items in place, as `list.sort` does."""
        items: list[Any] = [*self]
        before = len(self), self._next_slot
        items.sort(key=key, reverse=reverse)
        is_modified = before != (len(self), self._next_slot)
        self._refill(items)
        if is_modified:
            raise ValueError("list modified during sort")

    def _refill(self, items: list[T]) -> None:
        self.clear()
        self.extend(items)

    def _splice(self, start: int, stop: int, values: Sequence[T]) -> None:
        slots = self._slots
        if self._appended:
            slots = slots.spliced(slots.length, slots.length, range(self._next_slot - self._appended, self._next_slot))
            self._appended = 0
        if self._values:
            for slot in slots.between(start, stop):
                self._values.pop(slot, None)
        new = range(self._next_slot, self._next_slot + len(values))
        self._values.update(zip(new, values, strict=True))
        self._next_slot = new.stop
        self._slots = slots.spliced(start, stop, new)

    # ------------------------------------------------------------------ for the value codec

    def _layout(self) -> Any:
        return self._base, self._slots, self._next_slot

    def _stored_item(self, slot: int) -> bytes | None:
        return self._stored.at(slot) if slot < self._stored.length else None

    def _successor(self, place: int) -> Any:
        if place not in self._values and place < len(self) and (slot := self._slot_at(place)) >= self._stored.length:
            return self._values[slot]
        return self._values.get(place)

    def _flush(self) -> Flushed:
        self._flushed_bytes = 0
        edits = [*self._replacements(), *self._insertions_and_deletions()]
        origin, earlier, stored = self._base
        return Flushed(origin, [*earlier, *edits], stored.edited(edits)) if edits else self._base

    def _replacements(self) -> Iterator[Edit]:
        start, run = 0, list[bytes]()
        for slot in sorted(slot for slot in self._values if slot < self._stored.length):
            if (packed := self._dump(0, self._values[slot], slot)) != self._stored.at(slot):
                if run and slot > start + len(run):
                    yield SPLICE, start, len(run), run
                    run = []
                start = start if run else slot
                run.append(packed)
        if run:
            yield SPLICE, start, len(run), run

    def _insertions_and_deletions(self) -> Iterator[Edit]:
        stored_length = self._stored.length
        index = next_stored = 0  # In the result, and in the stored list.
        new: list[bytes] = []
        for slots in self._slot_ranges():
            if slots.start >= stored_length:
                new += [self._dump(0, self._values[slot], at) for at, slot in enumerate(slots, index + len(new))]
                continue
            if new or slots.start > next_stored:
                yield SPLICE, index, slots.start - next_stored, new
            index += len(new) + len(slots)
            next_stored, new = slots.stop, []
        if new or stored_length > next_stored:
            yield SPLICE, index, stored_length - next_stored, new

    def _slot_ranges(self) -> Iterator[range]:
        """Yield all slots in order. Each range has only stored slots, or only new ones."""
        for page in self._slots.pages:
            if type(page) is range:
                yield page
            else:
                yield from (range(slot, slot + 1) for slot in page)
        yield range(self._next_slot - self._appended, self._next_slot)

    @staticmethod
    def _from_data(data: list[Any], detail: Any, marks: Any) -> Flushed:
        """Reverse `_inlined`, without decoding the items."""
        items = [join(one, marks.get(at) if marks else None) for at, one in enumerate(data)]
        edits = [(SPLICE, 0, 0, items)] if items else []
        return Flushed(EMPTY_LIST, edits, EMPTY_LIST.edited(edits))

    def _inlined(self) -> tuple[Any, Any, Any]:
        stored = self._flush().stored
        assert isinstance(stored, StoredList)
        data, marks = split_all(stored.items)
        return data, None, marks

    def _plain_copy(self) -> list[T]:
        return [*map(self._peek, range(len(self)))]

    def _pairs_with(self, other: Self) -> Iterable[tuple[Any, Any]] | None:
        if len(self) != len(other):
            return None
        is_unmoved = self._next_slot == other._next_slot == len(self) == self._stored.length
        if is_unmoved and self._stored is other._stored and self._codecs == other._codecs:
            return ((self._get(index), other._get(index)) for index in self._values.keys() | other._values.keys())
        return zip(self._peeking(), other._peeking(), strict=False)


setattr(DurableList, JSON_REFUSAL, property(json_refusal))
