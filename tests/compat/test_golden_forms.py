"""The current codecs read the calls, outcomes and commits in the golden files field by field, and write the same bytes.

No system runs: the history checker's own parser reads the journals. A failure here names the form that changed, which
`test_golden.py` can show only by its effects.
"""

import io
import json
import zlib
from collections import defaultdict
from types import SimpleNamespace

import msgpack
import pytest

import golden
from history_checker import read_store
from history_checker.journals import UNKNOWN_CRC
from trilogue.actors.protocol.format.folds import FoldedNumbers
from trilogue.actors.protocol.format.records import Fold
from trilogue.commits.calls.call_messages import pack_call, unpack_call
from trilogue.commits.calls.outcomes import failure_in
from trilogue.commits.calls.schedules import schedule_of
from trilogue.commits.chunked_log import manifest_of
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.event_log import record_of
from trilogue.commits.failures import note_in, unpack_listed, unpack_note
from trilogue.commits.long_calls import failing_steps_of, stop_of, token_of
from trilogue.durable.bookkeeping.checkpoints import checkpoint_of
from trilogue.durable.bookkeeping.kept_outcomes import KeptOutcome
from trilogue.durable.replay.journal import Kind, entry_of
from trilogue.durable.replay.recorder import journal_of
from trilogue.values.value_format import split

pytestmark = [pytest.mark.part("gate"), pytest.mark.quick]

RUN, KEYED_RUN, FOLD = 1, 6, 17
HOUR_US = 3_600_000_000
WRITTEN_AT_US = golden.WRITTEN_AT_S * 1_000_000
RECEIVERS = [["Account/unpaid", "deposit", "amount"], ["Account/unpaid", "declined", "error"]]


@pytest.fixture(scope="module", params=golden.releases_with("actors"))
def frames(request, tmp_path_factory):
    """The frames of all stores."""
    files = golden.unpack(request.param, tmp_path_factory.mktemp("golden"), ("data",))
    holdings = [one for store in files.data.glob("store-*") for one in read_store(store).partitions.values()]
    return [frame for one in holdings for frame in one.frames]


@pytest.fixture(scope="module")
def log(frames):
    """{session: {seq: body}} of all runs in the journals."""
    found = defaultdict(dict)
    for record in (record for frame in frames for record in frame.records):
        if record[0] in (RUN, KEYED_RUN):
            _, session, _, _, first_seq, _, _, bodies, *_ = record
            found[session].update(enumerate(bodies, first_seq))
    return dict(found)


def newest_commit(log, group, session):
    [commits] = [bodies for name, bodies in log.items() if name.startswith(f"$trilogue/commits/{group}/{session}~")]
    return commit_of(commits[max(commits)])


def is_of_0_2(log):
    """Only the later releases have stored the library."""
    return "Shelf/main" not in log


def has_causes(log):
    """Only the releases from 0.9.0 on have stored the rentals."""
    return "Rental/finished" in log


def assert_fields(value, /, **expected):
    assert SimpleNamespace(**{name: getattr(value, name) for name in expected}) == SimpleNamespace(**expected)


@pytest.mark.parametrize(
    ("session", "seq", "kind", "method", "arguments", "is_json", "detail"),
    [
        pytest.param("Account/ann", 1, 1, "deposit", {"amount": b"\xa510.00"}, False, None, id="awaited"),
        pytest.param("Account/ann", 2, 2, "deposit", {"amount": b"\xa40.50"}, False, None, id="one-way"),
        pytest.param("Account/waiting", 3, 1, "deposit", {"amount": '"3.30"'}, True, None, id="JSON"),
        pytest.param("Account/paused", 2, 2, "withdraw", {"amount": b"\xa13"}, False, RECEIVERS, id="with receivers"),
        pytest.param("Alarm/set", 2, 3, "ring", {"label": b"\xa5after"}, False, ["", HOUR_US, -1, 0, "", "UTC"], id="schedule"),
        pytest.param("Alarm/waiting", 3, 4, "ring", {}, False, "cancelled", id="unschedule"),
    ],
)
def test_a_call_is_read_and_written_in_the_stored_form(log, session, seq, kind, method, arguments, is_json, detail):
    body = log[session][seq]
    assert_fields(unpack_call(body), kind=kind, method=method, arguments=arguments, is_json=is_json, detail=detail)
    cause = msgpack.unpackb(body)[5] if has_causes(log) and detail is RECEIVERS else 0  # An actor has made that call.
    assert pack_call(kind, method, arguments, is_json, detail, cause) == body


def test_schedules_are_read_in_the_stored_form(log):
    at, daily, cron = (schedule_of(unpack_call(log["Alarm/set"][seq]).detail) for seq in (3, 5, 6))
    assert_fields(at, name="at", at_us=WRITTEN_AT_US + 3 * HOUR_US // 2, repeats=False)
    assert_fields(daily, name="daily", after_us=HOUR_US, every_us=24 * HOUR_US)
    assert_fields(cron, name="cron", cron="30 2 * * *", timezone="Europe/Paris")


def test_a_failure_is_read_and_written_in_the_stored_form(log):
    outcomes = newest_commit(log, "shop", "Account/ann").results
    assert [seq for seq, outcome in outcomes.items() if failure_in(outcome) is None] == [1, 3, 5]
    failure = failure_in(outcomes[4])
    assert_fields(failure, type_name="Overdrawn", message="889.50 is missing")
    assert failure.traceback.startswith("Traceback")
    assert failure.classes[0] == "golden_actors:Overdrawn"
    assert failure.to_outcome() == outcomes[4]


def test_a_commit_with_results_is_read_in_the_stored_form(log):
    commit = newest_commit(log, "shop", "Account/busy")
    assert_fields(commit, cursor=40, state=b"\x82\xa7balance\xa240\xa6errors\x90", parked=None, claim=None)
    assert commit.results == {seq: b"\x00\xa2%d" % seq for seq in range(33, 41)}
    assert [*commit.archive] == [1, 1, False]


def test_a_commit_with_timers_is_read_in_the_stored_form(log):
    commit = newest_commit(log, "alarms", "Alarm/set")
    call = log["Alarm/set"][6]
    body = call if is_of_0_2(log) else msgpack.packb([*msgpack.unpackb(call), ["customer", False]])
    if has_causes(log):
        cause = msgpack.unpackb(commit.timer_body("ring:cron"))[7]
        assert 0 < cause < 1 << 63
        body = msgpack.packb([*msgpack.unpackb(body), 0, cause, 0])
    assert [*commit.timers["ring:cron"]] == [WRITTEN_AT_US + 3 * HOUR_US // 2, body]
    assert commit.alarm_us == min(due_us for due_us, _ in commit.timers.values())


def test_a_commit_with_a_send_is_read_in_the_stored_form(log):
    commit = newest_commit(log, "shop", "relay-1")
    identity = 1 if is_of_0_2(log) else 1 << 62
    assert_fields(commit, identity=identity, next_n={"relayed": 2})
    assert [[*send] for send in commit.sends] == [["relayed", identity, 1, [b"delivered"]]]
    assert [[*one] for one in commit.headers] == [["relayed", identity, 1, [b"\x82\xa3via\xa7relay-1\xa2to\xa7relayed"]]]


def test_a_commit_of_an_unfinished_call_is_read_in_the_stored_form(log):
    commit = newest_commit(log, "shop", "Checkout/crashed")
    assert (commit.cursor, {*commit.steps}, commit.steps_timer) == (0, {"", "invoice"}, "")
    assert commit.claim.worker.startswith("golden-host:")
    assert_fields(commit.claim, deaths=0, is_seized=False)


def test_the_commits_of_waiting_actors_are_read_in_the_stored_form(log):
    parked, retrying, paused = (
        newest_commit(log, "shop", session).parked for session in ("Printer/parked", "Printer/retrying", "Account/paused")
    )
    assert_fields(parked, seq=2, timer="", is_paused=False, attempts=1, retry_us=0)
    assert_fields(paused, seq=1, is_paused=True, attempts=0)
    assert WRITTEN_AT_US < retrying.since_us < retrying.retry_us < WRITTEN_AT_US + 2 * HOUR_US


# ------------------------------------------------------------------ change logs, restricted callers and cancelled calls

with_library = pytest.mark.parametrize("frames", golden.releases_with("library"), indirect=True)


def internal_sessions(log, name):
    """Return the {seq: body} of this internal session in each partition."""
    return [bodies for session, bodies in log.items() if session.startswith(f"$trilogue/{name}~")]


@with_library
@pytest.mark.parametrize(("session", "ranges"), [("Shelf/main", [[2, 3]]), ("Index/main", [[1, 1]])])
def test_a_manifest_is_read_in_the_stored_form(log, session, ranges):
    """The shelf's first chunk is missing because a snapshot has replaced it."""
    manifest = manifest_of(newest_commit(log, "library", session).state)
    [chunks], [[first, last]] = internal_sessions(log, f"states/library/{session}"), ranges
    assert_fields(manifest, ranges=ranges, crc=zlib.crc32(b"".join(chunks[seq] for seq in range(first, last + 1))))
    assert manifest.tail_commits > 0
    assert manifest.tail


@with_library
def test_a_checkpoint_with_shares_is_read_in_the_stored_form(log):
    checkpoints = [checkpoint_of(bodies[max(bodies)], 0) for bodies in internal_sessions(log, "checkpoints/library")]
    assert len(checkpoints) == golden.PARTITIONS
    for checkpoint in checkpoints:
        one, other = (int.from_bytes(part.shares, "little") for part in checkpoint.parts)
        assert (one & other, one | other) == (0, 2**256 - 1)
        assert checkpoint.frame == min(part.frame for part in checkpoint.parts)


@with_library
def test_a_restricted_callers_schedule_is_read_in_the_stored_form(log):
    commit = newest_commit(log, "library", "Guestbook/scheduled")
    assert {*commit.timers} == {"sign:failing\nann", "sign:later\nann"}
    assert msgpack.unpackb(commit.timer_body("sign:later\nann"))[5] == ["ann", True]


@with_library
def test_commits_with_cancelled_and_awaited_calls_are_read_in_the_stored_form(log):
    assert_fields(newest_commit(log, "library", "Tally/paused"), cursor=1, cancelled={2: 1, 3: 2})
    assert_fields(newest_commit(log, "library", "Tally/passed"), cursor=4, cancelled={})
    assert "\0awaited calls" in newest_commit(log, "library", "Errand/crashed").steps
    assert_fields(unpack_call(log["Tally/second"][2]), kind=1, detail=["Errand/crashed"])


@with_library
def test_the_marks_of_values_and_arguments_are_read_in_the_stored_form(log):
    _, (_, _, fields) = split(newest_commit(log, "library", "Desk/full").state)
    things = {0: ["ndarray", ["<i2", [2, 3]], None], 1: ["declared", ["golden_library:Label", None], None]}
    assert fields["things"] == [None, None, [None, things]]
    assert fields["parcel"] == [None, None, {-1: [None, [[], {"to": [["street", "floor"], {}]}], None]}]
    assert split(unpack_call(log["Desk/paused"][2]).arguments["words"]) == ("two words", ["input", None, None])
    assert unpack_call(log["Desk/paused"][3]).arguments["card"] == '{ "name":"ann", "phone":"12"}'


# ------------------------------------------------------------------ folds, journals, record logs, long calls and grants

with_travels = pytest.mark.parametrize("frames", golden.releases_with("travels"), indirect=True)


def records_in(log, session, kind, packed_manifest):
    """Return the records of a record log."""
    manifest, [chunks] = manifest_of(packed_manifest), internal_sessions(log, f"states/travels:{kind}/{session}")
    stream = b"".join(chunks[seq] for first, last in manifest.ranges for seq in range(first, last + 1))
    assert_fields(manifest, crc=zlib.crc32(stream), cost_bytes=len(stream + manifest.tail))
    return [*msgpack.Unpacker(io.BytesIO(stream + manifest.tail))]


@with_travels
def test_a_fold_is_read_and_written_in_the_stored_form(frames):
    fold = min(Fold(*record) for frame in frames for record in frame.records if record[:2] == [FOLD, "folded"])
    numbers = FoldedNumbers.of(fold)
    odd, even = (one.sender_id for one in numbers.senders)
    assert [run.first_seq for sender in (odd, even) for run in numbers.originals(fold, sender, 7, 8)] == [13, 15, 14, 16]
    assert zlib.decompress(numbers.packed()) == zlib.decompress(fold.packed)
    assert any(frame.crc is UNKNOWN_CRC for frame in frames), "there is no span"


@with_travels
def test_a_journal_in_a_commit_is_read_in_the_stored_form(log):
    journal = journal_of(newest_commit(log, "travels", "Trip/inline").steps)
    order = [(Kind.REQUESTED, "slow"), (Kind.REQUESTED, "fast"), (Kind.RETURNED, "fast"), (Kind.RETURNED, "slow")]
    assert [(entry.kind, entry.subject) for entry in journal.in_order()] == order
    assert journal.origin_of("slow").branch != journal.origin_of("fast").branch


@with_travels
def test_a_journal_in_a_record_log_is_read_and_written_in_the_stored_form(log):
    commit = newest_commit(log, "travels", "Trip/logged")
    records = records_in(log, "Trip/logged", "journal", commit.logs.journal)
    journal = journal_of(commit.steps, records)
    assert [entry_of(record).packed() for record in records] == records
    assert msgpack.unpackb(journal.get(Kind.RETURNED, "leg 299").value[0]) == [f"{299:200}", "the release"]
    assert [(one.session, one.method) for one in journal.calls] == [("Flight/tour", "reserve")] * 4
    assert [journal.get(Kind.STORED, index).value for index in range(4)] == [1, 2, 3, 4]
    assert commit.call_seqs == [-4]


@with_travels
def test_timers_in_a_record_log_are_read_in_the_stored_form(log):
    commit = newest_commit(log, "travels", "Calendar/full")
    timers = dict(records_in(log, "Calendar/full", "timers", commit.logs.timers))
    assert {name for name, timer in timers.items() if timer} == {f"ring:{k}" for k in range(101) if k != 1}
    assert (timers["ring:1"], commit.timers.first_us) == (None, timers["ring:2"][0])


@with_travels
def test_kept_outcomes_are_read_in_the_stored_form(log):
    [messages] = internal_sessions(log, "states/airlines:awaited/Flight/late")
    [kept] = msgpack.unpackb(messages[1])
    assert_fields(KeptOutcome(*kept), seq=1, caller="@travels/Trip/awaiting", outcome=b"\x00\x01")
    assert 1 not in newest_commit(log, "airlines", "Flight/late").results
    assert newest_commit(log, "airlines", "Flight/tour").awaited_by[2] == dict.fromkeys(range(1, 5), "@travels/Trip/logged")


@with_travels
def test_a_checkpoint_with_bookmarks_is_read_in_the_stored_form(log):
    checkpoints = [checkpoint_of(bodies[max(bodies)], 0) for bodies in internal_sessions(log, "checkpoints/crowds")]
    assert len(checkpoints) == golden.PARTITIONS
    for checkpoint in checkpoints:
        assert len(checkpoint.busy) <= 4
        assert checkpoint.bookmarked_span == checkpoint.span


@with_travels
def test_suspended_calls_are_read_in_the_stored_form(log):
    sleeper, waiter = (newest_commit(log, "travels", session) for session in ("Trip/short", "Trip/approved"))
    assert_fields(sleeper.suspension, sleeps=["rest"], receives=[], seen=0)
    assert WRITTEN_AT_US + HOUR_US < sleeper.suspension.due_us <= sleeper.suspension.since_us + HOUR_US
    assert_fields(waiter.suspension, sleeps=[], receives=["approval"], seen=1)
    assert [(one.seq, one.name) for one in waiter.signals] == [(1, "seat"), (1, "approval")]
    assert (waiter.signals[1].value, waiter.taken) == ("true", {token_of(1, "price", "offer"): ""})
    assert journal_of(waiter.steps).get(Kind.MESSAGE, "").value[2] == log["Trip/approved"][1]


@with_travels
@pytest.mark.parametrize(("session", "is_delivered"), [("Trip/stopped", False), ("Trip/compensating", True)])
def test_a_stop_is_read_in_the_stored_form(log, session, is_delivered):
    commit = newest_commit(log, "travels", session)
    assert_fields(commit, cursor=0, signals=[stop_of(1)])
    assert (journal_of(commit.steps).get(Kind.STOPPED, "") is not None, "refund" in commit.steps) == (is_delivered,) * 2


@with_travels
def test_call_events_are_read_and_written_in_the_stored_form(log):
    [bodies] = internal_sessions(log, "states/travels:events/Trip/narrated")
    records = [record_of(bodies[number]) for number in sorted(bodies)]
    assert [record.packed() for record in records] == [bodies[number] for number in sorted(bodies)]
    groups = [group for record in records for group in record.groups]
    values = [json.loads(value) for group in groups for value in group.values]
    assert values == [{"fare": "9.50"}, *([text, "the release"] for text in ("false start", "opening", "story"))]
    assert [[*group.steps] for group in groups if group.discards] == [["opening"]]


@with_travels
def test_grants_and_a_commit_that_sends_one_are_read_in_the_stored_form(log):
    changes = [json.loads(body) for body in log["$trilogue/grants/bob~"].values()]
    assert any("upto" in change and "chat" in change["write"] for change in changes), "there is no snapshot"
    [(target, _, first_n, [body])] = newest_commit(log, "travels", "Party/over").sends
    assert (target, first_n, json.loads(body)) == ("$trilogue/grants/ann~", 1, {"write": ["party-over"]})


# ------------------------------------------------------------------ failed calls, names, windows and the CRC of large values

with_orders = pytest.mark.parametrize("frames", golden.releases_with("orders"), indirect=True)


@with_orders
def test_notes_and_lists_of_failures_are_read_in_the_stored_form(log):
    [bodies] = internal_sessions(log, "states/orders:kept-e/Order/settled")
    notes = {note.kind: note for note in map(unpack_note, bodies.values())}
    assert_fields(notes[1], seq=1, method="pay", error_type="KeyError", attempts=1, may_continue=True, has_begun=True)
    assert_fields(notes[3], next_seq=2)
    [commits] = internal_sessions(log, "commits/orders/Order/declined")
    [note] = filter(None, (note_in(commit_of(body)) for body in commits.values()))
    assert_fields(note, kind=1, error_type="Declined", is_refusal=True)
    [refusals] = [bodies for name, bodies in log.items() if name.startswith("$trilogue/parked/orders:kept-r:")]
    assert_fields(unpack_listed(refusals[1]), session="Order/declined", method="pay", error_type="Declined", seq=1)


@with_orders
def test_the_journal_of_a_parent_that_has_continued_a_child_is_read_in_the_stored_form(log):
    journal = journal_of(newest_commit(log, "orders", "Cart/retried").steps)
    assert [one.session for one in journal.calls] == ["Order/sibling", "Order/child", "Order/child"]
    assert (journal.get(Kind(28), 2).value, journal.get(Kind(29), "").value) == (1, {"Order": "orders"})
    assert journal.get(Kind(6), 1).value == unpack_call(log["Order/child"][2]).arguments["<continued call: upgrade trilogue>"]


@with_orders
def test_a_claim_with_a_failing_step_is_read_in_the_stored_form(log):
    [step] = failing_steps_of(newest_commit(log, "orders", "Order/failing").claim.failing).steps
    assert_fields(step, name="deliver", attempts=1, error_type="ConnectionError", message="nobody is at home")
    assert WRITTEN_AT_US < step.since_us < step.due_us


@with_orders
def test_the_change_log_of_a_window_has_each_kind_of_shift(log):
    """Otherwise the test of windows in `test_golden.py` would not cover them."""
    manifest = manifest_of(newest_commit(log, "orders", "Stock/window").state)
    [chunks] = internal_sessions(log, "states/orders/Stock/window")
    stream = b"".join(chunks[seq] for first, last in manifest.ranges for seq in range(first, last + 1)) + manifest.tail
    parts = [part for number, change in msgpack.Unpacker(io.BytesIO(stream)) if number == -1 for part in change]
    assert {part[2] for part in parts if isinstance(part, list) and len(part) > 2} >= {0, -1, 8}


@with_orders
def test_the_header_of_a_large_value_has_its_crc(log):
    values = [bodies for name, bodies in log.items() if name.startswith("$trilogue/states/:values:") and "/finished~" in name]
    assert values
    for bodies in values:
        _, _, size, piece_size, crc = msgpack.unpackb(bodies[1])
        assert zlib.crc32(b"".join(bodies[2 + k] for k in range(-(-size // piece_size)))) == crc


# ------------------------------------------------------------------ causes of parking, and the last three fields of a commit

with_rentals = pytest.mark.parametrize("frames", golden.releases_with("rentals"), indirect=True)


@with_rentals
def test_the_causes_of_parked_calls_are_read_in_the_stored_form(log):
    stalled = newest_commit(log, "repairs", "Repair/stalled").parked
    assert_fields(stalled, cause=0, error_type="OSError", error_message="there is no spare part", is_stalled=True)
    assert_fields(newest_commit(log, "sales", "Sale/parked").parked, cause=2)
    assert_fields(newest_commit(log, "rentals", "Rental/stopped").parked, cause=9)


@with_rentals
def test_late_calls_past_runs_and_the_end_of_a_journal_are_read_in_the_stored_form(log):
    [(first, last, ended_us)] = newest_commit(log, "rentals", "Bike/late").late
    assert (first, last) == (2, 2)
    assert WRITTEN_AT_US < ended_us < WRITTEN_AT_US + HOUR_US
    assert [at_us for at_us, _ in newest_commit(log, "rentals", "Bike/once").past_runs.values()] == [WRITTEN_AT_US]
    _, entries = newest_commit(log, "rentals", "Rental/finished").journal_end
    assert_fields(entry_of(entries[-1]), kind=Kind.RETURNED, subject=0, value=b"\x00\xabthe release")
