"""All errors that trilogue raises to users.

Each message explains what to do next. Ray carries errors between processes, so each error must be picklable. Its constructor
therefore passes positional arguments to ``super().__init__``.

::

    TrilogueError
    ├── UsageError                the call is invalid: nothing was stored, and repeating it fails again
    │   ├── InvalidSession        not a non-empty UTF-8 string of at most 255 bytes
    │   ├── InvalidSender         empty, too long, or contains control characters
    │   ├── InvalidBatch          the batch is empty, or has too many messages; or `post_many` exceeds the outbox
    │   ├── InvalidHeaders        the headers do not map text to text, or exceed their bounds
    │   ├── InvalidKey            the idempotency key is not a non-empty UTF-8 string of at most 255 bytes
    │   ├── InvalidArguments      the arguments of a call do not match the method's signature
    │   ├── InvalidRange          `after`, `limit`, `last` or `credit` is out of range
    │   ├── NumberTooHigh         `write` would leave a gap; `expected` is the next number
    │   ├── MessageTooLarge       the body exceeds `body_bytes_max`
    │   ├── InvalidImport         the input of an import has bad rows, or cannot be read
    │   └── InvalidSettings       invalid partitions, copies, stores or address
    ├── ConflictingKey            the idempotency key was already used in this session for a different message
    ├── ConflictingRetry          the number was already used, by another `write` or a copied outbox
    ├── ImportConflict            a session has other messages at the seqs of an import, or is closed
    ├── UnexpectedSeq             the session does not end at `expected_seq`, but at `last_seq`: nothing was changed
    ├── OutboxInUse               another process holds the outbox file
    ├── OutboxUnusable            the file is not an outbox, is from a newer version or another system, or its disk failed
    │   └── OutboxDiskFull        the disk is full: refused messages are not stored; sending resumes once space is freed
    ├── ClientClosed              the client was closed
    │   └── Unsent                … while `count` messages in an in-memory outbox were not acked
    ├── GivenUp                   the message passed its deadline or was cancelled; see `may_be_stored`
    ├── PostsFailed               some messages of `post_many` were not acked; see `errors` and `acks`
    ├── NotAuthorized             a token or certificate is wrong or missing
    │   ├── VersionMismatch       one side is too old for the other and must be upgraded; the token is not the cause
    │   └── Forbidden             the token lacks the right for this operation: nothing was done
    ├── ProtocolError             the peer does not speak this protocol, or sent a malformed wire frame
    ├── Overloaded                a limit was reached: wait (`drain`), then retry
    ├── Unavailable               a temporary failure; after `send`, the message may have been stored
    │   └── CallTimeout           a call to a durable actor has not returned in time, and may still run
    │       └── CallStalled       … because it is retried or parked after an error
    ├── ProofOfLoss               the system lost acked data, or was restored from a backup under a running client
    ├── HistoryTrimmed            the requested messages no longer exist; `first_available` is the next readable seq
    ├── SessionClosed             the session was closed and accepts no more messages
    ├── SessionParked             a handler has failed on this session, or the session was paused
    ├── CallFailed                an actor's method has raised; the error is also an instance of the original class
    ├── NoResult                  a call has no result: it was one-way, skipped or forgotten, or its result has expired
    ├── TerminalError             raised by a handler or a step: the event must not be retried
    ├── DataError                 the data directory cannot be used
    │   ├── DirectoryInUse        another process holds it
    │   ├── WrongCluster          it belongs to another cluster
    │   ├── NewerFormat           it was written by a newer version
    │   ├── DirectoryUnusable     it is not writable, or is on tmpfs
    │   ├── ServerUnusable        a store's Redis server does not respond, or cannot give the required guarantees
    │   └── Corrupt               committed data is damaged
    └── LaunchError               the system could not be started as requested
        └── SettingsDiffer        it is running with different settings, or its data was created with them
"""

from collections.abc import Mapping
from typing import Any

from trilogue.actors.protocol.messages import Ack


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, such as "1 message" or "2,000 messages"."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


class TrilogueError(Exception):
    """The base class of all errors that trilogue raises. `str(error)` is a single line that explains what to do next."""


class UsageError(TrilogueError):
    """The call is invalid. Nothing was stored, and repeating the call fails again."""


class InvalidArguments(UsageError, TypeError):
    """The arguments of a call to a durable actor do not match the method's signature or its type hints."""


class InvalidSession(UsageError, ValueError):
    """The session id is not a non-empty UTF-8 string of at most 255 bytes."""


class InvalidSender(UsageError, ValueError):
    """The sender name is empty, too long, or contains control characters."""


class InvalidKey(UsageError, ValueError):
    """The idempotency key is not a non-empty UTF-8 string of at most 255 bytes."""


class InvalidBatch(UsageError, ValueError):
    """The batch is empty, or has more than 1,000 messages. Or the messages of a `post_many` exceed the outbox's capacity."""


class InvalidHeaders(UsageError, ValueError):
    """The headers do not map text to text, or exceed a limit: 64 headers, 255 bytes per name, or 8,192 bytes in total."""


class InvalidRange(UsageError, ValueError):
    """`after`, `limit`, `last` or `credit` is out of range, or a cursor is invalid, for example after a restore or a move."""


class NumberTooHigh(UsageError, ValueError):
    """The number passed to `write` would leave a gap. Nothing was stored; `expected` is the next valid number."""

    def __init__(self, text: str, expected: int) -> None:
        super().__init__(text, expected)
        self.expected = expected

    def __str__(self) -> str:
        return str(self.args[0])


class MessageTooLarge(UsageError, ValueError):
    """The message body, together with its headers, exceeds `Limits.body_bytes_max`."""


class InvalidImport(UsageError, ValueError):
    """The input of an import has bad rows, or cannot be read. The message names the lines. Nothing was stored."""


class InvalidSettings(UsageError, ValueError):
    """The partitions, copies, stores or address are invalid. Nothing was started or changed."""


class ConflictingRetry(TrilogueError):
    """The message's number was already used for another message. This message was **not** stored.

    If `write` raises this, another call used the number first. If `send` raises it, the outbox file was copied or restored.
    The client then sends later messages under a new sender id.
    """


class ImportConflict(TrilogueError):
    """An import cannot write to a session: the session is closed, or already has different messages at the imported seqs.

    The error text names the affected sessions, and says how the import ended.
    """


class ConflictingKey(TrilogueError):
    """The idempotency key was used in this session within the last 24 hours for a message with another body or other headers.

    This message was **not** stored. Later messages from the same sender are not affected. If `send_batch` raises this, the
    sender has already used the key for a different batch, and no message of this batch was stored.
    """

    _original_seq = 0  # The seq of the key's first message.


class UnexpectedSeq(TrilogueError):
    """The session does not end at `expected_seq`, so nothing was stored or deleted. `last_seq` is its actual last seq."""

    def __init__(self, session: str, expected_seq: int, last_seq: int) -> None:
        super().__init__(session, expected_seq, last_seq)
        self.session = session
        self.expected_seq = expected_seq
        self.last_seq = last_seq

    def __str__(self) -> str:
        text = f"session {self.session!r} ends at seq {self.last_seq}, not at {self.expected_seq}, so nothing was changed"
        return f"{text}: read the session, and decide again"


class OutboxInUse(TrilogueError):
    """Another process holds this outbox file."""


class OutboxUnusable(TrilogueError):
    """The file is not an outbox, was written by a newer version, belongs to another system, or its disk failed."""


class OutboxDiskFull(OutboxUnusable):
    """The outbox file's disk is full or over quota. The message was not stored. Sending continues once space is freed."""


class ClientClosed(TrilogueError):
    """The client was closed before the operation finished. Messages that remain in an outbox file are sent by the next
    client that opens the file."""


class Unsent(ClientClosed):
    """The client was closed with `count` unacked messages in an in-memory outbox. Each is stored once or not at all."""

    def __init__(self, count: int) -> None:
        super().__init__(count)
        self.count = count

    def __str__(self) -> str:
        were = "was" if self.count == 1 else "were"
        return (
            f"{counted(self.count, 'message')} {were} not acked when the client closed, and its outbox was in memory: "
            "each is stored once or not at all; pass Client(outbox=FILE) to keep them"
        )


class GivenUp(TrilogueError):
    """The message was abandoned because its deadline passed or it was cancelled. No process sends it again.

    If `may_be_stored` is false, the message is not stored and never will be. If it is true, the message was in flight and no
    response arrived. The message is then stored once or not at all; read the session to find out which.
    """

    def __init__(self, text: str, may_be_stored: bool) -> None:
        super().__init__(text, may_be_stored)
        self.may_be_stored = may_be_stored

    def __str__(self) -> str:
        return str(self.args[0])


class PostsFailed(TrilogueError):
    """At least one message of a `post_many` was not acked. The other messages are stored, so do not repeat the whole call.

    `errors` maps the position of each such message, in ascending order, to the error that `post` would have reported for it.
    That error says whether the message may be stored. `acks` has the `Ack` of every message, or None if it has an error.
    """

    def __init__(self, errors: dict[int, TrilogueError], acks: list[Ack | None]) -> None:
        position, error = next(iter(errors.items()))
        text = f"{len(errors):,} of {counted(len(acks), 'message')} got no ack (see `errors` and `acks`)"
        super().__init__(f"{text}; the first is messages[{position}], with {type(error).__name__}: {error}")
        self.errors = errors
        self.acks = acks

    def __reduce__(self) -> tuple[Any, ...]:
        # `args` has only the text, because asyncio logs them, and the outcomes can have megabytes.
        return PostsFailed, (self.errors, self.acks), vars(self)


class NotAuthorized(TrilogueError):
    """A token or a certificate is wrong or missing. Catch the subclass `VersionMismatch` first: it is not about credentials."""


class VersionMismatch(NotAuthorized):
    """Two processes share no protocol version.

    The error text says which side to upgrade; a different token does not help.
    """


class Forbidden(NotAuthorized):
    """The token lacks the right for this operation. Nothing was done."""


class ProtocolError(TrilogueError):
    """The peer does not speak this protocol, or sent a malformed wire frame. Only that connection is closed."""


class Overloaded(TrilogueError):
    """A limit was reached and nothing was stored. Wait (`drain`), then submit the message again."""


class Unavailable(TrilogueError):
    """The system is temporarily unable to serve the request. A message that was already submitted *may* have been stored."""


class CallTimeout(Unavailable, TimeoutError):
    """A call to a durable actor has not returned in time. It may still run, but takes effect at most once.

    `seq` identifies the call, so its handle can fetch the result later. It is None if the call was not acked yet, or is
    read-only.
    """

    def __init__(self, text: str, seq: int | None = None) -> None:
        super().__init__(text)
        self.seq = seq


class CallStalled(CallTimeout):
    """A call has raised an error after it had begun work. It has not ended: its steps still run, or it is retried or parked.

    A new call would repeat that work. Get the handle of `seq` and await its `result()` later, or repeat the call with its
    idempotency key. `type_name` and `message` describe the error, which may be that of a child. A restricted caller gets no
    message.
    """

    def __init__(self, text: str, seq: int | None = None, type_name: str = "", message: str = "") -> None:
        super().__init__(text, seq)
        self.type_name = type_name
        self.message = message


class ProofOfLoss(TrilogueError):
    """The system has lost data that it had acked, or was restored from a backup while the client was open.

    After a restore, the client has closed itself: open a new one. If your outbox file is newer than the backup, a send raises
    this once for each partition: send that message again.

    If there was no restore, stop sending and run `trilogue verify`.
    """


class HistoryTrimmed(TrilogueError):
    """The requested messages no longer exist.

    They were trimmed explicitly, expired under the retention passed to `up`, or lost on every store (which `trilogue verify`
    reports). `first_gone` is the first missing seq. `first_available` is the next readable seq, or the seq that the next
    message will get. One `sync` can cover several sessions, so `gone` maps each affected session to its `first_available`.
    """

    session: str
    first_gone: int
    first_available: int
    gone: dict[str, int]

    def __init__(
        self, session: str, first_gone: int, first_available: int, gone: Mapping[str, int] | None = None, *, advice: str = ""
    ) -> None:
        super().__init__(session, first_gone, first_available)
        self._advice = advice or f"read on with after={first_available - 1}"
        self.session = session
        self.first_gone = first_gone
        self.first_available = first_available
        self.gone = dict(gone or {session: first_available})

    def __str__(self) -> str:
        last = self.first_available - 1
        which = f"message {last} is" if last == self.first_gone else f"messages {self.first_gone} to {last} are"
        others = f"; so are messages of {counted(len(self.gone) - 1, 'other session')}" if len(self.gone) > 1 else ""
        return f"{which} gone from session {self.session!r}: {self._advice}{others}"


class SessionClosed(TrilogueError):
    """The session was closed through a gateway. This message was **not** stored."""


class SessionParked(TrilogueError):
    """A handler has failed repeatedly on this session, or the session was paused. See `trilogue handlers status`."""


class CallFailed(TrilogueError):
    """A method of a durable actor has raised an exception. The actor's state is unchanged, and nothing was sent.

    If the exception's class is loaded in the caller's program, this error is also an instance of that class. `type_name`,
    `message` and `traceback` describe the original. If the failed call has since been resumed, `resumed_as` is the seq of the
    new call. It is None otherwise.
    """

    # These attributes must have no defaults. Ray wraps a task's error in a subclass that forwards attributes through
    # `__getattr__`, but Python would find a default first, and return it instead of the real value.
    type_name: str
    message: str
    traceback: str
    resumed_as: int | None


class NoResult(TrilogueError):
    """A call has no result: it was one-way, an operator skipped it, its actor was forgotten, or the result has expired.

    If the call has since been resumed, `resumed_as` is the seq of the new call. It is None otherwise.
    """

    resumed_as: int | None = None


class TerminalError(TrilogueError):
    """Raise this in a handler, an actor's method or a `ctx.once` step if a retry cannot help.

    If a caller waits for the method's result, it gets the error. If nobody waits, the event is parked or dead-lettered at once.
    """


class DataError(TrilogueError):
    """The data directory cannot be used in its current state."""


class DirectoryInUse(DataError):
    """Another process holds the directory's lock."""


class WrongCluster(DataError):
    """The directory belongs to another cluster."""


class NewerFormat(DataError):
    """The directory was written by a newer version."""


class DirectoryUnusable(DataError):
    """The directory is not writable, or is on a file system where `fdatasync` has no effect (tmpfs)."""


class ServerUnusable(DataError):
    """A store's Redis server does not respond, or cannot give the guarantees that a store needs. Its data was not changed."""


class Corrupt(DataError):
    """Committed data is damaged. The store serves no requests, and nothing was changed on disk."""


class LaunchError(TrilogueError):
    """The system could not be started as requested."""


class SettingsDiffer(LaunchError):
    """The system is running with different settings, or its data was created with different settings."""
