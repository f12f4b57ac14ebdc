"""A read model in SQL: what each customer has spent. Several processes keep it equal to the log, through edits and deletions.

    python examples/read_model.py

That runs a demonstration on SQLite. These commands use your own system, and PostgreSQL if DATABASE_URL is set:

    python examples/read_model.py shares spending_1 4    # creates the model, or changes its number of shares
    python examples/read_model.py work spending_1 0 4    # one process for each share, from 0 to 3
    python examples/read_model.py lag spending_1
    python examples/read_model.py switch spending_1      # the view `spending` shows this model once it has caught up
    python examples/read_model.py drop spending_1
"""

import json
import multiprocessing
import os
import sqlite3
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from trilogue import HistoryTrimmed, Message, SyncClient, TrilogueError, launch, reshare

PATTERNS = ["customer-*", "order-*"]
DATA = Path("example-data/read-model")


class Database:
    """Hides the differences between SQLite and PostgreSQL. The statements are the same."""

    def __init__(self) -> None:
        self._connection: Any
        if url := os.environ.get("DATABASE_URL"):
            import psycopg

            # Without the timeout, a process that hangs in a transaction would keep its locks.
            self._connection = psycopg.connect(url, autocommit=True, options="-c idle_in_transaction_session_timeout=30s")
        else:
            DATA.mkdir(parents=True, exist_ok=True)
            self._connection = sqlite3.connect(DATA / "models.db", autocommit=True, timeout=60)
            self._connection.execute("PRAGMA journal_mode = WAL")
        self._placeholder = "%s" if url else "?"

    def run(self, sql: str, *values: object) -> list[Any]:
        result = self._connection.execute(sql.replace("?", self._placeholder), values)
        return result.fetchall() if result.description else []

    def run_many(self, sql: str, rows: list[Any]) -> None:
        self._connection.cursor().executemany(sql.replace("?", self._placeholder), rows)

    @contextmanager
    def transaction(self) -> Iterator[None]:
        self.run("BEGIN")
        try:
            yield
        except BaseException:
            self._connection.execute("ROLLBACK")
            raise
        self.run("COMMIT")


def event_of(message: Message) -> Any:
    """Return an event in today's schema. The log keeps each event as it was written."""
    match event := json.loads(message.body):
        case {"type": "paid", "euros": euros}:  # The first schema had whole euros.
            return event | {"cents": 100 * euros}
    return event


def apply(db: Database, model: str, batch: list[Message]) -> None:
    rows: dict[tuple[str, int], tuple[str | None, str | None, int | None]] = {}
    for message in batch:
        key = message.session, message.seq
        match None if message.edit == "erased" else event_of(message):
            case None:
                rows[key] = None, None, None
            case {"type": "registered", "name": name}:
                rows[key] = message.session.removeprefix("customer-"), name, None
            case {"type": "paid", "customer": customer, "cents": cents}:
                rows[key] = customer, None, cents
            case event:
                raise ValueError(f"{message.session}, seq {message.seq}: unknown event {event}")
    db.run_many(  # An edited event arrives again, and overwrites its row.
        f"""INSERT INTO {model}_events VALUES (?, ?, ?, ?, ?) ON CONFLICT (session, seq) DO UPDATE SET
            customer = excluded.customer, name = excluded.name, cents = excluded.cents""",
        [key + row for key, row in rows.items()],
    )


def create(db: Database, model: str) -> None:
    db.run(f"""CREATE TABLE {model}_events (
        session TEXT, seq BIGINT, customer TEXT, name TEXT, cents BIGINT, PRIMARY KEY (session, seq))""")
    db.run(f"CREATE INDEX {model}_customers ON {model}_events (customer)")
    db.run(f"""CREATE VIEW {model} AS SELECT
        customer,
        (SELECT name FROM {model}_events WHERE customer = own.customer AND name IS NOT NULL ORDER BY seq DESC LIMIT 1) AS name,
        count(cents) AS payments,
        CAST(coalesce(sum(cents), 0) AS BIGINT) AS cents
        FROM {model}_events AS own WHERE customer IS NOT NULL GROUP BY customer""")


def work(client: SyncClient, db: Database, model: str, share: tuple[int, int]) -> None:
    while found := db.run("SELECT cursor FROM cursors WHERE model = ? AND share = ?", model, share[0]):
        [[saved]] = found
        with client.follow(PATTERNS, saved, share=share, changes=True) as messages:
            while True:
                try:
                    batch, gone = messages.batch(timeout_s=5), {}
                except HistoryTrimmed as removal:
                    batch, gone = [], removal.gone
                with db.transaction():
                    move = "UPDATE cursors SET cursor = ? WHERE model = ? AND cursor = ? RETURNING share"
                    if not db.run(move, messages.cursor, model, saved):
                        break  # Another process has changed the cursor. Drop the batch, and look again.
                    apply(db, model, batch)
                    db.run_many(f"DELETE FROM {model}_events WHERE session = ? AND seq < ?", [*gone.items()])
                saved = messages.cursor
    sys.exit(f"{model} has no share {share[0]}")


def set_shares(db: Database, model: str, shares: int) -> None:
    with db.transaction():
        old = db.run("DELETE FROM cursors WHERE model = ? RETURNING cursor", model)
        if not old:
            create(db, model)
        new = reshare([cursor for [cursor] in old] or [None], shares)
        db.run_many("INSERT INTO cursors VALUES (?, ?, ?)", [(model, *pair) for pair in enumerate(new)])


def lag_s(client: SyncClient, db: Database, model: str) -> float:
    saved = db.run("SELECT cursor FROM cursors WHERE model = ?", model) or sys.exit(f"there is no model {model}")
    return max(client.lag_s(PATTERNS, cursor) for [cursor] in saved)


def switch(client: SyncClient, db: Database, model: str, lag_s_max: float = 1) -> None:
    while lag_s(client, db, model) > lag_s_max:
        time.sleep(0.2)
    with db.transaction():
        db.run("DROP VIEW IF EXISTS spending")
        db.run(f"CREATE VIEW spending AS SELECT * FROM {model}")


def drop(db: Database, model: str) -> None:
    with db.transaction():
        db.run("DELETE FROM cursors WHERE model = ?", model)
        db.run(f"DROP VIEW {model}")
        db.run(f"DROP TABLE {model}_events")


def open_database() -> Database:
    db = Database()
    db.run("CREATE TABLE IF NOT EXISTS cursors (model TEXT, share INTEGER, cursor TEXT, PRIMARY KEY (model, share))")
    return db


def command(words: list[str], address: str | None = None, token: str | None = None) -> None:
    if len(words) < 2 or not words[1].isidentifier():  # The model's name becomes part of statements.
        sys.exit(__doc__)
    db = open_database()
    try:
        with SyncClient(address=address, token=token) as client:
            match words:
                case ["shares", model, shares] if shares.isdecimal():
                    set_shares(db, model, int(shares))
                case ["work", model, share, shares] if share.isdecimal() and shares.isdecimal():
                    work(client, db, model, (int(share), int(shares)))
                case ["lag", model]:
                    print(f"{lag_s(client, db, model):.1f} s")
                case ["switch", model]:
                    switch(client, db, model)
                case ["drop", model]:
                    drop(db, model)
                case _:
                    sys.exit(__doc__)
    except TrilogueError as error:
        sys.exit(f"{' '.join(words)}: {error}")


def demonstrate(client: SyncClient, address: str, token: str) -> None:
    db = open_database()
    for [model] in db.run("SELECT DISTINCT model FROM cursors WHERE model LIKE 'demo%'"):
        db.run("DROP VIEW IF EXISTS spending")
        drop(db, model)

    def start(model: str, shares: int) -> None:
        set_shares(db, model, shares)
        for share in range(shares):
            words = ["work", model, str(share), str(shares)]
            multiprocessing.Process(target=command, args=(words, address, token), daemon=True).start()

    def pay(amount: dict[str, int]) -> None:
        events = [{"type": "paid", "customer": str(k % 10), **amount} for k in range(1000)]
        client.post_many([(f"order-{k}", json.dumps(event).encode()) for k, event in enumerate(events)]).result()

    def show(title: str, model: str) -> None:
        switch(client, db, model, lag_s_max=0)
        [(names, payments, cents)] = db.run("SELECT count(name), sum(payments), sum(cents) FROM spending")
        print(f"{title}: {names} customers, {payments} payments, {cents // 100} EUR", flush=True)

    for k in range(10):
        client.send(f"customer-{k}", json.dumps({"type": "registered", "name": f"Customer {k}"}).encode())
    pay({"euros": 3})
    start("demo_1", 2)
    print(f"the model is {lag_s(client, db, 'demo_1'):.1f} s behind", flush=True)
    show("two processes", "demo_1")

    start("demo_1", 3)  # The first two are still running. They end when they next try to store their cursors.
    pay({"cents": 250})
    show("three processes and a new schema", "demo_1")

    client.erase("customer-0", (client.heads(["customer-0"]))["customer-0"])
    client.delete("order-0")
    show("after an erasure and a deletion", "demo_1")

    start("demo_2", 1)
    show("rebuilt beside the live model", "demo_2")
    drop(db, "demo_1")


if __name__ == "__main__":
    if sys.argv[1:]:
        command(sys.argv[1:])
    else:
        os.environ.pop("DATABASE_URL", None)
        with launch(in_process=True, data=DATA / "system") as cluster, SyncClient(sender="shop") as client:
            demonstrate(client, cluster.address, cluster.token)
