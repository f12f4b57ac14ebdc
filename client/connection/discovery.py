"""Finds the system, trying in order: an argument, the environment, the system that this process belongs to, this process's Ray
cluster, the system of its Ray job (``programs``), the default run file (``projects``), and the Ray cluster at RAY_ADDRESS.

Explicit settings always take precedence over discovered ones. Ray is used in this process only if the program has imported it.
"""

import asyncio
import json
import os
import sys
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from trilogue.actors.net.request_strategies import first_response
from trilogue.actors.net.tokens import Trust, read_token
from trilogue.actors.protocol.errors import NotAuthorized, Unavailable
from trilogue.actors.protocol.limits import RAY_ANSWER_S, RAY_HEDGE_S
from trilogue.actors.text_files import read_text
from trilogue.client import ownership
from trilogue.client.addresses import split_addresses
from trilogue.client.connection.programs import programs_run_file, ray_job
from trilogue.client.connection.projects import all_run_files, default_run_file, several_systems
from trilogue.client.connection.projects import run_file as run_file
from trilogue.client.connection.ray_calls import await_ray
from trilogue.client.connection.ray_lookup import ask_supervisors

RAY_NAMESPACE = "trilogue"
SUPERVISORS = ("supervisor", "supervisor-2")
RECHECK_S_MAX = 2 * RAY_HEDGE_S
"""How long a process that knows its system waits for newer addresses from Ray, whose head may be down."""
_ON_RAY = (
    ". This Ray has no system. A task finds one that runs in its program's process (in_process=True) only on that machine, "
    "and only if the program has started Ray, or had joined it before the launch"
)


class DiscoveredSystem(NamedTuple):
    """The addresses and credentials of a system. `source` names the argument, variable or file that supplied them."""

    addresses: list[str]
    token: str
    source: str
    tls: str = ""

    @property
    def trust(self) -> Trust:
        """The credentials for a connection to this system."""
        return Trust(self.token, tls=self.tls)


class OwnSystem(NamedTuple):
    """A system that cannot be found through Ray. `token_file` is set if it runs on this machine, and follows a rotation."""

    addresses: list[str]
    token: str
    token_file: str
    tls: str

    def discovered(self) -> DiscoveredSystem:
        token = read_token(self.token_file) if self.token_file else self.token
        return DiscoveredSystem(self.addresses, token, "this program", self.tls)


_known: dict[str, DiscoveredSystem] = {}
"""The systems that this process has found or launched, by namespace. A forked child keeps them."""
test_systems: list[DiscoveredSystem] = []
"""The open systems of `trilogue.testing`. The latest one is used instead of discovery, so tests cannot reach a real system."""
own_systems: list[OwnSystem] = []
"""The systems that run in this process, or that this Ray worker was started for."""


def namespace_of(name: str) -> str:
    """Return the Ray namespace of the system that was started with `--name`. The default name is empty."""
    return f"{RAY_NAMESPACE}-{name}" if name else RAY_NAMESPACE


def name_of_system(namespace: str) -> str:
    """Return the system name for a Ray namespace; the inverse of `namespace_of`."""
    return namespace.partition("-")[2]


def own_namespace() -> str:
    """Return the Ray namespace of the system that this process used last. If there is none, use TRILOGUE_NAME."""
    return next(reversed(_known), None) or namespace_of(os.environ.get("TRILOGUE_NAME", ""))


def own_system() -> OwnSystem:
    """Return the system in `own_systems`, which must not be empty. Raises `UsageError` if there are several."""
    if len({one.token_file or one.token for one in own_systems}) > 1:
        raise several_systems({os.path.dirname(one.token_file): one.addresses for one in own_systems})
    return own_systems[-1]


async def find(
    address: str | None, token: str | os.PathLike[str] | None, tls: str | None = None, system_id: str | None = None
) -> DiscoveredSystem:
    """Return the system's addresses and credentials without connecting to it. `system_id` chooses among several run files.

    Raises `Unavailable` if no system is found, `NotAuthorized` if the token is missing, and `UsageError` for a malformed
    address or if several systems could be meant.
    """
    for system in reversed(test_systems):
        if address is None or address == ",".join(system.addresses):
            return system._replace(token=token) if isinstance(token, str) else system
    source = "address="
    named = address
    if named is None and (named := os.environ.get("TRILOGUE_ADDRESS") or None) is not None:
        source = "TRILOGUE_ADDRESS"
    tls = tls or os.environ.get("TRILOGUE_TLS_DIR", "")
    if token is None and (file := os.environ.get("TRILOGUE_TOKEN_FILE")):
        token = Path(file)
    if isinstance(token, os.PathLike):
        token = read_token(Path(token))
    if token == "":  # Probably an unset environment variable. Falling back to the system's token would grant full access.
        raise NotAuthorized("token= is empty: pass a token, or omit the argument")
    if named is not None:
        addresses = split_addresses(named, source)
        runs = filter(None, map(_read_run_file, all_run_files()))
        if run := next((one for one in runs if set(addresses) & set(one["addresses"])), None):
            token = token or read_token(run["token_file"])
            tls = tls or str(run.get("tls", ""))
        if not token:
            raise NotAuthorized(f"{source} names the system, but there is no token: pass token= or set TRILOGUE_TOKEN_FILE")
        return DiscoveredSystem(addresses, token, source, tls)
    if not own_systems and len(_known) > 1:
        raise several_systems({namespace: one.addresses for namespace, one in _known.items()})
    found = own_system().discovered() if own_systems else await from_ray()
    path = (programs_run_file() or default_run_file(system_id)) if found is None else None
    run = _read_run_file(path)
    if found is None and run is None:
        found = await asyncio.to_thread(through_ray_address) if "RAY_ADDRESS" in os.environ else None
    if found is not None:
        return DiscoveredSystem(found.addresses, token or found.token, found.source, tls or found.tls)
    if run is not None:
        token = token or read_token(run["token_file"])
        tls = tls or str(run.get("tls", ""))
        return DiscoveredSystem(run["addresses"], token, str(path), tls)
    raise Unavailable(
        "no trilogue system was named or found: start one with `trilogue up` (or trilogue.launch), "
        'or give address="HOST:PORT" and token=, or set TRILOGUE_ADDRESS and TRILOGUE_TOKEN_FILE'
        + (_ON_RAY if ray_job() else "")
    )


def is_default(found: DiscoveredSystem) -> bool:
    """Return whether the system was found through a run file. Otherwise the program has named it, or runs it or its Ray."""
    return os.path.isabs(found.source)


def recorded_id(found: DiscoveredSystem) -> str | None:
    """Return the system's id, if it was found through a run file."""
    run = _read_run_file(Path(found.source)) if is_default(found) else None
    return run.get("cluster") if run is not None else None


def through_ray_address() -> DiscoveredSystem | None:
    """Ask the Ray cluster at RAY_ADDRESS for its system, or return None if that variable is not set. Blocks.

    Raises `Unavailable` if that Ray has no system, or does not respond.
    """
    ray = sys.modules.get("ray")
    if not (address := os.environ.get("RAY_ADDRESS")) or (ray is not None and ray.is_initialized()):
        return None
    where = ask_supervisors(address, own_namespace(), SUPERVISORS)
    return DiscoveredSystem(where["addresses"], where["token"], "RAY_ADDRESS", where.get("tls", ""))


def _read_run_file(path: Path | None) -> dict[str, Any] | None:
    if path is None:
        return None
    try:
        run = json.loads(read_text(path))
    except OSError, ValueError:
        return None
    match run:
        case {"addresses": [str(), *_] as addresses, "token_file": str()} if all(isinstance(a, str) for a in addresses):
            return dict(run)
    return None


def remember(found: DiscoveredSystem, namespace: str) -> None:
    """Cache a system that this process has launched or found."""
    forget(namespace)
    _known[namespace] = found


def forget(namespace: str) -> None:
    """Remove a stopped system from the cache."""
    _known.pop(namespace, None)


async def from_ray() -> DiscoveredSystem | None:
    """Query the Supervisors for the system's addresses, if this process is connected to their Ray cluster."""
    if ownership.ray_is_inherited:
        return next(reversed(_known.values()), None)
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        return None
    namespace = own_namespace()
    absent: set[str] = set()

    async def ask(name: str) -> Any:
        try:
            supervisor = await await_ray(partial(ray.get_actor, name, namespace))
            return await supervisor.where.remote()
        except ValueError:
            absent.add(name)
            raise Unavailable(f"there is no {name}") from None
        except Exception as error:  # Ray raises various errors when Ray or the Supervisor has just died.
            raise Unavailable(str(error)) from None

    try:
        async with asyncio.timeout(RECHECK_S_MAX if namespace in _known else RAY_ANSWER_S):
            where = await first_response((partial(ask, name) for name in SUPERVISORS), RAY_HEDGE_S)
    except Unavailable, TimeoutError:
        return None if absent == {*SUPERVISORS} else _known.get(namespace)
    match where:
        case {"addresses": [_, *_] as addresses, "token": str(token)}:
            found = DiscoveredSystem([*map(str, addresses)], token, "the Supervisor", str(where.get("tls", "")))
            remember(found, namespace)
            return found
    return None
