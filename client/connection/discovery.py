"""Finds the system, trying in order: an argument, the environment, the system that this process belongs to, this process's Ray
cluster, the system of its program, the default run file (``projects``), and the Ray cluster at RAY_ADDRESS.

Only an argument takes precedence over a test's system. Ray is used in this process only if the program has imported it.
Otherwise a child process asks Ray, because a program can connect to Ray only once.
"""

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from trilogue.actors.net import in_memory
from trilogue.actors.net.addresses import split_addresses
from trilogue.actors.net.request_strategies import first_response
from trilogue.actors.net.tokens import Trust, read_token
from trilogue.actors.protocol.errors import NotAuthorized, Unavailable, UsageError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, RAY_ANSWER_S, RAY_HEDGE_S
from trilogue.actors.text_files import read_text
from trilogue.client import ownership
from trilogue.client.connection import projects
from trilogue.client.connection.projects import Use, all_run_files, default_run_file, programs_records, ray_job, several_systems
from trilogue.client.connection.projects import run_file as run_file
from trilogue.client.connection.ray_calls import await_ray

LOOKUP_S_MAX: Final = 45.0
_MARK: Final = "trilogue-where:"
_PROGRAM: Final = f"""
import contextlib, json, sys, ray
from trilogue.cluster.running.local_nodes import prepare_for_node
address, namespace, *names = sys.argv[1:]
ray.init(address=prepare_for_node(address), log_to_driver=False)
calls = []
for name in names:
    with contextlib.suppress(ValueError):
        calls.append(ray.get_actor(name, namespace).where.remote())
print({_MARK!r} + json.dumps(ray.get(ray.wait(calls)[0][0]) if calls else None), flush=True)
"""
_ENVIRONMENT: Final = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0"}
RAY_NAMESPACE = "trilogue"
SUPERVISORS = ("supervisor", "supervisor-2")
RECHECK_S_MAX = 2 * RAY_HEDGE_S
"""How long a process that knows its system waits for newer addresses from Ray, whose head may be down."""
_ON_RAY = (
    ". This Ray has no system. A task finds one that runs in its program's process (in_process=True) only on that machine, "
    "and only if the program has started Ray, or had joined it before the launch"
)


def ask_supervisors(address: str, namespace: str, names: Sequence[str]) -> dict[str, Any]:
    """Return the discovery record of the first Supervisor that responds. Blocks. Raises `Unavailable`."""
    ray = f"the Ray at RAY_ADDRESS={address}"
    if "://" in address:
        raise Unavailable(f"RAY_ADDRESS={address} is no head's HOST:PORT: set TRILOGUE_ADDRESS and TRILOGUE_TOKEN_FILE")
    host, _, port = address.rpartition(":")
    try:
        if port.isdecimal():  # Ray itself would retry for over a minute.
            socket.create_connection((host.strip("[]"), int(port)), DEFAULT_LIMITS.ray_connect_ms / 1000).close()
        done = subprocess.run(
            [sys.executable, "-c", _PROGRAM, address, namespace, *names],
            env=os.environ | _ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=LOOKUP_S_MAX,
            check=False,
        )
    except (OSError, OverflowError, subprocess.TimeoutExpired) as error:
        raise Unavailable(f"{ray} does not respond ({getattr(error, 'strerror', None) or 'no answer'})") from None
    answer = next((line.removeprefix(_MARK) for line in done.stdout.splitlines() if line.startswith(_MARK)), None)
    if answer is None:
        raise Unavailable(f"{ray} cannot be asked for its system: {done.stderr.strip().rpartition(chr(10))[2]}")
    where: dict[str, Any] | None = json.loads(answer)
    if where is None:
        raise Unavailable(
            f"{ray} runs no trilogue system: start one with `trilogue up --ray-address`, or set TRILOGUE_NAME to its name"
        )
    return where


class DiscoveredSystem(NamedTuple):
    """The addresses and credentials of a system. `source` names the argument, variable or file that supplied them."""

    addresses: list[str]
    token: str
    source: str
    tls: str = ""

    @property
    def trust(self) -> Trust:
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
test_systems: list[DiscoveredSystem] = []
"""The open systems of `trilogue.testing`. The latest one is used instead of discovery, so tests cannot reach a real system."""
own_systems: list[OwnSystem] = []
"""The systems that run in this process, or that this Ray worker was started for."""


def _begin_child() -> None:
    """A forked child uses its parent's records instead, which stay current."""
    for systems in (_known, test_systems, own_systems):
        systems.clear()


os.register_at_fork(after_in_child=_begin_child)


def add_own(system: OwnSystem, job: str = "") -> None:
    """Make this the system of this process, of its descendants, and of the tasks of this Ray job."""
    own_systems.append(system)
    projects.record(id(system), Use.OWN, *system, job)


def remove_own(system: OwnSystem) -> None:
    own_systems.remove(system)
    projects.withdraw(id(system))


@contextlib.contextmanager
def testing_with(addresses: list[str], token: str) -> Iterator[None]:
    """During the block, keep this process and its descendants from finding any other system."""
    test_systems.append(system := DiscoveredSystem(addresses, token, "trilogue.testing"))
    projects.record(id(system), Use.TEST, addresses, token, "", "")
    try:
        yield
    finally:
        test_systems[:] = [one for one in test_systems if one is not system]
        projects.withdraw(id(system))


def ancestors_test_system() -> DiscoveredSystem | None:
    """Return the system of a test that has started this process. Raises `UsageError` if that is in the test's memory."""
    if not (records := programs_records()) or (test := records[-1]).use != Use.TEST:
        return None
    if test.addresses[0].startswith(in_memory.HOST):
        raise UsageError(
            f"this process was started by process {test.pid}, whose TestSystem works only within that process: use threads, "
            "or TestSystem(real=True), or give this process the address of another system as an argument"
        )
    return DiscoveredSystem(test.addresses, test.token, "trilogue.testing")


def namespace_of(name: str) -> str:
    """Return the Ray namespace of the system that was started with `--name`. The default name is empty."""
    return f"{RAY_NAMESPACE}-{name}" if name else RAY_NAMESPACE


def name_of_system(namespace: str) -> str:
    return namespace.partition("-")[2]


def own_namespace() -> str:
    """Return the Ray namespace of the system that this process used last. If there is none, use TRILOGUE_NAME."""
    return next(reversed(_known), None) or namespace_of(os.environ.get("TRILOGUE_NAME", ""))


def own_system() -> OwnSystem | None:
    """Return the system in `own_systems`, or else that of this process's program. Raises `UsageError` if there are several."""
    systems = own_systems or [OwnSystem(one.addresses, one.token, one.token_file, one.tls) for one in programs_records()]
    if len({one.token_file or one.token for one in systems}) > 1:
        raise several_systems({os.path.dirname(one.token_file) or one.addresses[0]: one.addresses for one in systems})
    return systems[-1] if systems else None


async def find(
    address: str | None, token: str | os.PathLike[str] | None, tls: str | None = None, system_id: str | None = None
) -> DiscoveredSystem:
    """Return the system's addresses and credentials without connecting to it. `system_id` chooses among several run files.

    Raises `Unavailable` if no system is found, `NotAuthorized` if the token is missing, and `UsageError` for a malformed
    address or if several systems could be meant.
    """
    for system in [inherited] if address is None and (inherited := ancestors_test_system()) else reversed(test_systems):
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
    found = None if own_systems else await from_ray()
    if found is None and (own := own_system()) is not None:
        found = own.discovered()
    path = default_run_file(system_id) if found is None else None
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
    run = _read_run_file(Path(found.source)) if is_default(found) else None
    return run.get("cluster") if run is not None else None


def through_ray_address() -> DiscoveredSystem | None:
    """Ask the Ray cluster at RAY_ADDRESS, if that is set, for its system. Blocks. Raises `Unavailable`."""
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


def remember(found: DiscoveredSystem, namespace: str, token_file: str = "") -> None:
    """Cache a system that this process has launched or found, and record it for the process's descendants."""
    known = _known.pop(namespace, None)
    if known is None or known._replace(source=found.source) != found:
        projects.record(namespace, Use.THROUGH_RAY, found.addresses, found.token, token_file, found.tls)
    _known[namespace] = found


def forget(namespace: str) -> None:
    _known.pop(namespace, None)
    projects.withdraw(namespace)


async def from_ray() -> DiscoveredSystem | None:
    """Query the Supervisors for the system's addresses, if this process is connected to their Ray cluster."""
    ray = sys.modules.get("ray")
    if ray is None or ownership.ray_is_inherited or not ray.is_initialized():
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
            remember(found, namespace, token_file if _has_token(token_file := where.get("token_file", ""), token) else "")
            return found
    return None


def _has_token(path: str, token: str) -> bool:
    """Return whether this machine has the system's token file. If so, no record for descendants needs a copy of the token."""
    with contextlib.suppress(NotAuthorized):
        return read_token(path) == token
    return False
