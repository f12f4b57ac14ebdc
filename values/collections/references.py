"""Separates the collections of a state from its other fields, and attaches them again.

The *root* of a state is its serialized value, in which each collection is a *reference*: a msgpack extension with the
collection's number. A collection within an item of another one is part of that item, and has no reference.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple, final

import msgpack

from trilogue.values.collections.base import Codecs, DurableCollection, Flushed
from trilogue.values.collections.durable_dict import DurableDict
from trilogue.values.collections.durable_list import DurableList
from trilogue.values.collections.stored import BackfillBudget, Stored, StoredList
from trilogue.values.large.size_bounds import STATE_BOUND_BYTES, CollectionsTooLarge
from trilogue.values.value_format import BadValue, Mark, UnknownFields, split

DURABLE: Final[dict[type, Any]] = {list: DurableList, dict: DurableDict}
DURABLE_CLASSES: Final = frozenset(DURABLE.values())
NEW_LIST: Final = 3
NEW_DICT: Final = 4
DROP: Final = 5
type Change = Sequence[Any]
"""[collection number, edit]. Besides the edits of ``stored``, there are [NEW_LIST], [NEW_DICT] and [DROP]."""
_EXTENSION: Final = 99
_MAGIC: Final = b"\xf3tcol"


@final
class SplitState:
    """A state that has collections. `changes` lead to its collections from those of `parent`, or from none."""

    __slots__ = ("changes", "collections", "parent", "root", "size_bytes")

    def __init__(
        self, root: bytes, collections: Mapping[int, Stored], parent: SplitState | None = None, changes: Sequence[Change] = ()
    ) -> None:
        self.root = root
        self.collections = collections
        self.size_bytes = len(root) + sum([one.size_bytes for one in collections.values()])
        self.parent = parent
        self.changes = changes

    def forget_changes(self) -> None:
        """Release the earlier versions of this state."""
        self.parent = None
        self.changes = ()


State = bytes | SplitState
"""A serialized state. One without collections is just its root."""


def root_of(state: State) -> bytes:
    return state.root if isinstance(state, SplitState) else state


def creation_of(number: int, stored: Stored) -> Change:
    return number, (NEW_LIST if isinstance(stored, StoredList) else NEW_DICT,)


class Declared(NamedTuple):
    """A collection that has the codecs of the place in which it is stored."""

    view: DurableCollection


class Separator:
    """Packs the data of a state that follows `base`. With `trusts_views`, all collections in that data count as `Declared`."""

    __slots__ = ("_base", "_changes", "_collections", "_next_number", "_size_bytes", "_trusts_views", "_unclaimed", "_views")

    def __init__(self, base: SplitState | None, *, trusts_views: bool = False) -> None:
        self._base = base
        self._trusts_views = trusts_views

    def pack(self, data: Any) -> bytes:
        """Serialize the data, with references for its collections. Raises `BadValue` or `TypeError`."""
        former = self._base.collections if self._base is not None else {}
        self._unclaimed = {id(stored): number for number, stored in former.items()}
        self._next_number = max(former, default=-1) + 1
        self._collections: dict[int, Stored] = {}
        self._views: dict[int, DurableCollection] = {}
        self._changes: list[Change] = []
        self._size_bytes = 0
        packed: bytes = msgpack.packb(data, strict_types=True, default=self._reference, buf_size=1024)
        return packed

    def state(self, root: bytes, bytes_max: int) -> State:
        """Return the state with this root, whose data `pack` has packed last. If nothing has changed, that is `base`.

        Otherwise the ``stored`` continues, unless that would make the state larger than `bytes_max`.
        """
        base = self._base
        if not self._collections:
            return root
        dropped = [(number, (DROP,)) for number in base.collections if number not in self._collections] if base else []
        if base is not None and not self._changes and root == base.root:
            return base
        state = SplitState(root, self._collections, base, dropped + self._changes)
        filled = self._backfilled(state)
        return filled if filled.size_bytes <= bytes_max else state

    def _backfilled(self, state: SplitState) -> SplitState:
        budget = BackfillBudget()
        collections: dict[int, Stored] = {}
        changes: list[Change] = []
        for number, view in self._views.items():
            if (filled := view._backfilled(state.collections[number], budget)) is not None:
                collections[number] = filled.stored
                changes += [(number, edit) for edit in filled.edits]
        if not changes:
            return state
        return SplitState(state.root, {**state.collections, **collections}, state.parent, [*state.changes, *changes])

    def _reference(self, value: Any) -> msgpack.ExtType:
        if type(value) is Declared:
            value = value.view
        elif type(value) not in DURABLE_CLASSES or not (self._trusts_views or (value._codecs and value._codecs.is_untyped)):
            raise TypeError
        origin, edits, stored = value._flush()
        self._size_bytes += stored.size_bytes
        if self._size_bytes > STATE_BOUND_BYTES:
            raise CollectionsTooLarge(self._size_bytes)
        if (number := self._unclaimed.pop(id(origin), None)) is None:
            number, self._next_number = self._next_number, self._next_number + 1
            self._changes.append(creation_of(number, stored))
            edits = stored.as_edits()
            if stored is origin:  # Each collection of a state needs an identity of its own.
                stored = stored.edited(())
        self._changes += [(number, edit) for edit in edits]
        self._collections[number] = stored
        self._views[number] = value
        return msgpack.ExtType(_EXTENSION, _MAGIC + number.to_bytes(4))


class Attacher:
    """An `ext_hook` for unpacking a state's root once. It turns each reference into a view, and lists those in `views`."""

    __slots__ = ("_codecs", "_unclaimed", "unknown", "views")

    def __init__(self, state: SplitState, codecs: Codecs | None = None) -> None:
        self._codecs = codecs
        self._unclaimed = dict(state.collections)
        self.unknown: UnknownFields = {}
        """The table that the views share."""
        self.views: list[DurableCollection] = []

    def __call__(self, code: int, data: bytes) -> Any:
        if code != _EXTENSION or not data.startswith(_MAGIC):
            return msgpack.ExtType(code, data)
        if (stored := self._unclaimed.pop(int.from_bytes(data.removeprefix(_MAGIC)), None)) is None:
            raise BadValue("the state has a msgpack extension that is reserved for its collections")
        kind: Any = DurableList if isinstance(stored, StoredList) else DurableDict
        self.views.append(view := kind._of(Flushed(stored, (), stored), self._codecs, self.unknown))
        return view


def unpack_state(state: State) -> tuple[Any, Mark]:
    """Return the data and the type annotation of a state's root. Its collections are views that cannot decode their items."""
    return split(state) if isinstance(state, bytes) else split(state.root, Attacher(state))


def data_of(state: State) -> Any:
    if isinstance(state, bytes):
        return split(state)[0]
    attach = Attacher(state)

    def inlined(code: int, data: bytes) -> Any:
        value = attach(code, data)
        return value._inlined()[0] if type(value) in DURABLE_CLASSES else value

    return split(state.root, inlined)[0]
