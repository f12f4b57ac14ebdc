"""examples/read_model.py and its page, on SQLite. `tests/fault/test_read_model.py` runs it on PostgreSQL, under faults."""

import json
import re
import signal
import sqlite3
from contextlib import closing

import psycopg
import pytest

from example_programs import EXAMPLES
from local_system.scripts import DEADLINE_S, Scripts
from local_system.waiting import eventually
from postgres_server import postgres_server
from trilogue import SyncClient, launch

pytestmark = pytest.mark.part("gate")
PROGRAM = EXAMPLES / "read_model.py"


@pytest.fixture
def scripts(tmp_path):
    with closing(Scripts(tmp_path)) as scripts:
        scripts.environment.pop("DATABASE_URL", None)
        yield scripts


def test_the_excerpts_in_the_guide_stand_in_the_program():
    page = (EXAMPLES.parent / "docs/guides/messages/read-models.md").read_text()
    excerpts = re.findall(r"^```python\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    assert excerpts
    assert [one for one in excerpts if one not in PROGRAM.read_text()] == []


def test_the_demonstration_has_exact_totals(scripts):
    output = scripts.python(PROGRAM).finish()
    assert re.findall(r".*EUR", output) == [
        "two processes: 10 customers, 1000 payments, 3000 EUR",
        "three processes and a new schema: 10 customers, 2000 payments, 5500 EUR",
        "after an erasure and a deletion: 9 customers, 1998 payments, 5494 EUR",
        "rebuilt beside the live model: 9 customers, 1998 payments, 5494 EUR",
    ]
    assert "Traceback" not in output


def test_neither_a_twin_nor_a_stale_process_applies_an_event_twice_and_an_unknown_event_stops_its_share(scripts, tmp_path):
    with launch(in_process=True, data=tmp_path / "data", allow_tmpfs=True) as cluster, SyncClient("shop") as client:
        scripts.environment |= {"TRILOGUE_ADDRESS": cluster.address, "TRILOGUE_TOKEN_FILE": str(tmp_path / "data/token")}

        def example(verb, *words):
            return scripts.python(PROGRAM, verb, "model", *words)

        def pay_until(total):
            body = json.dumps({"type": "paid", "customer": "ann", "cents": 1}).encode()
            client.post_many([(f"order-{k}", body) for k in range(100)]).result()
            eventually(lambda: (db.execute("SELECT cents FROM model").fetchone() or [0])[0] >= total, DEADLINE_S, "applied")

        example("shares", 1).finish()
        with closing(sqlite3.connect(tmp_path / "example-data/read-model/models.db", timeout=DEADLINE_S)) as db:
            twins = [example("work", 0, 1) for _ in range(2)]
            pay_until(100)
            pay_until(200)
            db.execute("BEGIN IMMEDIATE")  # Neither is stopped while it holds the database's lock.
            for one in twins:
                one.process.send_signal(signal.SIGSTOP)
            db.rollback()
            example("shares", 2).finish()
            new = [example("work", share, 2) for share in range(2)]
            pay_until(300)
            for one in twins:
                one.process.send_signal(signal.SIGCONT)
                assert "this cursor is for share=(0, 2)" in one.finish(1)
            client.send("order-1", b'{"type": "refunded"}')
            [stopped] = eventually(lambda: [one for one in new if one.process.poll()], DEADLINE_S, "a process ends")
            assert "order-1, seq 4: unknown event" in stopped.output
            assert db.execute("SELECT payments, cents FROM model").fetchall() == [(300, 300)]
            lags = [client.lag_s("order-*", cursor) for [cursor] in db.execute("SELECT cursor FROM cursors ORDER BY share")]
            assert [lag_s > 0 for lag_s in lags] == [one is stopped for one in new]


def test_a_model_applies_the_edits_and_deletions_that_happened_while_it_was_stopped(scripts, tmp_path):
    with launch(in_process=True, data=tmp_path / "data", allow_tmpfs=True) as cluster, SyncClient("shop") as client:
        scripts.environment |= {"TRILOGUE_ADDRESS": cluster.address, "TRILOGUE_TOKEN_FILE": str(tmp_path / "data/token")}

        def pay(order, customer, cents):
            client.send(order, json.dumps({"type": "paid", "customer": customer, "cents": cents}).encode())

        def caught_up(model):
            worker = scripts.python(PROGRAM, "work", model, 0, 1)
            with closing(sqlite3.connect(tmp_path / "example-data/read-model/models.db", timeout=DEADLINE_S)) as db:
                saved = f"SELECT cursor FROM cursors WHERE model = '{model}'"
                eventually(lambda: not client.lag_s("*", db.execute(saved).fetchone()[0]), DEADLINE_S, lambda: worker.output)
                worker.kill()
                return db.execute(f"SELECT * FROM {model} ORDER BY customer").fetchall()

        for name in "ann", "bob":
            client.send(f"customer-{name}", json.dumps({"type": "registered", "name": name.title()}).encode())
        for order, customer, cents in ("order-1", "ann", 1), ("order-2", "bob", 10), ("order-3", "bob", 100):
            pay(order, customer, cents)
        for model in "live", "rebuilt":
            scripts.python(PROGRAM, "shares", model, 1).finish()
        assert caught_up("live") == [("ann", "Ann", 1, 1), ("bob", "Bob", 2, 110)]
        client.erase("customer-ann", 1)
        client.replace("order-2", 1, b'{"type": "paid", "customer": "bob", "cents": 20}')
        pay("order-3", "bob", 1000)
        client.delete("order-3")
        assert caught_up("live") == caught_up("rebuilt") == [("ann", None, 1, 1), ("bob", "Bob", 1, 20)]


@pytest.mark.part("programs")
def test_a_model_is_rebuilt_beside_the_live_one_in_postgresql(scripts, tmp_path):
    with postgres_server() as (port, _), launch(in_process=True, data=tmp_path / "data", allow_tmpfs=True) as cluster:
        url = f"postgresql://postgres@127.0.0.1:{port}/postgres"
        scripts.environment |= {"TRILOGUE_ADDRESS": cluster.address, "TRILOGUE_TOKEN_FILE": str(tmp_path / "data/token")}
        scripts.environment["DATABASE_URL"] = url
        with SyncClient("shop") as client:
            client.send("order-1", b'{"type": "paid", "customer": "ann", "euros": 3}')
            client.send("order-2", b'{"type": "paid", "customer": "ann", "cents": 50}')
            client.send("customer-ann", b'{"type": "registered", "name": "Ann"}')
            eventually(lambda: client.lag_s("customer-*", None) > 1, DEADLINE_S, "`switch` must wait for the events")
        for model, shares in ("first", 2), ("second", 1):
            scripts.python(PROGRAM, "shares", model, shares).finish()
            assert float(scripts.python(PROGRAM, "lag", model).finish().split()[0]) >= 1
            switching = scripts.python(PROGRAM, "switch", model)
            for share in range(shares):
                scripts.python(PROGRAM, "work", model, share, shares)
            switching.finish()
            assert scripts.python(PROGRAM, "lag", model).finish() == "0.0 s\n"
        scripts.python(PROGRAM, "drop", "first").finish()
        with psycopg.connect(url) as db:
            assert db.execute("SELECT * FROM spending").fetchall() == [("ann", "Ann", 2, 350)]
