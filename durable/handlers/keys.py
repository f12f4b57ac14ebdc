"""The keys of calls and steps. Other systems remember them, so no result of these functions may ever change. Pure.

- The key of a message or of a plain handler's timer is its *position*: its seq, or its timer and due time (``setbacks``).
- A call that a handler has made, and a scheduled call, have a *cause* instead. That number derives from the event that has made
  the call, and from what identifies the call there. A restored system that makes the call again finds that number. A client's
  call with an idempotency key has a cause too, from that use of the key, its method and its arguments.
- An event's *seed* stands for it in the causes of its calls, and in its draws. Seeds differ between systems: that of a position
  has the microsecond at which the event was stored, and the *salt* of a system whose clock is virtual.
- An event keeps the cause and the salt of its first request, even if that has none (``running_call``).

`Context.step_key` may be an argument of `Context.once`, although it is read before its step is known.
"""

from collections import Counter
from functools import partial
from hashlib import sha256
from typing import Any, Final, NoReturn
from urllib.parse import quote
from uuid import UUID

from trilogue.actors.protocol.errors import UsageError
from trilogue.commits.calls.call_messages import Arguments, cause_of, digest_of_arguments
from trilogue.commits.calls.continuations import Continuation
from trilogue.durable.handlers.event import Event
from trilogue.durable.replay.step_runs import current_run

QUOTED_KEY_CHARACTERS_MAX: Final = 255  # Services such as Stripe accept no longer idempotency key.
NESTING_LEVELS_MAX: Final = 4
NESTED_ITEMS_MAX: Final = 64


def position_of(event: Event | Continuation, stamp_us: int) -> str:
    """Return what follows the actor's name in a key: the event's seq, or its timer and due time."""
    position = f"{event.timer}@{event.at_us}" if event.timer else str(event.seq)
    return f"{position}.{stamp_us}" if stamp_us else position


def call_key(own_sender: str, place: str, afresh_us: int) -> str:
    """Return `Context.key`. `place` is a position, or a cause in hex."""
    key = f"{own_sender[1:]}/{place}!{afresh_us}" if afresh_us else f"{own_sender[1:]}/{place}"
    if key.isascii() and key.isprintable():
        return key
    # No other key begins with a tilde, so this cannot equal the key of an id that contains percent signs.
    quoted = quote(key, safe="/@:!", errors="surrogatepass")
    return "~" + (quoted if len(quoted) < QUOTED_KEY_CHARACTERS_MAX else sha256(quoted.encode()).hexdigest())


def step_key(key: str, step: str) -> str:
    """Return `Context.step_key`. It is a UUID, because some services accept nothing else."""
    return str(UUID(bytes=sha256(f"{key}\n{step}".encode(errors="surrogatepass")).digest()[:16], version=4))


class SendCauses:
    """Gives the one-way calls and the schedules of one attempt their causes. Equal ones are numbered."""

    def __init__(self, event: Event, seed: str) -> None:
        self.event = event
        self._seed = seed
        self._counts = Counter[tuple[int, str, str, str]]()

    def next(self, kind: int, session: str, method: str, arguments: Arguments) -> int:
        call = kind, session, method, digest_of_arguments(arguments).hex()
        self._counts[call] += 1
        return cause_of(self._seed, *call, self._counts[call])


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
