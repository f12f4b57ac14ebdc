"""Fixtures that run each test on all three storage backends: files, memory and a real Redis server."""

import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from journal_backends import KINDS, FilesPlace, MemoryPlace, Place, RedisPlace
from journal_harness import Store
from redis_process import RedisServer
from redis_server import RestartableServer, missing
from trilogue.bench.peers.servers import find_server

DURABLE = {"appendonly": "yes", "appendfsync": "always", "maxmemory-policy": "noeviction"}


@pytest.fixture(scope="module")
def fast_directory() -> Iterator[Path]:
    """A directory with free syncs, for tests that open thousands of journals."""
    memory = Path("/dev/shm")
    directory = Path(tempfile.mkdtemp(prefix="trilogue-test-", dir=memory if memory.is_dir() else None))
    yield directory
    shutil.rmtree(directory)


@pytest.fixture(scope="session")
def fast_redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[], RedisServer]]:
    """A real Redis server shared by all tests of this process, started on first use."""
    servers: list[RedisServer] = []
    memory = Path("/dev/shm")
    directory = Path(tempfile.mkdtemp(prefix="trilogue-test-", dir=memory if memory.is_dir() else None))

    def started() -> RedisServer:
        if not servers:
            binary = find_server()
            if binary is None:
                missing("redis-server")
            assert binary is not None
            servers.append(RestartableServer(binary, directory, DURABLE))
            servers[0].start()
        return servers[0]

    yield started
    for server in servers:
        server.kill()
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    """The storage backend under test. Parametrise it with `indirect=True` to test only one backend."""
    return str(request.param)


@pytest.fixture
def new_place(kind: str, fast_directory: Path, fast_redis: Callable[[], RedisServer]) -> Iterator[Callable[[], Place]]:
    """A factory of empty storage locations for logs."""
    directories: list[Path] = []

    def make() -> Place:
        directories.append(Path(tempfile.mkdtemp(dir=fast_directory)))
        if kind == "redis":
            return RedisPlace(directories[-1], fast_redis())
        return (FilesPlace if kind == "files" else MemoryPlace)(directories[-1])

    yield make
    for directory in directories:
        shutil.rmtree(directory)


@pytest.fixture
def make_store(new_place: Callable[[], Place]) -> Iterator[Callable[..., Store]]:
    """A factory of stores, each at its own location. The stores are closed after the test."""
    stores: list[Store] = []

    def make(**options: int) -> Store:
        stores.append(Store(new_place(), **options))
        return stores[-1]

    yield make
    for store in stores:
        store.close()


@pytest.fixture
def store(make_store: Callable[..., Store]) -> Store:
    """An open, empty store."""
    made = make_store()
    made.open()
    return made


@pytest.fixture
def small(store: Store) -> Store:
    """An open store with a small log."""
    store.fill_small()
    return store


@pytest.fixture
def joined(store: Store) -> Store:
    """An open store that joined its partition late."""
    store.fill_joined()
    return store


LOGS = ["small", "joined", "mended", "small in segments", "joined in segments", "mended in segments", "compacted in segments"]


@pytest.fixture(params=LOGS)
def log(request: pytest.FixtureRequest, make_store: Callable[..., Store]) -> Store:
    """Each sample log, once in a single segment and once in several."""
    kind, _, segments = str(request.param).partition(" ")
    store = make_store(file_bytes=1024 if segments else 8192)
    store.open()
    getattr(store, f"fill_{kind}")()
    return store
