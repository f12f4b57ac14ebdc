"""Finds the sessions that a range of frames has changed, so that an export need not look at the others."""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from trilogue.actors.protocol.format.compacted_frame import payload_of_records
from trilogue.actors.protocol.format.records import ALIAS, CLEARED, EDIT, FOLD, GONE, KEYED, REVISED, RUN, SKIP, THINNED, TRIM
from trilogue.actors.protocol.ids import RESERVED
from trilogue.wire import BATCH

_OF_SESSIONS: Final = frozenset({BATCH, THINNED, RUN, KEYED, SKIP, ALIAS, GONE, TRIM, REVISED, CLEARED, EDIT, FOLD})


class _RecordHead(msgspec.Struct, array_like=True, gc=False):
    kind: int
    sessions: Any  # A name or a list of them, or a batch if the kind is THINNED. Other kinds may have anything here.


_decode_heads: Final = msgspec.msgpack.Decoder(list[_RecordHead]).decode


def changed_sessions(above: int, upto: int, read_frame: Callable[[int], bytes], may_continue: Callable[[int], bool]) -> Any:
    """Build the CHANGED_SESSIONS response. `may_continue` gets the number of sessions so far."""
    names: set[str] = set()
    while above < upto:
        for head in _decode_heads(payload_of_records(read_frame(above := above + 1))):
            if head.kind not in _OF_SESSIONS:
                return None
            sessions = head.sessions[1] if head.kind == THINNED else head.sessions
            names.update([sessions] if isinstance(sessions, str) else sessions)
        if not may_continue(len(names)):
            break
    return [[name for name in names if not name.startswith(RESERVED)], above]
