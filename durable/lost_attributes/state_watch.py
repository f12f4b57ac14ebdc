"""Checks the states of one class for changes that are not stored, at its definition and after each event."""

import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Any

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.runtime.log_repeats import HANDLER_LOGS
from trilogue.durable.lost_attributes.class_attributes import SharedAttributes, declared_classes
from trilogue.durable.lost_attributes.costly_attributes import costly_attributes
from trilogue.durable.lost_attributes.instance_attributes import AttributeSnapshot
from trilogue.values.collections.base import DurableCollection

logger = logging.getLogger(f"{HANDLER_LOGS}.calls")


def check_definition(kind: type, state: Any, copy: Any, load_again: Callable[[], Any]) -> None:
    """Raise `UsageError` if a state class would lose data. `state` is a new instance; see `AttributeSnapshot.mistakes`."""

    def mistakes() -> Iterator[str]:
        yield from SharedAttributes(kind, declared_classes(kind)).mistakes_in_definition()
        yield from AttributeSnapshot(kind, state).mistakes(state, copy, load_again)

    _refuse(mistakes())
    with _never_failing():
        for text in costly_attributes(state, copy):
            logger.warning("%s", text)


def _refuse(mistakes: Iterator[str]) -> None:
    text = None
    with _never_failing():
        text = next(mistakes, None)
    if text is not None:
        raise UsageError(text)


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
        self.kind = kind
        self.shared = SharedAttributes(kind, classes)
        self.has_initializers = any(
            hasattr(cls, "__post_init__") or getattr(cls, "__pydantic_post_init__", None) for cls in classes
        )
        self.is_needed = self.has_initializers or bool(self.shared)

    def call(self) -> CallWatch:
        """Return the watch of a call that begins now."""
        return CallWatch(self)


class CallWatch:
    """Watches the state during the events of one call."""

    def __init__(self, watch: StateWatch) -> None:
        self._kind = watch.kind
        self._shared = watch.shared
        self._baseline = watch.shared.baseline()
        self._snapshot: AttributeSnapshot | None = None

    def loaded(self, state: Any) -> None:
        """Note the attributes of the state that the next event sees."""
        with _never_failing():
            self._snapshot = AttributeSnapshot(self._kind, state)

    def check_classes(self) -> None:
        """Raise `UsageError` if the event has changed a class attribute."""
        if (text := self._shared.undo_changes(self._baseline)) is not None:
            raise UsageError(text)

    def check_instances(self, state: Any, copy: Any, load_again: Callable[[], Any]) -> None:
        """Raise `UsageError` if the state has lost an attribute. `copy` is what the next event sees."""
        _refuse((self._snapshot or AttributeSnapshot(self._kind)).mistakes(state, copy, load_again))

    def check_items(self, view: DurableCollection) -> None:
        """Raise `UsageError` if an item of this collection has lost an attribute."""
        _refuse(AttributeSnapshot(self._kind).mistakes_in_items(view._decoded(), view))

    def check_new_collections(self, state: Any, copy: Any) -> None:
        """Like `check_items`, for the collections that the event has created."""
        _refuse(AttributeSnapshot(self._kind).mistakes_in_new_collections(state, copy))
