"""`trilogue bench redis-recipe` on a real server: no anomalies without crashes, and counted losses when the sender is
killed."""

import asyncio
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from redis import Redis

from local_system.system import directory_on_disk
from redis_server import NewServer
from trilogue.bench.load.checker import LogChecker
from trilogue.bench.load.redis_recipe import RecipeMessage, StreamEntry, connected
from trilogue.bench.load.workload import at_random
from trilogue.cli.main import run

pytestmark = pytest.mark.part("programs")

KILLS = 8
EXACT = KILLS // 2
AFTER_INCR = KILLS // 4


@pytest.fixture
def place() -> Iterator[Path]:
    """A directory on a disk, removed afterwards."""
    directory = directory_on_disk("trilogue-recipe-")
    yield directory
    shutil.rmtree(directory, ignore_errors=True)


@pytest.mark.parametrize("redis_binary", ["redis-server"], indirect=True)
@pytest.mark.long
def test_redis_recipe_loses_messages_only_if_killed_between_setnx_and_xadd(
    redis_binary: Path, place: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    children_before = set(psutil.Process().children())
    code = run(
        ["bench", "redis-recipe", "--messages", "500", "--crashes", str(KILLS), "--data", str(place / "data"),
         "--json", str(place / "recipe.json"), "--plot", str(place / "recipe.png")],
    )  # fmt: skip
    output = capsys.readouterr()
    assert code == 0, output
    result = json.loads((place / "recipe.json").read_text())
    assert (result["lost"], result["duplicated"], result["reordered"], result["unexplained"]) == (0, 0, 0, 0)
    assert (result["messages"], result["settings"]["copies"]) == (500, 1)
    crash = result["crash"]
    assert (crash["kills"], crash["kills_between"]) == (KILLS, EXACT)
    assert crash["lost_between"] == EXACT, "each message that was claimed and not added is permanently lost"
    assert EXACT <= crash["lost_for_good"] <= KILLS
    assert AFTER_INCR <= crash["holes"] <= KILLS - EXACT + AFTER_INCR
    assert f"{crash['lost_for_good']} permanently lost" in output.out
    assert (place / "recipe.png").stat().st_size > 10_000
    assert not (place / "data").exists(), "the servers' files are gone"
    assert set(psutil.Process().children()) <= children_before, "the servers have exited"


def test_checker_detects_stream_entries_that_were_deleted_or_added_externally(new_server: NewServer) -> None:
    server = new_server(appendonly="yes", appendfsync="always")
    workload = at_random(2000, 1, 32, seed=1)
    messages = [RecipeMessage(session, n, body) for n, (session, body) in enumerate(workload.items(0, 2000), 1)]

    async def store() -> list[int]:
        async with connected(server.admin_url) as recipe:
            return await recipe.store(messages)

    async def read() -> list[StreamEntry]:
        async with connected(server.admin_url) as recipe:
            return await recipe.read_all("session-0")

    seqs = asyncio.run(store())

    def anomalies() -> tuple[int, int]:
        checker = LogChecker(workload, seqs, counts_from_one=True)
        for entry in asyncio.run(read()):
            checker.take("session-0", entry.seq, entry.body)
        verdict = checker.end()
        return verdict.lost, verdict.duplicated

    assert anomalies() == (0, 0), "the stream spans more than one page"
    with Redis.from_url(server.admin_url) as client:
        ((third, _),) = client.xrange("stream:session-0", count=3)[2:]
        client.xdel("stream:session-0", third)
        assert anomalies() == (1, 0)
        client.xadd("stream:session-0", {"seq": 2001, "n": 2000, "body": b"body 2000"})
        assert anomalies() == (1, 1)
