"""The stored form of the catalogue: the newest message of the session `$trilogue/classes`.

Its body is the msgpack map ``{class name: [group, description, generation]}``. A description is compressed JSON with the keys
`doc`, `methods` and `definitions`. A stored one may have more methods under `internal`. If the group's newest code lacks the
class, the description is empty, and the class name stays reserved. The generation orders a group's classes by the deploys that
have added them, and is 0 for those of its first start. A retired class has neither. A class with secrets has its
`ClassSecrets` as a fourth item. Later versions may append items and add keys.
"""

import json
import math
import zlib
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.ids import CATALOGUE as CATALOGUE
from trilogue.actors.protocol.ids import partition_of
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.partition_io import PartitionAccess, access_to
from trilogue.client.parts import ClientParts
from trilogue.commits.commit import unpack
from trilogue.durable.catalogue.secret_paths import ClassSecrets

DEFINITIONS: Final = "#/$defs/"
"""The prefix of a `$ref` that points into `ClassDescription.definitions`."""
SCALAR: Final = "x-trilogue-scalar"
"""A custom JSON Schema keyword that holds pydantic's own schema of a scalar.

It covers the rules that JSON Schema cannot express.
"""
MEMBERS: Final = "x-trilogue-members"
"""A custom JSON Schema keyword that maps the names of an enum's members to their values, unless those are text."""

type Schema = dict[str, Any]
type Entries = dict[str, list[Any]]


class NotInCatalogue(UsageError):
    """A class or a method does not exist, or cannot be called with JSON."""


class MethodDescription(NamedTuple):
    """A public method, with the JSON Schemas of its parameters and its result.

    `problem` explains why the method cannot be called with JSON, and is "" if it can. `has_new_fields` is true if the fields
    of its arguments may differ from those of an earlier version. `caller_signals` has the globs of `caller_may_signal`, and
    `signal_queues` those of `signal_queue`.
    """

    doc: str
    is_read_only: bool
    parameters: dict[str, Schema]
    required: list[str]
    result: Schema
    problem: str
    has_new_fields: bool = False
    is_exposed: bool = False
    caller_signals: Sequence[str] = ()
    signal_queues: Sequence[str] = ()


class ClassDescription(NamedTuple):
    """An actor class. `definitions` holds the shared schemas to which its methods' schemas refer."""

    name: str
    group: str
    doc: str
    methods: dict[str, MethodDescription]
    definitions: dict[str, Schema]

    def method(self, name: str) -> MethodDescription:
        """Return a method that can be called with JSON. Raises `NotInCatalogue`."""
        if (found := self.methods.get(name)) is None:
            names = ", ".join(self.methods) or "none"
            raise NotInCatalogue(f"{self.name} has no public method {name!r:.100}: its methods are {names}")
        if found.problem:
            raise NotInCatalogue(f"{self.name}.{name} cannot be called with JSON, only from Python: {found.problem}")
        return found

    def for_members(self) -> ClassDescription:
        return self._replace(methods={name: one for name, one in self.methods.items() if one.is_exposed})

    def after(self, earlier: ClassDescription | None) -> ClassDescription:
        """Return this description as the successor of the published one, which decides each method's `has_new_fields`."""
        methods = {}
        for name, method in self.methods.items():
            has_new_fields = False
            if earlier is not None and (before := earlier.methods.get(name)) is not None:
                old = earlier._fields_of(name)
                is_new = any(old.get(key, fields) != fields for key, fields in self._fields_of(name).items())
                has_new_fields = before.has_new_fields or bool(before.problem) or is_new
            methods[name] = method._replace(has_new_fields=has_new_fields)
        return self._replace(methods=methods)

    def _fields_of(self, method: str) -> dict[str, list[list[str]]]:
        """Return, for each parameter of a method, the field names of each object in its schema."""
        found: dict[str, list[list[str]]] = {}
        for name, schema in self.methods[method].parameters.items():
            found[name] = []
            entered: set[str] = set()
            waiting: list[Any] = [schema]
            while waiting:
                item = waiting.pop()
                if type(item) is dict:
                    waiting += item.values()
                    found[name] += [sorted(item["properties"])] if type(item.get("properties")) is dict else []
                elif type(item) is list:
                    waiting += item
                elif type(item) is str and item.startswith(DEFINITIONS) and item not in entered:
                    entered.add(item)
                    waiting.append(self.definitions.get(item.removeprefix(DEFINITIONS)))
        return found

    def compressed(self) -> bytes:
        stored: dict[str, Any] = {"doc": self.doc, "methods": {}, "definitions": self.definitions}
        for name, method in self.methods.items():
            fields = {field: value for field, value in method._asdict().items() if value != ()}
            stored["methods"][name] = fields
        return zlib.compress(json.dumps(stored).encode())


def owner_of(entry: list[Any]) -> str:
    group, *_ = entry
    return str(group)


def generation_of(entry: list[Any]) -> int:
    return int(entry[2]) if len(entry) > 2 else 0


def is_retired(entry: list[Any]) -> bool:
    """Return whether an entry's class was dropped on purpose, and not by a rollback."""
    return not entry[1] and len(entry) <= 2


def dropped_classes(entries: Entries, group: str, own: Collection[str]) -> list[str]:
    """Return the group's classes that code with the classes `own` lacks, and that are not retired.

    If that code adds no class, it may be a rollback. The classes that were added after all of its own then do not count.
    """
    may_be_rollback = all(name in entries for name in own)
    newest = max((generation_of(entries[name]) for name in own), default=0) if may_be_rollback else math.inf
    lacking = (name for name, entry in entries.items() if owner_of(entry) == group and name not in own)
    return sorted(name for name in lacking if not is_retired(entries[name]) and generation_of(entries[name]) <= newest)


class Catalogue:
    """One version of the catalogue. `number` is the seq of its message, or 0 if no class was ever published."""

    def __init__(self, number: int, entries: Entries) -> None:
        self.number = number
        self.entries = entries
        self._decoded: dict[str, ClassDescription] = {}

    @property
    def names(self) -> list[str]:
        return sorted(name for name, (_, description, *_) in self.entries.items() if description)

    def by_place(self, sessions: Iterable[str], partitions: int) -> list[tuple[str, list[str]]]:
        """Return the actors of known classes as (group, sessions), with one such pair for each group and partition."""
        places: dict[tuple[str, int], list[str]] = {}
        for session in sessions:
            if (class_name := session.partition("/")[0]) in self.entries:
                places.setdefault((self.group_of(class_name), partition_of(session, partitions)), []).append(session)
        return [(group, some) for (group, _), some in places.items()]

    def group_of(self, name: str) -> str:
        """Return the group that has or had this class. Raises `NotInCatalogue`."""
        if name not in self.entries:
            raise NotInCatalogue(f"there is no actor class {name!r:.100}: check the name, and start its app")
        return owner_of(self.entries[name])

    def secrets_of(self, session: str) -> ClassSecrets:
        """Return where an actor's values have secrets. That is nowhere for any other session."""
        name, slash, _ = session.partition("/")
        return next(iter(self.entries.get(name, [])[3:]), {}) if slash else {}

    def described(self, name: str) -> ClassDescription:
        """Return a deployed class. Raises `NotInCatalogue`."""
        if name not in self._decoded:
            group = self.group_of(name)
            _, compressed, *_ = self.entries[name]
            if not compressed:
                raise NotInCatalogue(f"the newest code of the app {group} has no actor class {name}")
            stored = json.loads(zlib.decompress(compressed))
            fields = MethodDescription._fields
            methods = {
                key: MethodDescription(**{field: one[field] for field in fields if field in one})
                for key, one in (stored["methods"] | stored.get("internal", {})).items()
            }
            self._decoded[name] = ClassDescription(name, group, stored["doc"], methods, stored["definitions"])
        return self._decoded[name]


async def read_catalogue(client: Client, known: Catalogue | None = None) -> Catalogue:
    """Return the current catalogue, reusing `known` if it is up to date. Raises `Unavailable` or `Forbidden`."""
    return await catalogue_of(parts_of(client), known)


async def catalogue_of(parts: ClientParts, known: Catalogue | None = None) -> Catalogue:
    return await parts.links.across(lambda _: _read_catalogue(access_to(parts, CATALOGUE), known))


async def _read_catalogue(access: PartitionAccess, known: Catalogue | None) -> Catalogue:
    if known is not None and (await access.heads([CATALOGUE]))[CATALOGUE] == known.number:
        return known
    [(number, body)] = await access.newest([CATALOGUE])
    return Catalogue(number, unpack(body) if body else {})
