"""One running system for all integration tests, launched inside a Ray instance that the test process initialises."""

import asyncio
import logging
import os
import signal
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

from local_system import waiting

PARTITIONS, SPARE_SESSIONS = 2, 1
COPIES, SPARE_STORES = 3, 1
REGISTER_MAY_LOSE = 1
COME_BACK_S = 300.0

# Ray reads these on import. They bind all its ports to loopback and disable usage statistics.
os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
# At Ray's default niceness, the tests that run at the same time would starve the actors.
os.environ.setdefault("RAY_worker_niceness", "0")


@pytest.fixture(scope="session")
def users_ray() -> Iterator[None]:
    """Initialise Ray as a user's program would."""
    import ray

    from trilogue.cluster.on_ray.ray_start import with_chosen_agent_ports

    with with_chosen_agent_ports():  # The node must start while other tests keep the machine busy.
        ray.init(
            address="local",
            _node_ip_address="127.0.0.1",
            include_dashboard=False,
            log_to_driver=False,
            logging_level=logging.ERROR,
            object_store_memory=78_643_200,
            num_cpus=2,
        )
    yield
    ray.shutdown()


@pytest.fixture(scope="session")
def system(users_ray: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """Yield a running system with three copies, a spare store and a spare SessionActor.

    Each test must use its own sessions and leave the system healthy.
    """
    from trilogue.cluster import launch

    data = tmp_path_factory.mktemp("system") / "data"
    with launch(partitions=PARTITIONS, copies=COPIES, data=data, allow_tmpfs=True) as cluster:
        yield cluster


@pytest.fixture
def kill(system: Any) -> Callable[[str], int]:
    """Return a function that sends `kill -9` to a named actor and returns the killed process id."""

    def kill_now(name: str) -> int:
        pid = pid_of(system, name)
        os.kill(pid, signal.SIGKILL)
        return pid

    return kill_now


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Yield a bucket on loopback."""
    from s3_server import serve_bucket

    yield from serve_bucket(monkeypatch)


def pid_of(system: Any, name: str) -> int:
    """Return the process id that the actor reports."""
    return int(eventually(lambda: system.status()["actors"].get(name), f"{name} responds")["pid"])


def eventually(condition: Callable[[], Any], what: str, seconds: float = COME_BACK_S) -> Any:
    """Poll `condition` and return its first truthy value. Fail with the message `what` at the deadline."""
    return waiting.eventually(condition, seconds, what)


def back(system: Any, name: str, former_pid: int) -> Callable[[], bool]:
    """Return a condition that holds once the actor runs in a new process and the system is healthy."""

    def is_back() -> bool:
        status = well(system)
        return bool(status) and status["actors"][name]["pid"] != former_pid

    return is_back


def well(system: Any) -> dict[str, Any]:
    """Return the status if the system is healthy, or an empty dict otherwise.

    Healthy means that every actor responds, every partition is open with all its copies, the Supervisor knows every spare, and
    the register has all its voters.
    """
    from trilogue.actors.protocol.errors import TrilogueError
    from trilogue.cluster.running.status import healthy

    try:
        status: dict[str, Any] = system.status()
    except TrilogueError:
        return {}
    spares = status["spare_sessions"]
    is_well = (
        healthy(status)
        and len(spares) == SPARE_SESSIONS
        and status["actors"]["supervisor"]["spare_sessions"] == spares
        and status["register"]["may_lose"] == REGISTER_MAY_LOSE
        and all(one["copies"] == COPIES and len(one["spares"]) == SPARE_STORES for one in status["partitions"])
    )
    return status if is_well else {}


def run(work: Awaitable[Any], seconds: float = COME_BACK_S) -> Any:
    """Run a coroutine to completion within a deadline."""

    async def bounded() -> Any:
        async with asyncio.timeout(seconds):
            return await work

    return asyncio.run(bounded())


def send(system: Any, *bodies: bytes) -> list[Any]:
    """Send these bodies to a `BareSystem` and return their acks."""

    async def post_all() -> list[Any]:
        async with system.client("alice") as client:
            return await asyncio.gather(*(client.post("room", body) for body in bodies))

    acks: list[Any] = run(post_all())
    return acks


def read(system: Any) -> list[bytes]:
    """Return all the bodies that `send` has stored."""

    async def history() -> list[bytes]:
        async with system.client("bob") as client:
            return [message.body for message in await client.history("room", limit=1000)]

    bodies: list[bytes] = run(history())
    return bodies
