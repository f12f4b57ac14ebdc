"""Serializes a handler's state for commits. Stored fields that the state's classes lack are preserved.

Every `trilogue` command imports this module. The value codec needs pydantic, which is slow to load, so the codec is imported on
first use.
"""

from collections.abc import Callable, Sequence
from functools import cache, partial
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

import msgpack

from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.commits.chunked_log import is_manifest
from trilogue.values.class_changes.names import without_names
from trilogue.values.collections.references import Attacher, Separator, SplitState, State, data_of, root_of
from trilogue.values.large import large_fields, size_bounds
from trilogue.values.large.size_bounds import STATE_BOUND_BYTES, STATE_BYTES_MAX, VALUE_BOUND_BYTES
from trilogue.values.value_format import BadValue, Mark, Memory, UnknownFields, join, pack_exact, split

if TYPE_CHECKING:
    from trilogue.durable.lost_attributes import CallWatch, StateWatch
    from trilogue.values.codec import ValueCodec
    from trilogue.values.collections.base import Codecs, DurableCollection
    from trilogue.values.shortcuts import Shortcut

IN_PLACE_BYTES_MIN: Final = 1 << 20
COMPARED_BYTES_MIN: Final = 16 << 10  # A smaller root is loaded again sooner than it is compared field by field.
LONG_LIST_ITEMS_MIN: Final = 4
LONG_DICT_ITEMS_MIN: Final = 32  # A shorter one is probably an instance of a class.
MISSING_CHUNKS: Final = (
    "the state cannot be loaded: a part of its change log was deleted. Restore a backup, or forget the session"
)
_unpack = msgpack.unpackb
_unchecked: Final = WeakSet[type]()


class StateCodec:
    """Loads and saves the state of one session. Each handler call has its own instance.

    With `is_strict`, `save` raises `UsageError` if an attribute would be lost. Unless `splits` is set, it writes the durable
    collections in full, as lists and dicts.
    """

    __slots__ = (
        "_base",
        "_bytes_max",
        "_is_strict",
        "_kind",
        "_loaded",
        "_memory",
        "_owners",
        "_splits",
        "_unknown",
        "_views",
        "_watch",
        "has_drawn",
    )

    def __init__(self, kind: type, is_strict: bool = False, splits: bool = False, bytes_max: int = STATE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self.has_drawn = False  # True once a loaded state has lacked a field whose default may differ at the next load.
        self._splits = splits
        self._base: SplitState | None = None  # The last loaded or saved state, if it has collections.
        self._is_strict = is_strict and kind is not dict
        self._kind = kind
        self._loaded = b""  # A root that the full codec has loaded.
        self._memory: Memory | None = None
        self._owners: dict[Any, Any] | None = None  # None unless they were collected when the state was loaded.
        self._unknown: UnknownFields | None = None  # It grows as the handler reads items of durable collections.
        self._views: Sequence[DurableCollection] = ()  # Those of `_base`, in the order of its root.
        self._watch: CallWatch | None = None

    def load(self, packed: State) -> Any:
        """Decode a commit's state, or create a new state if `packed` is empty. A `UsageError` names the invalid field."""
        kind, state = self._kind, None
        try:
            if type(packed) is SplitState:
                self._base = packed
                state = self._load_quickly(packed)
            elif packed and (0x80 <= packed[0] <= 0x8F or packed[0] == 0xDE):  # A plain msgpack map has no type annotations.
                data = _unpack(packed, strict_map_key=False)
                if kind is dict:
                    return data
                state = _shortcut_of(kind).load(data)
            elif packed and kind is not dict and _shortcut_of(kind).marker is not None:
                state = _shortcut_of(kind).decode(*_split(packed, split))
        except Exception:
            pass  # Fall back to the full codec, which also reports errors.
        if state is None:
            if packed and isinstance(packed, bytes) and is_manifest(packed):
                raise UsageError(MISSING_CHUNKS)
            try:
                state = self._load(packed) if packed else kind()
            except BadValue as error:
                raise UsageError(f"the state cannot be loaded: {error}") from error.__cause__
            self.has_drawn = self._memory is not None and self._memory.draws > 0
        if self._is_strict and (self._memory is not None or _watch_of(kind).is_needed):
            watch = self._watching()
            if self._memory.has_attributes if self._memory else not packed and _watch_of(kind).has_initializers:
                watch.loaded(state)
        return state

    def save(self, state: Any, *, is_last: bool = False) -> tuple[State, Any]:
        """Return the serialized state, and the state that the next event sees. A `UsageError` names the unstorable field.

        With `is_last`, no event follows, so the second item may be None. Plain fields may raise `FarTooLarge`.
        """
        saved: tuple[State, Any] | None = None
        packed: State
        views = self._views
        try:
            if self._base is not None:
                saved = self._save_quickly(state) if self._splits and not self._unknown else None
            elif self._kind is dict:
                packed = _pack_plain(state)
                return packed, _unpack(packed, strict_map_key=False)
            elif not self._unknown:
                dump, load, marker = shortcut = _shortcut_of(self._kind)
                if marker is None:
                    packed = size_bounds.pack_bounded(dump(state))
                    if is_last and self._watch is None:
                        return packed, None
                    saved = packed, load(_unpack(packed, strict_map_key=False))
                else:
                    packed = join(dump(state), mark := marker.mark_of(state), pack=size_bounds.pack_bounded)
                    saved = packed, shortcut.decode(_unpack(packed, strict_map_key=False), mark)
                if self._watch is None:
                    return saved
        except Exception:
            pass  # Fall back to the full codec, which also reports errors.
        packed, following = saved or self._save(state, is_last)
        self._base = None if isinstance(packed, bytes) else _within_limit(packed, self._bytes_max)
        if self._watch is not None:
            self._watch.check_classes()
        if self._is_strict and saved is None and self._memory is not None and self._memory.has_attributes:
            self._watching().check_instances(state, following, partial(StateCodec(self._kind).load, packed))
            if not is_last:
                self._watching().loaded(following)
        for view in views:
            if view._memory.has_attributes and self._is_strict:
                self._watching().check_items(view)
        if saved is None and self._is_strict and self._views is not views and self._views:
            self._watching().check_new_collections(state, following)
        return packed, following

    def _load_quickly(self, state: State) -> Any:
        if isinstance(state, bytes):
            data, mark = _split(state, split)
            attacher = None
        else:
            attacher = Attacher(state, _untyped())
            data, mark = _split(state.root, partial(split, ext_hook=attacher))
        loaded = data if self._kind is dict and mark is None else _shortcut_of(self._kind).decode(data, mark)
        self._use(attacher)
        return loaded

    def _use(self, attacher: Attacher | None) -> UnknownFields:
        """Forget the previous state's instances, and return the table of the state whose collections `attacher` creates."""
        self._owners = None
        self._views = attacher.views if attacher else ()
        self._unknown = attacher.unknown if attacher else {}
        return self._unknown

    def _save_quickly(self, state: Any) -> tuple[State, Any]:
        dump, _, marker = _shortcut_of(self._kind)
        separator = Separator(self._base)
        size_bounds.checked_size(data := dump(state), VALUE_BOUND_BYTES)
        packed = separator.state(join(data, marker and marker.mark_of(state), pack=separator.pack), self._bytes_max)
        return packed, self._load_quickly(packed)

    def _save(self, state: Any, is_last: bool) -> tuple[State, Any]:
        memory = self._memory = self._memory or Memory(items=_untyped())
        separator = Separator(self._base, trusts_views=True) if self._splits else None
        memory.pack_root = None if separator is None else separator.pack
        memory.unknown = {} if self._unknown is None else self._unknown
        try:
            if memory.unknown:
                from trilogue.values.class_changes.unknown_fields import pass_on_unknown_fields

                pass_on_unknown_fields(self._owners or self._views_by_path(), state, memory)
            root = _codec_of(self._kind).dump(state, memory, VALUE_BOUND_BYTES if self._splits else STATE_BOUND_BYTES)
            packed = root if separator is None else separator.state(root, self._bytes_max)
            return packed, None if is_last and self._is_loadable(packed, memory) else self._load(packed)
        except size_bounds.CollectionsTooLarge as error:
            raise _too_large(error.size_bytes, self._bytes_max) from None
        except size_bounds.FarTooLarge:
            raise
        except (BadValue, RecursionError) as error:
            raise UsageError(f"the state cannot be kept: {error}") from error.__cause__

    def _is_loadable(self, packed: State, memory: Memory) -> bool:
        """Return true if decoding the changed fields proves that the state can be loaded, and nothing needs a loaded copy."""
        if len(self._loaded) < COMPARED_BYTES_MIN or memory.has_attributes:
            return False
        from trilogue.values.large.changed_fields import loads_like

        trial = Memory(items=memory.items)
        if isinstance(packed, bytes):
            return loads_like(self._kind, self._loaded, packed, trial) and not trial.has_attributes
        trial.pack_root = Separator(packed).pack
        is_alike = loads_like(self._kind, self._loaded, packed.root, trial, Attacher(packed, trial.items))
        return is_alike and not trial.has_attributes

    def _views_by_path(self) -> dict[Any, Any]:
        """Return where the collections were when the state was loaded. Few calls need that, so a second load finds it out."""
        from trilogue.values.class_changes.unknown_fields import owners_in

        if self._base is None:
            return {}
        again = StateCodec(self._kind)
        twins = owners_in(again.load(self._base), Memory())
        views = dict(zip(map(id, again._views), self._views, strict=True))
        return {path: views[id(twin)] for path, twin in twins.items() if id(twin) in views}

    def _load(self, packed: State) -> Any:
        memory = self._memory = self._memory or Memory(items=_untyped())
        codec = _codec_of(self._kind)
        if isinstance(packed, bytes):
            memory.unknown = self._use(None)
            parts = _split(packed, codec.split)
        else:
            memory.pack_root = Separator(packed).pack  # The decoder encodes some values again, and must not copy collections.
            memory.unknown = self._use(attacher := Attacher(packed, memory.items))
            parts = _split(packed.root, partial(codec.split, ext_hook=attacher))
        state = codec.decode(*parts, memory)
        self._loaded = root_of(packed)
        if memory.unknown or memory.has_collections:
            from trilogue.values.class_changes.unknown_fields import owners_in

            self._owners = owners_in(state, memory)
        return state

    def _watching(self) -> CallWatch:
        if self._watch is None:
            self._watch = _watch_of(self._kind).call()
        return self._watch


def _split(root: bytes, split: Callable[[bytes], tuple[Any, Mark]]) -> tuple[Any, Mark]:
    return split(root) if len(root) < IN_PLACE_BYTES_MIN else large_fields.split_in_place(root, split)


def _within_limit(state: SplitState, bytes_max: int) -> SplitState:
    if state.size_bytes > bytes_max:
        raise _too_large(state.size_bytes, bytes_max)
    return state


def _too_large(size_bytes: int, bytes_max: int) -> MessageTooLarge:
    text = f"the state would take {size_bytes:,} bytes, but the limit is {bytes_max >> 20} MiB"
    return MessageTooLarge(f"{text}: remove items, or divide them among several actors")


def long_fields(state: State) -> list[str]:
    """Return the names of the fields or keys whose many items take much of a state's root, the largest first."""
    data, _ = large_fields.split_in_place(root := root_of(state), split)
    fields = {repr(name)[:100]: one for name, one in data.items()} if type(data) is dict else {}
    if type(data) is not dict or len(data) >= LONG_DICT_ITEMS_MIN:
        fields["the state"] = data
    sizes = {name: len(msgpack.packb(one)) for name, one in fields.items() if _has_many_items(one)}
    return [name for name in sorted(sizes, key=sizes.__getitem__, reverse=True) if 8 * sizes[name] >= len(root)][:4]


def _has_many_items(data: Any) -> bool:
    if type(data) is list and len(data) == 2 and type(data[0]) is bytes and type(data[1]) is dict:
        return False  # This is a frame's stream and layout. No durable collection could replace its list of columns.
    items = data.values() if type(data) is dict else data if type(data) is list else ()
    items_min = LONG_DICT_ITEMS_MIN if type(data) is dict else LONG_LIST_ITEMS_MIN
    return len(items) >= items_min or any(map(_has_many_items, items))


def are_same(kind: type, one: State, other: State) -> bool:
    """Return whether two serialized states have the same contents, wherever their collections are stored."""
    if isinstance(one, bytes) and isinstance(other, bytes):
        return one in (other, without_names(other)) or without_names(one) == other
    try:
        return pack_exact(data_of(one)) == pack_exact(data_of(other)) and in_full(kind, one) == in_full(kind, other)
    except UsageError:
        return False


def in_full(kind: type, state: State) -> bytes:
    """Return a state serialized with its collections in place. Raises `UsageError`."""
    codec = StateCodec(kind)
    packed, _ = codec.save(codec.load(state))
    assert isinstance(packed, bytes)
    return packed


def dump_new_state(kind: type, state: Any) -> bytes:
    """Return a state that `kind()` has just created in serialized form, or nothing if it cannot be stored."""
    try:
        packed, _ = StateCodec(kind).save(state)
    except UsageError:
        return b""
    assert isinstance(packed, bytes)
    return packed


@cache
def constant_new_state(kind: type) -> bytes | None:
    """Return the serialized state of each new actor of this class, or None if the user's code takes part in making it."""
    from trilogue.values.type_hints.hints import is_record
    from trilogue.values.type_hints.models import hints_within, record_of

    if kind is dict:
        return b""
    if not is_record(kind) or (record := record_of(kind, kind, True)).draws_for({}) or record.has_validators:
        return None
    if any(one.has_validators for one in hints_within(_codec_of(kind).hint, enters_records=True)):
        return None
    cls: Any = kind
    has_own_init = cls.__pydantic_custom_init__ if record.is_model else not _is_generated(cls.__init__)
    packed = None if has_own_init else dump_new_state(kind, kind())
    return packed if packed is not None and packed == dump_new_state(kind, kind()) else None


def _is_generated(function: object) -> bool:
    return isinstance(function, FunctionType) and function.__code__.co_filename == "<string>"


def views_in(kind: type, state: SplitState) -> list[DurableCollection]:
    """Return the durable collections of a state, with the types that its class declares. Raises `UsageError`."""
    codec, attacher, memory = _codec_of(kind), Attacher(state, _untyped()), Memory(items=_untyped())
    memory.pack_root = Separator(state).pack
    codec.decode(*codec.split(state.root, attacher), memory)
    return attacher.views


def has_changed(kind: type, state: Any, committed: State) -> bool:
    """Return whether `state` differs from the committed state from which it was loaded.

    Different bytes alone do not prove a change, because another version of the class may have written the committed state.
    """

    def saved(one: Any) -> State:
        codec = StateCodec(kind, splits=isinstance(committed, SplitState))
        codec._base = committed if isinstance(committed, SplitState) else None
        codec._loaded = root_of(committed)
        return codec.save(one, is_last=True)[0]

    try:
        if (packed := saved(state)) == committed:
            return False
    except size_bounds.FarTooLarge:
        return True
    from trilogue.values.comparing.equality import are_equal

    first = StateCodec(kind).load(committed)
    if are_equal(first, state) or saved(first) == packed:
        return False
    return are_equal(first, StateCodec(kind).load(committed))  # Two loads differ if a default is new each time, such as a UUID.


def fields_in(state: Any) -> dict[str, Any]:
    """Return the fields of a state. A state that has none, such as a dict, is its own only field."""
    from trilogue.values.comparing.equality import fields_of

    fields = fields_of(state, every=True)
    return {"": state} if fields is None else fields


def changed_fields(kind: type, state: Any, committed: State) -> list[str]:
    """Return the names of the fields in which `state` differs from the committed state from which it was loaded."""
    from trilogue.values.comparing.equality import are_equal

    fields = fields_in(state)
    try:
        first = fields_in(StateCodec(kind).load(committed))
        return [name for name, one in fields.items() if name not in first or not are_equal(first[name], one)]
    except Exception:  # A program's `__eq__` may raise anything.
        return [*fields]


def check_state_class(kind: type, *, is_final: bool = False) -> None:
    """Raise `UsageError` if states of this class cannot be stored, or would lose an attribute.

    A class that needs a name which its module has not defined yet is checked by a later call with `is_final`.
    """
    if is_final and kind not in _unchecked:
        return
    try:
        packed, following = StateCodec(kind).save(state := kind())
    except Exception as error:
        text = "use dict, a dataclass or a pydantic model, with a default for each field"
        if isinstance(error, NameError) or getattr(error, "code", None) == "class-not-fully-defined":
            if not is_final:
                _unchecked.add(kind)
                return
            text = "define or import its types at the top level of the module, and not under TYPE_CHECKING"
        raise UsageError(f"state={kind!r} cannot be kept ({str(error).splitlines()[0]}): {text}") from None
    if kind is not dict:
        from trilogue.durable.lost_attributes import check_definition

        check_definition(kind, state, following, partial(StateCodec(kind).load, packed))
    _unchecked.discard(kind)


@cache
def _untyped() -> Codecs:
    from trilogue.values.item_codec import UNTYPED

    return UNTYPED


@cache
def _watch_of(kind: type) -> StateWatch:
    from trilogue.durable.lost_attributes import StateWatch

    return StateWatch(kind)


@cache
def _codec_of(kind: type) -> ValueCodec:
    from trilogue.values.codec import ValueCodec

    return ValueCodec(Any, "state", msgpack_compatible=True) if kind is dict else ValueCodec(kind, "state")


@cache
def _shortcut_of(kind: type) -> Shortcut:
    from trilogue.values.shortcuts import shortcut_for

    return shortcut_for(_codec_of(kind).hint)


def _pack_plain(state: Any) -> bytes:
    packed: bytes
    try:
        packed = size_bounds.pack_bounded(state)
    except TypeError:
        packed = msgpack.packb(state, strict_types=True, default=_tuple_as_list, buf_size=1024)
    return packed


def _tuple_as_list(value: Any) -> list[Any]:
    if type(value) is not tuple:
        raise TypeError
    return [*value]
