"""The phases of a session in the ``dispatcher``, and the transitions between them. Pure.

The dispatcher decides a session's next step only in `READY` and in `RUNNING`. In each phase of `BLOCKED`, the session waits
for the response to one kind of effect, and other inputs are only noted. The response returns it to `RUNNING` if it has a
call at that time, and otherwise to `READY`. An ordinary call to a cached session takes this path::

    IDLE -> READY -> RUNNING -> READY -> COMMITTING -> READY -> IDLE

A new phase belongs to one of the two sets below, and needs its invariants in `tests/support/invariants.py`.
"""

from collections.abc import Mapping, Set
from enum import IntEnum, auto
from typing import Final


class Phase(IntEnum):  # A plain `Enum` computes its hash in Python, which would slow every transition.
    """What a session is doing. It is *busy* in every phase except `IDLE`."""

    IDLE = auto()  # It has no work. It may be cached.
    READY = auto()  # It has no call, and its next step is being decided. No session stays here after an input.
    RUNNING = auto()  # It waits only for its call.
    LOADING = auto()  # `LoadCommitEffect`
    LOADING_LOG = auto()  # `LoadLogEffect`
    TRIMMING_LOGS = auto()  # `TrimLogsEffect`
    READING = auto()  # `ReadMessagesEffect`
    SEARCHING = auto()  # `SearchMessagesEffect`
    DELETING = auto()  # `DeletePastEffect`
    FINDING_CHAIN = auto()  # `FindChainEffect`
    KEEPING = auto()  # `KeepFailureEffect`
    PUBLISHING = auto()  # `PublishNoteEffect`
    CLOSING = auto()  # `CloseFailuresEffect`
    CHECKING = auto()  # `CheckCommitEffect`
    DELAYED = auto()  # `DelayEffect`
    WRITING_CHUNKS = auto()  # `WriteChunksEffect`
    WRITING_VALUES = auto()  # `WriteValuesEffect`
    COMMITTING = auto()  # `WriteCommitEffect`
    SENDING = auto()  # One or more of `SendEffect`
    REBASING = auto()  # `RebaseEffect`


# Every call passes these phases, and a global is several times faster to read than an enum's attribute.
IDLE: Final = Phase.IDLE
READY: Final = Phase.READY
RUNNING: Final = Phase.RUNNING
COMMITTING: Final = Phase.COMMITTING

_ONLY_BETWEEN_CALLS: Final = {
    Phase.LOADING,
    Phase.LOADING_LOG,
    Phase.TRIMMING_LOGS,
    Phase.READING,
    Phase.SEARCHING,
    Phase.DELETING,
    Phase.FINDING_CHAIN,
    Phase.KEEPING,
    Phase.PUBLISHING,
}
_ALSO_DURING_CALLS: Final = {
    Phase.CHECKING,
    Phase.DELAYED,
    Phase.WRITING_CHUNKS,
    Phase.WRITING_VALUES,
    Phase.CLOSING,
    COMMITTING,
    Phase.SENDING,
}

BLOCKED: Final = frozenset({*_ONLY_BETWEEN_CALLS, *_ALSO_DURING_CALLS, Phase.REBASING})

TRANSITIONS: Final[Mapping[Phase, Set[Phase]]] = {
    IDLE: {READY},
    READY: {IDLE, RUNNING, Phase.REBASING, *_ONLY_BETWEEN_CALLS, *_ALSO_DURING_CALLS},
    RUNNING: {READY, Phase.REBASING, *_ALSO_DURING_CALLS},
    **{phase: {READY} for phase in _ONLY_BETWEEN_CALLS},
    **{phase: {READY, RUNNING} for phase in (*_ALSO_DURING_CALLS, Phase.REBASING)},
}
"""The phases that may follow each phase."""
