"""Where a partition stands in a move between two systems. Pure.

- A move has one live system. The target is *closed* from the first round to the end of the last one, and the source from the
  start of the last round on. A closed partition serves reads, but takes no writes, feeds no worker and expires nothing.
- The state is the newest message of an internal session. So it is ordered with the writes, and every later writer finds it.
- Only the import that has named the target's export may write to it (`wire.Mover`).
- Stored times never decrease within a log. So while a target is receiving, its clock is *held*: only copied messages advance it
  (``sequencing.copies``), and all other records get the time of the last one.
"""

from enum import IntEnum
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import ProtocolError

_TEXT_CHARACTERS_MAX: Final = 64
_NUMBERS_MAX: Final = 16


class MoveStage(IntEnum):
    """The values are stored."""

    NONE = 0
    LEFT = 1  # The source, since the last round.
    RECEIVING = 2
    FINISHING = 3  # The target has all messages, and gets the states and the grants.
    ARRIVED = 4


class MoveState(NamedTuple):
    """The order of the fields is the stored format."""

    stage: int = MoveStage.NONE
    closing: str = ""  # A random id for the closing of the source. A target has it from `FINISHING` on.
    source: str = ""  # The id of a target's source.
    restore: str = ""  # The id of that system's last restore.
    export: str = ""  # The id of the export that has all rounds.
    run: int = 0  # The export's run that the target has taken last.
    copied: tuple[int, ...] = ()  # Which files of the export a target has whole. Only the import interprets it.

    @classmethod
    def of(cls, item: Any) -> MoveState:
        """Parse an array, which a later version may extend. Raises `ProtocolError`."""
        match item:
            case [int(stage), str(closing), str(source), str(restore), str(export), int(run), *more] if (
                0 <= stage < len(MoveStage) and max(map(len, (closing, source, restore, export))) <= _TEXT_CHARACTERS_MAX
            ):
                copied = more[0] if more else ()
                if isinstance(copied, list | tuple) and len(copied) <= _NUMBERS_MAX and {*map(type, copied)} <= {int}:
                    return cls(stage, closing, source, restore, export, run, (*copied,))
        raise ProtocolError("the state of a move has an unknown shape")

    @property
    def is_target(self) -> bool:
        return self.stage in (MoveStage.RECEIVING, MoveStage.FINISHING)

    @property
    def refusal(self) -> str:
        """Why the partition is closed, or "" if it is not."""
        if self.is_target:
            return f"this system is closed until it has imported the last round of its move from the system {self.source}"
        if self.stage == MoveStage.LEFT:
            return "this system is closed, because the last round of a move has exported it: use the new system"
        return ""


NO_MOVE: Final = MoveState()
