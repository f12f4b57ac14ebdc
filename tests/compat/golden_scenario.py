"""Write the contents of the golden files. `make_golden.py` runs this program with a release's code.

It uses only the public interface, and skips features that the release lacks. The expected results are recorded from sends and
acks, never by reading the data back.
"""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import trilogue.cluster
from golden import PARTITIONS, TOKEN
from local_system.waiting import eventually
from trilogue.client import SyncClient

DEADLINE_S = 600
MIB = 1 << 20
UNSENT = [("chat", b"written offline"), ("new-session", b"\x00\xfe\xff"), ("chat", "später 🚇".encode())]


class Scenario:
    """A running system's client, with a record of everything that it stored."""

    def __init__(self, root, client):
        self.root, self.client = root, client
        self.record = {"sessions": {}, "keys": [], "unsent": UNSENT, "features": []}
        self.sessions = self.record["sessions"]

    def note(self, session, seq, sender, body):
        self.sessions.setdefault(session, []).append([seq, sender, body])

    def send(self, session, body, sender="alice", key=None):
        ack = self.client.send(session, body, sender=sender, key=key)
        self.note(session, ack.seq, sender, body)
        if key:
            self.record["keys"].append([session, key, body, ack.seq])
        return ack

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

    def compacted_segment(self):
        """Fill the first segment and trim most of it, so that the stores rewrite it around the earlier messages."""
        for _ in range(65):
            self.send("bulk", b"." * MIB)
        self.send("bulk", b"kept after the trim")
        self.trim("bulk", before=66)

        def compacted():
            segments = self.root.glob("data/store-*/journal-00000001.trl")
            return sum(path.stat().st_size < 32 * MIB for path in segments) == 3

        eventually(compacted, DEADLINE_S, "three stores have compacted their first segment")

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

    def backup(self):
        command(self.root, "backup", "--to", self.root / "backup")


def command(root, *arguments):
    subprocess.run([sys.executable, "-m", "trilogue.cluster", *map(str, arguments), "--data", root / "data"], check=True)


def in_a_process_that_crashes(function, root):
    subprocess.run([sys.executable, __file__, function, root], check=True, timeout=DEADLINE_S)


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
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        with SyncClient(sender="carol", outbox=root / "outbox" / "carol.db", address=address, token=TOKEN) as carol:
            for session, body in UNSENT:
                carol.post(session, body)
            carol.saved()
            os._exit(0)


def store(root):
    (root / "outbox").mkdir()
    (root / "data").mkdir()
    (root / "data" / "token").touch(0o600)
    (root / "data" / "token").write_text(TOKEN + "\n")
    try:
        command(root, "up", "--partitions", PARTITIONS, "--timeout", DEADLINE_S)
        with SyncClient() as client:
            scenario = Scenario(root, client)
            scenario.messages()
            scenario.compacted_segment()
            scenario.trimmed_history()
            scenario.export()
            scenario.outbox()
            has_handlers = "App" in trilogue.cluster.__all__
            for feature in ("edits", "writes", "handlers", "backup") if has_handlers else ():
                getattr(scenario, feature)()
                scenario.record["features"].append(feature)
    finally:
        command(root, "down")
    in_a_process_that_crashes("post_offline", root)
    text = json.dumps(scenario.record, default=lambda body: {"latin-1": body.decode("latin-1")})
    (root / "expected.json").write_text(text + "\n")


if __name__ == "__main__":
    {"store": store, "handle": handle, "post_offline": post_offline}[sys.argv[1]](Path(sys.argv[2]))
