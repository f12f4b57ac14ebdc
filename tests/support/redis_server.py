"""Fixtures that find Redis binaries and start real servers with given settings.

`redis_process` manages the process itself. The fixtures are available to every test::

    def test_a_killed_server_keeps_acked_data(new_server: NewServer) -> None:
        server = new_server(appendonly="yes", appendfsync="always", maxmemory_policy="noeviction")
        server.kill()
        server.restart()

The default user of each server has exactly the rights that the manual lists, so every store in the tests runs with those.
A test reaches the server through `server.admin()`.

A test that uses `new_server` runs once per installed server in `SERVERS`: the first in each CI run, the others as `long` tests.
A test that needs a specific server parametrises `redis_binary` with `indirect=True`. The set-up fetches both servers
(`tests/support/fetch_servers.sh`, `make servers`). REDIS_SERVER and VALKEY_SERVER override their paths.
"""

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import redis

from redis_process import RedisServer
from trilogue.bench.peers.servers import find_server

SERVERS = ("redis-server", "valkey-server")
"""Redis 7.0, which lacks WAITAOF, and Valkey 7.2 or newer, which supports it."""


MANUAL = Path(__file__).parents[2] / "docs/operate/redis.md"
ADMIN = "test-admin"


def documented_rights(*uses: str) -> str:
    """Return the manual's rights of a store's user, with the further ones that it lists for `uses`."""
    section = MANUAL.read_text().partition("## The user's rights")[2]
    rights = re.findall(r"```text\n(.*)\n```", section)[:1]
    rows = re.findall(r"^- `(\+[^`]+)` (.*)$", section, re.MULTILINE)
    for use in uses:
        [right] = [right for right, purpose in rows if use in purpose]
        rights.append(right)
    return " ".join(rights)


class RestartableServer(RedisServer):
    """A server whose default user has the manual's rights for its kind of server, and for `uses`."""

    def __init__(self, binary, directory, settings, uses=()):
        uses = [*uses, *["Valkey"] * ("valkey" in binary.name), *["Redis Cluster"] * ("cluster-enabled" in settings)]
        password = f">{settings['requirepass']}" if "requirepass" in settings else "nopass"
        users = {"user default": f"on {password} {documented_rights(*uses)}", f"user {ADMIN}": f"on >{ADMIN} ~* &* +@all"}
        super().__init__(binary, directory, {**settings, **users, "masteruser": ADMIN, "masterauth": ADMIN})

    @property
    def admin_url(self):
        return f"redis://{ADMIN}:{ADMIN}@{self.address}/0"

    def admin(self, database=0):
        """Return a client with all rights."""
        return redis.Redis.from_url(f"{self.admin_url.removesuffix('0')}{database}")

    def restart(self, settings=None):
        """Kill the server if it is running, and start it with the same data and port. `settings` override earlier ones."""
        self.kill()
        self.settings.update(settings or {})
        self.start()


NewServer = Callable[..., RestartableServer]
"""Starts a server that is stopped after the test. In setting names, `_` stands for `-`. Settings that are None are omitted."""


def missing(name: str, advice: str = "`make servers` fetches it") -> None:
    """Skip the test with a warning. In CI, fail instead, because the set-up should have fetched the server."""
    word = f"NOT TESTED: no {name} on this machine. {advice}, or name one in {name.upper().replace('-', '_')}"
    if os.environ.get("CI"):
        pytest.fail(word, pytrace=False)
    pytest.skip(word)


def binaries() -> list[str]:
    """Return the installed servers. If there are none, return the first, so that its tests are reported as skipped."""
    return [name for name in SERVERS if find_server(name)] or [SERVERS[0]]


@pytest.fixture(params=[pytest.param(name, marks=[pytest.mark.long] * (k > 0)) for k, name in enumerate(binaries())])
def redis_binary(request: pytest.FixtureRequest) -> Path:
    """The path of a server's binary."""
    binary = find_server(request.param)
    if binary is None:
        missing(request.param)
    assert binary is not None
    return binary


@pytest.fixture
def new_server(redis_binary: Path, tmp_path: Path) -> Iterator[NewServer]:
    """Yield a factory of servers, each with its own directory. All are stopped after the test."""
    servers: list[RedisServer] = []

    def start(*uses: str, **settings: str | None) -> RedisServer:
        lines = {name.replace("_", "-"): value for name, value in settings.items() if value is not None}
        servers.append(RestartableServer(redis_binary, tmp_path / f"redis-{len(servers) + 1}", lines, uses))
        servers[-1].start()
        return servers[-1]

    yield start
    for server in servers:
        server.stop()
