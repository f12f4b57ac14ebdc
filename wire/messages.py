"""The form of all messages, and those that every actor serves.

A message is a msgpack array: its tag, then its fields. A tag is never reused with another meaning. The sender of a
`Request[T]` gets exactly one `Reply`, whose value is a `T`. All other messages are one-way.

Decoding checks the declared types and ranges, and a mismatch closes the connection. A receiver checks only what depends on its
state or its limits, or deserves a refusal that a user can read. A field of the type `Any` has a parser of its own.

A later version declares new messages in place of changed ones, and sends them only on connections whose `version` is high
enough. Only the maps in WHERE, STATUS, WRITTEN and GATEWAY may gain keys at any time, because readers ignore unknown keys.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from functools import cache, reduce
from operator import or_
from typing import Annotated, Any, Final, get_args

from msgspec import Meta, Raw, Struct, msgpack

type Count = Annotated[int, Meta(ge=0)]
type Positive = Annotated[int, Meta(gt=0)]
type Ordinal = Annotated[int, Meta(ge=0, lt=1 << 62)]  # Sums of these still fit into 64 bits.
type Addresses = list[str]


class Right(Enum):
    """What a token needs to send a message."""

    SYSTEM = auto()  # No restricted token has it.
    NONE = auto()
    WATCH = auto()
    READ_SOME = auto()  # The receiver leaves out the sessions that the token may not read.
    READ_ALL = auto()
    READ = auto()  # This one and the next two are needed for each of the message's `named_sessions`.
    TRIM = auto()
    CALL = auto()
    WRITE_RUNS = auto()  # For the session and the sender of each run
    MUTATE = auto()  # Whatever the mutation's action needs


class Message(Struct, array_like=True, forbid_unknown_fields=True):
    """The base of all messages."""

    @property
    def right(self) -> Right:
        """A message that declares no other right is refused to every restricted token."""
        return Right.SYSTEM

    def named_sessions(self: Any) -> Iterable[str]:
        """Return the sessions for which the `right` is needed."""
        return [self.session] if "session" in self.__struct_fields__ else list(self.sessions)

    @classmethod
    def label(cls) -> str:
        """Return the name for error texts, such as END_HOLD."""
        return re.sub(r"\B(?=[A-Z])", "_", cls.__name__).upper()


class Request[Value](Message, kw_only=True):
    """A message that gets a reply. The connection that sends it chooses the `id`."""

    id: int = 0


class Reply[Value](Message, tag=1):
    """The response to the request `id`. Unless `code` is 0, it is a refusal, and the value is its text."""

    id: int
    code: int
    value: Value


class Ping(Request[list[Any]], tag=2):
    """Returns the actor's role and name. A SessionActor and a Supervisor add their state."""

    right = Right.NONE


class Where(Request[dict[str, Any]], tag=3):
    """Returns {cluster, partitions, generation, addresses, actors, writers}, without `writers` if they are unknown."""

    actors: dict[str, str] | None = None  # A Supervisor gives a store these addresses, for its own responses.

    @property
    def right(self) -> Right:
        return Right.NONE if self.actors is None else Right.SYSTEM


class Status(Request[Any], tag=4):
    """Returns the map for `trilogue status`, whose keys depend on the actor's role."""

    right = Right.WATCH


class Goodbye(Message, tag=5):
    """Says why the connection is being closed. Every version understands it, even during the handshake."""

    reason: str


class Logs(Request[list[Any]], tag=6):
    """Returns the `last` log events of at least this level since the time `after`, of all actors on the machine."""

    right = Right.WATCH
    after: str
    level: int
    last: Positive


def _plain(value: object) -> object:
    """Convert a program's subclass of a basic type, such as `numpy.str_`, without calling its methods."""
    for basic in (str, int, float, bytes):
        if isinstance(value, basic):
            return basic.__getnewargs__(value)[0]  # type: ignore[arg-type]
    raise TypeError(f"a message cannot have a value of the type {type(value).__name__}")


encoder: Final = msgpack.Encoder(enc_hook=_plain)


def declared(base: type[Message] = Message) -> Iterator[type[Message]]:
    """Yield all types of messages."""
    for kind in base.__subclasses__():
        if kind.__struct_config__.tag is not None:
            yield kind
        yield from declared(kind)


@cache
def message_decoder() -> Callable[[bytes | memoryview], Any]:
    """Return the function that decodes any message. A reply's value stays `Raw`, because its type depends on the request."""
    return msgpack.Decoder(reduce(or_, (Reply[Raw] if kind is Reply else kind for kind in declared()))).decode


@cache
def value_decoder(request: Any) -> Callable[[Raw], Any]:
    """Return the function that decodes the value in a reply to this type of request."""
    [value] = get_args(request.__orig_bases__[0])
    return msgpack.Decoder(value).decode
