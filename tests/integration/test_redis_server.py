"""The Redis server wrapper that tests and benchmarks use: startup, restart with the same data and port, and shutdown."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from local_system.waiting import eventually
from redis_process import RedisServer
from redis_server import NewServer, missing
from trilogue.actors.protocol.errors import Unavailable

LOADED_KEYS = 10_000
DURABLE = {"appendonly": "yes", "appendfsync": "always"}


def test_a_server_with_a_password_counts_as_started_only_when_its_data_is_loaded(new_server: NewServer) -> None:
    server = new_server(**DURABLE, requirepass="secret")
    with redis.Redis.from_url(server.admin_url) as client, client.pipeline(transaction=False) as pipeline:
        for k in range(LOADED_KEYS):
            pipeline.set(f"key-{k}", b"")
        pipeline.execute()
    server.restart({"key-load-delay": "100"})  # The delay is in µs per key. The server responds intermittently while loading.
    with redis.Redis.from_url(server.admin_url, retry=Retry(NoBackoff(), 0)) as client:
        assert client.dbsize() == LOADED_KEYS


def test_an_unknown_setting_gives_a_one_line_error_that_names_the_binary(redis_binary: Path, tmp_path: Path) -> None:
    server = RedisServer(redis_binary, tmp_path, {"no-such-setting": "1"})
    with pytest.raises(Unavailable) as refused:
        server.start()
    assert str(redis_binary) in str(refused.value)
    assert "\n" not in str(refused.value)
    assert not server.runs


def test_a_server_exits_with_its_parent_process_even_after_kill_9(redis_binary: Path, tmp_path: Path) -> None:
    program = (
        "import sys, os, signal, pathlib; from redis_process import RedisServer\n"
        "server = RedisServer(pathlib.Path(sys.argv[1]), pathlib.Path(sys.argv[2]))\n"
        "server.start(); print(server.pid, flush=True); os.kill(os.getpid(), signal.SIGKILL)"
    )
    support = Path(__file__).parents[1] / "support"
    done = subprocess.run([sys.executable, "-c", program, redis_binary, tmp_path], capture_output=True, text=True, cwd=support)
    pid = int(done.stdout)
    eventually(lambda: not Path(f"/proc/{pid}").exists(), 200.0, "the server has exited")


def test_a_missing_redis_server_skips_a_test_locally_but_fails_it_in_ci(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(os.environ, "CI", raising=False)
    with pytest.raises(pytest.skip.Exception, match="NOT TESTED: no redis-server"):
        missing("redis-server")
    monkeypatch.setenv("CI", "true")
    with pytest.raises(pytest.fail.Exception, match="make servers"):
        missing("redis-server")
