"""Finds the sessions that a range of frames has changed, so that an export need not look at the others."""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from trilogue.actors.protocol.format.compacted_frame import payload_of_records
from trilogue.actors.protocol.format.records import ALIAS, CLEARED, EDIT, FOLD, GONE, KEYED, REVISED, RUN, SKIP, TRIM
from trilogue.actors.protocol.ids import RESERVED

_OF_ONE_SESSION: Final = frozenset({RUN, KEYED, SKIP, ALIAS, GONE, TRIM, REVISED, CLEARED, EDIT, FOLD})


class _RecordHead(msgspec.Struct, array_like=True, gc=False):
    kind: int
    session: Any  # Something else, unless the kind concerns one session.


_decode_heads: Final = msgspec.msgpack.Decoder(list[_RecordHead]).decode


def sessions_in(frame: bytes) -> set[str]:
    """Return the sessions that have records in this frame."""
    return {head.session for head in _decode_heads(payload_of_records(frame)) if head.kind in _OF_ONE_SESSION}


def changed_sessions(above: int, upto: int, read_frame: Callable[[int], bytes], may_continue: Callable[[int], bool]) -> Any:
    """Build the CHANGED_SESSIONS response. `may_continue` gets the number of sessions so far."""
    names: set[str] = set()
    while above < upto:
        heads = _decode_heads(payload_of_records(read_frame(above := above + 1)))
        if not _OF_ONE_SESSION.issuperset([head.kind for head in heads]):
            return None
        names.update([head.session for head in heads])
        if not may_continue(len(names)):
            break
    return [[name for name in names if not name.startswith(RESERVED)], above]
