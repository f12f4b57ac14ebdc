"""Write the contents of the golden files. `make_golden.py` runs this program with a release's code.

It uses only the public interface, and skips features that the release lacks. The expected results are recorded from sends and
acks, never by reading the data back. Where `expected.json` has no record of a feature, its test states the expected result.
"""

import json
import os
import socket
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from itertools import islice
from pathlib import Path
from unittest import mock

import httpx

import trilogue.client
import trilogue.cluster
from golden import PARTITIONS, TOKEN
from local_system.waiting import eventually
from trilogue.client import HistoryTrimmed, SyncClient

DEADLINE_S = 600
MIB = 1 << 20
UNSENT = [("chat", b"written offline"), ("new-session", b"\x00\xfe\xff"), ("chat", "später 🚇".encode())]
RETENTION = "--keep", "log-*=last:3", "--keep", "tokens-*=1h", "--keep", "order-*=forever", "--keep-for", "30d"
# Each of these stands for all the features that came with the same release.
HAS_HANDLERS = "App" in trilogue.cluster.__all__
HAS_ACTORS = hasattr(SyncClient, "actor")
HAS_CHANGE_LOGS = "DurableList" in trilogue.client.__all__
HAS_LONG_CALLS = hasattr(getattr(trilogue.cluster, "Context", None), "receive")
HAS_LIMITS = HAS_HANDLERS and hasattr(trilogue.cluster.App, "limit")
HAS_BUNDLES = (Path(trilogue.client.__file__).parents[1] / "actors/index/bundles.py").exists()
HAS_LARGE_VALUES = (Path(trilogue.client.__file__).parent / "calls/large_calls.py").exists()
HAS_KEPT_FAILURES = hasattr(SyncClient, "badges") or hasattr(SyncClient, "unread_counts")
HAS_CHOICES = hasattr(SyncClient, "post_many")
HAS_CAUSES = "reshare" in trilogue.client.__all__
FOLDED_WRITES = 2_000
POSITION_UPDATES = 260
SMALL_SESSIONS = 120
SPEAKERS = ("ann", "bob", "Søren 王", "cy", "dee")


class Scenario:
    """A running system's client, with a record of everything that it stored."""

    def __init__(self, root, client):
        self.root, self.client = root, client
        self.record = {"sessions": {}, "keys": [], "unsent": UNSENT, "features": [], "facts": {}}
        self.sessions, self.facts = self.record["sessions"], self.record["facts"]

    def add(self, *features):
        for feature in features:
            getattr(self, feature)()
            self.record["features"].append(feature)

    def note(self, session, seq, sender, body):
        self.sessions.setdefault(session, []).append([seq, sender, body])

    def send(self, session, body, sender="alice", key=None, **options):
        ack = self.client.send(session, body, sender=sender, key=key, **options)
        self.note(session, ack.seq, sender, body)
        if key:
            self.record["keys"].append([session, key, body, ack.seq])
        return ack

    def send_batch(self, session, bodies, **options):
        for ack, body in zip(self.client.send_batch(session, bodies, sender="alice", **options), bodies, strict=True):
            self.note(session, ack.seq, "alice", body)

    def trim(self, session, before):
        self.client.trim(session, before=before)
        self.sessions[session] = [one for one in self.sessions[session] if one[0] >= before]

    def messages(self):
        for k in range(9):
            self.send("chat", b"message %d" % k, ("alice", "bob", "Søren 王")[k % 3])
        for body in (b"", b"\x00" * 9, bytes(range(256)), b"\x7fTRL\x01\x01\x00\x00"):
            self.send("bytes", body)
        self.send("salón/会话 🎈", "¿qué tal?\r\n".encode())
        for k in range(8):
            self.send(f"room-{k}", b"first in room %d" % k)
        self.send("payments", b"10 EUR", "till", key="payment-1")
        self.send("payments", b"20 EUR", "till", key="Überweisung 2")

    def chat(self):
        """The sender changes with each message, and some have a key or headers. The index bundles those sessions too."""
        posts = [(f"forum-{k % 8}", b"post %d" % k) for k in range(48)]
        senders = [SPEAKERS[k % len(SPEAKERS)] for k in range(48)]
        keys = [None if k % 3 else f"post-{k}" for k in range(48)]
        headers = [{} if k % 7 else {"reply-to": str(k)} for k in range(48)]
        acks = self.client.post_many(posts, sender=senders, keys=keys, headers=headers).result()
        for (session, body), sender, key, ack in zip(posts, senders, keys, acks, strict=True):
            self.note(session, ack.seq, sender, body)
            if key:
                self.record["keys"].append([session, key, body, ack.seq])

    def share_cursors(self):
        """Two shares have got differently far, so the cursors of three shares have several pieces."""
        cursors, seen = [], []
        for number, count in enumerate((3, 8)):
            with self.client.follow("forum-*", live=False, share=(number, 2)) as messages:
                seen += [[one.session, one.seq] for one in islice(messages, count)]
                cursors.append(messages.cursor)
        self.facts["share cursors"] = {"2": cursors, "3": trilogue.client.reshare(cursors, 3), "seen": seen}

    def bundles(self):
        """The index keeps sessions with one sender and few messages in shared rows. These fill several in each partition."""
        for k in range(SMALL_SESSIONS):
            for n in range(1, 2 + k % 4):
                body = b"entry %d of %d" % (n, k)
                self.note(f"small-{k}", self.client.write(f"small-{k}", body, sender="ann", n=n).seq, "ann", body)

    def until_bundled(self):
        def has_bundles(path):
            with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as index:
                tables = index.execute("SELECT name FROM sqlite_master WHERE name IN ('bundles', 'entries')").fetchall()
                return tables and index.execute(f"SELECT 1 FROM {tables[0][0]} WHERE last LIKE 'small-%'").fetchall()

        paths = [*self.root.glob("data/store-*/index.db")]
        eventually(lambda: len([*filter(has_bundles, paths)]) >= 3, DEADLINE_S, "three stores have bundles")

    def folded_writes(self):
        """Two senders alternate. The records of their trimmed messages are folded once their segment is closed."""
        # Write ids are keys, which would put off the fold for a day. Earlier releases have none, and may lack the module.
        writes = getattr(sys.modules.get("trilogue.client.direct.write_requests"), "Writes", None)
        with mock.patch.object(writes, "write_once", writes.write) if hasattr(writes, "write_once") else nullcontext():
            for seq in range(1, FOLDED_WRITES + 1):
                self.client.write("folded", b"entry %d" % seq, sender=("even", "odd")[seq % 2], n=(seq + 1) // 2)
        self.send("folded", b"kept after the fold")
        self.trim("folded", before=FOLDED_WRITES + 1)

    def until_folded(self):
        def records():
            return max(path.read_bytes().count(b"folded") for closed in self.closed_segments() for path in closed)

        eventually(lambda: records() < FOLDED_WRITES / 2, DEADLINE_S, "all stores have removed most folded records")

    def closed_segments(self):
        """Return those of each store. An erasure closes a segment at a time of the store's choice."""
        return [sorted(store.glob("journal-*.trl"))[:-1] for store in self.root.glob("data/store-*")]

    def compacted_segment(self):
        """Fill the first segment and trim most of it, so that the stores rewrite it around the earlier messages."""
        for _ in range(65):
            self.send("bulk", b"." * MIB)
        self.send("bulk", b"kept after the trim")
        self.trim("bulk", before=66)

        def compacted():
            sizes = [max(path.stat().st_size for path in closed) for closed in self.closed_segments() if closed]
            return len(sizes) >= 3 and max(sizes) < 32 * MIB

        eventually(compacted, DEADLINE_S, "three stores have compacted their closed segments")

    def trimmed_history(self):
        """These messages are trimmed, but their bodies are still in the journal."""
        for k in range(5):
            self.send("ticker", b"price %d" % k)
        self.trim("ticker", before=3)

    def edits(self):
        for body in (b"teh typo", b"to be erased", b"untouched"):
            self.send("edited", body)
        self.client.replace("edited", 1, b"the typo", sender="alice")
        self.client.erase("edited", 2, sender="alice")
        self.sessions["edited"][:2] = [1, "alice", b"the typo", "replaced"], [2, "alice", b"", "erased"]
        self.client.read("edited", 1, member="bob")

    def writes(self):
        for n in (1, 2):
            body = b"entry %d" % n
            self.note("ledger", self.client.write("ledger", body, sender="bank", n=n).seq, "bank", body)

    def export(self):
        command(self.root, "export", "--to", self.root / "export")
        self.record["exported"] = {name: messages[-1][0] for name, messages in self.sessions.items()}
        self.send("chat", b"not exported yet")

    def outbox(self):
        with SyncClient(sender="carol", outbox=self.root / "outbox" / "carol.db") as carol:
            self.note("chat", carol.send("chat", b"written online").seq, "carol", b"written online")
            with carol.subscribe("chat", cursor="screen") as subscription:
                for _ in range(4):
                    subscription.confirm(next(subscription))
        self.record["cursor"] = {"name": "screen", "session": "chat", "next": 5}

    def handlers(self):
        for seq, body in enumerate((b"\x80", b"two"), 1):
            self.send("dict-1", body)
            self.note("tallied", seq, "@golden/dict-1", b"%d" % seq)
        self.send("dataclass-1", "thé".encode())
        self.send("pydantic-1", b"19.99")
        self.send("timer-1", b"set")
        self.send("step-1", b"pay")
        in_a_process_that_crashes("handle", self.root)

    def headers(self):
        sent = [{"trace": "ü-1", "Trace": ""}, {}, {"edit": "replaced"}, {"edit": "erased"}]
        for k, headers in enumerate(sent):
            self.send("headed", b"body %d" % k, key="headed-1" if k == 0 else None, headers=headers)
        self.client.replace("headed", 3, b"new body", sender="alice")
        self.client.erase("headed", 4, sender="alice")
        self.sessions["headed"][2:] = [3, "alice", b"new body", "replaced"], [4, "alice", b"", "erased"]
        self.facts["headers"] = [*sent[:3], {}]

    def batches(self):
        self.send_batch("order-7", [b"created"], expected_seq=0)
        self.send_batch("order-7", [b"paid", b"packed"], expected_seq=1, key="checkout", headers=[{"by": "card"}, {}])
        self.send_batch("order-7", [b"shipped", b"delivered"], headers={"by": "post"})

    def large_body(self):
        """`expected.json` omits this message because of its size."""
        self.client.send("large", b"ab" * MIB, sender="alice")

    def retention(self):
        """The rule for "log-1" is enforced now. The message of "tokens-1" expires before a test opens the files."""
        for k in range(1, 6):
            self.client.send("log-1", b"line %d" % k, sender="alice")
        self.client.send("tokens-1", b"short-lived", sender="alice")
        eventually(lambda: self.client.sessions("log-1")[0].first_seq == 3, DEADLINE_S, "the rule is enforced")

    def cursors(self):
        """The pattern's cursor lies inside a batch. Both cursors have later messages in each session."""
        sessions = [f"news-{k}" for k in range(4)]
        for session in sessions:
            self.send_batch(session, [b"first", b"second"])
        with self.client.follow("news-*", live=False) as messages:
            seen = [[one.session, one.seq] for one in islice(messages, 5)]
            self.facts["pattern cursor"] = {"cursor": messages.cursor, "seen": seen}
        dataset = json.loads(python("-m", "golden_dataset", json.dumps(sessions)).splitlines()[-1])
        self.facts["dataset cursor"] = {"cursor": dataset["cursor"], "seen": dataset["rows"]}
        for session in sessions:
            self.send(session, b"third")

    def deletion(self):
        for session in ("deleted", "deleted-and-reused"):
            for body in (b"private", b"also private"):
                self.client.send(session, body, sender="alice")
            self.client.delete(session, sender="alice")
        self.send("deleted-and-reused", b"a new life")

    def imports(self):
        """One session begins at seq 1. The other begins later, and has a gap."""
        rows = [
            {"session": "imported", "sender": "ann", "body": "hello", "sent_at": "2020-01-01T00:00:00Z"},
            {"session": "imported", "sender": "bob", "body": "hej", "headers": {"language": "da"}},
            {"session": "imported-late", "sender": "ann", "body": "seventh", "seq": 7},
            {"session": "imported-late", "sender": "ann", "body": "ninth", "seq": 9},
        ]
        self.facts["imports"] = [rows[:2], rows[2:]]
        for one in self.facts["imports"]:
            (path := self.root / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in one))
            command(self.root, "import", path)

    def gateway(self):
        """A content type, a producer's numbers, a keyed batch, and closed sessions."""
        producer = {"producer-id": "tab-1", "producer-epoch": "2", "producer-seq": "0"}
        with through_a_gateway(self.root) as http:
            http.put("stream/http-open").raise_for_status()
            http.post("stream/http-open", content=b'{"n":1}', headers=producer).raise_for_status()
            http.post("batch/http-open", content=b"[2,3]", headers={"idempotency-key": "pair"}).raise_for_status()
            for session in ("http-closed", "http-blocked"):
                http.put(f"stream/{session}").raise_for_status()
                http.post(f"stream/{session}", headers={"stream-closed": "true"}).raise_for_status()

    def limited_token(self):
        """It is derived from the fake token of the system."""
        command(self.root, "tokens", "new", "guest", "--read-prefix", "room-", "--to", self.root / "guest.token")
        self.facts["limited token"] = (self.root / "guest.token").read_text().strip()

    def agent_thread(self):
        from langgraph.types import Command

        from golden_thread import DOCUMENT, THREAD, graph_on

        for given in {"document": DOCUMENT, "said": ["first"]}, Command(resume="one"), {"said": ["next"]}:
            graph_on(self.client).invoke(given, THREAD)

    def actors(self):
        from golden_values import UNDECLARED

        for part in ("run_workers", "waiting_calls"):
            python(Path(__file__).with_name("golden_actor_scenario.py"), part, self.root, GOLDEN_WRITING="1")
        self.facts |= {"values": [*UNDECLARED], "python": sys.version_info[:2]}

    def library(self):
        """Change logs, shares, restricted callers, awaited and cancelled calls, and further kinds of values and errors."""
        for part in ("run_workers", "waiting_calls"):
            python(Path(__file__).with_name("golden_library_scenario.py"), part, self.root, GOLDEN_WRITING="1")

    def travels(self):
        """Journals, record logs, kept outcomes, waits, stops, call events, bookmarks and grants."""
        for part in ("run_workers", "without_callers", "bookmarks"):
            python(Path(__file__).with_name("golden_travel_scenario.py"), part, GOLDEN_WRITING="1")
        with through_a_gateway(self.root) as http:
            http.post("result/Trip/approved/1/signals/approval", content=b"true").raise_for_status()

    def payments(self):
        """The start of a call, and an HTTP error, in a journal."""
        python(Path(__file__).with_name("golden_travel_scenario.py"), "payments", GOLDEN_WRITING="1")

    def reports(self):
        """Tables and large values in calls, results, steps, states, a schedule and an outbox."""
        for part in ("run_workers", "call_offline"):
            python(Path(__file__).with_name("golden_report_scenario.py"), part, self.root, GOLDEN_WRITING="1")

    def orders(self):
        """Kept failures, continuations, a failing step, values with names, and a table that is written as a window."""
        for part in ("run_workers", "without_workers"):
            python(Path(__file__).with_name("golden_order_scenario.py"), part, self.root, GOLDEN_WRITING="1")

    def imported_grants(self):
        """One grant is left out of the import, and one is revoked after it."""
        python(Path(__file__).with_name("golden_order_scenario.py"), "export_grants", self.root)
        if self.imports_only_messages():
            command(self.root, "import", self.root / "grants-export", "--messages-only")
            return
        command(self.root, "import", self.root / "grants-export", "--exclude", "lounge-late")
        self.client.revoke("gus", "lounge-revoked")

    def imported_text(self):
        row = {"session": "imported-text", "sender": "ann", "text": '{"quoted": 1}'}
        (path := self.root / "rows.jsonl").write_text(json.dumps(row) + "\n")
        command(self.root, "import", path)

    def changes_cursor(self):
        """One edit precedes the cursor. An erasure, a trim and a message follow it."""
        for session in ("memo-1", "memo-2"):
            self.client.send_batch(session, [b"first", b"second"], sender="alice")
        self.client.replace("memo-1", 1, b"seen", sender="alice")
        with self.client.follow("memo-*", live=False, changes=True) as messages:
            assert b"seen" in [one.body for one in messages]
            self.facts["changes cursor"] = messages.cursor
        self.client.erase("memo-1", 2, sender="alice")
        self.client.trim("memo-2", before=2)
        self.client.send("memo-2", b"third", sender="alice")

    def left_position(self):
        """Only a snapshot has the position, because the later updates get the earlier ones trimmed."""
        self.client.read("chat", 4, member="hal")
        self.client.read("chat", None, member="hal")
        for _ in range(POSITION_UPDATES):
            self.client.read("room-0", 1, member="hal")
        with suppress(HistoryTrimmed):
            self.client.history("~read/hal", after=1)
            raise AssertionError("there is no snapshot")

    def sales(self):
        """Operators' choices, closed failures and keys with stamps. Later, an import places states and a trimmed session."""
        self.facts["charges"] = {}
        for part in ("run_workers", "export_states"):
            output = python(Path(__file__).with_name("golden_sale_scenario.py"), part, self.root, GOLDEN_WRITING="1")
            self.facts["charges"] |= json.loads(output.splitlines()[-1])
        if not self.imports_only_messages():
            command(self.root, "import", self.root / "states-export")

    def imports_only_messages(self):
        """After 0.8.0, a system that is in use takes no grants or states from an export."""
        self.facts["imports only messages"] = "--messages-only" in command(self.root, "import", "--help")
        return self.facts["imports only messages"]

    def edit_forms(self):
        """Both edits have the same body. Python's is a text, and the one from HTTP is JSON."""
        with through_a_gateway(self.root) as http:
            http.put("stream/prices").raise_for_status()
            http.post("batch/prices", content=b"[1,2]").raise_for_status()
            http.put("message/prices/2", content=b"3.10").raise_for_status()
        self.client.replace("prices", 1, b"3.10", sender="erin")

    def rentals(self):
        """Digests, causes, accepted differences, new reasons for parking, and the last three fields of a commit."""
        output = python(Path(__file__).with_name("golden_rental_scenario.py"), "run_workers", self.root, GOLDEN_WRITING="1")
        self.facts["locks"] = json.loads(output.splitlines()[-1])

    def moves(self):
        """Three further systems, and an export with two rounds, idempotency keys and a grant that begins after a seq."""
        python(Path(__file__).with_name("golden_rental_scenario.py"), "moves", self.root)

    def partial_grants(self):
        """Two grants begin after a seq. A third has ended with its session."""
        self.client.grant("ivy", "forum-0", after=2)
        self.client.grant("ivy", "forum-1", write=False, after=5)
        self.client.send("closed-down", b"bye", sender="alice")
        self.client.grant("ivy", "closed-down")
        self.client.delete("closed-down", sender="alice")

    def earlier_state(self):
        """The place keeps this state when `backup` adds to it."""
        self.facts["earlier state"] = json.loads(self.backup("--json"))["states"][-1]

    def repeated_backup(self):
        """This is the first run. `backup` adds to it."""
        self.backup()

    def backup(self, *options):
        keeping = ("--keep-for", "7d") if "earlier state" in self.facts else ("--keep-for", "none") * HAS_CAUSES
        return command(self.root, "backup", "--to", self.root / "backup", *keeping, *options)

    def division(self):
        """This is a system of its own, so the first one must have stopped."""
        output = python(Path(__file__).with_name("golden_division_scenario.py"), self.root, GOLDEN_WRITING="1")
        self.facts["division"] = json.loads(output.splitlines()[-1])


def python(*arguments, check=True, **environment):
    """Run Python with these arguments and additional environment variables, and return its output."""
    words = [sys.executable, *map(str, arguments)]
    done = subprocess.run(words, env=os.environ | environment, stdout=subprocess.PIPE, text=True, timeout=2 * DEADLINE_S)
    assert done.returncode == 0 or not check, f"{words}: {done.stdout}"
    return done.stdout


def command(root, *arguments, check=True):
    return python("-m", "trilogue.cluster", *arguments, "--data", root / "data", check=check)


@contextmanager
def through_a_gateway(root):
    """Run a gateway, and yield an HTTP client that sends JSON as "erin"."""
    token = subprocess.check_output(
        [sys.executable, "-m", "trilogue.cluster", "tokens", "http", "erin", "--data", root / "data"]
    )
    json_from_erin = {"content-type": "application/json", "authorization": f"Bearer {token.decode().strip()}"}
    arguments = sys.executable, "-m", "trilogue.cluster", "gateway", "--port", "0", "--data", root / "data"
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as gateway:
        try:
            url = gateway.stdout.readline().split()[-1]
            with httpx.Client(base_url=f"{url}/v1/", headers=json_from_erin, timeout=DEADLINE_S, trust_env=False) as http:
                yield http
        finally:
            gateway.kill()


def in_a_process_that_crashes(function, root):
    python(__file__, function, root)


def handle(root):
    socket.gethostname = lambda: "golden-host"  # A worker is named after its host.
    os.environ["GOLDEN_WRITING"] = "1"
    from golden_app import app, steps_stored

    app.start()
    with SyncClient() as client:
        for session, seq in {"dict-1": 2, "dataclass-1": 1, "pydantic-1": 1, "timer-1": 1}.items():
            app.state(client, session, after=seq)
        eventually(lambda: steps_stored and client.heads(["tallied"])["tallied"] == 2, DEADLINE_S, "the handlers have run")
    os._exit(0)


def post_offline(root):
    """Headers change an outbox's format, so they get a file of their own."""
    with socket.socket() as closed, ExitStack() as clients:
        closed.bind(("127.0.0.1", 0))

        def offline(sender):
            address, outbox = f"127.0.0.1:{closed.getsockname()[1]}", root / "outbox" / f"{sender}.db"
            return clients.enter_context(SyncClient(sender=sender, outbox=outbox, address=address, token=TOKEN))

        carol = offline("carol")
        for session, body in UNSENT:
            carol.post(session, body)
        carol.saved()
        if HAS_ACTORS:
            dave = offline("dave")
            dave.post("headed-offline", b"with headers", headers={"trace": "ü-2"})
            dave.post("headed-offline", b"without")
            dave.post("headed-offline", b"with a key", key="offline-1", headers={"trace": "ü-3"})
            dave.saved()
        if HAS_CAUSES:
            grace, posts = offline("grace"), [(f"forum-offline-{k % 2}", b"post %d" % k) for k in range(4)]
            options = {"keys": [None, None, "post-2", None], "headers": [{}, {}, {}, {"reply-to": "1"}]}
            grace.post_many(posts, sender=["ann", "bob", None, "ann"], **options)
            grace.saved()
        os._exit(0)


def create_data(data):
    """Create and return a data directory with the fake token."""
    data.mkdir()
    (data / "token").touch(0o600)
    (data / "token").write_text(TOKEN + "\n")
    return data


def store(root):
    (root / "outbox").mkdir()
    create_data(root / "data")
    try:
        command(root, "up", "--partitions", PARTITIONS, "--timeout", DEADLINE_S, *(RETENTION if HAS_ACTORS else ()))
        with SyncClient() as client:
            scenario = Scenario(root, client)
            scenario.messages()
            if HAS_ACTORS:
                scenario.add("headers", "batches")
            if HAS_CAUSES:
                scenario.add("chat", "share_cursors")
            if HAS_BUNDLES:
                scenario.add("bundles")
            if HAS_LONG_CALLS:
                scenario.add("folded_writes")
            scenario.compacted_segment()
            scenario.trimmed_history()
            scenario.export()
            scenario.outbox()
            if HAS_HANDLERS:
                scenario.add("edits", "writes", "handlers")
            if HAS_ACTORS:
                scenario.add("large_body", "retention", "cursors", "deletion", "imports")
                scenario.add("gateway", "limited_token", "agent_thread", "actors")
            if HAS_CHANGE_LOGS:
                scenario.add("library")
            if HAS_LONG_CALLS:
                scenario.until_folded()
                scenario.add("repeated_backup", "travels")
            if HAS_LIMITS:
                scenario.add("earlier_state", "payments")
            if HAS_LARGE_VALUES:
                scenario.add("reports")
            if HAS_KEPT_FAILURES:
                scenario.add("orders", "imported_grants", "imported_text", "changes_cursor", "left_position")
            if HAS_CHOICES:
                scenario.add("sales", "edit_forms")
            if HAS_CAUSES:
                scenario.add("rentals", "moves", "partial_grants")
            if HAS_BUNDLES:
                scenario.until_bundled()
            if HAS_HANDLERS:
                scenario.add("backup")
    finally:
        command(root, "down")
    if HAS_CHANGE_LOGS:
        scenario.add("division")
    in_a_process_that_crashes("post_offline", root)
    text = json.dumps(scenario.record, default=lambda body: {"latin-1": body.decode("latin-1")})
    (root / "expected.json").write_text(text + "\n")


if __name__ == "__main__":
    {"store": store, "handle": handle, "post_offline": post_offline}[sys.argv[1]](Path(sys.argv[2]))
