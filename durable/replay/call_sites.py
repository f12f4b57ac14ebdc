"""Reads from a handler's bytecode what it does with the value of a call."""

from __future__ import annotations

import dis
from enum import Enum, auto
from functools import lru_cache
from types import CodeType
from typing import Final

CACHED_SITES_MAX: Final = 1024


class Use(Enum):
    """What happens to the variable to which a call is assigned."""

    AWAITED = auto()  # It occurs in the operand of an `await`.
    UNREAD = auto()
    UNKNOWN = auto()  # Also if there is no such variable.


@lru_cache(CACHED_SITES_MAX)
def use_at(code: CodeType, offset: int) -> Use:
    """Return the use of the value that the instruction at this offset produces, up to the variable's next assignment."""
    store, *later = (one for one in dis.get_instructions(code) if one.offset > offset and one.opname != "EXTENDED_ARG")
    if not store.opname.startswith(("STORE_FAST", "STORE_DEREF")):
        return Use.UNKNOWN
    name, *loaded = _variables_of(store)
    is_read = is_operand = name in loaded
    for one in later:
        if is_operand and one.opname == "GET_AWAITABLE":
            return Use.AWAITED
        if one.opname.startswith(("POP", "STORE", "RETURN")):
            is_operand = False
        if name in _variables_of(one):
            if "LOAD" not in one.opname:
                return Use.UNKNOWN
            is_read = is_operand = True
    return Use.UNKNOWN if is_read or name in (*code.co_cellvars, *code.co_freevars) else Use.UNREAD


def _variables_of(instruction: dis.Instruction) -> tuple[str, ...]:
    if "_FAST" not in instruction.opname and "_DEREF" not in instruction.opname:
        return ()
    return instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
