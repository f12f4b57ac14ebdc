"""Finds a time for the messages that have none. Rules:

1. A filler, or a row without a time, gets the time of the previous message of its session. At the start of a session, it gets
   the first time that follows. A time in the future is not passed on.
2. Only in a session without any time do the messages get the time of the import.
3. An assumed time is neither hashed nor compared, because it is no part of the input.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from trilogue.data_tools.importing.findings import InputFindings

UNDATED_ROWS: Final = "rows without a time got the time of the previous row of their session, or else of the next one"
UNDATED_SESSIONS: Final = "no row of these sessions has a time in the past, so rows without one get the time of the import"


class Dating:
    """Dates one session of an input that has times. `times_us` yields the time of each of its messages, or None."""

    def __init__(self, session: str, times_us: Iterable[int | None], now_us: int, findings: InputFindings) -> None:
        self._now_us = now_us
        self._findings = findings
        self._known_us = next((one for one in times_us if one is not None and one <= now_us), None)
        if self._known_us is None:
            findings.warn(UNDATED_SESSIONS, session=session)

    def completed(self, times_us: Sequence[int | None], are_rows: Sequence[bool]) -> list[int | None]:
        """Return the times of the session's next messages. `are_rows` is false for a filler."""
        completed = []
        for time_us, is_row in zip(times_us, are_rows, strict=True):
            if time_us is None and is_row and self._known_us is not None:
                self._findings.warn(UNDATED_ROWS, 1)
            elif time_us is not None and time_us <= self._now_us:
                self._known_us = time_us
            completed.append(self._known_us if time_us is None else time_us)
        return completed
