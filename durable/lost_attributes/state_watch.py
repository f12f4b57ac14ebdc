"""Watches the states of one class for changes that are not stored, at its definition and while its handler runs."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, Final

from trilogue.durable.lost_attributes.class_attributes import SharedAttributes, declared_classes, mistakes_in
from trilogue.durable.lost_attributes.instance_attributes import AttributeSnapshot

SMALL_STATE_BYTES_MAX: Final = 4_096
"""A check costs about as much as a load. So larger states are checked in the first calls, and then only in some."""
_FIRST_CALLS_COUNT: Final = 256
_CALLS_PER_CHECK: Final = 16


def mistakes_in_definition(kind: type, state: Any, copy: Any, load_again: Callable[[], Any]) -> list[str]:
    """Return the warnings about a state class. `state` is a new instance; the rest is as in `AttributeSnapshot.mistakes`."""
    texts: list[str] = []
    for cls in declared_classes(kind):
        with _never_failing():
            texts += mistakes_in(cls)
    with _never_failing():
        texts += AttributeSnapshot(state).mistakes(state, copy, load_again)
    return texts


def _never_failing() -> contextlib.suppress:
    """A check runs the user's descriptors and `__eq__`, which may raise anything. That must not stop a working program."""
    return contextlib.suppress(Exception)


class StateWatch:
    """What all calls with one state class share.

    If `is_needed` is false, no declared class has a class attribute or an initializer. A state then needs a check only if the
    value codec meets an attribute that it does not store.
    """

    def __init__(self, kind: type) -> None:
        classes = declared_classes(kind)
        self._shared = SharedAttributes(classes)
        self.has_initializers = any(
            hasattr(cls, "__post_init__") or getattr(cls, "__pydantic_post_init__", None) for cls in classes
        )
        self.is_needed = self.has_initializers or bool(self._shared)
        self._large_states = 0

    def call(self, warn: Callable[[str, str], None], size_bytes: int) -> CallWatch:
        """Return the watch of a call whose state has this size. `warn` receives each warning's key and text."""
        is_large = size_bytes > SMALL_STATE_BYTES_MAX
        self._large_states += is_large
        is_due = not is_large or self._large_states <= _FIRST_CALLS_COUNT or not self._large_states % _CALLS_PER_CHECK
        return CallWatch(self._shared, warn, is_due)


class CallWatch:
    """Watches the state during the events of one call. Its instances are checked only if `is_due`."""

    def __init__(self, shared: SharedAttributes, warn: Callable[[str, str], None], is_due: bool) -> None:
        self._shared = shared
        self._warn = warn
        self._is_due = is_due
        self._snapshot = AttributeSnapshot()

    def loaded(self, state: Any, has_attributes: bool) -> None:
        """Note the state before the first event. Class attributes that something else has changed are not reported."""
        self._shared.changed()
        if has_attributes and self._is_due:
            with _never_failing():
                self._snapshot = AttributeSnapshot(state)

    def saved(self, state: Any, copy: Any, has_attributes: bool, load_again: Callable[[], Any]) -> None:
        """Report what an event's changes have lost. `copy` is the state that the next event sees."""
        texts = self._shared.changed()
        if has_attributes and self._is_due:
            with _never_failing():
                texts += self._snapshot.mistakes(state, copy, load_again)
                self._snapshot = AttributeSnapshot(copy)
        for text in texts:
            self._warn(text, text)  # With the text as its key, a warning that the definition has shown is not repeated.
