"""Where a handler has made a call, and whether the call stands alone there. Only warnings may depend on this module."""

from __future__ import annotations

import dis
from bisect import bisect_left
from functools import lru_cache
from operator import attrgetter
from types import CodeType
from typing import Final, NamedTuple

CACHED_SITES_MAX: Final = 1024
_TRANSPARENT: Final = ("EXTENDED_ARG", "NOP", "JUMP_FORWARD", "JUMP_BACKWARD_NO_INTERRUPT")  # They pass a value on unchanged.


class CallSite(NamedTuple):
    """The expression that has made a call."""

    line: int | None
    is_ignored: bool  # True if its value is assigned to `_`.
    discarded_at: int  # The offset of the instruction that discards its value if it is a statement, and otherwise -1.


@lru_cache(CACHED_SITES_MAX)
def site_at(code: CodeType, offset: int) -> CallSite:
    """Describe the call at this offset by the one instruction that takes its value."""
    instructions = [*dis.get_instructions(code)]
    call = next(one for one in reversed(instructions) if one.offset <= offset)
    taker = _following(instructions, call)
    if call.opname == "PRECALL":  # Python 3.11 has two instructions for a call, and either may make it.
        taker = _following(instructions, taker)
    variable = taker.argval[0] if isinstance(taker.argval, tuple) and taker.argval else taker.argval
    is_ignored = taker.opname.startswith(("STORE_FAST", "STORE_DEREF", "STORE_GLOBAL")) and variable == "_"
    return CallSite(call.positions and call.positions.lineno, is_ignored, taker.offset if taker.opname == "POP_TOP" else -1)


def _following(instructions: list[dis.Instruction], one: dis.Instruction) -> dis.Instruction:
    while True:
        offset = one.argval if one.opname.startswith("JUMP") else one.offset + 1
        one = instructions[bisect_left(instructions, offset, key=attrgetter("offset"))]
        if one.opname not in _TRANSPARENT:
            return one
