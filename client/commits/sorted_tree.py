"""An immutable sorted map. A change takes logarithmic time, and its result shares all untouched nodes with the original.

It is a B+ tree whose nodes are removed when they are empty, and never merged. So its height follows the number of insertions.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

NODE_ITEMS_MAX: Final = 32


class Tree(NamedTuple):
    """A node. A leaf has the values of its keys. Any other node has subtrees, each under its lowest key. No value is None."""

    keys: list[Any]
    values: list[Any]
    is_leaf: bool = True

    def get(self, key: Any) -> Any:
        """Return the key's value, or None."""
        at = bisect_right(self.keys, key) - 1
        if at < 0:
            return None
        if not self.is_leaf:
            return self.values[at].get(key)
        return self.values[at] if self.keys[at] == key else None

    def items_from(self, key: Any) -> Iterator[tuple[Any, Any]]:
        """Yield the items whose keys are at least `key`, in order."""
        if self.is_leaf:
            at = bisect_left(self.keys, key)
            yield from zip(self.keys[at:], self.values[at:], strict=True)
        else:
            for child in self.values[max(0, bisect_right(self.keys, key) - 1) :]:
                yield from child.items_from(key)

    def changed(self, key: Any, value: Any) -> Tree:
        """Return a copy in which the key has this value. None removes the key."""
        return _root_of(self._changed(key, value))

    def _changed(self, key: Any, value: Any) -> list[Tree]:
        """Return the nodes that replace this one."""
        keys, values = self.keys[:], self.values[:]
        if self.is_leaf:
            place = slice(bisect_left(keys, key), bisect_right(keys, key))
            keys[place], values[place] = ((), ()) if value is None else ([key], [value])
        else:
            at = max(0, bisect_right(keys, key) - 1)
            values[at : at + 1] = children = values[at]._changed(key, value)
            keys[at : at + 1] = [child.keys[0] for child in children]
        return [Tree(keys, values, self.is_leaf)] if 0 < len(keys) <= NODE_ITEMS_MAX else _nodes_of(keys, values, self.is_leaf)

    def changes_since(self, former: Tree) -> Iterator[tuple[Any, Any]]:
        """Yield the arguments of `changed` that turn `former` into this tree. Shared nodes are not visited."""
        old, new = [former], [self]
        while not all(nodes[0].is_leaf for nodes in (old, new) if nodes):
            old, new = _children_of(old), _children_of(new)
            shared = {*map(id, old)} & {*map(id, new)}
            old = [node for node in old if id(node) not in shared]
            new = [node for node in new if id(node) not in shared]
        before = {key: value for leaf in old for key, value in zip(leaf.keys, leaf.values, strict=True)}
        for leaf in new:
            for key, value in zip(leaf.keys, leaf.values, strict=True):
                if before.pop(key, None) is not value:
                    yield key, value
        for key in before:
            yield key, None


def tree_of(items: dict[Any, Any]) -> Tree:
    """Return a tree with these items."""
    keys = sorted(items)
    return _root_of(_nodes_of(keys, [items[key] for key in keys], True))


def _nodes_of(keys: list[Any], values: list[Any], is_leaf: bool) -> list[Tree]:
    count = NODE_ITEMS_MAX // 2 + 1
    return [Tree(keys[at : at + count], values[at : at + count], is_leaf) for at in range(0, len(keys), count)]


def _root_of(nodes: list[Tree]) -> Tree:
    while len(nodes) > 1:
        nodes = _nodes_of([node.keys[0] for node in nodes], nodes, False)
    return nodes[0] if nodes else Tree([], [])


def _children_of(nodes: list[Tree]) -> list[Tree]:
    return [child for node in nodes for child in ([node] if node.is_leaf else node.values)]
