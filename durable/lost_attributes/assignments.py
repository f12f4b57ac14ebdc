"""Finds the attributes that a class's methods change, by reading their source. Methods without source are left out."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from functools import cached_property, lru_cache
from typing import Any, Final, NamedTuple

from trilogue.values.type_hints.hints import CLASSES_CACHED_MAX

_INITIALIZERS: Final = ("__post_init__", "model_post_init")
_MUTATORS: Final = frozenset(
    {"add", "append", "appendleft", "clear", "discard", "extend", "extendleft", "fill", "insert", "pop", "popitem", "popleft"}
    | {"remove", "reverse", "rotate", "setdefault", "sort", "subtract", "update"}
)
_Function = ast.FunctionDef | ast.AsyncFunctionDef


class Changes(NamedTuple):
    """Attribute names, by how a class's code changes them.

    `initialized` has those that `__post_init__`, `model_post_init` or a method that they use sets. Of these, `constant` has
    those that always get the same literal. The other three are about all other methods: `assigned` on the instance,
    `assigned_to_class`, and `mutated` in place.
    """

    initialized: set[str]
    constant: set[str]
    assigned: set[str]
    assigned_to_class: set[str]
    mutated: set[str]


def own_bases(cls: type) -> list[type]:
    """Return the class and its bases, without those of Python and pydantic."""
    return [one for one in cls.__mro__ if one.__module__.partition(".")[0] not in ("builtins", "typing", "abc", "pydantic")]


@lru_cache(CLASSES_CACHED_MAX)
def changes_in(cls: type) -> Changes:
    """Return what the own and inherited methods of a class change."""
    class_names = {one.__name__ for one in own_bases(cls)}
    methods = [
        _Method(name, tree, isinstance(member, classmethod), class_names)
        for base in own_bases(cls)
        for name, member in vars(base).items()
        for tree in _trees_of(member)
    ]
    initializing = {*_INITIALIZERS}
    while more := {name for one in methods if one.name in initializing for name in one.mentioned} - initializing:
        initializing |= more
    first = [one for one in methods if one.name in initializing]
    later = [one for one in methods if one.name not in initializing]
    mentions = [name for one in first for name in one.mentioned]
    return Changes(
        {name for one in first for name in one.assigned},
        {name for one in first if one.name in _INITIALIZERS for name in one.literals() if mentions.count(name) == 1},
        {name for one in later for name in one.assigned},
        {name for one in later for name in one.assigned_to_class},
        {name for one in later for name in one.mutated},
    )


def _trees_of(member: Any) -> Iterator[_Function]:
    """Yield the syntax tree of a method, or those of a property's functions."""
    if isinstance(member, property):
        functions = [member.fget, member.fset]
    else:
        functions = [member.func if isinstance(member, cached_property) else member]
    for function in functions:
        function = function.__func__ if isinstance(function, classmethod) else function
        if not inspect.isfunction(function):
            continue
        try:
            source = inspect.getsource(function)
            statement = ast.parse(f"if True:\n{source}" if source[:1].isspace() else source).body[0]
        except Exception:  # There is no source, or the file has changed since it was imported.
            continue
        tree = statement.body[0] if isinstance(statement, ast.If) else statement
        if isinstance(tree, _Function) and tree.name == function.__name__ and _parameters(tree):
            yield tree


def _parameters(function: _Function | ast.Lambda) -> list[str]:
    return [one.arg for one in (*function.args.posonlyargs, *function.args.args)]


class _Method:
    """The attributes of `self` and of its class that one method uses."""

    def __init__(self, name: str, tree: _Function, is_classmethod: bool, class_names: set[str]) -> None:
        self.name = name
        self._tree = tree
        self._first = _parameters(tree)[0]
        self._is_classmethod = is_classmethod
        self._class_names = class_names
        self.mentioned: list[str] = []
        self.assigned: set[str] = set()
        self.assigned_to_class: set[str] = set()
        self.mutated: set[str] = set()
        for node in self._nodes(tree):
            self._visit(node)

    def literals(self) -> Iterator[str]:
        """Yield the attributes to which the method assigns a literal, unconditionally."""
        for statement in self._tree.body:
            if isinstance(statement, ast.Assign | ast.AnnAssign) and _is_literal(statement.value):
                targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
                yield from (one.attr for one in targets if isinstance(one, ast.Attribute) and self._is_self(one.value))

    def _nodes(self, parent: ast.AST) -> Iterator[ast.AST]:
        for node in ast.iter_child_nodes(parent):
            if not (isinstance(node, _Function | ast.Lambda) and self._first in _parameters(node)):
                yield node
                yield from self._nodes(node)

    def _visit(self, node: ast.AST) -> None:
        match node:
            case ast.Attribute(owner, name, context) if self._is_self(owner) or self._is_class(owner):
                self.mentioned.append(name)
                if isinstance(context, ast.Store):
                    (self.assigned if self._is_self(owner) else self.assigned_to_class).add(name)
            case ast.Attribute(owner, _, ast.Store()) | ast.Subscript(owner, _, ast.Store() | ast.Del()):
                self._mutate(owner)
            case ast.Call(ast.Attribute(owner, name)) if name in _MUTATORS:
                self._mutate(owner)
            case ast.Call(ast.Name("setattr") | ast.Attribute(_, "__setattr__"), [owner, ast.Constant(str(name)), _]):
                if self._is_self(owner):
                    self.mentioned.append(name)
                    self.assigned.add(name)

    def _mutate(self, target: ast.expr) -> None:
        while isinstance(target, ast.Attribute | ast.Subscript):
            if isinstance(target, ast.Attribute) and (self._is_self(target.value) or self._is_class(target.value)):
                self.mutated.add(target.attr)
                return
            target = target.value

    def _is_self(self, node: ast.expr) -> bool:
        return not self._is_classmethod and isinstance(node, ast.Name) and node.id == self._first

    def _is_class(self, node: ast.expr) -> bool:
        match node:
            case ast.Name(name):
                return name in self._class_names or (self._is_classmethod and name == self._first)
            case ast.Call(ast.Name("type"), [owner]) | ast.Attribute(owner, "__class__"):
                return self._is_self(owner)
        return False


def _is_literal(node: ast.expr | None) -> bool:
    if isinstance(node, ast.Call):
        return isinstance(node.func, ast.Name) and node.func.id in ("list", "dict", "set") and not (node.args or node.keywords)
    return node is not None and all(not isinstance(one, ast.Name) for one in ast.walk(node))
