"""The keys, values and items of a `DurableDict`. They add what the views of a `dict` have beyond the abstract classes."""

from collections.abc import ItemsView, Iterator, KeysView, ValuesView
from reprlib import recursive_repr
from types import MappingProxyType
from typing import Any, ClassVar


class _View:
    _mapping: dict[Any, Any]  # A `DurableDict`, which has the same methods.
    _name: ClassVar[str]

    @property
    def mapping(self) -> MappingProxyType[Any, Any]:
        """A read-only proxy of the dict."""
        return MappingProxyType(self._mapping)

    @recursive_repr()
    def __repr__(self: Any) -> str:
        return f"{self._name}({[*self]!r})"


class Keys[K](_View, KeysView[K]):
    """The result of `DurableDict.keys`."""

    _name = "dict_keys"

    def __iter__(self) -> Iterator[K]:
        return iter(self._mapping)

    def __reversed__(self) -> Iterator[K]:
        return self._mapping.__reversed__()


class Values[V](_View, ValuesView[V]):
    """The result of `DurableDict.values`."""

    _name = "dict_values"

    def __iter__(self) -> Iterator[V]:
        return map(self._mapping.__getitem__, self._mapping)

    def __reversed__(self) -> Iterator[V]:
        return map(self._mapping.__getitem__, reversed(self._mapping))


class Items[K, V](_View, ItemsView[K, V]):
    """The result of `DurableDict.items`."""

    _name = "dict_items"

    def __contains__(self, item: object) -> bool:
        return isinstance(item, tuple) and len(item) == 2 and super().__contains__(item)

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return ((key, self._mapping[key]) for key in self._mapping)

    def __reversed__(self) -> Iterator[tuple[K, V]]:
        return ((key, self._mapping[key]) for key in reversed(self._mapping))
