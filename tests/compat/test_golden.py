"""The current code opens everything that each release stored, and continues from there.

The tests of a release share one system, so each test changes only sessions of its own. `golden_scenario.py` and the
programs that it runs show what was stored. If a test here fails after a format change, add a migration. Never regenerate the
golden files.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from dataclasses import FrozenInstanceError
from datetime import UTC, date, datetime
from decimal import Decimal
from types import SimpleNamespace

import msgpack
import pandas as pd
import pyarrow.dataset
import pytest

import golden
import golden_actors
import golden_app
import golden_library
import golden_orders
import golden_rentals
import golden_reports
import golden_sales
import golden_travels
import golden_values
import releases
from golden_actors import Account, Alarm, Checkout, Overdrawn, Printer, Till, alarms, retired
from golden_app import Basket, Invoice
from golden_library import Card, Desk, Errand, Guestbook, Index, Shelf, Tally, Vault, books
from golden_orders import Cart, Declined, Order, Stage, Stock, named, samples, window
from golden_payments import Payment
from golden_rentals import Bike, Rental, Repair
from golden_reports import Report, large, tables
from golden_sales import Sale
from golden_system import NEW, started
from golden_travels import CROWD, LEGS, Calendar, Flight, Party, Passenger, Trip
from golden_values import DECLARED, UNDECLARED, Line, ValueBox, exactly
from local_system.gateway import LocalGateway
from local_system.system import COMMAND_TIMEOUT_S
from local_system.waiting import eventually
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.provenance import form_of_message, values_of
from trilogue.cli.operations.verifying import verify_directory
from trilogue.client import (
    CallFailed,
    CallStalled,
    ConflictingKey,
    ConflictingRetry,
    Corrupt,
    DurableDict,
    DurableList,
    Forbidden,
    HistoryTrimmed,
    NoResult,
    Prefix,
    Rights,
    SessionClosed,
    SyncClient,
    UnexpectedSeq,
)
from trilogue.cluster import DeadLetter, launch
from trilogue.cluster.running.locate import locate
from trilogue.cluster.terminal import run
from trilogue.data_tools.backups.places import open_place
from trilogue.data_tools.backups.restore import restore_backup
from trilogue.data_tools.backups.writing import write_backup
from unread import numbers_of

pytestmark = [
    pytest.mark.part("gate"),
    pytest.mark.case(*releases.MIDDLE, marks=pytest.mark.part("programs")),
    pytest.mark.starts_first,
]

WITH_BACKUP = golden.releases_with("backup")
ON_RAY = (golden.releases_with()[0], golden.releases_with()[-1])
"""The newest release, and the oldest, which needs a migration. The others run in one process, which starts much faster."""
DAY_S = 86_400
RELEASE, TODAY = "the release", "the current code"
"""The authors of a step's result."""


@pytest.fixture(scope="module")
def opened(request):
    with started(request.param, "data", "outbox", "export", in_process=request.param not in ON_RAY) as opened:
        yield opened


def stored(*features):
    """Run the test on each release that stored these features."""
    return pytest.mark.parametrize("opened", golden.releases_with(*features), indirect=True)


def until(condition, what):
    return eventually(condition, COMMAND_TIMEOUT_S, what)


def assert_histories_are_whole(opened):
    assert opened.heads == {session: sent[-1].seq for session, sent in opened.files.sessions.items()}
    for session, sent in opened.files.sessions.items():
        found = opened.client.history(session, after=sent[0].seq - 1, limit=len(sent))
        assert [(one.seq, one.sender, one.body, one.edit) for one in found] == sent, session


# ------------------------------------------------------------------ backups


@pytest.mark.parametrize("release", WITH_BACKUP)
def test_backup_is_intact_and_has_every_session(release, tmp_path):
    files = golden.unpack(release, tmp_path, ("backup",))
    report = verify_directory(tmp_path / "backup", SimpleNamespace(advance=lambda *_: None))
    assert report["problems"] == []
    assert report["counts"]["sessions"] >= len(files.sessions)


@pytest.mark.parametrize("release", WITH_BACKUP)
def test_the_restore_command_takes_the_backup_unless_it_is_cut_short(release, tmp_path):
    files, bars = golden.unpack(release, tmp_path, ("backup",)), SimpleNamespace(advance=lambda *_: None)
    restore_backup(open_place(str(files.backup)), tmp_path / "restored", bars)
    assert verify_directory(tmp_path / "restored", bars)["counts"] == verify_directory(files.backup, bars)["counts"]
    journal = max([*files.backup.glob("store-1/*.trl"), *files.backup.glob("store-1/*.frames")], key=os.path.getsize)
    journal.write_bytes(journal.read_bytes().rstrip(b"\0")[:-1000])
    with pytest.raises(Corrupt, match=journal.name):
        restore_backup(open_place(str(files.backup)), tmp_path / "cut", bars)


@pytest.mark.parametrize("release", golden.releases_with("travels"))
def test_a_place_with_a_manifest_is_continued_and_keeps_its_state(release, tmp_path):
    files, bars = golden.unpack(release, tmp_path, ("backup",)), SimpleNamespace(advance=lambda *_: None)
    place = open_place(str(files.backup))
    old = restore_backup(place, tmp_path / "restored", bars)
    with launch(in_process=True, data=tmp_path / "restored", allow_tmpfs=True, expire_restored=True):
        report = run(write_backup(locate(None, tmp_path / "restored"), place, bars, keep_s=3_000_000_000))
    earlier = int("earlier_state" in files.features)
    assert report["states"][earlier] == old["made_at"]
    assert [state["ok"] for state in verify_directory(files.backup, bars)["states"]] == [True] * (earlier + 2)
    restore_backup(place, tmp_path / "again", bars, datetime.fromisoformat(old["made_at"]))
    assert verify_directory(tmp_path / "again", bars)["counts"]["sessions"] >= len(files.sessions)


@pytest.mark.parametrize("release", golden.releases_with("earlier_state"))
def test_an_earlier_state_of_a_backup_is_restored_without_what_followed_it(release, tmp_path):
    files, bars = golden.unpack(release, tmp_path, ("backup",)), SimpleNamespace(advance=lambda *_: None)
    made_at = datetime.fromisoformat(files.facts["earlier state"])
    restore_backup(open_place(str(files.backup)), tmp_path / "restored", bars, made_at)
    with (
        launch(in_process=True, data=tmp_path / "restored", allow_tmpfs=True, expire_restored=True) as system,
        SyncClient(address=system.address, token=golden.TOKEN) as client,
    ):
        assert client.heads(["Trip/short", "Payment/refused"]) == {"Trip/short": 1, "Payment/refused": 0}


@pytest.mark.long
@pytest.mark.parametrize("release", WITH_BACKUP)
def test_backup_is_restored_completely(release):
    with started(release, "backup") as restored:
        assert_histories_are_whole(restored)
        assert restored.client.send("chat", b"today").seq == restored.heads["chat"] + 1
        if "actors" in restored.files.features:
            restored.keep_running("golden_actors:app")
            assert call(restored, Account, "waiting", "deposit", Decimal(1)) == Decimal("7.60")
        if "travels" in restored.files.features:  # Only the backup's second run has stored this call.
            restored.keep_running("golden_travels:app")
            assert result(restored, Trip, "short", "rest", 1) == [RELEASE, True]
            assert restored.client.grants("bob") == {"chat": "write", "room-1": "read"}


# ------------------------------------------------------------------ messages


@pytest.mark.part("gate")
@stored()
def test_every_message_is_read_as_it_was_sent(opened):
    assert_histories_are_whole(opened)


@stored()
@pytest.mark.parametrize(("session", "first"), [("bulk", 66), ("ticker", 3)], ids=["compacted", "not compacted"])
def test_trimmed_messages_stay_trimmed(opened, session, first):
    with pytest.raises(HistoryTrimmed) as trimmed:
        opened.client.history(session)
    assert trimmed.value.first_available == first


@stored()
def test_sessions_continue_with_the_next_seq(opened):
    for session in ("bulk", "ticker", "bytes", "salón/会话 🎈", "room-0", "room-7"):
        assert opened.client.send(session, b"today").seq == opened.files.sessions[session][-1].seq + 1


@stored()
def test_idempotency_keys_are_honoured(opened):
    assert opened.files.keys
    for session, key, body, seq in opened.files.keys:
        ack = opened.client.send(session, body, key=key)
        assert (ack.seq, ack.duplicate) == (seq, True)
        with pytest.raises(ConflictingKey):
            opened.client.send(session, b"another body", key=key)


@stored()
def test_an_outbox_file_from_a_released_version_sends_each_message_once(opened):
    """The outbox also keeps its cursor."""
    files = opened.files
    lost_acks = shutil.copytree(files.outbox.parent, files.root / "lost-acks") / files.outbox.name
    for outbox in (files.outbox, lost_acks):
        with opened.connect("carol", outbox=outbox) as carol:
            carol.flush()
            with carol.subscribe(files.cursor["session"], cursor=files.cursor["name"]) as subscription:
                assert next(subscription).seq == files.cursor["next"]
        for session in dict(files.unsent):
            found = opened.client.history(session, after=opened.heads.get(session, 0))
            assert [(one.sender, one.body) for one in found] == [("carol", body) for to, body in files.unsent if to == session]


@stored()
def test_export_is_continued_without_a_gap_or_a_duplicate(opened):
    files = opened.files

    def rows():
        table = pyarrow.dataset.dataset(files.export, partitioning="hive").to_table(["session", "seq", "sender", "body"])
        return sorted((row["session"], row["seq"], row["sender"], row["body"] or b"") for row in table.to_pylist())

    sent = sorted((session, *one[:3]) for session, messages in files.sessions.items() for one in messages)
    assert rows() == [row for row in sent if row[1] <= files.exported.get(row[0], 0)]
    opened.command("export", "--to", files.export)
    assert [row for row in rows() if row[1] <= opened.heads.get(row[0], 0)] == sent
    opened.command("verify", "--export", files.export)


@stored()
def test_verify_finds_nothing_wrong(opened):
    opened.command("verify")


@stored("edits")
def test_edits_and_read_positions_are_kept(opened):
    assert [(edit.seq, edit.body) for edit in opened.client.edits("edited")] == [(1, b"the typo"), (2, None)]
    assert numbers_of(opened.client.unread_counts("bob", read=[Prefix("")], session="edited")) == {
        "edited": 1
    }  # Seq 2 is erased.


@stored("writes")
def test_conditional_writes_continue_with_the_next_number(opened):
    with pytest.raises(ConflictingRetry):
        opened.client.write("ledger", b"entry 2", sender="bank", n=2)
    with pytest.raises(ConflictingRetry):
        opened.client.write("ledger", b"another entry", sender="bank", n=2)
    assert opened.client.write("ledger", b"entry 3", sender="bank", n=3).seq == 3


@stored("folded_writes")
def test_folded_numbers_stay_taken_and_continue_with_the_next_one(opened):
    for n in (1, 777, 1000):
        with pytest.raises(ConflictingRetry):
            opened.client.write("folded", b"today", sender="odd", n=n)
    assert opened.client.write("folded", b"today", sender="odd", n=1001).seq == 2002


@stored("bundles")
def test_bundled_sessions_are_listed_and_continue_with_the_next_number(opened):
    assert {one.session for one in opened.client.sessions("small-*", limit=1000)} == {f"small-{k}" for k in range(120)}
    with pytest.raises(ConflictingRetry):
        opened.client.write("small-7", b"entry 4 of 7", sender="ann", n=4)
    assert opened.client.write("small-7", b"today", sender="ann", n=5).seq == 5


@stored("headers")
def test_headers_are_kept_in_the_log_and_in_the_export(opened):
    sent = opened.files.facts["headers"]
    assert [one.headers for one in opened.client.history("headed")] == sent
    rows = pyarrow.dataset.dataset(opened.files.export, partitioning="hive").to_table(["session", "seq", "headers"]).to_pylist()
    exported = {row["seq"]: dict(row["headers"] or ()) for row in rows if row["session"] == "headed"}
    assert exported == dict(enumerate(sent, 1))


@stored("headers")
def test_an_outbox_file_sends_its_messages_with_their_headers_and_keys(opened):
    with opened.connect("dave", outbox=opened.files.outbox.with_name("dave.db")) as dave:
        dave.flush()
    found = [(one.body, one.headers) for one in opened.client.history("headed-offline")]
    assert found == [(b"with headers", {"trace": "ü-2"}), (b"without", {}), (b"with a key", {"trace": "ü-3"})]
    assert opened.client.send("headed-offline", b"with a key", key="offline-1").duplicate


@stored("batches")
def test_batches_keep_their_keys_and_headers_and_continue_at_the_expected_seq(opened):
    def send(bodies, **options):
        return [(ack.seq, ack.duplicate) for ack in opened.client.send_batch("order-7", bodies, sender="alice", **options)]

    assert [one.headers.get("by") for one in opened.client.history("order-7")] == [None, "card", None, "post", "post"]
    assert send([b"paid", b"packed"], expected_seq=1, key="checkout") == [(2, True), (3, True)]
    with pytest.raises(ConflictingKey):
        send([b"paid", b"lost"], key="checkout")
    with pytest.raises(UnexpectedSeq):
        send([b"returned"], expected_seq=3)
    assert send([b"returned", b"refunded"], expected_seq=5) == [(6, False), (7, False)]


@stored("large_body")
def test_a_body_of_the_maximum_size_is_read_whole(opened):
    assert [one.body == b"ab" * (1 << 20) for one in opened.client.history("large")] == [True]


@stored("retention")
def test_retention_rules_are_kept_and_enforced(opened):
    def first_seqs():
        return [opened.client.sessions(session)[0].first_seq for session in ("log-1", "tokens-1", "order-7")]

    policy = opened.client.retention()
    assert [tuple(rule) for rule in policy.rules] == [("log-*", 0, 3), ("tokens-*", 3600, 0), ("order-*", 0, 0)]
    assert (policy.keep_s, policy.keep_bytes) == (30 * DAY_S, 0)
    assert first_seqs()[0] == 3
    assert opened.client.send("log-1", b"line 6").seq == 6
    until(lambda: first_seqs() == [4, 2, 1], lambda: f"the rules are enforced: {first_seqs()}")
    assert [one.body for one in opened.client.history("log-1", after=3)] == [b"line 4", b"line 5", b"line 6"]


def news_after(opened, cursor):
    """Return the release's text of this cursor, and the [session, seq] of each message that it had not passed."""
    fact = opened.files.facts[cursor]
    sent = [[name, one.seq] for name, messages in opened.files.sessions.items() if name.startswith("news-") for one in messages]
    return fact["cursor"], sorted(one for one in sent if one not in fact["seen"])


@stored("cursors")
@pytest.mark.parametrize(("kind", "count"), [("pattern cursor", 7), ("dataset cursor", 4)])
def test_following_from_a_cursor_yields_exactly_the_later_messages(opened, kind, count):
    cursor, unseen = news_after(opened, kind)
    with opened.client.follow("news-*", cursor=cursor, live=False) as messages:
        assert sorted([one.session, one.seq] for one in messages) == unseen
    assert len(unseen) == count


@pytest.mark.long
@stored("cursors")
def test_a_dataset_after_a_cursor_has_exactly_the_later_messages(opened):
    cursor, unseen = news_after(opened, "dataset cursor")
    command = [sys.executable, "-m", "golden_dataset", json.dumps([session for session, _ in unseen]), cursor]
    run_file = opened.system.run_file()  # A system in one process is not the user's default system.
    named = {"TRILOGUE_ADDRESS": ",".join(run_file["addresses"]), "TRILOGUE_TOKEN_FILE": run_file["token_file"]}
    environment = opened.system.environment | named | {"RAY_USAGE_STATS_ENABLED": "0"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1])["rows"] == unseen


@stored("deletion")
def test_deleted_sessions_stay_deleted_and_continue_with_the_next_seq(opened):
    assert [(one.session, one.first_seq) for one in opened.client.sessions("deleted*")] == [("deleted-and-reused", 3)]
    with pytest.raises(HistoryTrimmed):
        opened.client.history("deleted", after=0)
    assert opened.client.history("deleted") == []
    assert [one.body for one in opened.client.history("deleted-and-reused")] == [b"a new life"]
    assert opened.client.send("deleted", b"today").seq == 3


@stored("imports")
def test_a_repeated_import_stores_only_the_rows_that_were_added(opened, tmp_path):
    """The imported messages are trimmed first, so only the hashes that the release stored can identify them."""
    first, second = opened.client.history("imported")
    found = [(one.seq, one.sender, one.body) for one in (first, second, *opened.client.history("imported-late", after=6))]
    assert found == [(1, "ann", b"hello"), (2, "bob", b"hej"), (7, "ann", b"seventh"), (8, "import", b""), (9, "ann", b"ninth")]
    assert first.sent_at_us == datetime(2020, 1, 1, tzinfo=UTC).timestamp() * 1e6
    assert second.headers == {"language": "da"}
    for rows, added, seq in zip(opened.files.facts["imports"], ({}, {"seq": 10}), (3, 10), strict=True):
        session = rows[0]["session"]
        opened.client.trim(session, before=seq)
        grown = [*rows, {"session": session, "sender": "ann", "body": "today", **added}]
        (path := tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in grown))
        opened.command("import", path)
        assert [(one.seq, one.body) for one in opened.client.history(session, after=seq - 1)] == [(seq, b"today")]


@stored("gateway")
def test_http_sessions_keep_their_content_types_producers_and_closed_states(opened):
    with pytest.raises(SessionClosed):
        opened.client.send("http-closed", b"too late")
    with LocalGateway(opened.system) as gateway, gateway.http(gateway.token("erin")) as http:
        http.headers["content-type"] = "application/json"

        def produce(epoch, seq, body):
            producer = {"producer-id": "tab-1", "producer-epoch": str(epoch), "producer-seq": str(seq)}
            return http.post("stream/http-open", content=body, headers=producer).status_code

        assert [produce(2, 0, b'{"n":1}'), produce(1, 1, b"0"), produce(2, 1, b"4")] == [204, 403, 200]
        repeated = http.post("batch/http-open", content=b"[2,3]", headers={"idempotency-key": "pair"})
        assert repeated.json() == {"first_seq": 2, "last_seq": 3, "duplicate": True}
        read = http.get("stream/http-open")
        assert (read.headers["content-type"], read.json()) == ("application/json", [{"n": 1}, 2, 3, 4])


@stored("limited_token")
def test_a_limited_token_keeps_exactly_its_rights(opened):
    with opened.connect("guest", token=opened.files.facts["limited token"]) as guest:
        assert guest.history("room-1")[0].body == b"first in room 1"
        with pytest.raises(Forbidden):
            guest.history("chat")


@stored("agent_thread")
def test_an_interrupted_langgraph_thread_is_resumed_with_its_large_value(opened):
    from langgraph.types import Command

    from golden_thread import DOCUMENT, THREAD, graph_on

    resumed = graph_on(opened.client).invoke(Command(resume="two"), THREAD)
    assert resumed == {"document": DOCUMENT, "said": ["first", "one", "next", "two"]}


# ------------------------------------------------------------------ handlers and durable actors


@stored("handlers")
def test_handlers_continue_with_their_states_timers_and_steps(opened):
    def state(session, send=None, after=0):
        return opened.state(golden_app.app, session, opened.client.send(session, send) if send else after)

    seen = [[1, b"\x80", 0.5, None], [2, b"two", 0.5, None]]
    assert state("dict-1") == {"seen": seen}
    assert state("dataclass-1") == Basket(["thé"], b"\xff")
    assert state("pydantic-1") == Invoice(total=Decimal("19.99"), due=date(2030, 2, 28))
    assert state("timer-1") == {"fired": []}
    with opened.worker("golden_app:app"):
        assert state("dict-1", send=b"three") == {"seen": [*seen, [3, b"three", 0.5, None]]}
        assert state("dataclass-1", send=b"milk") == Basket(["thé", "milk"], b"\xff\xff")
        assert state("pydantic-1", send=b"0.01").total == 20
        assert state("step-1", after=1) == {"result": "paid by the release"}
        until(lambda: state("timer-1")["fired"], "the timer that is due fires")
        assert state("timer-1", send=b"look") == {"fired": [["soon", b"wake up"]]}
        until(lambda: opened.client.heads(["tallied"])["tallied"] >= 3, "the handler's message arrives")
    assert [one.body for one in opened.client.history("tallied")] == [b"1", b"2", b"3"]


def method_of(opened, cls, id, method):
    return getattr(opened.client.actor(cls, id), method)


def call(opened, cls, id, method, *arguments, key=None):
    return method_of(opened, cls, id, method).options(key=key, timeout_s=COMMAND_TIMEOUT_S)(*arguments)


def result(opened, cls, id, method, seq):
    return method_of(opened, cls, id, method).options(timeout_s=COMMAND_TIMEOUT_S).result(seq)


def state_of(opened, session, after=0):
    return opened.state(golden_actors.app, session, after)


@pytest.fixture
def working(opened):
    """The system, with a worker of the actors' app."""
    opened.keep_running("golden_actors:app")
    return opened


@stored("actors")
def test_results_and_errors_of_calls_are_fetched_by_their_seqs(opened):
    assert exactly(result(opened, Account, "ann", "deposit", 1)) == exactly(Decimal("10.00"))
    with pytest.raises(NoResult):
        result(opened, Account, "ann", "deposit", 2)
    with pytest.raises(Overdrawn, match=r"889\.50 is missing") as failed:
        result(opened, Account, "ann", "withdraw", 4)
    assert (failed.value.type_name, failed.value.missing) == ("Overdrawn", Decimal("889.50"))
    assert "in withdraw" in failed.value.traceback
    assert opened.report("result", "Account", "ann", 5)["result"] == "110.75"


@stored("actors")
def test_a_call_that_is_repeated_with_its_key_gets_the_original_outcome(working):
    """The release made the calls "salary" and "yacht" from Python, and "tip" as JSON."""
    assert call(working, Account, "ann", "deposit", Decimal(100), key="salary") == Decimal("110.50")
    assert call(working, Account, "ann", "deposit", Decimal("0.25"), key="tip") == Decimal("110.75")
    assert working.report("call", "Account", "ann", "deposit", "amount=0.25", "--key", "tip")["result"] == "110.75"
    assert working.report("call", "Account", "ann", "deposit", "amount=100", "--key", "salary")["result"] == "110.50"
    with pytest.raises(Overdrawn):
        call(working, Account, "ann", "withdraw", Decimal(1000), key="yacht")
    with pytest.raises(ConflictingKey):
        call(working, Account, "ann", "deposit", Decimal(101), key="salary")
    assert working.client.heads(["Account/ann"]) == {"Account/ann": 5}
    assert call(working, Account, "ann", "deposit", Decimal(1)) == Decimal("111.75")


@stored("actors")
def test_archived_results_are_kept_and_the_archive_continues(working):
    def results(count):
        return [result(working, Account, "busy", "deposit", seq) for seq in range(1, count + 1)]

    assert results(40) == [*range(1, 41)]
    assert [call(working, Account, "busy", "deposit", Decimal(1)) for _ in range(30)] == [*range(41, 71)]
    assert results(70) == [*range(1, 71)]


@stored("actors")
def test_calls_that_waited_for_a_worker_run_once_and_in_order(working):
    with pytest.raises(Overdrawn, match=r"3\.40 is missing"):
        result(working, Account, "waiting", "withdraw", 4)
    assert result(working, Account, "waiting", "deposit", 1) == Decimal("1.10")
    assert working.report("result", "Account", "waiting", 3)["result"] == "6.60"
    assert state_of(working, "Account/waiting") == Account(Decimal("6.60"))


@stored("actors")
def test_calls_to_a_paused_actor_are_answered_to_their_receivers_after_it_resumes(working):
    answered = Account(Decimal(3), ["Overdrawn: 2 is missing"])
    assert state_of(working, "Account/paid") == answered
    assert (state_of(working, "Account/paused"), state_of(working, "Account/unpaid")) == (Account(Decimal(5)), Account())
    working.command("handlers", "unpause", "shop", "Account/paused")
    assert state_of(working, "Account/unpaid", after=4) == answered
    assert state_of(working, "Account/paused", after=3) == Account(Decimal(2))
    assert working.client.heads(["Account/debtor", "Account/paused"]) == {"Account/debtor": 3, "Account/paused": 3}


def assert_values_are_exact(opened, declared, undeclared):
    assert exactly(declared) == exactly(DECLARED)
    assert [*undeclared] == opened.files.facts["values"]
    for name, value in undeclared.items():
        assert exactly(value) == exactly(UNDECLARED[name]), name
    assert undeclared["partly set model"].model_fields_set == {"city"}


@stored("actors")
def test_every_kind_of_value_is_restored_from_a_state_a_result_and_a_waiting_call(working):
    for box in (state_of(working, "Box/full"), state_of(working, "Box/waiting", after=1)):
        assert_values_are_exact(working, box.declared, box.undeclared)
    assert_values_are_exact(working, *result(working, ValueBox, "full", "put", 1))


@stored("actors")
def test_an_unchanged_before_validator_does_not_run_on_a_stored_state(opened):
    if opened.files.facts["python"] != [*sys.version_info[:2]]:
        pytest.skip("a validator is recognized by its bytecode, which differs between versions of Python")
    golden_values.validated.clear()
    assert state_of(opened, "Box/full").declared.customer.name == "Søren"
    assert golden_values.validated == []


@stored("actors")
def test_an_interrupted_call_gets_the_recorded_failure_and_result_of_its_steps(working):
    expected = ["over the limit", Decimal("9.99"), Line("billed by the release", Decimal("12.50"))]
    assert exactly(result(working, Checkout, "crashed", "pay", 1)) == exactly(expected)


@stored("actors")
def test_a_parked_actor_stays_parked_until_it_is_retried(working):
    [group] = working.report("handlers", "status", "shop")["groups"]
    [parked] = [one for one in group["parked"] if one["session"] == "Printer/parked"]
    assert [parked[key] for key in ("seq", "waiting", "attempts", "paused", "retry_in_s")] == [2, 2, 1, False, None]
    assert parked["reason"].endswith("OSError: the paper is jammed")
    working.command("handlers", "retry", "shop", "Printer/parked")
    assert state_of(working, "Printer/parked", after=3) == Printer(["before", "jam", "after"])


@stored("actors")
def test_a_retry_that_is_due_runs_without_an_operator(working):
    until(lambda: len(state_of(working, "Printer/retrying").pages) >= 3, "the failed call is retried")
    assert state_of(working, "Printer/retrying") == Printer(["before", "jam", "after"])


@stored("actors")
def test_a_dead_letter_is_decoded_and_its_call_does_not_run_again(working):
    call(working, Printer, "given-up", "print", "today")
    assert state_of(working, "Printer/given-up") == Printer(["before", "after", "today"])
    [letter] = [DeadLetter.from_bytes(one.body) for one in working.client.history("dead-letters")]
    assert (letter.app, letter.session, letter.seq, letter.timer) == ("shop", "Printer/given-up", 2, "")
    assert (letter.sender, letter.attempts) == ("customer", 2)
    assert letter.error.endswith("OSError: the paper is jammed")
    assert letter.body == working.client.history("Printer/given-up")[1].body


@stored("actors")
def test_a_rebuild_leaves_out_the_call_that_an_operator_skipped(opened):
    report = golden_actors.app.rebuild(opened.client, "Printer/skipped")
    assert (report.changed, report.unchanged, report.refused) == (0, 1, {})
    assert state_of(opened, "Printer/skipped") == Printer(["before", "after"])


@stored("actors")
def test_a_handlers_sends_keep_their_headers_and_are_stored_once(working):
    """The release could not deliver the second send, because its target was closed."""

    def received(session, count):
        until(lambda: len(working.client.history(session, last=9)) >= count, f"{session} has {count} messages")
        return [(one.sender, one.body, one.headers) for one in working.client.history(session, last=9)]

    ack = working.client.send("relay-1", b"today", headers={"to": "relayed"})
    assert exactly(state_of(working, "relay-1", after=ack)) == exactly({"total": Decimal("1.0")})
    headers = {"via": "relay-1", "to": "relayed"}
    assert received("relayed", 2) == [("@shop/relay-1", body, headers) for body in (b"delivered", b"today")]
    working.client.delete("http-blocked")
    working.command("handlers", "retry", "shop", "relay-2")
    assert received("http-blocked", 1) == [("@shop/relay-2", b"refused", {"via": "relay-2", "to": "http-blocked"})]


@stored("actors")
def test_actors_are_listed_and_a_forgotten_one_starts_anew(working):
    ids = golden_actors.app.ids(working.client, Account)
    assert {*ids} - {"waiting"} == {"ann", "busy", "Zoë/李\n", "debtor", "paused", "paid", "unpaid"}
    assert call(working, Account, "Zoë/李\n", "deposit", Decimal(1)) == 8
    with pytest.raises(NoResult):
        result(working, Account, "forgotten", "deposit", 1)
    assert call(working, Account, "forgotten", "deposit", Decimal(1)) == 1
    assert working.client.heads(["Account/forgotten"]) == {"Account/forgotten": 2}


@stored("actors")
def test_schedules_that_are_due_fire_once_and_the_repeating_ones_continue(opened):
    """The call to "early" precedes the app's first start, and the app skips such calls."""

    def assert_rung(id, labels):
        def rung():
            return sorted(opened.state(alarms, f"Alarm/{id}").rung)

        until(lambda: len(rung()) >= len(labels), lambda: f"{labels} have rung, not only {rung()}")
        call(opened, Alarm, id, "snooze", 1000 * DAY_S)  # A call waits for the timers that were due before it.
        assert rung() == sorted(labels)

    due = ["fired", "after", "at", "every", "daily", "cron", "snoozed"]
    with opened.worker("golden_actors:alarms"):
        assert_rung("set", due)
        assert_rung("early", [])
        assert_rung("waiting", ["cron"])
        opened.client.actor(Alarm, "set").ring.unschedule("daily")  # Otherwise it would ring again before "cron" does.
    with opened.worker("golden_actors:alarms", now_s=golden.SOON_AFTER_S + DAY_S):
        assert_rung("set", [*due, "every", "cron"])
        assert_rung("waiting", ["cron", "cron"])


@stored("actors")
def test_the_catalogue_describes_a_class_whose_workers_have_not_run_since(opened):
    [till] = opened.report("classes", "Till")["classes"]
    sell, report = till["methods"]["sell"], till["methods"]["report"]
    assert (till["group"], till["doc"], sell["doc"]) == ("retired", "Adds up sales.", "Return the new total.")
    assert ([*sell["parameters"]], sell["required"]) == (["line", "count"], ["line"])
    assert (sell["is_read_only"], report["is_read_only"]) == (False, True)
    assert opened.state(retired, "Till/main") == Till(Decimal("5.00"))
    assert opened.report("state", "Till", "main")["state"] == {"total": "5.00"}
    refused = opened.system.run("call", "Till", "main", "sell", '{"line": {"item": "tea"}}', "--no-wait")
    assert "price" in refused.stderr
    assert opened.report("call", "Till", "main", "sell", '{"line": {"item": "tea", "price": "1"}}', "--no-wait")["seq"] == 2


# ------------------------------------------------------------------ change logs, restricted callers and cancelled calls


@pytest.fixture
def library(opened):
    """The system, with a worker of the library's app."""
    opened.keep_running("golden_library:app")
    return opened


def library_state(opened, session, after=0):
    return opened.state(golden_library.app, session, after)


def member(opened, name):
    """Return the client of a restricted caller."""
    patterns = ["Guestbook/*", "Vault/*"]
    return opened.connect(name, token=token_with_patterns(golden.TOKEN, Rights(name, read=patterns, write=patterns)))


@stored("library")
def test_durable_collections_are_loaded_from_their_change_log_which_continues(library):
    lines = [*books(900, 10), *books(920, 480), *books(2000, 1)]
    loans = [(("ann", 1), Decimal("1.50")), (("bob", 1), Decimal(2)), (("cy", 1), Decimal(3))]
    shelf = library_state(library, "Shelf/main")
    assert (exactly([*shelf.lines]), exactly([*shelf.loans.items()])) == (exactly(lines), exactly(loans))
    assert call(library, Shelf, "main", "add", 3000, 400) == 891
    call(library, Shelf, "main", "lend", "bob", None)
    shelf = library_state(library, "Shelf/main")
    assert ([*shelf.lines], [*shelf.loans.items()]) == ([*lines, *books(3000, 400)], [loans[0], loans[2]])


@stored("library")
def test_a_large_plain_state_is_loaded_from_its_change_log_which_continues(library):
    lines = [*books(600, 2), *books(0, 50), *books(500, 1), *books(50, 50)]
    assert library_state(library, "Index/main") == Index(lines)
    call(library, Index, "main", "insert", 0, 700, 1)
    assert library_state(library, "Index/main") == Index([*books(700, 1), *lines])


@stored("library")
def test_collections_without_a_type_hint_stay_durable(library):
    state = library_state(library, "diary-1")
    assert state == {"entries": [b"one", b"two", b"three"], "draft": {"seq": 3}}
    assert [*map(type, state.values())] == [DurableList, DurableDict]
    state = library_state(library, "diary-1", after=library.client.send("diary-1", b"four"))
    assert state == {"entries": [b"one", b"two", b"three", b"four"]}
    returned = result(library, Desk, "full", "fill", 1)
    assert [(type(one), one) for one in returned] == [(DurableList, [1, 2]), (DurableDict, {"a": Decimal(3)})]


@stored("library")
def test_arrays_and_values_with_serializers_are_restored(opened):
    desk = library_state(opened, "Desk/full")
    assert (desk.things["array"].tolist(), desk.things["array"].dtype) == ([[0, 1, 2], [3, 4, 5]], "<i2")
    assert desk.things["label"].mark.text == "QA76"
    assert (desk.parcel.to.city, desk.parcel.to.model_fields_set) == ("Århus", {"city"})


@stored("library")
def test_a_stored_exception_group_keeps_its_members_with_their_arguments_and_fields(opened):
    with pytest.raises(ExceptionGroup) as failed:
        result(opened, Desk, "full", "fail", 2)
    missing, unknown = failed.value.exceptions
    assert isinstance(missing, FileNotFoundError)
    assert (missing.errno, missing.filename, unknown.args) == (2, "a.txt", ("isbn", 7))


@stored("library")
def test_waiting_calls_with_an_unconverted_argument_and_with_a_new_field_run(library):
    library.command("handlers", "unpause", "library", "Desk/paused")
    assert library_state(library, "Desk/paused", after=3) == Desk(words=["two", "words"], card=Card("ann", "12"))


@stored("library")
def test_a_restricted_callers_key_stays_its_own(library):
    def sign(name):
        with member(library, name) as client:
            return client.actor(Guestbook, "keyed").sign.options(key="visit", timeout_s=COMMAND_TIMEOUT_S)("hello")

    assert [sign("ann"), sign("bob")] == [1, 2]
    assert library_state(library, "Guestbook/keyed") == Guestbook(["ann: hello", "bob: hello"])


@stored("library")
def test_a_restricted_callers_schedules_and_waiting_calls_run_under_its_name_and_cannot_park_the_actor(library):
    until(lambda: len(library_state(library, "Guestbook/scheduled").entries) >= 2, "the schedules have fired")
    assert library_state(library, "Guestbook/scheduled") == Guestbook(["ann: now", "ann: later"])
    library.command("handlers", "unpause", "library", "Guestbook/paused")
    assert library_state(library, "Guestbook/paused", after=3) == Guestbook(["ann: before", "ann: after"])


@stored("library")
def test_the_catalogue_protects_a_class_whose_workers_have_not_run_since(opened):
    with member(opened, "ann") as ann:
        with pytest.raises(Forbidden):
            ann.actor(Vault, "main").credit.send(1)
        with pytest.raises(Forbidden):
            ann.send("Vault/main", b"not a call")
        assert ann.actor(Vault, "main").look.send().seq == 1


@stored("library")
@pytest.mark.parametrize("id", ["passed", "paused"])
def test_cancelled_calls_never_run_and_their_callers_learn_why(library, id):
    if id == "paused":
        library.command("handlers", "unpause", "library", "Tally/paused")
    assert result(library, Tally, id, "add", 4) == 11
    for seq, type_name in ((2, "CallTimeout"), (3, "CallCancelled")):
        with pytest.raises(CallFailed) as failed:
            result(library, Tally, id, "add", seq)
        assert failed.value.type_name == type_name


@stored("library")
def test_an_interrupted_call_gets_the_outcomes_of_its_awaited_calls_and_repeats_none(library):
    library.command("handlers", "unpause", "library", "Tally/second")
    assert result(library, Errand, "crashed", "visit", 1) == [100, 102]
    assert library.client.heads(["Tally/first", "Tally/second"]) == {"Tally/first": 1, "Tally/second": 2}


@stored("library")
def test_an_actor_that_forgot_itself_has_only_the_later_call_but_both_keys(library):
    assert [one.seq for one in library.client.history("Tally/reborn")] == [3]
    assert call(library, Tally, "reborn", "add", 1, key="new") == 1
    with pytest.raises(NoResult):
        call(library, Tally, "reborn", "add", 5, key="old")
    assert call(library, Tally, "reborn", "add", 5, key="newer") == 6


@stored("library")
def test_a_worker_resumes_from_the_checkpoints_of_two_workers_that_divided_the_partitions(library):
    assert [library_state(library, f"Tally/shared-{k}", after=2) for k in range(16)] == [Tally(2)] * 16


# ------------------------------------------------------------------ journals, record logs, long calls and grants


@pytest.fixture
def travels(opened):
    """The system, with workers of the trips and the flights."""
    opened.keep_running("golden_travels:app")
    opened.keep_running("golden_travels:airlines")
    return opened


def handle_of(opened, id, method):
    return method_of(opened, Trip, id, method).options(timeout_s=COMMAND_TIMEOUT_S).handle(1)


@stored("travels")
def test_an_interrupted_concurrent_call_gets_its_outcomes_in_the_original_order_and_the_same_uuids(travels):
    assert result(travels, Trip, "inline", "compare", 1) == [["fast", True, RELEASE], ["slow", True, RELEASE]]


@stored("travels")
def test_a_journal_in_a_record_log_is_replayed_and_continued(travels):
    legs = [[f"{k:200}", RELEASE] for k in range(LEGS)]
    assert result(travels, Trip, "logged", "tour", 1) == [[1, 2, 3, 4], [*legs, ["home", TODAY]]]
    assert call(travels, Flight, "tour", "reserve") == 5


@stored("travels")
def test_an_interrupted_call_gets_an_awaited_outcome_that_was_archived_meanwhile(travels):
    assert result(travels, Trip, "awaiting", "fly", 1) == 1
    assert call(travels, Flight, "late", "reserve") == 42


@stored("travels")
def test_schedules_in_a_record_log_fire_once_and_in_order_and_the_log_continues(travels):
    def rung():
        return travels.state(golden_travels.app, "Calendar/full").rung

    until(lambda: len(rung()) >= 3, "the schedules have fired")
    call(travels, Calendar, "full", "plan", [101], 2000)
    assert rung() == [2, 0, 100]
    pending = method_of(travels, Calendar, "full", "ring").schedules()
    assert [int(one.name) for one in pending] == [*range(3, 100), 101]


@stored("travels")
def test_a_sleep_ends_at_its_recorded_time(travels):
    assert result(travels, Trip, "short", "rest", 1) == [RELEASE, True]
    sleeper = handle_of(travels, "long", "rest")
    assert sleeper.cancel(running=True)
    with pytest.raises(CallFailed) as failed:
        sleeper.result()
    assert failed.value.type_name == "CallCancelled"


@stored("travels")
@pytest.mark.parametrize("id", ["approved", "unapproved"])
def test_a_suspended_call_keeps_its_timeouts_and_signals_and_takes_none_twice(travels, id):
    """The release has stored the first approval as JSON, but had no worker for it."""
    handle = handle_of(travels, id, "approve")
    if id == "unapproved":
        [listed] = travels.report("calls", "Trip", "--waits-for", "signal:approval")["calls"]
        assert (listed["id"], listed["method"], listed["seq"]) == (id, "approve", 1)
        assert handle.signal("price", Decimal("9.50"), key="offer")
        assert handle.signal("missed")
        assert handle.signal("approval", False)
    assert exactly(handle.result()) == exactly([None, Decimal("9.50"), id == "approved", (12, "A"), None])


@stored("travels")
@pytest.mark.parametrize(("id", "refunded_by"), [("compensating", RELEASE), ("stopped", TODAY)])
def test_a_stopped_call_compensates_once_and_does_not_resume_its_work(travels, id, refunded_by):
    assert result(travels, Trip, id, "book", 1) == [["hotel", RELEASE], ["refund", refunded_by], ["apology", TODAY]]


@stored("travels")
def test_call_events_continue_and_those_of_an_interrupted_step_are_discarded(travels):
    handle = handle_of(travels, "narrated", "narrate")
    handle.result()
    repeated = [("story", ["story", TODAY]), ("", "the end")]
    whole = [(one.step, one.value) for one in handle.events() if not one.discards]
    assert whole == [("", {"fare": "9.50"}), ("opening", ["opening", RELEASE]), *repeated]
    discard, *resumed = handle.events(after=5)
    assert ([*discard.discards], [(one.step, one.value) for one in resumed]) == ([5], repeated)


@stored("travels")
def test_waiting_actors_that_have_only_bookmarks_are_resumed(travels):
    with travels.worker("golden_travels:crowds"):
        assert sorted(result(travels, Passenger, id, "board", 1) for id in CROWD) == [*range(1, len(CROWD) + 1)]


@stored("travels")
def test_grants_are_kept_and_an_actors_grant_is_not_repeated_after_its_revocation(travels):
    assert travels.client.grants("bob") == {"chat": "write", "room-1": "read"}
    call(travels, Party, "over", "invite", "cy")
    until(lambda: travels.client.grants("cy"), "the actor's next grant is stored")
    assert travels.client.grants("ann") == {"party-open": "write", "salón/会话 🎈": "read"}


@stored("payments")
def test_a_suspended_call_keeps_its_first_state_its_drawn_argument_and_its_http_error(opened):
    with opened.worker("golden_payments:app"):
        assert method_of(opened, Payment, "refused", "settle").handle(1).signal("go")
        assert result(opened, Payment, "refused", "settle", 1) == [RELEASE, RELEASE, 429, "7", RELEASE]


# ------------------------------------------------------------------ tables and large values


def assert_tables_are_whole(found):
    expected = tables(RELEASE)
    assert {name: type(one) for name, one in found.items()} == {name: type(one) for name, one in expected.items()}
    pd.testing.assert_frame_equal(found["pandas frame"], expected["pandas frame"])
    assert found["pandas frame"].attrs == {"unit": "EUR"}
    assert [name for name, one in expected.items() if not one.equals(found[name])] == []


def report_of(opened, id, after=0):
    return opened.state(golden_reports.app, f"Report/{id}", after)


@pytest.fixture
def reports(opened):
    opened.keep_running("golden_reports:app")
    return opened


@stored("reports")
def test_tables_are_whole_in_a_state_and_in_a_result(opened):
    assert_tables_are_whole(report_of(opened, "tables").sheets)
    assert_tables_are_whole(result(opened, Report, "tables", "tabulate", 1))


@stored("reports")
def test_a_large_result_is_fetched_by_its_key_and_a_large_state_continues(reports):
    first = large("finished")
    assert call(reports, Report, "finished", "add", first, key="first") == first
    assert report_of(reports, "finished").latest == first
    call(reports, Report, "finished", "add", b"today")
    assert report_of(reports, "finished", 2).documents == [first, b"today"]


@stored("reports")
def test_a_suspended_call_keeps_its_tables_and_large_values_and_the_call_behind_it_its_arguments(reports):
    assert method_of(reports, Report, "suspended", "review").handle(1).signal("go")
    found = result(reports, Report, "suspended", "review", 1)
    assert_tables_are_whole(found.pop("sheets"))
    assert found == {"document": large("reviewed"), "rendered": large(RELEASE, 9), "filed": large("filed")}
    assert result(reports, Report, "suspended", "add", 2) == large("queued")
    assert len(report_of(reports, "archive").documents) == 1


@stored("reports")
def test_a_schedule_keeps_its_large_arguments(reports):
    assert until(lambda: report_of(reports, "scheduled").documents, "the schedule has fired") == [large("scheduled")]


@stored("reports")
def test_an_outbox_file_sends_a_call_with_its_large_arguments(reports):
    call(reports, Report, "ready", "add", b"")  # Large arguments need a connected worker.
    with reports.connect("fay", outbox=reports.files.outbox.with_name("fay.db")) as fay:
        fay.flush()
    assert report_of(reports, "offline", 1).documents == [large("offline")]


# ------------------------------------------------------------------ failed calls, names, windows, changes and imported grants


@pytest.fixture
def orders(opened):
    opened.keep_running("golden_orders:app")
    return opened


def payment(opened, id, seq=1):
    return method_of(opened, Order, id, "pay").options(timeout_s=COMMAND_TIMEOUT_S).handle(seq)


def paid_once(id, place="1"):
    """Return the result of a payment that has kept the release's step, and the key of its first call."""
    return [f"orders/Order/{id}/{place}", RELEASE, f"orders/Order/{id}/{place}"]


def place_of_child(opened, session, seq=1):
    """Return the end of the key of a call that an actor has made: its stored cause, or up to 0.8.0 its seq."""
    fields = msgpack.unpackb(opened.client.history(session)[seq - 1].body)
    return f"c{fields[5]:016x}" if "rentals" in opened.files.features else str(seq)


def stock_of(opened, id):
    return opened.state(golden_orders.app, f"Stock/{id}").things


@stored("orders")
def test_only_the_open_failures_are_listed_and_they_are_resumed_with_their_steps_and_keys(orders):
    listed = sorted((one.id, one.seq) for one in golden_orders.app.calls(orders.client, status="failed"))
    assert listed == [("declined", 1), ("failed", 1)]
    for id, error in (("declined", Declined), ("failed", KeyError)):
        assert payment(orders, id).resume().result() == paid_once(id)
        with pytest.raises(error):
            payment(orders, id).result()


@stored("orders")
@pytest.mark.parametrize("id", ["queued", "continuing", "settled"])
def test_a_continuation_ends_with_the_steps_and_the_key_of_the_first_call_and_is_not_repeated(orders, id):
    continuation = payment(orders, id).resume()
    if id == "continuing":
        assert continuation.signal("go")
    assert (continuation.seq, continuation.result()) == (2, paid_once(id))


@stored("orders")
def test_a_retried_parent_gets_the_results_of_its_continued_child_and_of_its_outstanding_one(orders):
    assert payment(orders, "sibling").signal("go")
    assert payment(orders, "child", 2).signal("go")
    expected = [paid_once(id, place_of_child(orders, f"Order/{id}")) for id in ("sibling", "child")]
    assert result(orders, Cart, "retried", "buy", 1) == expected
    assert orders.client.heads(["Order/sibling", "Order/child"]) == {"Order/sibling": 1, "Order/child": 2}


@stored("orders")
def test_a_failing_step_runs_again(orders):
    assert result(orders, Order, "failing", "ship", 1) == TODAY


@stored("orders")
def test_members_of_enums_and_fields_of_named_tuples_are_found_by_their_names(opened):
    assert stock_of(opened, "named") == named()


@stored("orders")
def test_arrays_of_objects_and_instances_of_classes_that_a_function_has_made_are_restored(opened):
    found = stock_of(opened, "samples")
    assert (found["row"]._asdict(), found["made"].code) == ({"item": "tea", "price": 3}, "TEA")
    with pytest.raises(FrozenInstanceError):
        found["made"].code = "CUP"
    assert (found["objects"].tolist(), found["texts"].tolist()) == ([Stage.PAID, None, "ü"], ["tea", "ü"])
    expected = samples()
    assert found["texts"].dtype == expected["texts"].dtype
    assert [name for name in ("pandas array", "cells") if not expected[name].equals(found[name])] == []


@stored("orders")
def test_a_window_is_loaded_from_its_shifted_ranges_and_continues(orders):
    pd.testing.assert_frame_equal(stock_of(orders, "window")["window"], window(8))
    call(orders, Stock, "window", "slide", 13)
    pd.testing.assert_frame_equal(stock_of(orders, "window")["window"], window(13))


@stored("imported_grants")
def test_imported_grants_and_their_revocations_stay(opened):
    assert opened.client.grants("gus") == ({} if opened.files.facts.get("imports only messages") else {"lounge": "write"})
    assert [one.body for one in opened.client.history("lounge")] == [b"welcome"]


@pytest.mark.parametrize("release", golden.releases_with("imported_grants"))
def test_an_export_with_grants_moves_to_a_new_system(release):
    with started(release, NEW, "grants-export", in_process=True) as other:
        other.command("import", other.files.root / "grants-export", "--source-stopped")
        assert other.client.grants("gus") == {"lounge": "write", "lounge-revoked": "write", "lounge-late": "read"}
        assert other.client.send("lounge", b"today").seq == 2


@stored("imported_text")
def test_an_imported_text_that_looks_like_json_stays_text(opened):
    [message] = opened.client.history("imported-text")
    assert (message.sender, message.body) == ("ann", b'{"quoted": 1}')
    assert values_of(message.body.decode(), form_of_message(message)) is None


@stored("changes_cursor")
def test_following_from_a_cursor_of_changes_yields_exactly_the_later_changes(opened):
    cursor, found, gone = opened.files.facts["changes cursor"], [], {}
    assert cursor.startswith("c3")
    with opened.client.follow("memo-*", cursor=cursor, live=False, changes=True) as messages:
        while True:
            try:
                if (one := next(messages, None)) is None:
                    break
                found.append((one.session, one.seq, one.body, one.edit))
            except HistoryTrimmed as trimmed:
                gone |= trimmed.gone
    assert (sorted(found), gone) == ([("memo-1", 2, b"", "erased"), ("memo-2", 3, b"third", "")], {"memo-2": 2})


@stored("left_position")
def test_a_member_who_joins_again_has_the_position_at_which_it_left(opened):
    assert [*numbers_of(opened.client.unread_counts("hal", read=[Prefix("")]))] == ["room-0"]
    opened.client.read("chat", 0, member="hal")
    assert (
        numbers_of(opened.client.unread_counts("hal", read=[Prefix("")]))["chat"] == opened.client.heads(["chat"])["chat"] - 4
    )


# ------------------------------------------------------------------ choices, stamps, moved states and the forms of edits


@pytest.fixture
def sales(opened):
    opened.keep_running("golden_sales:app")
    return opened


def sale(client, id):
    return client.actor(Sale, id).place.options(timeout_s=COMMAND_TIMEOUT_S).handle(1)


def charged_last(files, id):
    """Return the result of a sale that has kept the release's last charge, and that charge's key."""
    key = files.facts["charges"][id][-1]
    return [key, RELEASE, key]


@stored("sales")
@pytest.mark.parametrize(("id", "keys"), [("anyway", 1), ("afresh", 2)])
def test_a_call_keeps_an_operators_choice_and_its_key_with_a_stamp(sales, id, keys):
    charges = sales.files.facts["charges"][id]
    assert (len({*charges}), len(charges), charges[0].startswith(f"sales/Sale/{id}/1.")) == (keys, keys, True)
    assert sale(sales.client, id).signal("go")
    assert sale(sales.client, id).resume().result() == charged_last(sales.files, id)


@stored("sales")
def test_a_call_that_needs_a_choice_stays_parked_until_it_gets_one(sales):
    [parked] = golden_sales.app.calls(sales.client, status="parked")
    assert (parked.id, parked.needs_choice) == ("parked", True)
    golden_sales.app.resume(sales.client, [parked], anyway=True)
    assert sale(sales.client, "parked").signal("go")
    assert result(sales, Sale, "parked", "place", 2) == charged_last(sales.files, "parked")


@stored("sales")
def test_the_first_seq_of_a_resumed_call_leads_to_its_continuation(sales):
    with pytest.raises(KeyError) as raised:
        sale(sales.client, "settled").result()
    assert (raised.value.resumed_as, sale(sales.client, "settled").done()) == (2, True)


@stored("sales")
def test_a_closed_failure_is_resumed_only_explicitly(sales):
    sales.command("handlers", "retry", "sales", "Sale/closed", "--status", "failed", "--yes")
    assert sales.client.heads(["Sale/closed"]) == {"Sale/closed": 1}
    assert sale(sales.client, "closed").resume().result() == charged_last(sales.files, "closed")


def assert_the_move_is_whole(opened):
    client, files = opened.client, opened.files
    assert client.actor(Sale, "moved-visited").visit.options(timeout_s=COMMAND_TIMEOUT_S)() == 3
    assert sale(client, "moved-failed").resume().result() == charged_last(files, "moved-failed")
    assert sale(client, "moved-suspended").signal("go")
    assert sale(client, "moved-suspended").result() == charged_last(files, "moved-suspended")
    kept = [(one.seq, one.body, one.edit) for one in client.history("moved-trimmed", after=1)]
    assert kept == [(2, b"second", ""), (3, b"3.10", "replaced")]
    with pytest.raises(HistoryTrimmed):
        client.history("moved-trimmed", after=0)
    assert client.send("moved-deleted", b"today").seq == 4


@stored("sales")
def test_the_states_and_sessions_that_an_import_has_placed_continue(sales):
    if sales.files.facts.get("imports only messages"):
        pytest.skip("this release places states only in a new system")
    assert_the_move_is_whole(sales)


@pytest.mark.parametrize("release", golden.releases_with("sales"))
def test_an_export_with_states_moves_to_another_system(release):
    with started(release, NEW, "states-export", in_process=True) as other:
        assert other.report("import", other.files.root / "states-export")["states"] == 3
        other.keep_running("golden_sales:app")
        assert_the_move_is_whole(other)


@stored("edit_forms")
def test_an_edit_keeps_the_form_in_which_it_was_sent(opened):
    found = opened.client.history("prices")
    assert [(one.body, form_of_message(one)) for one in found] == [(b"3.10", BodyForm.WRITTEN), (b"3.10", BodyForm.POSTED)]


# ------------------------------------------------------------------ chats, shares, partial grants and moves


@stored("chat")
def test_an_outbox_file_sends_posts_with_their_own_senders_keys_and_headers(opened):
    with opened.connect("grace", outbox=opened.files.outbox.with_name("grace.db")) as grace:
        grace.flush()
    found = [[(one.sender, one.body, one.headers) for one in opened.client.history(f"forum-offline-{k}")] for k in range(2)]
    assert found[0] == [("ann", b"post 0", {}), ("grace", b"post 2", {})]
    assert found[1] == [("bob", b"post 1", {}), ("ann", b"post 3", {"reply-to": "1"})]
    assert opened.client.send("forum-offline-0", b"post 2", key="post-2").duplicate


@stored("share_cursors")
@pytest.mark.parametrize("shares", [2, 3])
def test_following_from_the_cursors_of_all_shares_yields_each_later_message_once(opened, shares):
    fact, found = opened.files.facts["share cursors"], []
    for number, cursor in enumerate(fact[str(shares)]):
        with opened.client.follow("forum-*", cursor=cursor, live=False, share=(number, shares)) as messages:
            found += [[one.session, one.seq] for one in messages if one.session in opened.files.sessions]
    assert len(fact["seen"]) == 11
    assert sorted(found + fact["seen"]) == [[f"forum-{k}", seq] for k in range(8) for seq in range(1, 7)]


@stored("partial_grants")
def test_grants_begin_after_their_seqs_and_one_has_ended_with_its_session(opened):
    assert opened.client.grants("ivy") == {"forum-0": {"level": "write", "after": 2}, "forum-1": {"level": "read", "after": 5}}


def is_closed_by_a_move(opened):
    return "closed_by_move" in [one["kind"] for one in opened.report("status")["problems"]]


@pytest.mark.parametrize("release", golden.releases_with("moves"))
def test_the_source_of_a_move_stays_closed_until_the_move_is_abandoned(release):
    with started(release, "left", "move-export", in_process=True) as source:
        assert is_closed_by_a_move(source)
        source.command("export", "--to", source.files.root / "move-export", "--abandon")
        assert source.client.send("porch", b"today").seq == 4


@pytest.mark.parametrize("release", golden.releases_with("moves"))
def test_the_target_of_a_move_takes_the_last_round_with_its_keys_and_grants(release):
    with started(release, "receiving", "move-export", in_process=True) as target:
        client = target.client
        assert (is_closed_by_a_move(target), client.heads(["porch"])) == (True, {"porch": 2})
        target.command("import", target.files.root / "move-export")
        assert client.grants("ivy") == {"porch": {"level": "write", "after": 2}}
        acks = [client.send("porch", text.encode(), key=text) for text in ("first", "second", "third", "today")]
        assert [(ack.seq, ack.duplicate) for ack in acks] == [(1, True), (2, True), (3, True), (4, False)]


@pytest.mark.parametrize("release", golden.releases_with("moves"))
def test_the_states_and_sessions_that_a_move_has_placed_continue(release):
    with started(release, "arrived", in_process=True) as target:
        target.keep_running("golden_sales:app")
        assert_the_move_is_whole(target)


# ------------------------------------------------------------------ digests, causes, parked calls and what commits remember


@pytest.fixture
def rentals(opened):
    opened.keep_running("golden_rentals:app")
    return opened


def rental(opened, id, method="agree"):
    return method_of(opened, Rental, id, method).options(timeout_s=COMMAND_TIMEOUT_S).handle(1)


def keys_of(opened, id):
    return opened.state(golden_rentals.app, f"Bike/{id}").keys


def choose_anyway(opened, id):
    def parked():
        return [one for one in golden_rentals.app.calls(opened.client, Rental, status="parked") if one.id == id]

    [call] = until(parked, f"{id} is parked")
    assert call.needs_choice
    golden_rentals.app.resume(opened.client, [call], anyway=True)


@stored("rentals")
@pytest.mark.parametrize("id", ["unchanged", "accepted", "other-step", "other-child"])
def test_a_replay_needs_a_choice_only_for_other_arguments_that_nobody_has_accepted(rentals, id):
    assert rental(rentals, id).signal("go")
    if id.startswith("other"):
        choose_anyway(rentals, id)
    assert rental(rentals, id).result() == [RELEASE, RELEASE]
    assert rentals.client.heads([f"Bike/{id}"]) == {f"Bike/{id}": 1}


@stored("rentals")
@pytest.mark.parametrize("id", ["sent", "awaited", "scheduled"])
def test_calls_that_an_actor_has_made_have_the_keys_of_their_causes(rentals, id):
    """The first call of each bike has begun under the release."""
    until(lambda: len(keys_of(rentals, id)) >= 2, "both calls have run")
    first, second = keys_of(rentals, id)
    assert first == rentals.files.facts["locks"][id] != second
    place = "c[0-9a-f]{16}" if id == "scheduled" else place_of_child(rentals, f"Bike/{id}", 2)
    assert re.fullmatch(f"rentals/Bike/{id}/{place}", second)


@stored("rentals")
def test_a_stalled_call_tells_its_caller_and_continues_with_the_next_worker(opened):
    with pytest.raises(CallStalled) as stalled:
        result(opened, Repair, "stalled", "fix", 1)
    assert stalled.value.type_name == "OSError"
    with opened.worker("golden_rentals:repairs"):
        until(method_of(opened, Repair, "stalled", "fix").handle(1).done, "the call has ended")
    assert result(opened, Repair, "stalled", "fix", 1) == RELEASE


@stored("rentals")
def test_a_compensation_that_cannot_finish_stays_parked_until_it_gets_a_choice(rentals):
    choose_anyway(rentals, "stopped")
    with pytest.raises(CallFailed) as failed:
        rental(rentals, "stopped", "extend").result()
    assert failed.value.type_name == "CallCancelled"


@stored("rentals")
def test_a_rebuild_gets_the_outcome_of_a_finished_calls_last_child(opened):
    report = golden_rentals.app.rebuild(opened.client, "Rental/finished")
    assert (report.changed, report.unchanged, report.refused) == (0, 1, {})


@stored("rentals")
def test_a_named_schedule_that_has_run_runs_again_only_for_another_time(rentals):
    for at_s, runs in ((golden.WRITTEN_AT_S, 1), (golden.WRITTEN_AT_S + 1, 2)):
        method_of(rentals, Bike, "once", "ring").schedule(at=datetime.fromtimestamp(at_s, UTC), name="first")()
        call(rentals, Bike, "once", "quote", {})  # A call waits for the timers that were due before it.
        assert len(keys_of(rentals, "once")) == runs


@stored("rentals")
def test_the_key_of_a_skipped_and_forgotten_call_holds(rentals):
    with pytest.raises(NoResult):
        call(rentals, Bike, "late", "ring", key="kept")
    assert rentals.client.heads(["Bike/late"]) == {"Bike/late": 2}


@stored("rentals")
def test_a_signal_that_no_wait_has_got_is_listed(opened):
    [group] = opened.report("handlers", "status", "rentals")["groups"]
    assert [(one["session"], one["seq"], one["name"]) for one in group["unreceived_signals"]] == [("Rental/misspelt", 1, "og")]
