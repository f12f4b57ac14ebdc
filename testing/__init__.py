"""Test handlers and actors in one process, with a virtual clock and injected crashes. See docs/guides/actors/testing.md.

``system`` runs a store and the SessionActors in one thread, and the workers in another, connected in memory. ``worker`` adds
probes to the real worker, and ``loops`` varies the order of concurrent work.

Pytest loads this package in every run, because it has a plugin. So the public names are imported only on first use.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilogue.testing.crashes import CrashPoint, Failure, HandlerFailed, NotSettled
    from trilogue.testing.every_crash import at_every_crash_point
    from trilogue.testing.system import TestSystem

__all__ = ["TestSystem", "at_every_crash_point", "CrashPoint", "Failure", "HandlerFailed", "NotSettled"]
_HOMES = {
    "TestSystem": "system",
    "at_every_crash_point": "every_crash",
    "CrashPoint": "crashes",
    "Failure": "crashes",
    "HandlerFailed": "crashes",
    "NotSettled": "crashes",
}

if not TYPE_CHECKING:  # A type checker that saw `__getattr__` would accept every misspelt name.

    def __getattr__(name: str) -> object:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)

    def __dir__() -> list[str]:
        return [*globals(), *__all__]
