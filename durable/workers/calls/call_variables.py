"""Keeps what one event does to its context variables from reaching any other event.

Each handler call runs in its own copy of the worker's variables. A task cannot change its context, and a variable cannot be
unset, so a call ends after an event that has changed one.
"""

import decimal
from contextvars import Context, copy_context

_probe = Context()
_probe.run(decimal.getcontext)
_ARITHMETIC = next(iter(_probe), None)  # The variable of `decimal`. A build of Python can use thread-local storage instead.


def isolate(arithmetic: decimal.Context) -> Context:
    """Begin an event, and return its variables. It gets a copy of `arithmetic`, because programs change that in place."""
    decimal.setcontext(arithmetic.copy())
    return copy_context()


def isolate_arithmetic() -> None:
    """Give the current variables their own `decimal` context. If they have none, `decimal` creates one on first use."""
    if _ARITHMETIC is None or _ARITHMETIC.get(None) is not None:
        decimal.setcontext(decimal.getcontext().copy())


def have_changed(variables: Context) -> bool:
    """Return whether a variable has another value than when `isolate` returned these."""
    try:
        return variables != copy_context()
    except Exception:  # Values such as arrays cannot be compared. Unchanged ones never are.
        return True
