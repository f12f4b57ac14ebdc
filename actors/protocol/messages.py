"""The result types that trilogue returns to programs. Ray's pickles refer to them by this module's name."""

from typing import Any, NamedTuple, Self

import msgpack


class Message(NamedTuple):
    """One message of a session. `seq` defines the order; the timestamps are informational only.

    `edit` is `"replaced"` if the original body was replaced, and `"erased"` if it was erased (`body` is then empty). For an
    unedited message it is `""`.

    `sender_id` and `n` identify the message, so that the system recognizes its retries. Only the numbers of `Client.write`
    count a sender's messages in the session. Those of `send` and `post` have gaps.

    The tuple has these nine fields in every release, so unpacking it is safe. Later additions are attributes outside the tuple.
    """

    session: str
    seq: int
    sender: str
    sender_id: str
    n: int
    body: bytes
    sent_at_us: int
    stored_at_us: int
    edit: str = ""

    @property
    def unique_key(self) -> str:
        """The string `{session}_{seq}`, which is permanently unique across the system."""
        return f"{self.session}_{self.seq}"

    @property
    def headers(self) -> dict[str, str]:
        """The headers that the message was sent with, as a new dict. An erased message has none."""
        return {}


class WithHeaders:
    """Gives a named tuple the attribute `headers`. Messages without headers lack this mixin, and so its overhead."""

    packed_headers = b""

    @classmethod
    def of(cls, fields: tuple[Any, ...], packed_headers: bytes) -> Self:
        """Return the tuple `fields` with these packed headers (``format.headers``)."""
        made: Self = tuple.__new__(cls, fields)  # type: ignore[type-var]
        made.packed_headers = packed_headers
        return made

    @property
    def headers(self) -> dict[str, str]:
        """The headers, as a new dict."""
        return msgpack.unpackb(self.packed_headers) if self.packed_headers else {}

    def _replace(self, /, **changes: Any) -> Self:
        made: Self = super()._replace(**changes)  # type: ignore[misc]
        vars(made).update(vars(self))
        return made

    __replace__ = _replace  # For `copy.replace`.

    def __repr__(self) -> str:
        return f"{super().__repr__()[:-1]}, headers={self.headers!r})"


class MessageWithHeaders(WithHeaders, Message):
    """A `Message` that has headers, or an edit's form. Like any tuple, it is compared and hashed by its nine fields."""

    edit_form = 0  # A `BodyForm` as a plain number.

    def __repr__(self) -> str:
        return super().__repr__() if self.packed_headers else repr(Message._make(self))


def with_edit_form(message: Message, form: int) -> Message:
    """Return a replaced message that knows the form of its new body."""
    made = MessageWithHeaders.of(message, getattr(message, "packed_headers", b""))
    made.edit_form = int(form)
    return made


class Ack(NamedTuple):
    """Confirms that a message is stored. It gives the message's `seq`, and how many disks and machines hold the message.

    `duplicate` is true if the program had already sent the message. The message is then not stored again, and `seq` is the
    original message's seq. Duplicates are detected by idempotency key, or by number if an outbox file was copied or restored.
    The client's automatic retries do not count as duplicates.

    The tuple has these nine fields in every release, so unpacking it is safe. Later additions are attributes outside the tuple.
    """

    session: str
    seq: int
    sender: str
    sender_id: str
    n: int
    copies: int
    epoch: int
    duplicate: bool
    machines: int = 1


class SessionInfo(NamedTuple):
    """One session in a listing. Its available messages have the seqs `first_seq` to `last_seq`.

    `last_stored_at_us` is the last message's `Message.stored_at_us`. A session has no available messages if all were trimmed,
    or if it was created empty. In that case, `last_stored_at_us` is None and `first_seq` is `last_seq + 1`.
    """

    session: str
    first_seq: int
    last_seq: int
    last_stored_at_us: int | None


class Edit(NamedTuple):
    """Replaces the body of the message `seq`, or erases it if `body` is None.

    `revision` is the session's revision after this edit.
    """

    kind: int
    session: str
    seq: int
    revision: int
    stored_at_us: int
    body: bytes | None
