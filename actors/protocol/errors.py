"""All errors that users see.

Each message says what to do next. Each error can be pickled (it gives positional arguments to ``super().__init__``), since Ray
carries it between processes.

::

    TrilogueError
    ├── UsageError                a mistake in the call: nothing was stored, the same call fails again
    │   ├── InvalidSession        not a non-empty UTF-8 string of at most 255 bytes
    │   ├── InvalidSender         empty, too long, or with control characters
    │   ├── InvalidKey            an idempotency key that is no non-empty UTF-8 string of at most 255 bytes
    │   ├── InvalidRange          `after`, `limit`, `last` or `credit` out of bounds
    │   ├── NumberTooHigh         `write` would leave a gap; `expected` is the next number
    │   ├── MessageTooLarge       the body is above `body_bytes_max`
    │   └── InvalidSettings       partitions, copies, stores or an address that make no sense
    ├── ConflictingKey            this idempotency key was used in this session before, for another body
    ├── ConflictingRetry          this number was used before, for another body: by another `write`, or a copied outbox
    ├── OutboxInUse               another process holds this outbox file
    ├── OutboxUnusable            not an outbox, from a newer version, or its disk failed
    │   └── OutboxDiskFull        its disk is full: refused messages are not stored; with room there it takes messages again
    ├── ClientClosed              the client was closed
    │   └── Unsent                … while messages of an outbox in memory were not acked: `count` of them
    ├── GivenUp                   the message was given up: by its deadline, or by `cancel`; see `may_be_stored`
    ├── NotAuthorized             a token or a certificate is wrong or missing
    │   ├── VersionMismatch       not the token: one side is too old for the other, and must be upgraded
    │   └── Forbidden             the token has not the right to do this: nothing was done
    ├── ProtocolError             the peer does not speak this protocol, or its frame is malformed
    ├── Overloaded                a bound is reached: wait (`drain`), then try again
    ├── Unavailable               the system cannot do it now; it may later. For `send`: the message may have been stored
    ├── ProofOfLoss               the system forgot what it had acked: stop, and run `trilogue verify`
    ├── HistoryTrimmed            what was asked for is gone; `first_available` says where the session goes on
    ├── SessionClosed             the session was closed, and takes no more messages
    ├── SessionParked             a handler has failed on this session, or it was paused
    ├── TerminalError             raised by a handler or a step: this event must not be retried
    ├── DataError                 something is wrong with the data directory
    │   ├── DirectoryInUse        another process holds it
    │   ├── WrongCluster          it belongs to another cluster
    │   ├── NewerFormat           it was written by a newer version
    │   ├── DirectoryUnusable     it cannot be written, or lies on tmpfs
    │   ├── ServerUnusable        a store's Redis server does not answer, or cannot promise what a store must
    │   └── Corrupt               bytes that were known to be committed are damaged
    └── LaunchError               the system could not be started as asked
        └── SettingsDiffer        it runs, or its data was created, with other settings
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, overload

from trilogue.actors.protocol.deprecation import warn_deprecated


def counted(count: int, noun: str) -> str:
    """ "1 message", "2,000 messages": for sentences in errors and elsewhere."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


class TrilogueError(Exception):
    """The base of all errors that trilogue raises. `str(error)` is one line that says what to do next."""


class UsageError(TrilogueError):
    """A mistake in the call: nothing was stored, and the same call would fail again."""


class InvalidSession(UsageError, ValueError):
    """The session's id is not a non-empty UTF-8 string of at most 255 bytes."""


class InvalidSender(UsageError, ValueError):
    """The sender's name is empty, too long, or holds control characters."""


class InvalidKey(UsageError, ValueError):
    """The idempotency key is not a non-empty UTF-8 string of at most 255 bytes."""


class InvalidRange(UsageError, ValueError):
    """An `after`, `limit`, `last` or credit is out of its bounds."""


class NumberTooHigh(UsageError, ValueError):
    """The number of a `write` would leave a gap. Nothing was stored; `expected` is the number that is next."""

    def __init__(self, text: str, expected: int) -> None:
        super().__init__(text, expected)
        self.expected = expected

    def __str__(self) -> str:
        return str(self.args[0])


class MessageTooLarge(UsageError, ValueError):
    """The body is above `body_bytes_max`."""


class InvalidSettings(UsageError, ValueError):
    """Partitions, copies, stores or an address that make no sense: nothing was started or changed."""


class ConflictingRetry(TrilogueError):
    """The message's number was used before, for another body. This message was **not** stored.

    After `write`: another writer was faster. After `send`: the outbox was copied or restored, and later messages go on under a
    new sender_id.
    """


class ConflictingKey(TrilogueError):
    """This idempotency key was used in this session during the last 24 hours, for a message with another body.

    This message was **not** stored. The sender's later ones are.
    """


class OutboxInUse(TrilogueError):
    """Another process holds this outbox file."""


class OutboxUnusable(TrilogueError):
    """The file is no outbox, is from a newer version, or its disk failed."""


class OutboxDiskFull(OutboxUnusable):
    """The disk of the outbox's file is full, or a quota is used up: nothing was stored. With room there, the client goes on."""


class ClientClosed(TrilogueError):
    """The client was closed before this was done. A message that it left in an outbox's file is sent by the next client."""


class Unsent(ClientClosed):
    """The client was closed while `count` messages of an outbox in memory were not acked: each stored once or not at all."""

    def __init__(self, count: int) -> None:
        super().__init__(count)
        self.count = count

    def __str__(self) -> str:
        were = "was" if self.count == 1 else "were"
        return (
            f"{counted(self.count, 'message')} {were} not acked when the client closed, and its outbox was in memory: "
            "each is stored once or not at all; give Client(outbox=FILE) to keep them"
        )


class GivenUp(TrilogueError):
    """This message was given up: its deadline passed, or it was cancelled. No process sends it again.

    If `may_be_stored` is false, it is not stored, and never will be. If it is true, the message was on its way and no answer
    came: read the session to find out whether it is there, once.
    """

    def __init__(self, text: str, may_be_stored: bool) -> None:
        super().__init__(text, may_be_stored)
        self.may_be_stored = may_be_stored

    def __str__(self) -> str:
        return str(self.args[0])


class NotAuthorized(TrilogueError):
    """A token or a certificate is wrong or missing. Catch `VersionMismatch` first: it is not about credentials."""


class VersionMismatch(NotAuthorized):
    """Two processes have no protocol version in common. The message names the side to upgrade; another token does not help."""


class Forbidden(NotAuthorized):
    """The token has not the right to do this. Nothing was done."""


class ProtocolError(TrilogueError):
    """The peer does not speak this protocol, or sent a malformed frame. Only that connection ends."""


class Overloaded(TrilogueError):
    """A bound is reached. Nothing was stored: wait (`drain`), then hand it over again."""


class Unavailable(TrilogueError):
    """The system cannot do it now. Raised for a message that was handed over, it *may* have been stored."""


class ProofOfLoss(TrilogueError):
    """The system no longer has what it had acked. Stop sending and run `trilogue verify`."""


class HistoryTrimmed(TrilogueError):
    """Messages that were asked for are gone: trimmed by hand, removed by the retention that `up` was given, or lost on every
    store (`trilogue verify` says so then).

    The messages from `first_gone` on are gone. `first_available` is the next seq that can be read, or that the next message
    will get. `gone` is a mapping {session: first_available}: `sync` can name several sessions at once.

    The constructor takes `(session, first_gone, first_available, gone=None)`. The form without `first_gone` is deprecated, and
    means that the messages from 1 on are gone.
    """

    session: str
    first_gone: int
    first_available: int
    gone: dict[str, int]

    @overload
    def __init__(self, session: str, first_gone: int, first_available: int, gone: Mapping[str, int] | None = None) -> None: ...

    @overload
    def __init__(self, session: str, first_available: int, gone: Mapping[str, int] | None = None) -> None: ...

    def __init__(self, session: str, *args: Any, **kwargs: Any) -> None:
        seqs = [value for value in args if value is not None and not isinstance(value, Mapping)]
        if "first_gone" not in kwargs and len(seqs) + ("first_available" in kwargs) == 1:
            warn_deprecated("HistoryTrimmed(session, first_available)", "pass (session, first_gone, first_available)")
            args = (1, *args)
        self._initialize(session, *args, **kwargs)

    def _initialize(self, session: str, first_gone: int, first_available: int, gone: Mapping[str, int] | None = None) -> None:
        super().__init__(session, first_gone, first_available)
        self.session, self.first_gone, self.first_available = session, first_gone, first_available
        self.gone = dict(gone or {session: first_available})

    def __str__(self) -> str:
        last = self.first_available - 1
        which = f"message {last} is" if last == self.first_gone else f"messages {self.first_gone} to {last} are"
        others = f"; so are messages of {counted(len(self.gone) - 1, 'other session')}" if len(self.gone) > 1 else ""
        return f"{which} gone from session {self.session!r}: read on with after={last}{others}"


class SessionClosed(TrilogueError):
    """The session was closed through a gateway. This message was **not** stored."""


class SessionParked(TrilogueError):
    """A handler has failed on this session again and again, or it was paused: `trilogue handlers status` says what to do."""


class TerminalError(TrilogueError):
    """Raise this in a handler or a step when a retry cannot help. The event is parked, or dead-lettered, at once."""


class DataError(TrilogueError):
    """The data directory cannot be used as it is."""


class DirectoryInUse(DataError):
    """Another process holds the directory's lock."""


class WrongCluster(DataError):
    """The directory belongs to another cluster."""


class NewerFormat(DataError):
    """The directory was written by a newer version."""


class DirectoryUnusable(DataError):
    """The directory cannot be written, or lies where `fdatasync` means nothing (tmpfs)."""


class ServerUnusable(DataError):
    """A store's Redis server does not answer, or cannot promise what a store must. Nothing was changed there."""


class Corrupt(DataError):
    """Bytes that were known to be committed are damaged. The store serves nothing; nothing was changed on disk."""


class LaunchError(TrilogueError):
    """The system could not be started as asked."""


class SettingsDiffer(LaunchError):
    """The system runs, or its data was created, with other settings."""
