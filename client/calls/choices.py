"""What an operator can choose for a call whose recorded past does not fit its replay (``replay.premises``). Pure."""

from enum import IntEnum

from trilogue.actors.protocol.errors import UsageError


class Choice(IntEnum):
    """The values are stored."""

    ANYWAY = 1  # The call goes on with its journal. If a recorded failure ends it, that request runs again.
    AFRESH = 2  # The call's children are stopped. It then runs without its journal, under a new key.


def choice_of(*, anyway: bool, afresh: bool) -> Choice | None:
    """Return the choice that these options make. Raises `UsageError` if they make both."""
    if anyway and afresh:
        raise UsageError("a call either goes on anyway or starts afresh: choose one")
    return Choice.ANYWAY if anyway else Choice.AFRESH if afresh else None
