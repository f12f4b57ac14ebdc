"""The settings of an actor: what its constructor is given. Frozen, since Ray pickles them (`by_name`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final, Protocol, TypeVar

from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.trust import Trust

Kind = TypeVar("Kind")


def by_name(self: Any) -> tuple[Callable[..., Any], tuple[Any, ...]]:
    """The `__reduce__` of a dataclass that Ray sends to another process, or keeps for an actor's restart.

    That process may run another version of this program. So fields are pickled by their names, without those that have their
    default value: each version uses its own `limits`. A new field needs a default, and no name gets a second meaning.
    """
    said = {one.name: value for one in fields(self) if (value := getattr(self, one.name)) != one.default}
    return made_of, (type(self), said)


def made_of(kind: type[Kind], said: Mapping[str, Any]) -> Kind:
    """A dataclass or NamedTuple with these fields; unknown ones are ignored. Raises `TypeError` if one without a default is
    missing.

    Ray keeps the name of this function in what it stores, so it must not change.
    """
    known: tuple[str, ...] = getattr(kind, "__match_args__", ())
    return kind(**{name: said[name] for name in known if name in said})


@dataclass(frozen=True, slots=True)
class Credentials:
    """The user name and password for a Redis server. They are never printed."""

    username: str = field(default="", repr=False)
    password: str = field(default="", repr=False)
    __reduce__ = by_name


NOBODY: Final = Credentials()


@dataclass(frozen=True, slots=True)
class StoreConfig:
    """One store: where its directory is and where it listens. `listen` is "host:port"; port 0 takes any.

    With a `url`, its journal is on that Redis server, and the directory holds what belongs to this machine: the lock, the
    votes, the index, and the witness (what the server has confirmed).

    `data` is the system's data directory, with the token file and the logs; `system` is its name in logs and metrics. `tls` and
    `mutual` are those of its `Trust`.
    """

    name: str
    directory: str
    cluster_id: str
    log_id: int
    partitions: int
    token: str = field(repr=False)
    listen: str
    allow_tmpfs: bool = False
    limits: Limits = DEFAULT_LIMITS
    url: str = ""
    credentials: Credentials = NOBODY
    data: str = ""
    system: str = ""
    tls: str = ""
    mutual: bool = False
    __reduce__ = by_name


@dataclass(frozen=True, slots=True)
class SessionConfig:
    """One SessionActor. It starts as a spare; the Supervisor tells it which partition to take (`TAKE`), and when the system
    changes (`PLAN`).

    Each frame is written to `copies` stores, or to `min_copies` at least while there are no more. `leaving` stores are replaced
    as soon as others are there. `first_stores` are those that the data was created with (empty: all of `stores`). Messages
    older than `keep_s` are removed, and the oldest ones of a partition with more than `keep_bytes` (0: no limit). The fields
    from `data` on are those of a `StoreConfig`.
    """

    name: str
    partitions: int
    cluster_id: str
    log_id: int
    stores: tuple[str, ...]
    copies: int
    min_copies: int
    token: str = field(repr=False)
    listen: str
    limits: Limits = DEFAULT_LIMITS
    first_stores: tuple[str, ...] = ()
    leaving: tuple[str, ...] = ()
    keep_s: int = 0
    keep_bytes: int = 0
    data: str = ""
    system: str = ""
    tls: str = ""
    mutual: bool = False
    __reduce__ = by_name

    def ensemble(self, partition: int) -> tuple[str, ...]:
        """The stores on which a new partition begins: always the same ones, however many are added. Later its record in the
        register says where it is.
        """
        return preferred_stores(self.first_stores or self.stores, self.copies, partition)


def trust_of(config: StoreConfig | SessionConfig) -> Trust:
    """The actor's tokens and certificates. Ray restarts it with the token of its first start, so the file counts."""
    return Trust(config.token, config.data and f"{config.data}/token", config.tls, config.mutual)


def preferred_stores(stores: tuple[str, ...], copies: int, partition: int) -> tuple[str, ...]:
    """`copies` of the stores, or all; others for each partition, so that all stores share the load."""
    return tuple(stores[(partition + k) % len(stores)] for k in range(min(copies, len(stores))))


class AddressBook(Protocol):
    """Finds an actor by its name. Ray's directory in production, a dictionary in tests."""

    async def address_of(self, name: str) -> str:
        """The actor's "host:port". Raises `Unavailable` when it is not known now."""
        ...
