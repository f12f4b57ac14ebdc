"""Tells whether waiting code may hold something of its own, such as a lock, a connection or a browser."""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterable
from functools import lru_cache
from itertools import takewhile
from types import CodeType, FrameType
from typing import Any, Final

CACHED_POSITIONS_MAX: Final = 1_024


def cleanup_blocks_in(frames: Iterable[FrameType]) -> int:
    """Count the `with` and `try … finally` blocks that are open in these frames, except in trilogue and in Python itself."""
    count = 0
    for frame in frames:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package != "trilogue" and package not in sys.stdlib_module_names:
            count += _blocks_around(frame.f_code, frame.f_lasti)
    return count


@lru_cache(CACHED_POSITIONS_MAX)
def _blocks_around(code: CodeType, offset: int) -> int:
    """Follow the handlers that an exception would pass. Only that of an `except` clause begins with a test of the class."""
    bytecode: Any = dis.Bytecode(code)
    instructions, count = [*bytecode], 0
    while entry := next((one for one in bytecode.exception_entries if one.start <= offset < one.end), None):
        offset = entry.target
        first, *following = (one.opname for one in instructions if one.offset >= offset)
        test = takewhile(lambda name: "JUMP" not in name and name != "RERAISE", following)
        count += first == "PUSH_EXC_INFO" and not any(name.startswith("CHECK_E") for name in test)
    return count
