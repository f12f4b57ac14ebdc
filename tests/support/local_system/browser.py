"""Find the Chromium that the tests of the gateway's pages drive."""

from typing import Any

from redis_server import missing
from trilogue.bench.peers.servers import find_server


def chromium() -> dict[str, Any]:
    """Return Chromium's launch options. If it is not installed, skip the test, or fail in CI."""
    if not (path := find_server("chromium")):
        missing("chromium")
    return {"executable_path": path, "args": ["--no-proxy-server", "--disable-gpu"]}
