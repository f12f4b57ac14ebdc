"""Stores fold the records of trimmed messages away, and nothing that a user can observe changes."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

import pyarrow.dataset
import pytest

from local_system.bare import NEW, PATIENCE_S
from local_system.folding import (
    FOLDS_SOON,
    KEPT,
    ROOMS,
    FoldingSystem,
    Ledger,
    body_of,
    close_journal_file,
    command,
    fold_rooms,
    mentions,
    until_folded,
)
from local_system.gateway import LocalGateway
from local_system.waiting import eventually
from trilogue.actors.protocol.ids import partition_of
from trilogue.client import DurableList, HistoryTrimmed, SyncClient
from trilogue.cluster import App, Cluster, import_messages, in_process, launch

pytestmark = pytest.mark.starts_first

ROUNDS = 40
HANDLER = """
import json, sys
from trilogue.client import SyncClient
from trilogue.cluster import App

app = App("late", begin="first")

@app.on("*")
def note(event, ctx):
    ctx.state["seqs"] = [*ctx.state.get("seqs", []), event.seq]

with app.start(), SyncClient("reader") as client:
    heads = client.heads(sys.argv[1:])
    print(json.dumps({name: app.state(client, name, after=seq, timeout_s=300)["seqs"] for name, seq in heads.items()}))
"""


@pytest.fixture
def system(tmp_path: Path) -> Iterator[FoldingSystem]:
    with FoldingSystem(tmp_path) as system:
        yield system


@pytest.fixture
def folded(system: FoldingSystem) -> FoldingSystem:
    """A system whose rooms were folded twice, so that the later folds have superseded the earlier ones."""
    for _ in range(2):
        system.ledger.write(ROUNDS // 2)
        system.fold()
    return system


# ---------------------------------------------------------------------- late retries


@pytest.mark.guarantee("G3", "G5")
def test_folded_numbers_keep_their_seqs_through_a_restart_and_a_rebuilt_index(folded: FoldingSystem) -> None:
    folded.check()
    with folded.stopped():
        pass
    folded.check()
    folded.delete_indexes()
    folded.check()
    folded.verify()


@pytest.mark.guarantee("G5")
def test_replicas_that_were_all_backfilled_from_folded_logs_answer_retries(folded: FoldingSystem) -> None:
    for store in folded.until_whole():
        folded.kill(store.name)
        folded.until(folded.writer, members=lambda members, name=store.name: name not in members)
        for path in [*store.glob("journal-*"), *store.glob("index.db*")]:  # Its votes stay, because no Supervisor moves them.
            path.unlink()
        folded.start(store.name)
        folded.until_whole()
    folded.check()
    folded.verify()


@pytest.mark.case("one store twice", marks=pytest.mark.fault("A store's data is corrupted, in a file or on Redis"))
@pytest.mark.guarantee("G5")
@pytest.mark.parametrize(
    "turns", [pytest.param((0, 1, 2), marks=pytest.mark.long), (0, 0)], ids=["each store", "one store twice"]
)
def test_damaged_files_are_repaired_from_folded_logs(folded: FoldingSystem, turns: tuple[int, ...]) -> None:
    garbage = b"\xff" * 700
    for turn in turns:
        with folded.stopped() as replicas:
            store = sorted(replicas)[turn]
            closed = sorted(store.glob("journal-*.trl"))[:-1]
            damaged = max(closed, key=lambda path: path.read_bytes().count(b"message "))
            content = bytearray(damaged.read_bytes())
            at = max(content.index(b"message ") - 600, 200)  # Before a kept message, there are folded frames.
            content[at : at + len(garbage)] = garbage
            damaged.write_bytes(content)
            for path in [*store.glob("index.db*"), *store.glob("journal-*.sum")]:
                path.unlink()
        folded.check()
        eventually(lambda path=damaged: garbage not in path.read_bytes(), PATIENCE_S, "the damaged file is rewritten")
    folded.delete_indexes()
    folded.check()
    folded.verify()


@pytest.mark.long
@pytest.mark.guarantee("G5")
def test_http_producers_keys_and_batches_get_their_original_responses_after_folding(system: FoldingSystem) -> None:
    def headers_of(number: int) -> dict[str, str]:
        if number % 5 == 4:
            return {"idempotency-key": f"key-{number}"}
        # Four producers alternate, and start a new epoch in the middle.
        epoch, seq = divmod(number // 5, 30)
        return {"producer-id": f"p{number % 5}", "producer-epoch": str(epoch), "producer-seq": str(seq)}

    def post(number: int) -> tuple[int, str | None]:
        response = http.post("stream/web-log", content=body_of(number), headers={**text, **headers_of(number)})
        return response.status_code, response.headers.get("stream-next-offset")

    def batch_seqs() -> list[list[int]]:
        return [[ack.seq for ack in client.send_batch("web-log", [b"a", b"b"], key=f"batch-{k}")] for k in range(5)]

    text, numbers = {"content-type": "text/plain"}, range(300)
    with LocalGateway(system) as gateway, gateway.http() as http, system.sync_client() as client:
        http.put("stream/web-log", headers=text).raise_for_status()
        batches = batch_seqs()
        assert all(post(number)[0] < 300 for number in numbers)
        client.trim("web-log", before=311)
        repeated = [*map(post, numbers)]
        until_folded(client, system.until_whole(), {"web-log": len(numbers)})
        system.delete_indexes()
        assert client.heads(["web-log"]) == {"web-log": 310}
        assert [*map(post, numbers)] == repeated
        assert batch_seqs() == batches
        assert http.head("stream/web-log").headers["content-type"].startswith("text/plain")
        assert post(304)[0] < 300
        assert client.heads(["web-log"]) == {"web-log": 311}
    system.verify()


@pytest.mark.long
def test_a_repeated_import_stores_only_the_new_rows_of_a_folded_session(system: FoldingSystem) -> None:
    def import_rows(count: int) -> None:
        rows = ({"session": "archive", "sender": f"u{k % 3}", "seq": 100 + k, "body": f"row {k:300}"} for k in range(count))
        (file := system.root / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
        import_messages(file, address=",".join(system.addresses), token=system.root / "token", limits=FOLDS_SOON)

    for count in range(60, 601, 60):
        import_rows(count)
    with system.sync_client() as client:
        client.trim("archive", before=700)
        until_folded(client, system.until_whole(), {"archive": 600})
        system.delete_indexes()
        import_rows(600)
        import_rows(602)
        assert [(one.seq, one.body.split()[1]) for one in client.history("archive", last=9)] == [(700, b"600"), (701, b"601")]
    system.verify()


# ---------------------------------------------------------------------- readers


def cursors_of_a_burst(system: FoldingSystem) -> list[tuple[str, str, int]]:
    """Follow a burst, whose frames are committed in groups. Return each message's (cursor after it, session, seq)."""
    sessions = [KEPT if k % 500 >= 497 else ROOMS[k % 2] for k in range(3000)]

    async def work() -> list[tuple[str, str, int]]:
        client = system.client("burst", limits=FOLDS_SOON)
        async with asyncio.timeout(PATIENCE_S), client, client.follow("*", "now") as messages:
            acks = asyncio.gather(*(client.post(name, body_of(k), sender=f"s{k % 3}") for k, name in enumerate(sessions)))
            read = [((one := await anext(messages)).session, one.seq, messages.cursor) for _ in sessions]
            await acks
        return [(cursor, session, seq) for session, seq, cursor in read]

    return asyncio.run(work())


def check_cursors(client: SyncClient, read: list[tuple[str, str, int]]) -> None:
    """Continue from some of these cursors, including those next to each kept message."""
    for at, (cursor, _, _) in enumerate(read):
        if at % 97 and all(session != KEPT for _, session, _ in read[at : at + 2]):
            continue
        trimmed: list[HistoryTrimmed] = []
        with client.follow([KEPT, "room-*"], cursor, live=False, on_trimmed=trimmed.append) as messages:
            found = [(one.session, one.seq) for one in messages]
        assert found == [(session, seq) for _, session, seq in read[at + 1 :] if session == KEPT], at
        assert {name for one in trimmed for name in one.gone} == {session for _, session, _ in read[at + 1 :]} - {KEPT}, at


@pytest.mark.guarantee("G17")
def test_cursors_from_before_folding_lose_and_repeat_no_kept_message_and_report_the_trimmed(system: FoldingSystem) -> None:
    from_the_feed = cursors_of_a_burst(system)
    system.replace_writer()
    with system.sync_client() as client:
        with client.follow("*", live=False) as messages:
            from_a_store = [(messages.cursor, one.session, one.seq) for one in messages]
        assert [one[1:] for one in from_a_store] == [one[1:] for one in from_the_feed]
        heads = client.heads(ROOMS[:2])
        for room, head in heads.items():
            client.trim(room, before=head + 1)
        until_folded(client, system.until_whole(), heads)
        check_cursors(client, from_the_feed)
        check_cursors(client, from_a_store)
        system.delete_indexes()
        check_cursors(client, from_the_feed)
        with client.follow("*", live=False) as messages:
            assert [(one.session, one.seq) for one in messages] == [one[1:] for one in from_a_store if one[1] == KEPT]


@pytest.mark.long
def test_an_export_continues_after_folding_and_applies_erasures_and_deletions(system: FoldingSystem, tmp_path_factory) -> None:
    place = tmp_path_factory.mktemp("outside") / "export"

    def export() -> dict[tuple[str, int], bytes | None]:
        command("export", "--to", place, environment=system.environment)
        rows = pyarrow.dataset.dataset(place).to_table(columns=["session", "seq", "body"]).to_pylist()
        assert len({(row["session"], row["seq"]) for row in rows}) == len(rows)
        return {(row["session"], row["seq"]): row["body"] for row in rows if row["session"] != "filler"}

    ledger, (erased, deleted, _) = system.ledger, ROOMS
    ledger.write(ROUNDS // 2)
    expected = export()
    with system.sync_client() as client:
        client.erase(erased, 3)
        client.delete(deleted)
    expected = {(session, seq): body for (session, seq), body in expected.items() if session != deleted} | {(erased, 3): None}
    ledger.write(ROUNDS)  # The erasure and the deletion now lie among folded records.
    system.fold()
    system.delete_indexes()
    trimmed = dict(ledger.heads, **{KEPT: 0})
    ledger.write(8)
    expected |= {(one.session, seq): one.body for one, seq in ledger.seqs.items() if seq > trimmed[one.session]}
    assert export() == expected
    assert command("verify", "--export", place, environment=system.environment)["ok"]


@pytest.mark.long
def test_the_text_of_a_deleted_session_leaves_all_files_and_its_name_can_be_used_again(system: FoldingSystem) -> None:
    def files_with_secrets() -> list[Path]:
        close_journal_file(client)
        return [store for store in system.until_whole() if mentions(store, "secret")]

    with system.sync_client() as client:
        for k in range(300):
            client.send("diary", b"secret %d" % k, sender=f"s{k % 2}", key=f"k{k}", headers={"note": "secret"})
            if k % 50 == 0:
                client.replace("diary", k + 1, b"another secret", sender=f"s{k % 2}")
        client.delete("diary")
        until_folded(client, system.until_whole(), {"diary": 300})
        eventually(lambda: not files_with_secrets(), PATIENCE_S, "the text is gone")
        system.delete_indexes()
        assert (client.history("diary"), client.sessions("diary")) == ([], [])
        assert client.send("diary", b"new", sender="s0", key="k0").seq == 301
        assert [one.body for one in client.history("diary")] == [b"new"]
    system.verify()


@pytest.mark.long
def test_a_new_handler_group_gets_each_remaining_message_of_a_folded_log(folded: FoldingSystem) -> None:
    trimmed = dict(folded.ledger.heads, **{KEPT: 0})
    folded.ledger.write(1)
    program = [sys.executable, "-c", HANDLER, *trimmed]
    done = subprocess.run(
        program, env=folded.environment, cwd=folded.root, capture_output=True, text=True, timeout=2 * PATIENCE_S
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {name: [*range(seq + 1, folded.ledger.heads[name] + 1)] for name, seq in trimmed.items()}


@pytest.mark.long
@pytest.mark.guarantee("G5")
def test_messages_that_a_retention_rule_has_removed_are_folded_too(tmp_path: Path) -> None:
    with FoldingSystem(tmp_path, NEW._replace(keep_rules=(("room-*", 1, 0),))) as system, system.sync_client() as client:
        system.ledger.write(ROUNDS)
        until_folded(client, system.until_whole(), {room: system.ledger.heads[room] for room in ROOMS})
        eventually(lambda: not any(client.history(room, last=1) for room in ROOMS), PATIENCE_S, "all messages expire")
        system.delete_indexes()
        system.check()
        system.verify()


# ---------------------------------------------------------------------- divisions and backups, which need a Supervisor

Start = Callable[..., Cluster]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Return a function that launches a system with small journal files in this process."""
    for name in ("store_config", "session_config"):
        config = getattr(in_process, name)
        monkeypatch.setattr(in_process, name, lambda *given, config=config: replace(config(*given), limits=FOLDS_SOON))

    def start_now(data: str = "data", **options: int) -> Cluster:
        return launch(data=tmp_path / data, in_process=True, allow_tmpfs=True, timeout_s=PATIENCE_S, **options)

    return start_now


def writers_of(cluster: Cluster) -> Callable[[str], str]:
    status = cluster.status()
    addresses = [status["actors"][one["actor"]]["address"] for one in status["partitions"]]
    return lambda session: addresses[partition_of(session, len(addresses))]


@pytest.mark.long
@pytest.mark.guarantee("G5", "G17")
def test_a_folded_log_is_divided_with_its_numbers_cursors_and_actors(start: Start, tmp_path: Path) -> None:
    app, data, calls = App("notes"), tmp_path / "data", 200
    ids = [f"{k}{'x' * length}" for k in range(2) for length in (0, 200)]

    @app.actor
    @dataclass
    class Notebook:
        calls: int = 0
        pages: DurableList[str] = field(default_factory=DurableList)

        def add(self, page: str) -> int:
            self.calls += 1
            if page:
                self.pages.append(page)
            return self.calls

    def page_of(number: int) -> str:
        """Most calls add no page, so that live chunks do not keep the journal's files from being compacted."""
        return "" if 20 <= number < 200 else f"{number:3000}"

    def add_pages(numbers: range) -> None:
        with app.start():
            for number in numbers:
                assert {client.actor(Notebook, one).add(page_of(number)) for one in ids} == {number + 1}

    with start() as cluster, SyncClient("ann", limits=FOLDS_SOON) as client:
        ledger = Ledger(writers_of(cluster), (data / "token").read_text().strip())
        ledger.write(ROUNDS)
        with client.follow("*", live=False) as messages:
            read = [(messages.cursor, one.session, one.seq) for one in messages]
        add_pages(range(calls))
        for one in ids:
            client.trim(f"Notebook/{one}", before=calls + 1)
        fold_rooms(client, ledger, data.glob("store-*"))
        until_folded(client, data.glob("store-*"), {f"Notebook/{ids[1]}": 2 * calls, "commits/notes/": 2 * calls * len(ids)})
        for partitions in (2, 4):
            ledger.writer_of = writers_of(start(partitions=partitions))
            ledger.check(client)
            for at in range(0, len(read), 149):
                with client.follow(KEPT, read[at][0], live=False) as messages:
                    assert [one.seq for one in messages] == [seq for _, name, seq in read[at + 1 :] if name == KEPT]
            add_pages(range(calls, calls := calls + 1))
        for one in ids:
            assert [*app.state(client, f"Notebook/{one}").pages] == [*filter(None, map(page_of, range(calls)))]
        ledger.write(2 * ROUNDS)
        fold_rooms(client, ledger, data.glob("store-*"))
        ledger.check(client)
    assert command("verify", "--data", data)["ok"]


@pytest.mark.long
@pytest.mark.guarantee("G5")
def test_a_backup_that_is_repeated_while_the_log_is_folded_restores_all_numbers(start: Start, tmp_path: Path) -> None:
    data, backup = tmp_path / "data", tmp_path / "backup"
    with start() as cluster, SyncClient("ann", limits=FOLDS_SOON) as client:
        ledger = Ledger(writers_of(cluster), (data / "token").read_text().strip())
        for _ in range(2):
            ledger.write(ROUNDS // 4 + 1)
            command("backup", "--data", data, "--to", backup)  # Its last frame is about to be folded.
            ledger.write(ROUNDS // 4 + 1)
            fold_rooms(client, ledger, data.glob("store-*"))
        command("backup", "--data", data, "--to", backup)
    assert command("verify", "--data", backup)["ok"]
    command("restore", backup, "--data", tmp_path / "restored")
    with start("restored") as cluster, SyncClient("ann", limits=FOLDS_SOON) as client:
        ledger.writer_of = writers_of(cluster)
        ledger.check(client)
    assert command("verify", "--data", tmp_path / "restored")["ok"]
