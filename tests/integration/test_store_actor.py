"""An in-process store over real connections: joins, backfill, heartbeats, damage and a moved directory."""

import asyncio
import shutil
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

from raw_messages import raw
from trilogue import wire
from trilogue.actors.config import StoreConfig
from trilogue.actors.journal.control_records import HeadRecord, encode_control
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.medium import JournalFull
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.errors import NewerFormat, Unavailable
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.records import RUN, Run, pack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, tuned
from trilogue.actors.store import actor as store_actor
from trilogue.actors.store.actor import StoreActor

TOKEN, LOG_ID, SENDER = "the token", 7, "a/" + "0" * 32
DEADLINE_S = 300
Scenario = Callable[["World"], Coroutine[Any, Any, None]]


def log_of(length: int) -> list[bytes]:
    """Return frames 1 to `length` of partition 0 in epoch 1, each with one message in session "s"."""
    frames: list[bytes] = []
    for index in range(1, length + 1):
        run = Run(RUN, "s", SENDER, index, index, 5, [5], [b"message %d" % index])
        frames.append(
            encode_frame(
                log_id=LOG_ID, partition=0, epoch=1, index=index, prev_crc=crc(frames[-1]) if frames else 0, count=1,
                committed_upto=index - 1, payload=pack_records([run]),
            )[0]
        )  # fmt: skip
    return frames


def crc(frame: bytes) -> int:
    return int.from_bytes(frame[60:64], "little")


LOG = log_of(20)


class World:
    """A store, its directory, and the writers connected to it."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory, self._monkeypatch = directory, monkeypatch
        self.ended: list[str] = []
        self.said: list[list[Any]] = []
        monkeypatch.setattr(store_actor, "settle_process", lambda: None)
        monkeypatch.setattr(store_actor, "end_process", self.ended.append)

    async def start(self) -> None:
        """Start the store. Raises the `DataError` that prevents it from serving, if any."""
        limits = tuned(store_check_ms=20, store_look_ms=10)
        config = StoreConfig(
            "store-1", str(self.directory), "c", LOG_ID, 2, TOKEN, "127.0.0.1:0", allow_tmpfs=True, limits=limits
        )
        self.store = StoreActor(config)
        await self.store.ready()

    def crash(self) -> None:
        """Simulate `kill -9` by copying the files in their current state to a new directory."""
        after = self.directory.with_name(self.directory.name + "'")
        shutil.copytree(self.directory, after)
        self.directory = after

    def damage(self, data: bytes) -> None:
        """Corrupt the first byte of `data` where it is stored on disk."""
        with (self.directory / "journal-00000001.trl").open("r+b") as file:
            file.seek(file.read().index(data))
            file.write(b"?")

    def upgrade(self) -> None:
        """Make the log look as if a newer release had written it."""
        head = encode_control(HeadRecord(99, "", 1, 0, 0), log_id=LOG_ID, segment=1, offset=0)
        (self.directory / "journal-00000001.trl").write_bytes(head)

    async def writer(self) -> Connection:
        address = (await self.store.status())["address"]
        return await connect(address, TOKEN, on_message=lambda _, said: self.said.append(said), on_closed=lambda *_: None)

    def pass_time(self, seconds: float) -> None:
        """Advance the event loop's clock."""
        loop = asyncio.get_running_loop()
        now = loop.time
        self._monkeypatch.setattr(loop, "time", lambda: now() + seconds)

    async def heard(self, message: wire.Message) -> None:
        await self.until(lambda: message in self.said)

    @staticmethod
    async def until(condition: Callable[[], Any]) -> None:
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[Scenario], None]:
    def run_now(scenario: Scenario) -> None:
        asyncio.run(asyncio.wait_for(scenario(World(tmp_path / "store", monkeypatch)), DEADLINE_S))

    return run_now


async def join(writer: Connection, epoch: int, number: int, first: int, *kept: list[int], name: str = "w") -> list[Any]:
    prev_crc = crc(LOG[first - 2]) if first > 1 else 0
    answer: list[Any] = await writer.request(wire.Join(0, epoch, name, "h:1", number, first, prev_crc, list(kept)))
    return answer


# ---------------------------------------------------------------------- discovery


@pytest.mark.guarantee("G9")
def test_a_store_reports_actor_addresses_even_if_it_cannot_open_its_journal(run: Callable[[Scenario], None]) -> None:
    """The store may have been offline, so the writers that it knows may be outdated."""

    async def scenario(world: World) -> None:
        await world.start()
        asker = await world.writer()
        await join(asker, 3, 1, 1)
        actors = {"supervisor": "h:7", "session-1": "h:8"}
        await asker.request(wire.Where(actors))
        route = await asker.request(wire.Where())
        assert route["writers"] == {0: [3, "h:1"]}
        assert {*route["addresses"]} == {asker.peer, "h:1", "h:7", "h:8"}
        assert route["actors"] == actors

        world.crash()
        world.upgrade()
        with pytest.raises(NewerFormat):
            await world.start()
        asker = await world.writer()
        await asker.request(wire.Where(actors))
        route = await asker.request(wire.Where())
        assert "writers" not in route, "it cannot know them"
        assert {*route["addresses"]} >= {"h:7", "h:8"}

    run(scenario)


# ---------------------------------------------------------------------- joins and backfill


@pytest.mark.guarantee("G2")
def test_store_that_joins_late_serves_the_whole_log_once_it_is_backfilled(
    run: Callable[[Scenario], None],
) -> None:
    """The store still serves the whole log after a crash."""

    async def scenario(world: World) -> None:
        await world.start()
        writer = await world.writer()
        assert await join(writer, 2, 1, 11) == (0, True, 11, [(10, 0, crc(LOG[9]))])
        writer.send(wire.Append(0, 2, "w", LOG[10:]))
        await world.heard(wire.Stored(0, 2, 20, crc(LOG[19])))
        assert await writer.request(wire.Frames(11, 12).at(0)) == LOG[10:12]
        assert await writer.request(wire.Frames(10, 12).at(0)) == []
        for read in wire.States([]), wire.Pages([wire.PageRange("s", 0, 10)]), wire.Recalls([("s", SENDER, 1, 1)]):
            with pytest.raises(Refused, match="from frame 11 on only") as refused:
                await writer.request(read.at(0, 19))
            assert refused.value.code == Code.UNAVAILABLE
        assert await writer.request(wire.Fill(0, 2, "w", LOG[5:10])) == (6, 5, crc(LOG[4]))
        assert await writer.request(wire.Fill(0, 2, "w", LOG[:4])) == (6, 5, crc(LOG[4]))
        assert await writer.request(wire.Frames(1, 9).at(0)) == [], "what does not lie right below the base was not taken"
        assert (await world.store.status())["partitions"][0]["base"] == 6
        assert await writer.request(wire.Fill(0, 2, "w", LOG[:5])) == (1, 0, 0)
        for _ in range(2):
            assert await writer.request(wire.Frames(1, 20).at(0)) == LOG
            states = await writer.request(wire.States([["s", [SENDER], []], ["unknown", [], []]]).at(0, 20))
            assert states[1:] == (20, [[20, {SENDER: 20}, True, {}, False], [0, {}, True, {}, False]], [])
            [page] = await writer.request(wire.Pages([wire.PageRange("s", 4, 2)]).at(0, 20))
            assert page.bodies == [b"message 5", b"message 6"]
            assert await writer.request(wire.Fence(0, 2, "w", "h:1")) == (
                19,
                True,
                1,
                [(i, 1, crc(LOG[i - 1])) for i in (19, 20)],
            )
            world.crash()
            await world.start()
            writer = await world.writer()

    run(scenario)


@pytest.mark.guarantee("G2")
def test_damaged_store_keeps_its_intact_frames_while_it_is_backfilled(
    run: Callable[[Scenario], None],
) -> None:
    async def scenario(world: World) -> None:
        await world.start()
        writer = await world.writer()
        await writer.request(wire.Fence(0, 2, "w", "h:1"))
        writer.send(wire.Append(0, 2, "w", LOG))
        await world.heard(wire.Stored(0, 2, 20, crc(LOG[19])))
        world.crash()
        for index in (4, 12):
            world.damage(LOG[index - 1][:64])
        await world.start()
        writer = await world.writer()
        status = await world.store.status()
        assert (status["incarnation"], [damage["segment"] for damage in status["damage"]]) == (2, [1, 1])
        assert await writer.request(wire.Frames(13, 20).at(0)) == LOG[12:]
        assert await writer.request(wire.Lacks(0)) == (13, 12, crc(LOG[11]))
        assert (await join(writer, 3, 1, 20))[2] == 13, "nothing is cut"
        assert await writer.request(wire.Fill(0, 3, "w", [LOG[11]])) == (5, 4, crc(LOG[3]))
        world.crash()
        await world.start()
        writer = await world.writer()
        assert await writer.request(wire.Lacks(0)) == (5, 4, crc(LOG[3]))
        assert await writer.request(wire.Fill(0, 3, "w", [LOG[3]])) == (1, 0, 0)
        assert await writer.request(wire.Frames(1, 20).at(0)) == LOG
        [page] = await writer.request(wire.Pages([wire.PageRange("s", 0, 20)]).at(0, 20))
        assert (page.first_seq, page.last_seq, len(page)) == (1, 20, 20)

    run(scenario)


@pytest.mark.guarantee("G9")
def test_deposed_writer_can_neither_join_nor_backfill_a_store(run: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        await world.start()
        old, new = await world.writer(), await world.writer()
        await join(old, 2, 1, 11)
        await join(new, 3, 1, 11, name="v")
        for request in (join(old, 2, 2, 11), old.request(wire.Fill(0, 2, "w", LOG[:1]))):
            with pytest.raises(Refused, match="epoch 2 is too low") as refused:
                await request
            assert refused.value.code == Code.DEPOSED
        await join(new, 3, 3, 11, name="v")
        with pytest.raises(Refused) as late:
            await join(new, 3, 2, 11, name="v")
        assert late.value.code == Code.NOT_CHAINED

    run(scenario)


@pytest.mark.parametrize(
    "message",
    [
        raw(wire.Join, 0, 2, "w", "h:1", 0, 11, 5, []),
        raw(wire.Join, 0, 2, "w", "h:1", 1, 0, 5, []),
        raw(wire.Join, 0, 2, "w", "h:1", 1, 1, 5, []),
        raw(wire.Join, 0, 2, "w", "h:1", 1, 11, 1 << 32, []),
        raw(wire.Join, 0, 2, "w", "h:1", 1, 11, 5, [[3, 2]]),
        raw(wire.Join, 0, 2, "w", "h:1", 1, 11, 5, [[3]]),
        raw(wire.Join, 2, 2, "w", "h:1", 1, 11, 5, []),
        wire.Fill(0, 2, "w", ["text"], id=1),
        wire.Fill(2, 2, "w", [], id=1),
        wire.Heard(2, id=1),
        raw(wire.Inspect, 0, 2, 1),
        wire.Heartbeat(2, 1, "w", False),
        raw(wire.Heartbeat, 0, 1, "w"),
    ],
)
def test_malformed_message_only_closes_its_connection(run: Callable[[Scenario], None], message: wire.Message) -> None:
    async def scenario(world: World) -> None:
        await world.start()
        writer = await world.writer()
        writer.send(message)
        await world.until(lambda: writer.closed)
        assert all(one["epoch"] == 0 for one in (await world.store.status())["partitions"].values())
        assert await (await world.writer()).request(wire.Ping()) == ["store", "store-1"]

    run(scenario)


# ---------------------------------------------------------------------- heartbeats


@pytest.mark.guarantee("G11")
def test_store_reports_the_time_since_it_last_heard_from_the_writer(run: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        await world.start()
        writer, spare = await world.writer(), await world.writer()
        patience_ms = DEFAULT_LIMITS.writer_silent_ms
        assert await spare.request(wire.Heard(0)) == (0, -1, 0)
        await writer.request(wire.Fence(0, 2, "w", "h:1"))
        epoch, silent_ms, may_be_silent_ms = await spare.request(wire.Heard(0))
        assert (epoch, silent_ms < 1000, may_be_silent_ms) == (2, True, patience_ms)
        world.pass_time(5)
        await spare.request(wire.Inspect(0))
        spare.send(wire.Heartbeat(0, 2, "another", False))
        with pytest.raises(Refused):
            await spare.request(wire.Fence(0, 1, "another", "h:1"))
        assert 5000 <= (await spare.request(wire.Heard(0)))[1] < 20_000, "what others say is not the writer's voice"
        writer.send(wire.Heartbeat(0, 2, "w", True))
        await writer.request(wire.Ping())  # Ensure that the earlier messages have been processed.
        assert 0 <= (await spare.request(wire.Heard(0)))[1] < 1000
        world.pass_time(5)
        writer.send(wire.Append(0, 2, "w", LOG[:1]))
        await world.heard(wire.Stored(0, 2, 1, crc(LOG[0])))
        assert 0 <= (await spare.request(wire.Heard(0)))[1] < 1000
        writer.close()
        while await spare.request(wire.Heard(0)) != (2, -1, 0):  # noqa: ASYNC110
            await asyncio.sleep(0.005)

    run(scenario)


@pytest.mark.guarantee("G9")
def test_store_responds_to_a_heartbeat_only_if_its_writer_has_been_replaced(run: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        await world.start()
        old, new = await world.writer(), await world.writer()
        await old.request(wire.Fence(0, 2, "w", "h:1"))
        old.send(wire.Heartbeat(0, 2, "w", True))
        await old.request(wire.Ping())
        assert world.said == []
        await new.request(wire.Fence(0, 3, "v", "h:2"))
        old.send(wire.Heartbeat(0, 2, "w", True))
        await old.request(wire.Ping())
        assert world.said == [wire.NotStored(0, 2, Code.DEPOSED, ANY)]

    run(scenario)


@pytest.mark.guarantee("G2")
def test_writer_is_notified_of_a_corrupted_frame_on_its_next_heartbeat(run: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        await world.start()
        writer = await world.writer()
        await writer.request(wire.Fence(0, 2, "w", "h:1"))
        writer.send(wire.Append(0, 2, "w", LOG))
        await world.heard(wire.Stored(0, 2, 20, crc(LOG[19])))
        world.damage(b"message 5")
        with pytest.raises(Refused):
            await writer.request(wire.Frames(5, 5).at(0))
        writer.send(wire.Heartbeat(0, 2, "w", True))
        await world.heard(wire.BadFrames(0))
        assert await writer.request(wire.Lacks(0)) == (1, 5, crc(LOG[4]))
        assert await writer.request(wire.Fill(0, 2, "w", [LOG[4]])) == (1, 0, 0)
        assert await writer.request(wire.Frames(5, 5).at(0)) == [LOG[4]]

    run(scenario)


# ---------------------------------------------------------------------- indexes, the register, the directory


def test_index_is_updated_in_the_background_up_to_the_commit_index(run: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        await world.start()
        writer = await world.writer()
        await writer.request(wire.Fence(0, 2, "w", "h:1"))
        writer.send(wire.Append(0, 2, "w", LOG))
        await world.heard(wire.Stored(0, 2, 20, crc(LOG[19])))

        async def indexed_upto() -> int:
            return int((await world.store.status())["index"]["indexed_upto"].get(0, 0))

        while await indexed_upto() < 19:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        await asyncio.sleep(0.05)
        assert await indexed_upto() == 19, "frame 20 is not known to be committed"

    run(scenario)


def test_new_store_knows_no_session(run: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        await world.start()
        assert await (await world.writer()).request(wire.States([["s", [], []]]).at(0, 0)) == (
            0,
            0,
            [[0, {}, True, {}, False]],
            [],
        )

    run(scenario)


def test_store_answers_register_requests_even_if_its_journal_is_full_or_has_a_newer_format(
    run: Callable[[Scenario], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: Any) -> None:
        raise JournalFull

    async def scenario(world: World) -> None:
        await world.start()
        writer = await world.writer()
        acceptor, number, _ = await writer.request(wire.VoterSet())
        assert (len(acceptor), number) == (32, 0)
        with monkeypatch.context() as patch:
            patch.setattr(Journal, "append", full)
            with pytest.raises(Unavailable, match="is full"):
                await writer.request(wire.Fence(0, 2, "w", "h:1"))
        assert (await (await world.writer()).request(wire.VoterSet()))[0] == acceptor
        world.crash()
        world.upgrade()
        with pytest.raises(NewerFormat):
            await world.start()
        again = await world.writer()
        assert (await again.request(wire.VoterSet()))[0] == acceptor
        with pytest.raises(Refused, match="refuses to serve"):
            await again.request(wire.Inspect(0))

    run(scenario)


@pytest.mark.parametrize("how", ["gone", "replaced", "store.json replaced"])
def test_store_exits_if_its_directory_is_removed_or_replaced(run: Callable[[Scenario], None], how: str) -> None:
    async def scenario(world: World) -> None:
        await world.start()
        await asyncio.sleep(0.1)
        assert world.ended == []
        if how == "store.json replaced":
            shutil.copy(world.directory / "store.json", world.directory / "other")
            (world.directory / "other").rename(world.directory / "store.json")
        else:
            world.directory.rename(world.directory.with_name("moved away"))
        if how == "replaced":
            shutil.copytree(world.directory.with_name("moved away"), world.directory)
        await world.until(lambda: world.ended)
        assert "was removed or replaced" in world.ended[0]

    run(scenario)


def test_store_that_failed_to_open_exits_when_its_directory_is_moved(
    run: Callable[[Scenario], None],
) -> None:
    """It then restarts as a new, empty store."""

    async def scenario(world: World) -> None:
        await world.start()
        first = (await world.store.status())["store"]
        world.crash()
        world.upgrade()
        with pytest.raises(NewerFormat):
            await world.start()
        await asyncio.sleep(0.1)
        ended = list(world.ended)
        world.directory.rename(world.directory.with_name("moved away"))
        await world.until(lambda: len(world.ended) > len(ended))
        await world.start()
        assert (await world.store.status())["store"] not in (None, first)

    run(scenario)
