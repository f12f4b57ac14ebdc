"""Finds the places where a source file depends on the internals of Python, or of another package.

It reads only the syntax, so it cannot know an object's class. A private name counts as another package's if the source imports
it from there, or if no file of the source defines it.
"""

import ast
import re
from collections.abc import Collection, Iterator
from enum import StrEnum
from functools import cache


class Internal(StrEnum):
    FRAMES = "frames"
    CODE = "code objects"
    BYTECODE = "bytecode"
    GC = "gc"
    PRIVATE_NAMES = "private names"
    PATHS = "installation paths"


_MODULES = {"dis": Internal.BYTECODE, "opcode": Internal.BYTECODE, "gc": Internal.GC}
_NAMES = {
    Internal.FRAMES: re.compile(
        r"_getframe\w*|_current_frames|currentframe|get(outer|inner)frames|get(coroutine|generator|asyncgen)locals|get_stack"
        r"|(walk|extract|format)_stack|walk_tb|tb_frame|(cr|gi|ag)_(frame|await|yieldfrom)"
        r"|f_(back|code|globals|lineno|locals|trace)|inspect\.(stack|trace)|sys\.set(trace|profile)"
    ),
    Internal.BYTECODE: re.compile(r"co_(code|exceptiontable|lines|linetable|positions)|(f|tb)_lasti"),
    Internal.CODE: re.compile(r"__code__|__closure__|(cr|gi|ag)_code|co_[a-z]+"),
    Internal.PRIVATE_NAMES: re.compile(r"(ctypes\.pythonapi|asyncio\.sslproto)\b.*"),  # Those without an underscore.
    Internal.PATHS: re.compile(r".*(site|dist)-packages.*|-packages|getsitepackages|sysconfig\.get_paths?"),
}
_PRIVATE = re.compile(r"_[A-Za-z]\w*")
_DOTTED = re.compile(r"[A-Za-z]\w*(\.\w+)+")
_DOCUMENTED = {"_asdict", "_field_defaults", "_fields", "_make", "_replace", "_exit"}  # Of named tuples, and of `os`.
_LOOKUPS = {"getattr", "hasattr", "setattr", "delattr", "attrgetter"}
_TELLING = {
    *(ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Import, ast.ImportFrom),
    *(ast.Name, ast.Attribute, ast.Call, ast.Constant, ast.Expr),
}


def nodes_of(source: str) -> list[ast.AST]:
    """Return the nodes of a file that the functions below look at. One walk serves them all, because it is slow."""
    return [node for node in ast.walk(ast.parse(source)) if type(node) in _TELLING]


def defined_names(nodes: list[ast.AST]) -> set[str]:
    """Return the names of the file's functions, classes and variables, and of the attributes that it sets on `self`."""
    names = set()
    for node in nodes:
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name) | ast.Name(name, ast.Store()):
                names.add(name)
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                names.add(name)
    return names


def uses_of_internals(nodes: list[ast.AST], own_names: Collection[str]) -> Iterator[tuple[Internal, str]]:
    """Yield each use with its kind. `own_names` are the `defined_names` of the whole source."""
    imported = _foreign_imports(nodes)
    for path in imported.values():
        if (kind := _MODULES.get(path.partition(".")[0])) is not None:
            yield kind, path
    for name, is_foreign in (*((path, True) for path in imported.values()), *_names_in(nodes, imported)):
        if kind := _kind_of(name):
            yield kind, name
        elif any(_is_private(part) and (is_foreign or part not in own_names) for part in name.split(".")):
            yield Internal.PRIVATE_NAMES, name


@cache
def _kind_of(name: str) -> Internal | None:
    last = name.rpartition(".")[2]
    return next((kind for kind, pattern in _NAMES.items() if pattern.fullmatch(name) or pattern.fullmatch(last)), None)


@cache
def _is_private(name: str) -> bool:
    return bool(_PRIVATE.fullmatch(name)) and not name.endswith("_") and name not in _DOCUMENTED


def _foreign_imports(nodes: list[ast.AST]) -> dict[str, str]:
    """Return the full path of each name that is imported from another package."""
    paths = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            paths |= {alias.asname or alias.name: alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            paths |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
    packages = {name.partition(".")[0]: name.partition(".")[0] for name in paths if "." in name}
    return {name: path for name, path in (packages | paths).items() if path.partition(".")[0] != "trilogue"}


def _names_in(nodes: list[ast.AST], imported: dict[str, str]) -> Iterator[tuple[str, bool]]:
    """Yield the attributes and modules that the code names, also in strings, and whether each is certainly foreign."""
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        match node:
            case ast.Attribute(owner, name):
                yield _attribute(owner, name, imported)
            case ast.Call(ast.Name(function), arguments) if function in _LOOKUPS:
                for argument in arguments[:2]:
                    if isinstance(argument, ast.Constant) and isinstance(argument.value, str):
                        yield _attribute(arguments[0], argument.value, imported)
            case ast.Constant(str(text)) if node not in docstrings and (_DOTTED.fullmatch(text) or "-packages" in text):
                yield text, not text.startswith("trilogue.")


def _attribute(owner: ast.expr, name: str, imported: dict[str, str]) -> tuple[str, bool]:
    first, dot, rest = (owner.id if isinstance(owner, ast.Name) else ast.unparse(owner)).partition(".")
    is_foreign = first in imported and (not dot or all(map(str.isidentifier, rest.split("."))))
    return (f"{imported[first]}{dot}{rest}.{name}", True) if is_foreign else (name, False)
