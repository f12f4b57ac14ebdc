"""The current code opens a system that a release ran in one process, with one copy, and divided from two partitions to four.

`golden_division_scenario.py` shows what was stored. The tests of a release share one system, which also runs in one process.
"""

import json
from decimal import Decimal

import pyarrow.dataset
import pytest

import golden
import releases
from golden_library import Guestbook, Shelf, Tally, app, books
from golden_system import started
from local_system.system import COMMAND_TIMEOUT_S
from local_system.waiting import eventually

pytestmark = [
    pytest.mark.part("gate"),
    pytest.mark.case(*releases.MIDDLE, marks=pytest.mark.part("programs")),
    pytest.mark.starts_first,
]

RELEASES = golden.releases_with("division")
PARTITIONS = 2 * golden.PARTITIONS
ROOMS = [f"room-{k}" for k in range(8)]
IDS = [str(k) for k in range(8)]
SENT = {
    (room, seq): body
    for room in ROOMS
    for seq, body in enumerate((b"first", b"second", b"not exported", b"after the division"), 1)
} | {("room-0", 1): b"edited after the division"}


@pytest.fixture(scope="module", params=RELEASES)
def opened(request):
    with started(request.param, "divided", "divided-export", in_process=True) as opened:
        yield opened


@pytest.fixture
def working(opened):
    opened.keep_running("golden_library:app")
    return opened


def messages_of(opened):
    return {(room, one.seq): one.body for room in ROOMS for one in opened.client.history(room)}


def add(opened, id, amount, key=None):
    return opened.client.actor(Tally, id).add.options(key=key, timeout_s=COMMAND_TIMEOUT_S)(amount)


def test_the_system_keeps_its_partitions_and_its_one_copy(opened):
    assert len(opened.report("status")["partitions"]) == PARTITIONS
    assert opened.client.send("today", b"hello").copies == 1


def test_a_restored_system_keeps_its_restore_id_and_no_other_gets_one(opened):
    record = json.loads((opened.system.data / "cluster.json").read_text())
    assert record.get("restore_id") == opened.files.facts["division"].get("restore id")


def test_messages_and_keys_from_both_sides_of_the_division_are_kept(opened):
    assert messages_of(opened) == SENT
    for room in ROOMS[1:]:
        acks = opened.client.send_batch(room, [b"first", b"second"], sender="alice", key="opening")
        assert [(ack.seq, ack.duplicate) for ack in acks] == [(1, True), (2, True)]


@pytest.mark.parametrize(("name", "count"), [("cursor before", 21), ("cursor after", 11)])
def test_following_from_a_cursor_yields_exactly_the_later_messages(opened, name, count):
    fact = opened.files.facts["division"][name]
    with opened.client.follow("room-*", cursor=fact["cursor"], live=False) as messages:
        found = sorted((one.session, one.seq) for one in messages)
    assert found == sorted(SENT.keys() - map(tuple, fact["seen"]))
    assert len(found) == count


def test_an_export_from_before_the_division_is_continued_without_a_gap_or_a_duplicate(opened):
    export = opened.files.root / "divided-export"
    opened.command("export", "--to", export)
    rows = pyarrow.dataset.dataset(export, partitioning="hive").to_table(["session", "seq", "body"]).to_pylist()
    found = [((row["session"], row["seq"]), row["body"]) for row in rows if row["session"] in ROOMS]
    assert sorted(found) == sorted(SENT.items())
    opened.command("verify", "--export", export)


def test_a_retention_rule_that_the_release_was_about_to_end_stays(opened):
    assert {tuple(rule) for rule in opened.client.retention().rules} == {("invoice-*", 365 * 86_400, 0), ("typing-*", 3600, 0)}


def test_actors_continue_with_their_waiting_calls_keys_and_results(working):
    assert [working.state(app, f"Tally/{id}", after=2) for id in IDS] == [Tally(11)] * len(IDS)
    assert [add(working, id, 1, key="first") for id in IDS] == [1] * len(IDS)
    assert [working.client.actor(Tally, "busy").add.result(seq) for seq in range(1, 41)] == [*range(1, 41)]


def test_a_change_log_continues(working):
    working.client.actor(Shelf, "main").add.options(timeout_s=COMMAND_TIMEOUT_S)(3000, 400)
    shelf = working.state(app, "Shelf/main")
    assert shelf.lines == [*books(900, 10), *books(920, 480), *books(2000, 1), *books(3000, 400)]
    assert shelf.loans == {("ann", 1): Decimal("1.50"), ("bob", 1): 2, ("cy", 1): 3}


def test_schedules_fire_once(working):
    def entries():
        return [working.state(app, f"Guestbook/{id}").entries for id in IDS]

    eventually(lambda: min(map(len, entries())) >= 2, COMMAND_TIMEOUT_S, "the schedules have fired")
    signed = [working.client.actor(Guestbook, id).sign.options(timeout_s=COMMAND_TIMEOUT_S)("today") for id in IDS]
    assert signed == [3] * len(IDS)
    assert entries() == [["alice: now", "alice: later", "reader: today"]] * len(IDS)


def test_a_paused_actor_stays_paused_until_it_is_resumed(working):
    [group] = working.report("handlers", "status", "library")["groups"]
    assert [(one["session"], one["paused"]) for one in group["parked"]] == [("Tally/paused", True)]
    working.command("handlers", "unpause", "library", "Tally/paused")
    assert working.state(app, "Tally/paused", after=2) == Tally(11)


@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES)
def test_on_ray_the_data_grows_to_three_copies_and_the_remembered_app_starts(release):
    with started(release, "divided", up=("--partitions", str(PARTITIONS), "--copies", "3")) as opened:
        assert messages_of(opened) == SENT
        assert opened.client.send("today", b"hello").copies == 3
        assert add(opened, "0", 100) == 111
        opened.command("verify")
