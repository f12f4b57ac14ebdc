"""Keeps release 0.3.0 from misreading a commit that has a record log, signals or a suspension. Pure.

That release drops the fields that it does not know, so everything is stored in fields that it preserves:

1. The manifests are among the steps and in place of the timers, under `LOG_KEY`. That is no string, so code which lists
   steps or schedules raises an error instead of showing too few.
2. The commit has one more send, `GUARD`, which every SessionActor refuses because its number is too high. A worker runs nothing
   until a commit's sends are stored. It parks and lists the session instead, and a current worker resumes it from that list.
3. Only `skip` drops a refused send. It compares the seqs of the cancelled calls, and so fails on `NO_SKIP` before it writes.
   The signals and the suspension (``signals``) are stored as that key's value.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from trilogue.actors.protocol.ids import RESERVED

LOG_KEY: Final[Any] = 0
GUARD_TARGET: Final = f"{RESERVED}upgrade-the-workers"
"""The reason for parking quotes this name."""
GUARD: Final = f"{GUARD_TARGET}~0", 0, 2, [b""]
NO_SKIP: Final[Any] = ""


def without_guard(sends: Sequence[Sequence[Any]]) -> list[Sequence[Any]]:
    """Return the real sends. A worker may have renamed the guard's target for its partition."""
    return [send for send in sends if not send[0].startswith(GUARD_TARGET)]
