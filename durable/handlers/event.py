"""`Event`: a message or a timer, as a handler receives it."""

from typing import NamedTuple

from trilogue.actors.protocol.messages import WithHeaders


class Event(NamedTuple):
    """A message or a timer of the session. For a timer, `timer` is its name and `seq` is 0.

    `own` is true if this handler sent the message to its own session. `at_us` is the Unix time in microseconds at which the
    message was stored or the timer was due.
    """

    session: str
    seq: int
    sender: str
    body: bytes
    own: bool
    timer: str
    at_us: int

    @property
    def headers(self) -> dict[str, str]:
        """The message's headers as a new dict, which is empty for a timer.

        This is a property, so it adds no field to the tuple.
        """
        return {}

    @property
    def sent_at_us(self) -> int:
        """The Unix time in microseconds at which an imported message was originally sent. For other events it is `at_us`."""
        return self.at_us


class EventWithHeaders(WithHeaders, Event):
    """An `Event` for a message that has headers, or was imported."""

    imported_time_us: int | None = None

    @property
    def sent_at_us(self) -> int:
        return self.at_us if self.imported_time_us is None else self.imported_time_us
