"""The configuration passed to each actor's constructor. The classes are frozen because Ray pickles them (see `by_name`)."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final, Protocol

from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits


def by_name(self: Any) -> tuple[Callable[..., Any], tuple[Any, ...]]:
    """Implement `__reduce__` for a dataclass that Ray sends to another process or keeps for an actor's restart.

    The receiver may run another release, so fields are pickled by name. A field that has its default value is omitted, so that
    each release applies its own defaults, such as its `limits`. A new field needs a default, and a field's name must never
    change its meaning.
    """
    values = {one.name: value for one in fields(self) if (value := getattr(self, one.name)) != one.default}
    return made_of, (type(self), values)


def made_of[Kind](kind: type[Kind], values: Mapping[str, Any]) -> Kind:
    """Build a dataclass or NamedTuple from `values`, ignoring unknown fields. Raises `TypeError` if a required one is missing.

    Ray's stored pickles refer to this function by name, so it must not be renamed.
    """
    known: tuple[str, ...] = getattr(kind, "__match_args__", ())
    return kind(**{name: values[name] for name in known if name in values})


@dataclass(frozen=True, slots=True)
class Credentials:
    """The user name and password for a Redis server. They are never printed."""

    username: str = field(default="", repr=False)
    password: str = field(default="", repr=False)
    __reduce__ = by_name


NOBODY: Final = Credentials()


@dataclass(frozen=True, slots=True)
class StoreConfig:
    """The configuration of one store. `listen` is "host:port", where port 0 selects any free port.

    If `url` is set, the journal is on that Redis server, and `directory` holds only local state: the lock, the votes, the index
    and the witness (a record of what the server has confirmed).

    `data` is the system's data directory, which holds the token file and the logs. `system` is the system's name in logs and
    metrics. `tls`, `mutual` and `encrypts` are passed to `Trust`. `layouts` has the `Layouts.numbers`, once a division has
    begun. `restore_id` identifies the last restore from a backup, if there was one. The actor reports it in each handshake.
    `ray_moves` tells the actors of a former Ray cluster from those of the current one (`ClusterRecord`).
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
    layouts: tuple[int, ...] = ()
    restore_id: str = ""
    ray_moves: int = 0
    encrypts: bool = False
    __reduce__ = by_name


@dataclass(frozen=True, slots=True)
class SessionConfig:
    """The configuration of one SessionActor, which starts as a spare.

    The Supervisor assigns the actor a partition (`TAKE`) and notifies it of configuration changes (`PLAN`).

    Each frame is written to `copies` stores. If fewer stores are available, `min_copies` are enough. The stores in `leaving`
    are replaced as soon as other stores are available. A partition's initial replicas are chosen from `first_stores`, the
    stores that the system was created with. If `first_stores` is empty, they are chosen from `stores`.

    Retention deletes messages older than `keep_s`. It also deletes a partition's oldest messages while the partition is larger
    than `keep_bytes`. For both limits, 0 means no limit. Neither limit applies to sessions that match one of `keep_rules`
    (`RetentionRule`).

    The fields from `data` to `mutual`, `encrypts`, `layouts`, `restore_id` and `ray_moves` are as in `StoreConfig`.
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
    keep_rules: tuple[tuple[str, int, int], ...] = ()  # plain tuples, which every release can unpickle
    layouts: tuple[int, ...] = ()
    restore_id: str = ""
    ray_moves: int = 0
    setbacks: tuple[int, ...] = ()  # `Setbacks` as a plain tuple
    salt: int = 0  # Sets the draws of a system apart whose clock is virtual.
    encrypts: bool = False
    __reduce__ = by_name

    def ensemble(self, partition: int) -> tuple[str, ...]:
        """Return the names of a partition's initial replicas. The partition record in the register lists the current ones."""
        return preferred_stores(self.first_stores or self.stores, self.copies, partition)


def trust_of(config: StoreConfig | SessionConfig) -> Trust:
    """The token file overrides `config.token`, because an actor restarts with its original, possibly outdated configuration."""
    return Trust(config.token, config.data and f"{config.data}/token", config.tls, config.mutual, config.encrypts)


def preferred_stores(stores: tuple[str, ...], copies: int, partition: int) -> tuple[str, ...]:
    """Choose up to `copies` stores for a partition. The choice rotates with the partition number, to spread the load."""
    return tuple(stores[(partition + k) % len(stores)] for k in range(min(copies, len(stores))))


class AddressBook(Protocol):
    """Resolves actor names to addresses. Backed by Ray in production and by a dictionary in tests."""

    async def address_of(self, name: str) -> str:
        """Return the actor's "host:port". Raises `Unavailable` if the address is currently unknown."""
