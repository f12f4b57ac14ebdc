"""A worker's side of ``protocol.delivery.contests``: the commits on which it begins no event without a claim.

The watchdog's thread answers for a blocked worker. So a contest is noted before the begun event is read, and an event is noted
before the contests are read. At least one of the two threads then sees what the other has done.
"""

import threading
from collections import OrderedDict
from typing import Final

CONTESTED_SESSIONS_MAX: Final = 131_072


class Contested:
    """`numbers` has the number of each session's last contested commit. The oldest entries make room for new ones."""

    def __init__(self) -> None:
        self.numbers: OrderedDict[str, int] = OrderedDict()
        self._lock = threading.Lock()

    def note(self, session: str, number: int) -> None:
        """Note a contest. Any thread may call this."""
        with self._lock:
            self.numbers[session] = max(number, self.numbers.get(session, number))
            self.numbers.move_to_end(session)
            if len(self.numbers) > CONTESTED_SESSIONS_MAX:
                self.numbers.popitem(last=False)
