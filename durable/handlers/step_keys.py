"""Lets `Context.step_key` be an argument of `Context.once`, although it is read before its step is known."""

from functools import partial
from typing import Any, Final, NoReturn

from trilogue.actors.protocol.errors import UsageError
from trilogue.durable.handlers.keys import step_key
from trilogue.durable.replay.step_runs import current_run

NESTING_LEVELS_MAX: Final = 4
NESTED_ITEMS_MAX: Final = 64


class _Placeholder:
    """What `Context.step_key` is outside of steps. Every use as a text raises, so that no step gets a wrong key."""

    __slots__ = ()

    def _refuse(self, *_: object) -> NoReturn:
        raise UsageError(
            "ctx.step_key has a value only in a step: pass it unchanged as an argument, as in "
            'ctx.once("charge", pay, ctx.step_key), or read it within the step\'s function'
        )

    __str__ = __repr__ = __format__ = __hash__ = __eq__ = __len__ = __iter__ = __getitem__ = __add__ = __radd__ = _refuse
    __reduce_ex__ = encode = _refuse


PLACEHOLDER: Final[Any] = _Placeholder()


def with_step_keys(event_key: str, step: str, *work: Any) -> tuple[str, Any]:
    """Return a step's key, and its function, its arguments and its options with that key."""
    key, outer = step_key(event_key, step), current_run.get()
    return key, _with_key(work, key, None if outer is None else step_key(event_key, outer.name), 2 + NESTING_LEVELS_MAX)


def _with_key(value: Any, key: str, outer_key: str | None, levels: int) -> Any:
    """Return the value with `key` for the placeholder, also within small dicts, lists, tuples and partials.

    Within a step, `Context.step_key` is that step's `outer_key`, which is replaced too. Only what changes is copied.
    """
    kind = type(value)
    if value is PLACEHOLDER or (kind is str and value == outer_key):
        return key
    if kind is partial and levels:
        parts = value.args, value.keywords
        changed = _with_key(parts, key, outer_key, levels + 1)
        return value if changed is parts else partial(value.func, *changed[0], **changed[1])
    if kind not in (dict, list, tuple) or not levels or len(value) > NESTED_ITEMS_MAX:
        return value
    items = [*value.values()] if kind is dict else value
    replaced = [_with_key(item, key, outer_key, levels - 1) for item in items]
    if all(new is old for new, old in zip(replaced, items, strict=True)):
        return value
    return dict(zip(value, replaced, strict=True)) if kind is dict else kind(replaced)
