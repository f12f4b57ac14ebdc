"""`trilogue verify` on a stopped system reports damaged frames, lost frames and unreadable stores."""

from pathlib import Path
from typing import Any

import pytest

from redis_server import NewServer
from trilogue.actors.config import Credentials
from trilogue.actors.journal.control_records import FenceRecord, FillRecord, Position
from trilogue.actors.journal.identity import open_identity, try_lock
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.journal.media.redis import RedisMedium
from trilogue.actors.journal.media.redis_address import parse_redis_url
from trilogue.actors.journal.medium import Medium
from trilogue.actors.protocol.errors import DirectoryUnusable, Unavailable
from trilogue.actors.protocol.format.frames import HEADER_BYTES, encode_frame
from trilogue.actors.protocol.format.records import RUN, pack_records
from trilogue.actors.protocol.ids import partition_of
from trilogue.cli.main import run as cli
from trilogue.cluster.files import ClusterRecord, read_record, write_record
from trilogue.cluster.rescue.lost_frames import replace_lost_frames
from trilogue.cluster.verify.stopped_system import verify_down

LOG_ID, CLUSTER, PARTITIONS = 77, "c" * 32, 2
STORES = ("store-1", "store-2", "store-3")
ALICE = "alice/" + "a" * 32
SESSION = "room"
PARTITION = partition_of(SESSION, PARTITIONS)
FRAMES = 6


class Quiet:
    """Progress bars that display nothing."""

    def advance(self, part: str, done: int, total: int) -> None:
        assert 0 < done <= total, part


class Data:
    """The data directory of a stopped system."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir()
        self.record()
        self.frames = _frames()
        self.places: dict[str, list[Position]] = {}
        for k, name in enumerate((*STORES, "store-4")):
            (path / name).mkdir()
            medium = FilesMedium(path / name, 16384)
            self.places[name] = self.fill(medium, f"{k:032x}", self.frames if name in STORES else [])

    def record(self, urls: tuple[str, ...] = ()) -> None:
        """Write the cluster record. `urls` are the stores' locations."""
        write_record(self.path, ClusterRecord(CLUSTER, LOG_ID, PARTITIONS, 3, 4, "today", 4, 3, 1, urls=urls))

    @staticmethod
    def fill(medium: Medium, uuid: str, frames: list[bytes]) -> list[Position]:
        """Create a store's log with these frames, and return their positions."""
        identity = open_identity(medium, cluster=CLUSTER, log_id=LOG_ID, fresh_store=uuid)
        journal = Journal.open(medium, identity, lambda _: None)
        if frames:
            journal.append([FenceRecord(PARTITION, 1, "w", "127.0.0.1:1")])
        places = [journal.append([frame])[0] for frame in frames]
        journal.close()
        return places

    def hit(self, store: str, index: int, at: int = HEADER_BYTES + 20) -> None:
        """Change one byte of frame `index` on the store."""
        path = self.path / store / "journal-00000001.trl"
        data = bytearray(path.read_bytes())
        data[self.places[store][index - 1].offset + at] ^= 0x41
        path.write_bytes(data)

    def verify(self) -> dict[str, Any]:
        before = {path: path.read_bytes() for path in self.path.rglob("*") if path.is_file()}
        report = verify_down(self.path, Quiet())
        assert {path: path.read_bytes() for path in self.path.rglob("*") if path.is_file()} == before, "it changed something"
        return report


def _frames() -> list[bytes]:
    frames: list[bytes] = []
    crc = 0
    for index in range(1, FRAMES + 1):
        payload = pack_records([[RUN, SESSION, ALICE, index, index, 1, [1], [b"body %d" % index]]])
        frame, crc = encode_frame(
            log_id=LOG_ID, partition=PARTITION, epoch=1, index=index, prev_crc=crc, count=1, committed_upto=index - 1,
            payload=payload,
        )  # fmt: skip
        frames.append(frame)
    return frames


@pytest.fixture
def data(tmp_path: Path) -> Data:
    return Data(tmp_path / "data")


def kinds(report: dict[str, Any]) -> set[str]:
    return {problem["kind"] for problem in report["problems"]}


def test_an_intact_stopped_system_is_verified_from_its_directories(data: Data) -> None:
    report = data.verify()
    assert report["ok"], report
    assert report["offline"]
    assert (report["counts"]["messages"], report["counts"]["frames"]) == (FRAMES, FRAMES)
    assert report["stores"] == [*STORES, "store-4"]


def test_a_store_whose_directory_cannot_be_reached_is_not_taken_for_absent(data: Data) -> None:
    store = data.path / "store-1"
    store.rename(data.path / "elsewhere")
    store.symlink_to(store)  # Unlike missing permissions, a loop also stops root.
    assert [(one["kind"], one["where"]) for one in data.verify()["problems"]] == [("unreachable", "store-1")]
    with pytest.raises(DirectoryUnusable, match="store-1 cannot be read"):
        replace_lost_frames(data.path, read_record(data.path))


@pytest.mark.guarantee("G2")
def test_a_damaged_frame_is_not_reported_as_lost_while_one_store_has_it(data: Data) -> None:
    for index, store in enumerate(STORES, 2):
        data.hit(store, index)
    data.hit("store-1", 5, at=3)
    report = data.verify()
    assert kinds(report) == {"damaged"}
    place = data.places["store-1"][1]
    assert (
        report["problems"][0]["where"] == f"store-1 journal-00000001.trl bytes {place.offset}-{place.offset + place.size - 1}"
    )
    assert f"store-1 lacks frames of partition {PARTITION}, such as frame 5: `trilogue up` backfills them" in report["notes"]
    assert report["counts"]["messages"] == FRAMES


@pytest.mark.guarantee("G8")
def test_a_frame_that_no_store_has_is_reported_as_lost(data: Data) -> None:
    for store in STORES:
        data.hit(store, 3)
    report = data.verify()
    assert [one["where"] for one in report["problems"] if one["kind"] == "lost"] == [f"partition {PARTITION} frame 3"]
    assert report["counts"]["messages"] == FRAMES - 1


def test_damage_that_a_store_has_already_repaired_is_reported_as_a_note_and_not_as_a_problem(data: Data) -> None:
    data.hit("store-1", 2)
    medium = FilesMedium(data.path / "store-1", 16384)
    journal = Journal.open(medium, open_identity(medium, cluster=CLUSTER, log_id=LOG_ID, fresh_store=""), lambda _: None)
    journal.append([FillRecord(PARTITION, data.frames[1])])
    journal.close()
    report = data.verify()
    assert report["ok"], report
    assert "have already been restored" in str(report["notes"])


def test_a_store_with_a_damaged_identity_file_is_identified_from_its_log(data: Data) -> None:
    (data.path / "store-2" / "store.json").write_bytes(b"garbage")
    assert data.verify()["stores"] == [*STORES, "store-4"]
    (data.path / "store-2" / "journal-00000001.trl").write_bytes(b"garbage" * 1000)
    report = data.verify()
    assert "move it away" in str(report["problems"])
    assert report["counts"]["messages"] == FRAMES


def test_a_store_in_use_is_reported_and_the_others_are_read(data: Data) -> None:
    lock = try_lock(data.path / "store-1", allow_tmpfs=True)
    report = data.verify()
    lock.release()
    assert [(one["kind"], one["where"]) for one in report["problems"]] == [("unreachable", "store-1")]
    assert "is in use" in report["problems"][0]["text"]
    assert report["counts"]["messages"] == FRAMES


def test_a_store_on_redis_is_read_too(data: Data, new_server: NewServer) -> None:
    server = new_server(appendonly="yes", appendfsync="always", maxmemory_policy="noeviction")
    url = f"redis://{server.address}/0"
    data.record(urls=("", "", url))
    medium = RedisMedium(parse_redis_url(url), Credentials(), data.path / "store-3", CLUSTER, "store-3", owner="a test")
    data.fill(medium, "3" * 32, data.frames)
    for store in STORES[:2]:
        data.hit(store, 3)
    report = data.verify()
    assert report["stores"] == [*STORES, "store-4"]
    assert report["counts"]["messages"] == FRAMES, "frame 3 is intact only on Redis"


def test_a_directory_without_data_is_refused(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="no data"):
        verify_down(tmp_path, Quiet())


def test_the_command_prints_the_damage_and_advice(
    data: Data, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("TRILOGUE_ADDRESS", "TRILOGUE_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(data.path.parent / "state"))
    assert cli(["verify", "--data", str(data.path)]) == 0
    capsys.readouterr()
    data.hit("store-1", 2)
    assert cli(["verify", "--data", str(data.path)]) == 1
    printed = capsys.readouterr().out
    assert "damaged: store-1 journal-00000001.trl bytes" in printed
    assert "backfills each store from the others" in printed


def test_rescue_of_a_stopped_system_leaves_damage_to_its_start(data: Data, capsys: pytest.CaptureFixture[str]) -> None:
    data.hit("store-1", 3)
    assert cli(["rescue", "--data", str(data.path), "--accept-loss", "--yes"]) != 0
    assert "nothing was changed: the system is down, and no frame is lost" in capsys.readouterr().err


@pytest.mark.parametrize(("flag", "missing"), [("--yes", "pass --accept-loss"), ("--accept-loss", "pass --yes")])
def test_rescue_discards_no_frame_without_consent(
    data: Data, capsys: pytest.CaptureFixture[str], flag: str, missing: str
) -> None:
    for store in STORES:
        data.hit(store, 3)
    assert cli(["rescue", "--data", str(data.path), flag]) != 0
    assert missing in capsys.readouterr().err
    assert cli(["verify", "--data", str(data.path)]) == 1
    assert "--accept-loss`" in capsys.readouterr().out


@pytest.mark.parametrize("lost", [(3,), (1, 2), (2, 5)])
def test_repair_with_accepted_losses_keeps_all_remaining_messages(data: Data, lost: tuple[int, ...]) -> None:
    """The repaired log has no gaps."""
    for store in STORES:
        for index in lost:
            data.hit(store, index)
    assert {"lost", "seq-gap", "n-gap"} <= kinds(data.verify())
    replace_lost_frames(data.path, read_record(data.path))
    report = data.verify()
    assert kinds(report) == {"damaged", "gone"}  # The next start backfills the other two stores.
    assert (report["mendable"], report["counts"]["messages"]) == (True, FRAMES - len(lost))


def test_a_directory_without_any_store_does_not_verify(tmp_path: Path) -> None:
    data = Data(tmp_path / "data")
    for store in data.path.glob("store-*"):
        store.rename(tmp_path / store.name)
    assert [problem["kind"] for problem in verify_down(data.path, Quiet())["problems"]] == ["unreachable"]
