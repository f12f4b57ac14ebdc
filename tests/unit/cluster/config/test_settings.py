"""Settings and the data directory: invalid settings get a one-line error, and existing data keeps its settings."""

import json
import stat
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.actors.config import SessionConfig
from trilogue.actors.journal.media.redis import Witness, write_witness
from trilogue.actors.journal.media.redis_address import RedisAddress, parse_redis_url
from trilogue.actors.protocol.errors import (
    DataError,
    DirectoryUnusable,
    InvalidSettings,
    NewerFormat,
    ServerUnusable,
    SettingsDiffer,
    TrilogueError,
    UsageError,
)
from trilogue.cluster.autoscaling import Scaling
from trilogue.cluster.config.partitions import partitions_for
from trilogue.cluster.config.placement import RayNode, own_directory, plan
from trilogue.cluster.config.quantities import KEEP_BYTES_MAX, KEEP_S_MAX, bytes_of, bytes_text, seconds_of, time_text
from trilogue.cluster.config.settings import (
    Settings,
    changed,
    changes,
    check_running,
    open_data,
    option_text,
    redis_credentials,
    settings_of,
    split_listen,
)
from trilogue.cluster.files import ClusterRecord, Places, actor_names, read_record, session_names, store_names, write_record
from trilogue.cluster.on_ray import startup as starting
from trilogue.cluster.on_ray.startup import check_free, sized_for_cluster
from trilogue.cluster.running.status import describe_retention, protection

HERE = RayNode("n1", "127.0.0.1")
REDIS = "redis://10.0.0.5:6379/2"


def start(settings: Settings, nodes: int = 1) -> ClusterRecord:
    """Open and update the data directory as a start would, and return the record."""
    record, _ = open_data(settings, nodes)
    record = record._replace(places=Places(plan(record, [HERE], HERE, {}), {}))
    write_record(settings.data, record)
    return record


def running(settings: Settings, record: ClusterRecord) -> None:
    """Check `settings` against a running system that has `record`."""
    check_running(settings, record, "127.0.0.1:4321")


def config_of(record: ClusterRecord) -> SessionConfig:
    """Return the configuration that a SessionActor of this system gets."""
    stores = store_names(record)
    return SessionConfig(
        "session-0", record.partitions, record.cluster, record.log_id, stores, record.copies, record.min_copies, "", "",
        first_stores=stores[: record.first_stores],
    )  # fmt: skip


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"partitions": 0}, "--partitions 0"),
        ({"partitions": -3}, "--partitions -3"),
        ({"partitions": 1025}, "1 to 1024"),
        ({"partitions": "four"}, "--partitions four"),
        ({"copies": 0}, "--copies 0"),
        ({"copies": 10**9}, "--copies 1000000000"),
        ({"stores": 65}, "--stores 65"),
        ({"copies": 4, "stores": 3}, "--stores 4 at least"),
        ({"spare_sessions": -1}, "--spare-sessions -1: give a whole number from 0 to 64"),
        ({"min_copies": 0}, "--min-copies 0"),
        ({"listen": "127.0.0.1:http"}, "HOST:PORT"),
        ({"listen": "127.0.0.1:65536"}, "HOST:PORT"),
        ({"listen": ":80"}, "HOST:PORT"),
        ({"data": "a\0b"}, "is no path"),
        ({"data": ""}, "is no path"),
        ({"keep_for": "0"}, "--keep-for 0: write how long, as in 30d, 12h, 90m or 45s (1s to 36500d), or forever"),
        ({"on": ["disk = ssd"]}, "--on 'disk = ssd': write KEY=VALUE for a label, NAME for a resource, or only `--on any`"),
        ({"on": ["any", "store"]}, "--on 'any'"),
        ({"cpus": 1.5}, "--cpus 1.5: Ray reserves a fraction of one"),
        ({"cpus": -1}, "--cpus -1"),
        ({"memory": "all"}, "--memory all: write how much, as in 50GiB or 500MB"),
        ({"keep_bytes": "0"}, "--keep-bytes 0: write how much, as in 50GiB or 500MB, or all"),
    ],
)
def test_invalid_settings_are_refused_in_one_line(tmp_path: Path, values: dict[str, Any], named: str) -> None:
    with pytest.raises(InvalidSettings) as refusal:
        settings_of(**{"data": tmp_path, **values})
    assert named in str(refusal.value)
    assert "\n" not in str(refusal.value)


def test_directory_with_an_invalid_name_is_unusable() -> None:
    with pytest.raises(TrilogueError):
        open_data(settings_of(data="/proc/self/" + "x" * 300))


@pytest.mark.parametrize(
    ("listen", "expected"),
    [
        ("127.0.0.1:0", ("127.0.0.1", 0)),
        ("localhost", ("localhost", 0)),
        ("[::1]:7000", ("::1", 7000)),
        ("[::1]", ("::1", 0)),
        ("0.0.0.0:65535", ("0.0.0.0", 65535)),
    ],
)
def test_listen_address_is_a_host_with_an_optional_port(listen: str, expected: tuple[str, int]) -> None:
    assert split_listen(listen) == expected


def test_data_directory_is_created_once_and_keeps_its_settings(tmp_path: Path) -> None:
    record, token = open_data(settings_of(data=tmp_path / "data", partitions=8))
    assert (record.partitions, record.copies, record.stores, record.min_copies, record.spare_sessions) == (8, 3, 4, 3, 1)
    assert 0 < record.log_id < 2**63
    assert open_data(settings_of(data=tmp_path / "data")) == (record, token)
    assert open_data(settings_of(data=tmp_path / "data", partitions=8, copies=3)) == (record, token)


@pytest.mark.parametrize(
    ("machines", "cores", "partitions"),
    [(0, 0, 1), (1, 2, 1), (1, 8, 2), (1, 96, 4), (3, 24, 6), (3, 3, 3), (10, 80, 20), (10, 5, 5), (100, 800, 64)],
)
def test_default_partition_count_grows_with_the_cluster_up_to_a_limit(machines: int, cores: int, partitions: int) -> None:
    assert partitions_for(machines, cores) == partitions


def test_cluster_size_sets_the_partition_count_only_for_a_new_system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = [RayNode(f"n{k}", f"10.0.0.{k // 2}", frozenset(["disk=ssd"] * (k < 8)), cpus=4) for k in range(20)]
    monkeypatch.setattr(starting, "living_nodes", lambda: nodes)
    monkeypatch.setattr(starting, "scaling_of", lambda _: Scaling())

    def partitions(directory: str, **values: Any) -> int:
        return open_data(sized_for_cluster(settings_of(data=tmp_path / directory, **values)))[0].partitions

    assert partitions("all") == 20
    assert partitions("some", on="disk=ssd") == 8
    assert partitions("requested", partitions=2) == 2
    assert partitions("requested") == 2
    del nodes[6:]
    assert partitions("all") == 20


def test_two_data_directories_are_two_clusters(tmp_path: Path) -> None:
    one, other = (open_data(settings_of(data=tmp_path / name)) for name in ("one", "other"))
    assert one[0].cluster != other[0].cluster
    assert one[0].log_id != other[0].log_id
    assert one[1] != other[1]


def test_token_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    open_data(settings_of(data=tmp_path / "data"))
    assert stat.S_IMODE((tmp_path / "data" / "token").stat().st_mode) == 0o600


@pytest.mark.parametrize("change", [{"name": "shop"}, {"stores": 3}])
def test_settings_that_conflict_with_existing_data_are_refused(tmp_path: Path, change: dict[str, int]) -> None:
    start(settings_of(data=tmp_path))
    with pytest.raises(SettingsDiffer, match="is not supported"):
        open_data(settings_of(data=tmp_path, **change))


@pytest.mark.parametrize("min_copies", [1, 4])
def test_out_of_range_min_copies_is_refused_and_nothing_is_created(tmp_path: Path, min_copies: int) -> None:
    """A message on a single store does not count as stored, unless the data was created with one copy."""
    with pytest.raises(InvalidSettings, match=f"--min-copies {min_copies}: with 3 copies give a whole number from 2 to 3"):
        open_data(settings_of(data=tmp_path, min_copies=min_copies))
    assert not (tmp_path / "cluster.json").exists()
    record, _ = open_data(settings_of(data=tmp_path / "one", copies=1, min_copies=1))
    assert (record.stores, record.min_copies) == (2, 1)


def test_adding_stores_at_startup_does_not_change_any_initial_ensemble(tmp_path: Path) -> None:
    """A writer that initializes a partition late must use the same initial stores as earlier writers."""
    record = start(settings_of(data=tmp_path, stores=3))
    founded = [config_of(record).ensemble(partition) for partition in range(4)]
    grown = start(settings_of(data=tmp_path, stores=5))
    assert (grown.stores, grown.first_stores) == (5, 3)
    assert grown == record._replace(stores=5, places=grown.places)
    assert [config_of(grown).ensemble(partition) for partition in range(4)] == founded
    assert open_data(settings_of(data=tmp_path))[0] == grown
    with pytest.raises(SettingsDiffer, match="use --stores 5 or more"):
        open_data(settings_of(data=tmp_path, stores=4))


def test_changed_settings_are_saved_only_after_the_startup_checks_pass(tmp_path: Path) -> None:
    start(settings_of(data=tmp_path))
    before = (tmp_path / "cluster.json").read_text()
    requested, _ = open_data(settings_of(data=tmp_path, stores=6, min_copies=2, spare_sessions=3))
    assert (requested.stores, requested.min_copies, requested.spare_sessions) == (6, 2, 3)
    assert (tmp_path / "cluster.json").read_text() == before
    start(settings_of(data=tmp_path, min_copies=2, spare_sessions=0))
    again = start(settings_of(data=tmp_path))
    assert (again.min_copies, again.spare_sessions) == (2, 0)
    assert start(settings_of(data=tmp_path, min_copies=3, spare_sessions=2)).min_copies == 3


@pytest.mark.guarantee("G11")
def test_new_system_gets_enough_stores_per_node_to_survive_the_loss_of_any_node(tmp_path: Path) -> None:
    assert start(settings_of(data=tmp_path / "one"), nodes=1).stores == 4
    assert start(settings_of(data=tmp_path / "two"), nodes=2).stores == 4, "a spare one: a lost node can take a majority along"
    assert start(settings_of(data=tmp_path / "three"), nodes=3).stores == 6
    assert start(settings_of(data=tmp_path / "four"), nodes=4).stores == 4
    assert start(settings_of(data=tmp_path / "five copies", copies=5), nodes=4).stores == 8
    assert start(settings_of(data=tmp_path / "five"), nodes=5).stores == 5
    assert start(settings_of(data=tmp_path / "five"), nodes=9).stores == 5, "more nodes alone add no store"
    assert start(settings_of(data=tmp_path / "requested", stores=6), nodes=9).stores == 6


def test_retention_settings_persist_until_a_start_changes_them(tmp_path: Path) -> None:
    first = start(settings_of(data=tmp_path))
    assert (first.keep_s, first.keep_bytes) == (0, 0), "everything"
    requested, _ = open_data(settings_of(data=tmp_path, keep_for="30d", keep_bytes="50GiB"))
    assert (requested.keep_s, requested.keep_bytes) == (30 * 86_400, 50 << 30)
    assert "2592000" not in (tmp_path / "cluster.json").read_text(), "kept when a start was found possible"
    start(settings_of(data=tmp_path, keep_for="30d", keep_bytes="50GiB"))
    assert start(settings_of(data=tmp_path))[9:11] == (30 * 86_400, 50 << 30)
    assert start(settings_of(data=tmp_path, keep_for="forever"))[9:11] == (0, 50 << 30)
    assert start(settings_of(data=tmp_path, keep_bytes="all"))[9:11] == (0, 0)


def test_settings_changeable_at_runtime_do_not_conflict_with_a_running_system(tmp_path: Path) -> None:
    record = start(settings_of(data=tmp_path, stores=3))
    requested = settings_of(data=tmp_path, stores=4, min_copies=2, spare_sessions=2, keep_for="30d", keep_bytes="all")
    running(requested, record)
    assert changes(requested) == {"stores": 4, "min_copies": 2, "spare_sessions": 2, "keep_s": 30 * 86_400, "keep_bytes": 0}
    assert changes(settings_of(data=tmp_path)) == {}
    changed_to = changed(record, changes(requested))
    assert (changed_to.stores, changed_to.first_stores, changed_to.min_copies, changed_to.keep_s) == (4, 3, 2, 30 * 86_400)
    assert [option_text(name, value) for name, value in changes(requested).items()] == [
        "--stores 4", "--min-copies 2", "--spare-sessions 2", "--keep-for 30d", "--keep-bytes all",
    ]  # fmt: skip


@pytest.mark.guarantee("G2")
def test_raising_the_number_of_copies_adds_stores_but_does_not_change_min_copies(tmp_path: Path) -> None:
    """`rescue` relies on every acked message having been on at least `min_copies` stores."""
    record = start(settings_of(data=tmp_path))
    founded = [set(config_of(record).ensemble(partition)) for partition in range(4)]
    more = changed(record, {"copies": 5})
    assert (more.copies, more.min_copies, more.stores, more.first_stores) == (5, 3, 6, 4)
    assert all(before <= set(config_of(more).ensemble(partition)) for partition, before in enumerate(founded))
    assert more.is_sound
    assert start(settings_of(data=tmp_path, copies=5)) == more._replace(places=start(settings_of(data=tmp_path)).places)
    fewer = changed(more, {"copies": 2})
    assert (fewer.copies, fewer.min_copies, fewer.stores) == (2, 2, 6)
    with pytest.raises(SettingsDiffer, match="cannot go down to one copy"):
        changed(more, {"copies": 1})


@pytest.mark.parametrize(
    ("created", "asked", "expected"),
    [
        ({"stores": 1, "spare_sessions": 0}, {"copies": 3}, (4, 3, 1, False)),
        ({}, {"copies": 3}, (4, 3, 1, False)),
        ({"stores": 6, "spare_sessions": 2}, {"copies": 3}, (6, 3, 2, True)),
        ({"stores": 1}, {"copies": 2}, (3, 2, 1, False)),
        ({"stores": 1}, {"copies": 3, "stores": 3, "min_copies": 2, "spare_sessions": 0}, (3, 2, 0, True)),
    ],
)
def test_one_copy_grows_with_the_defaults_of_new_data(tmp_path: Path, created: dict, asked: dict, expected: tuple) -> None:
    record = start(settings_of(data=tmp_path, copies=1, **created))
    assert not record.is_adding_copies
    while_running, at_a_start = changed(record, asked), start(settings_of(data=tmp_path, **asked))
    for grown in (while_running, at_a_start, open_data(settings_of(data=tmp_path))[0]):
        assert (grown.stores, grown.min_copies, grown.spare_sessions, grown.stores_asked) == expected
        assert (grown.copies, grown.first_stores, grown.is_adding_copies) == (asked["copies"], record.stores, True)
        assert grown.is_sound
    with pytest.raises(SettingsDiffer, match="cannot go down to one copy"):
        changed(while_running, {"copies": 1})


def test_one_copy_that_grows_on_a_cluster_can_lose_any_node(tmp_path: Path) -> None:
    start(settings_of(data=tmp_path, copies=1, stores=1, spare_sessions=0, partitions=2))
    grown = start(settings_of(data=tmp_path, copies=3), nodes=3)
    assert (grown.stores, grown.spare_sessions) == (6, 2)


def test_one_copy_does_not_grow_with_a_minimum_of_one(tmp_path: Path) -> None:
    record = start(settings_of(data=tmp_path, copies=1))
    with pytest.raises(InvalidSettings, match="--min-copies 1: with 3 copies"):
        changed(record, {"copies": 3, "min_copies": 1})


def test_node_selection_persists_until_it_is_changed(tmp_path: Path) -> None:
    record = start(settings_of(data=tmp_path))
    requested = changes(settings_of(data=tmp_path, on=["store", "disk=ssd", "store"]))
    changed_to = changed(record, json.loads(json.dumps(requested)))
    assert changed_to == record._replace(on=("disk=ssd", "store"))
    write_record(tmp_path, changed_to)
    assert open_data(settings_of(data=tmp_path))[0] == changed_to
    assert open_data(settings_of(data=tmp_path, on="any"))[0] == record
    assert [option_text("on", value) for value in (changed_to.on, ())] == ["--on disk=ssd --on store", "--on any"]


def test_cpu_and_memory_settings_are_kept_until_a_later_start_gives_new_values(tmp_path: Path) -> None:
    record = start(settings_of(data=tmp_path, cpus=0.5, memory="1GiB"))
    assert (record.cpus, record.memory) == (0.5, 1 << 30)
    assert start(settings_of(data=tmp_path)) == record
    running(settings_of(data=tmp_path, cpus=0.5), record)
    with pytest.raises(SettingsDiffer, match="runs with --memory 1GiB: leave it out, or end it first, then start it again"):
        running(settings_of(data=tmp_path, memory="2GiB"), record)
    assert start(settings_of(data=tmp_path, cpus=0)).cpus == 0


@pytest.mark.parametrize("requested", [{"min_copies": 4}, {"stores": 2}, {"copies": 1}, {"keep_s": "30d"}, {"on": 3}])
def test_running_system_refuses_invalid_changes(tmp_path: Path, requested: dict[str, Any]) -> None:
    with pytest.raises((UsageError, SettingsDiffer)):
        changed(start(settings_of(data=tmp_path, stores=3)), requested)


def test_running_system_refuses_changes_to_immutable_settings(tmp_path: Path) -> None:
    record = start(settings_of(data=tmp_path, stores=3))
    with pytest.raises(SettingsDiffer, match="leave it out"):
        running(settings_of(data=tmp_path, name="shop"), record)


@pytest.mark.parametrize(
    ("wanted", "advice"), [(2, "cannot shrink: choose 6,"), (8, "whole factor: choose 6 or 12,"), (1023, "choose 1020,")]
)
def test_partitions_grow_only_by_a_whole_factor(tmp_path: Path, wanted: int, advice: str) -> None:
    record = start(settings_of(data=tmp_path, partitions=6))
    assert open_data(settings_of(data=tmp_path, partitions=18))[0].partitions == 6, "the running system adds them"
    with pytest.raises(SettingsDiffer, match=advice):
        open_data(settings_of(data=tmp_path, partitions=wanted))
    with pytest.raises(SettingsDiffer, match=advice):
        running(settings_of(data=tmp_path, partitions=wanted), record)


@pytest.mark.parametrize("content", ["", "[]", "5", "{}", '{"format": 3}', '{"format": 5}', '{"format": 99, "more": 1}'])
def test_unusable_cluster_file_is_left_unchanged(tmp_path: Path, content: str) -> None:
    path = tmp_path / "cluster.json"
    path.write_text(content)
    with pytest.raises(NewerFormat if "9," in content else DirectoryUnusable, match=r"cluster\.json") as refusal:
        open_data(settings_of(data=tmp_path))
    assert "\n" not in str(refusal.value)
    assert path.read_text() == content


@pytest.mark.parametrize(
    "damage",
    [
        {"partitions": 0}, {"stores": 0}, {"copies": 4}, {"first_stores": 5}, {"min_copies": 4}, {"min_copies": "3"},
        {"spare_sessions": -1}, {"keep_s": -1}, {"keep_s": "1d"}, {"urls": "redis"}, {"urls": [1, 2, 3]}, {"urls": [""] * 5},
        {"urls": [None, "", ""]}, {"urls": None}, {"places": {}}, {"places": 7},
    ],
)  # fmt: skip
def test_damaged_cluster_record_is_refused(tmp_path: Path, damage: dict[str, Any]) -> None:
    start(settings_of(data=tmp_path, stores=3))
    path = tmp_path / "cluster.json"
    path.write_text(json.dumps(json.loads(path.read_bytes()) | damage))
    with pytest.raises(DataError, match=r"cluster\.json is damaged: restore it"):
        read_record(tmp_path)


def test_cluster_record_with_more_store_locations_than_stores_is_refused_as_damaged(tmp_path: Path) -> None:
    """The record's `places` list more stores than the record itself."""
    record = start(settings_of(data=tmp_path, stores=4))
    write_record(tmp_path, record._replace(stores=3, first_stores=3))
    with pytest.raises(DirectoryUnusable, match="is damaged: restore it"):
        read_record(tmp_path)


def test_a_data_directory_with_stores_but_no_cluster_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "store-1").mkdir()
    (tmp_path / "store-1" / "store.json").write_text("{}")
    with pytest.raises(DirectoryUnusable, match="restore it"):
        open_data(settings_of(data=tmp_path))
    assert not (tmp_path / "cluster.json").exists()


def test_a_data_directory_under_a_file_is_unusable(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(DirectoryUnusable, match="choose another directory"):
        open_data(settings_of(data=tmp_path / "file" / "data"))


def test_unwritable_data_directory_is_unusable() -> None:
    with pytest.raises(DirectoryUnusable):
        open_data(settings_of(data="/proc/self/fdinfo"))


def test_empty_token_file_is_refused(tmp_path: Path) -> None:
    open_data(settings_of(data=tmp_path))
    (tmp_path / "token").write_text("\n")
    with pytest.raises(DirectoryUnusable, match="is empty"):
        open_data(settings_of(data=tmp_path))


def test_each_partition_has_one_store_per_copy_and_all_stores_hold_equally_many_partitions(tmp_path: Path) -> None:
    record, _ = open_data(settings_of(data=tmp_path, partitions=4, copies=3, stores=4))
    ensembles = [config_of(record).ensemble(partition) for partition in range(4)]
    assert all(len(set(ensemble)) == 3 for ensemble in ensembles)
    assert all(sum(store in ensemble for ensemble in ensembles) == 3 for store in ("store-1", "store-2", "store-3", "store-4"))
    assert len(actor_names(record)) == 4 + 4 + 1 + 1
    assert session_names(record)[-1] == "session-4", "the spare one"


# ---------------------------------------------------------------------- store URLs


def start_with(data: Path, stores: int | list[str] | None = None) -> ClusterRecord:
    """Open and update the data directory as a start with `stores` would, and return the record."""
    return start(settings_of(data=data, stores=stores))


def in_files(data: Path, *numbers: int) -> list[str]:
    return [f"file://{data / f'store-{number}'}" for number in numbers]


@pytest.mark.parametrize(
    ("url", "place"),
    [
        ("redis://h", RedisAddress("h", 6379)),
        ("redis://h:1/", RedisAddress("h", 1)),
        ("rediss://h:1/3?replicas=2", RedisAddress("h", 1, 3, True, 2)),
        ("redis://[::1]:7/0", RedisAddress("::1", 7)),
        ("rediss://h/0?ca_file=/etc/ca.pem", RedisAddress("h", 6379, 0, True, 0, "/etc/ca.pem")),
        ("rediss://h/0?ca_file=/etc/c%2B%2B/ca.pem", RedisAddress("h", 6379, 0, True, 0, "/etc/c++/ca.pem")),
        ("rediss://h/0?ca_file=/etc/c++/ca.pem", RedisAddress("h", 6379, 0, True, 0, "/etc/c++/ca.pem")),
        ("rediss://h/0?ca_file=/a%20b.pem", RedisAddress("h", 6379, 0, True, 0, "/a b.pem")),
        ("rediss://h/0?ca_file=/a%2520b.pem&replicas=1", RedisAddress("h", 6379, 0, True, 1, "/a%20b.pem")),
        ("rediss://h/0?ca_file=/a%26b%23c%3F%40.pem", RedisAddress("h", 6379, 0, True, 0, "/a&b#c?@.pem")),
    ],
)
def test_redis_url_is_parsed_and_normalized(url: str, place: RedisAddress) -> None:
    assert parse_redis_url(url) == place
    assert parse_redis_url(place.url) == place


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("redis://user:hunter2@h/0", "leave the user and the password out of the URL"),
        ("redis://:hunter2@h:1/0", "TRILOGUE_REDIS_PASSWORD"),
        ("redis://h:port/0", "write redis://HOST:PORT/DB"),
        ("redis://h/zero", "the database must be a whole number"),
        ("redis://h/0?replicas=many", "replicas must be a whole number"),
        ("redis://h/0?color=red", "cannot recognise color"),
        ("redis://", "write redis://HOST:PORT/DB"),
        ("redis://h:6379/0?password=hunter2", "cannot recognise password"),
        ("redis://h:6379/0?hunter2", "--store redis://h:6379/0: cannot recognise one of its options"),
        ("redis://h:6379/0?hunter2=1", "--store redis://h:6379/0: cannot recognise one of its options"),
        ("redis://h:6379/0?replicas=hunter2", "replicas must be a whole number"),
        ("redis://h/0?x=a@hunter2", "leave the user and the password out of the URL"),
        ("redis://user:a@hunter2@h/0", "leave the user and the password out of the URL"),
        ("redis://user:hunter2", "write redis://HOST:PORT/DB"),
        ("redis://user:hunter2/0", "write redis://HOST:PORT/DB"),
        ("redis://:hunter2", "write redis://HOST:PORT/DB"),
        ("redis://h/hunter2", "--store redis://h/…: the database must be a whole number"),
        ("redis://h/0#hunter2", "write redis://HOST:PORT/DB"),
        ("redis://[hunter2/0", "write redis://HOST:PORT/DB"),
        ("valkey://:hunter2@h/0", "--store valkey://…: write file://DIR"),
        ("valkey://h/0?password=hunter2", "--store valkey://h/0: write file://DIR"),
        ("redis:/:hunter2@h", "write file://DIR"),
        ("redis:hunter2@h", "write file://DIR"),
        (":hunter2@h:6379/0", "write file://DIR"),
        ("hunter2@h", "write file://DIR"),
        ("http://h", "write file://DIR, redis://HOST:PORT/DB or rediss://HOST:PORT/DB"),
        ("/a/directory", "write file://DIR"),
        ("file://", "write file://DIR"),
    ],
)
def test_invalid_url_is_refused_in_one_line_without_showing_its_password(tmp_path: Path, url: str, expected: str) -> None:
    with pytest.raises(InvalidSettings) as caught:
        settings_of(data=tmp_path, stores=[url, *in_files(tmp_path, 2, 3)])
    assert expected in str(caught.value)
    assert "hunter2" not in str(caught.value)
    assert "\n" not in str(caught.value)


def test_urls_set_the_store_count_and_must_be_unique(tmp_path: Path) -> None:
    with pytest.raises(InvalidSettings, match="named twice"):
        settings_of(data=tmp_path, stores=[REDIS, REDIS, *in_files(tmp_path, 3)])
    with pytest.raises(InvalidSettings, match="3 copies need as many stores: give --store 3 times at least"):
        settings_of(data=tmp_path, stores=[REDIS], copies=3)
    record = start_with(tmp_path, [*in_files(tmp_path, 1, 2), REDIS])
    assert (record.stores, record.copies, record.first_stores) == (3, 3, 3)
    assert [record.url_of(f"store-{k}") for k in (1, 2, 3)] == ["", "", REDIS]


def test_two_store_urls_default_to_two_copies(tmp_path: Path) -> None:
    assert start_with(tmp_path, [REDIS, "redis://10.0.0.6/0"]).copies == 2


def test_store_urls_persist_and_new_stores_are_appended(tmp_path: Path) -> None:
    start_with(tmp_path, [REDIS, *in_files(tmp_path, 2, 3)])
    assert start_with(tmp_path).urls == (REDIS, "", "")
    assert start_with(tmp_path, 4).url_of("store-4") == ""
    record = start_with(tmp_path, [REDIS, *in_files(tmp_path, 2, 3, 4), "redis://10.0.0.6/0"])
    assert (record.stores, record.first_stores) == (5, 3)
    assert record.url_of("store-5") == "redis://10.0.0.6:6379/0"


def test_redis_store_can_be_added_to_data_with_only_file_stores(tmp_path: Path) -> None:
    start_with(tmp_path, 4)
    assert start_with(tmp_path, [*in_files(tmp_path, 1, 2, 3, 4), REDIS]).url_of("store-5") == REDIS


def test_store_cannot_be_moved_or_removed(tmp_path: Path) -> None:
    # An earlier start that created no store does not pin the URLs.
    open_data(settings_of(data=tmp_path, stores=[REDIS, *in_files(tmp_path, 2, 3)]))
    record = start_with(tmp_path, ["redis://10.0.0.6/0", *in_files(tmp_path, 2, 3)])
    assert record.urls[0] == "redis://10.0.0.6:6379/0"
    with pytest.raises(SettingsDiffer, match=r"store-1 of .* is at redis://10.0.0.6:6379/0, not at redis://10.0.0.5:6379/2"):
        start_with(tmp_path, [REDIS, *in_files(tmp_path, 2, 3)])
    with pytest.raises(SettingsDiffer, match="has 3 stores, not 2"):
        start_with(tmp_path, ["redis://10.0.0.6/0", *in_files(tmp_path, 2)])
    same = ["redis://10.0.0.6/0", *in_files(tmp_path, 2, 3)]
    running(settings_of(data=tmp_path, stores=same), record)
    with pytest.raises(SettingsDiffer, match="moving a store is not supported"):
        running(settings_of(data=tmp_path, stores=in_files(tmp_path, 1, 2, 3)), record)
    with pytest.raises(SettingsDiffer, match="4 URLs for 3 stores: end it first"):
        running(settings_of(data=tmp_path, stores=[*same, *in_files(tmp_path, 4)]), record)


def test_store_directories_follow_the_urls_and_a_redis_store_has_a_local_directory(tmp_path: Path) -> None:
    record = start_with(tmp_path, ["file:///mnt/disk/one", REDIS, *in_files(tmp_path, 3)])
    wanted = {"store-1": "/mnt/disk/one", "store-2": str(tmp_path / "store-2"), "store-3": str(tmp_path / "store-3")}
    assert {name: own_directory(record, name, tmp_path) for name in wanted} == wanted


def test_a_copy_on_redis_counts_as_being_on_the_machine_of_the_redis_server() -> None:
    hosts = dict.fromkeys(("store-1", "store-2", "store-3"), "127.0.0.1")
    assert "3 copies on 2 machines" in protection(hosts, 3, {"store-3": REDIS})
    assert protection(hosts, 3, {"store-3": REDIS}).endswith(f"store-3 is on {REDIS}")
    assert "3 copies on 1 machine" in protection(hosts, 3, {"store-3": "redis://127.0.0.1:6379/0"})
    both = {"store-2": REDIS, "store-3": "redis://10.0.0.5:6379/3"}
    assert protection(hosts, 3, both).endswith("they share a server, which is lost as one")


def test_credentials_come_from_the_environment_or_a_file_and_are_not_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert redis_credentials().password == ""
    monkeypatch.setenv("TRILOGUE_REDIS_USERNAME", "tri")
    with pytest.raises(InvalidSettings, match="set without a password"):
        redis_credentials()
    file = tmp_path / "secret"
    monkeypatch.setenv("TRILOGUE_REDIS_PASSWORD_FILE", str(file))
    with pytest.raises(InvalidSettings, match="cannot be read"):
        redis_credentials()
    file.write_text("\n")
    with pytest.raises(InvalidSettings, match="is empty"):
        redis_credentials()
    file.write_text("hunter2\n")
    found = redis_credentials()
    assert (found.username, found.password) == ("tri", "hunter2")
    assert "hunter2" not in f"{found!r}{found}"
    monkeypatch.setenv("TRILOGUE_REDIS_PASSWORD", "hunter3")
    with pytest.raises(InvalidSettings, match="are both set"):
        redis_credentials()


def test_unreachable_redis_server_blocks_startup_only_for_a_new_store(tmp_path: Path) -> None:
    """One unreachable server does not block startup: its store reports the error, and the other stores continue."""
    data = tmp_path / "data"
    settings = settings_of(data=data, stores=["redis://127.0.0.1:1/0", *in_files(data, 2, 3)], allow_tmpfs=True)
    with pytest.raises(ServerUnusable, match=r"redis://127.0.0.1:1/0 cannot be reached \(.*refused\): start it, or give"):
        check_free(settings)
    start(settings)
    with pytest.raises(ServerUnusable):
        check_free(settings)
    (data / "store-1").mkdir()
    write_witness(data / "store-1", Witness("a" * 32, 1, (), 0), durably=True)
    check_free(settings)


# ---------------------------------------------------------------------- retention


@pytest.mark.parametrize(
    ("requested", "seconds"),
    [
        ("30d", 2_592_000), ("12h", 43_200), ("90m", 5_400), ("45s", 45), (" 1s ", 1), ("forever", 0),
        (timedelta(days=1), 86_400), (timedelta(milliseconds=1_001), 2), ("36500d", KEEP_S_MAX),
    ],
)  # fmt: skip
def test_durations_are_accepted_as_strings_or_timedeltas(requested: Any, seconds: int) -> None:
    assert seconds_of(requested) == seconds


@pytest.mark.parametrize(
    "requested",
    [
        "0", "0d", "", "30", "d", "-1d", "36501d", "all", "9" * 99 + "d", 0, -1, 0.5, True,
        float("nan"), float("inf"), timedelta(0), [30],
    ],
)  # fmt: skip
def test_invalid_duration_is_refused_in_one_line_with_examples(requested: Any) -> None:
    """ "keep for 0" could also mean "keep nothing", and deletion is permanent."""
    with pytest.raises(InvalidSettings, match=r"as in 30d, 12h, 90m or 45s .* or forever") as refused:
        seconds_of(requested)
    assert "\n" not in str(refused.value)


@pytest.mark.parametrize(
    ("requested", "size"),
    [
        ("50GiB", 50 << 30), ("500MB", 500_000_000), ("1.5GiB", 3 << 29), ("10 kib", 10_240), ("2tb", 2 * 10**12),
        ("1TiB", 1 << 40), ("7B", 7), ("all", 0),
    ],
)  # fmt: skip
def test_size_accepts_a_number_with_a_unit(requested: Any, size: int) -> None:
    assert bytes_of(requested) == size


@pytest.mark.parametrize("requested", ["0", "", "GiB", "-5MB", "5 gigs", "0.1B", "forever", "9" * 30, 0, -1, True, 1.5])
def test_invalid_size_is_refused_in_one_line_with_examples(requested: Any) -> None:
    with pytest.raises(InvalidSettings, match=r"as in 50GiB or 500MB, or all"):
        bytes_of(requested)


@given(seconds=st.integers(0, KEEP_S_MAX), size=st.integers(0, 10**14) | st.sampled_from([KEEP_BYTES_MAX, 3 << 40]))
def test_formatted_durations_and_sizes_parse_back_to_the_same_value(seconds: int, size: int) -> None:
    assert seconds_of(time_text(seconds)) == seconds
    assert bytes_of(bytes_text(size)) == size


def test_retention_is_described_in_words() -> None:
    assert describe_retention(0, 0) == "keeps everything"
    assert describe_retention(86_400, 0) == "deletes messages older than 1d"
    assert describe_retention(0, 1 << 30) == "deletes the oldest of more than 1GiB in a partition"
    both = "deletes messages older than 36h and the oldest of more than 500MB in a partition"
    assert describe_retention(129_600, 500_000_000) == both
