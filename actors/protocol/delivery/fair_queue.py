"""The order in which waiting work gets a slot, a thread, a permit or a use of a named limit. Pure."""

from collections import OrderedDict
from collections.abc import Hashable, Sequence
from typing import Any


class FairQueue[T: Hashable]:
    """A tree of queues. Each item has a path of names, and the branches of each node take turns. No item may be a `str`."""

    def __init__(self) -> None:
        self._root: OrderedDict[Any, Any] = OrderedDict()  # A name leads to a node, and an item to None.

    def __bool__(self) -> bool:
        return bool(self._root)

    def add(self, path: Sequence[str], item: T) -> None:
        """Put the item behind those with the same path, unless it is queued."""
        node = self._root
        for name in path:
            if name not in node:
                node[name] = OrderedDict()
            node = node[name]
        node[item] = None

    def first(self) -> T:
        """Return the item whose turn it is. The queue must not be empty."""
        key, node = next(iter(self._root.items()))
        while node is not None:
            key, node = next(iter(node.items()))
        item: T = key
        return item

    def remove(self, path: Sequence[str], item: T, *, had_turn: bool = False) -> bool:
        """Remove the item, and return whether it was queued. If it `had_turn`, its branches go to the end of their rounds."""
        node, parents = self._root, []
        for name in path:
            if name not in node:
                return False
            parents.append((node, name))
            node = node[name]
        if item not in node:
            return False
        del node[item]
        for parent, name in reversed(parents):
            if not parent[name]:
                del parent[name]
            elif had_turn:
                parent.move_to_end(name)
        return True
