"""The current codecs read the calls, outcomes and commits in the golden files field by field, and write the same bytes.

No system runs: the history checker's own parser reads the journals. A failure here names the form that changed, which
`test_golden.py` can show only by its effects.
"""

from collections import defaultdict
from types import SimpleNamespace

import pytest

import golden
from history_checker import read_store
from trilogue.client.calls.call_messages import pack_call, unpack_call
from trilogue.client.calls.outcomes import failure_in
from trilogue.client.calls.schedules import schedule_of
from trilogue.client.durable.commits import commit_of

RUN, KEYED_RUN = 1, 6
HOUR_US = 3_600_000_000
WRITTEN_AT_US = golden.WRITTEN_AT_S * 1_000_000
RECEIVERS = [["Account/unpaid", "deposit", "amount"], ["Account/unpaid", "declined", "error"]]


@pytest.fixture(scope="module", params=golden.releases_with("actors"))
def log(request, tmp_path_factory):
    """{session: {seq: body}} of all runs in the journals."""
    files = golden.unpack(request.param, tmp_path_factory.mktemp("golden"), ("data",))
    holdings = [one for store in files.data.glob("store-*") for one in read_store(store).partitions.values()]
    found = defaultdict(dict)
    for record in (record for one in holdings for frame in one.frames for record in frame.records):
        if record[0] in (RUN, KEYED_RUN):
            _, session, _, _, first_seq, _, _, bodies, *_ = record
            found[session].update(enumerate(bodies, first_seq))
    return dict(found)


def newest_commit(log, group, session):
    [commits] = [bodies for name, bodies in log.items() if name.startswith(f"$trilogue/commits/{group}/{session}~")]
    return commit_of(commits[max(commits)])


def assert_fields(value, **expected):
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
    assert pack_call(kind, method, arguments, is_json, detail) == body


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
    assert [*commit.timers["ring:cron"]] == [WRITTEN_AT_US + 3 * HOUR_US // 2, log["Alarm/set"][6]]
    assert commit.alarm_us == min(due_us for due_us, _ in commit.timers.values())


def test_a_commit_with_a_send_is_read_in_the_stored_form(log):
    commit = newest_commit(log, "shop", "relay-1")
    assert_fields(commit, identity=1, next_n={"relayed": 2})
    assert [[*send] for send in commit.sends] == [["relayed", 1, 1, [b"delivered"]]]
    assert [[*one] for one in commit.headers] == [["relayed", 1, 1, [b"\x82\xa3via\xa7relay-1\xa2to\xa7relayed"]]]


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
