"""Lets trilogue adapt a module as soon as the program imports it, without importing it first."""

import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


def after_import(name: str, adapt: Callable[[], object]) -> None:
    """Call `adapt` now if the module has been imported, and otherwise at the end of its import."""
    if sys.modules.get(name) is None:
        sys.meta_path.insert(0, _Finder(name, adapt))
    else:
        import_module(name)  # Another thread may still be importing it.
        adapt()


class _Finder:
    """Finds nothing itself. It extends the loader that another finder has for the module."""

    def __init__(self, name: str, adapt: Callable[[], object]) -> None:
        self._name = name
        self._adapt = adapt
        self._is_searching = False

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True  # Other finders may pass the search on too. Python holds its import lock meanwhile.
        try:
            for finder in [*sys.meta_path]:
                if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)) is not None:
                    self._extend(spec.loader)
                    return spec
            return None
        finally:
            self._is_searching = False

    def _extend(self, loader: Any) -> None:
        execute = loader.exec_module

        def execute_and_adapt(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == self._name:  # Some loaders serve many modules.
                self._adapt()

        loader.exec_module = execute_and_adapt
