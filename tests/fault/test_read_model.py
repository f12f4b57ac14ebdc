"""examples/read_model.py keeps exact totals in PostgreSQL through kills, more shares and more partitions, with a true lag."""

import hashlib
import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from example_programs import EXAMPLES
from local_system.scripts import DEADLINE_S, Scripts
from local_system.system import LocalSystem
from local_system.waiting import eventually
from postgres_server import postgres_server
from trilogue.client import SyncClient, Unavailable

pytestmark = [pytest.mark.part("clusters"), pytest.mark.long, pytest.mark.fixed, pytest.mark.guarantee("G17")]

CUSTOMERS, ORDERS_EACH, ROUNDS = 500, 4, 100
"""Each round has one payment in each order. A customer's orders pay 1, 1000 … cents, so her total shows each one's count."""
ORDERS = [(f"order-{customer}-{k}", str(customer), 1000**k) for customer in range(CUSTOMERS) for k in range(ORDERS_EACH)]
CLOCKS_DIFFER_S = 1


def share_of(session, shares):
    return int.from_bytes(hashlib.blake2b(session.encode(), digest_size=8).digest(), "little") % 4096 * shares // 4096


class Shop:
    """Posts the rounds, and notes between which times each was stored."""

    def __init__(self, client):
        self.client, self.posted_s, self.acked_s = client, [], []

    def post(self, rounds, pause_s=0.1):
        for _ in range(rounds):
            events = [(order, {"type": "paid", "customer": customer, "cents": cents}) for order, customer, cents in ORDERS]
            self.posted_s.append(time.time())
            self.client.post_many([(order, json.dumps(event).encode()) for order, event in events]).result(DEADLINE_S)
            self.acked_s.append(time.time())
            time.sleep(pause_s)


class LagJudge:
    """Compares each saved cursor's lag with the age of the oldest payment that the same snapshot of the table lacks."""

    def __init__(self, url, shop):
        self.url, self.shop, self.lags, self.unanswered = url, shop, [], 0
        self.is_over = threading.Event()

    def run(self):
        with psycopg.connect(self.url, autocommit=True) as db:
            db.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
            while not self.is_over.wait(0.2):
                with db.transaction():
                    cursors = db.execute("SELECT cursor FROM cursors ORDER BY share").fetchall()
                    totals = dict(db.execute("SELECT customer, cents FROM model").fetchall())
                done = [ROUNDS] * len(cursors)
                for order, customer, cents in ORDERS:
                    share = share_of(order, len(cursors))
                    done[share] = min(done[share], totals.get(customer, 0) // cents % 1000)
                try:
                    self.lags.append(max(self._judged(cursor, rounds) for [cursor], rounds in zip(cursors, done, strict=True)))
                except Unavailable:
                    self.unanswered += 1

    def _judged(self, cursor, rounds):
        shop, asked_s = self.shop, time.time()
        acked_s = shop.acked_s[rounds : rounds + 1]
        lag_s = shop.client.lag_s("order-*", cursor)
        if acked_s:
            assert lag_s > max(0, asked_s - acked_s[0] - CLOCKS_DIFFER_S)
        posted_s = shop.posted_s[rounds : rounds + 1]
        assert lag_s <= (time.time() - posted_s[0] + CLOCKS_DIFFER_S if posted_s else 0)
        return lag_s


def test_the_totals_are_exact_and_the_lag_is_true_throughout(tmp_path):
    with postgres_server() as (port, _), LocalSystem(2) as system, closing(Scripts(tmp_path)) as scripts:
        url, address = f"postgresql://postgres@127.0.0.1:{port}/postgres", ",".join(system.run_file()["addresses"])
        scripts.environment |= {"DATABASE_URL": url, "TRILOGUE_ADDRESS": address}
        scripts.environment["TRILOGUE_TOKEN_FILE"] = str(system.data / "token")

        def example(verb, *words):
            return scripts.python(EXAMPLES / "read_model.py", verb, "model", *words)

        def kill_writer(partition):
            system.signal(eventually(lambda: system.owner_of(partition), DEADLINE_S, "a writer")["pid"], signal.SIGKILL)

        def restart(workers, *shares):
            for share in shares:
                assert workers[share].process.poll() is None, workers[share].output
                workers[share].kill()
                workers[share] = example("work", share, len(workers))

        def until_lag(is_wanted):
            first = len(judge.lags) + 1
            eventually(lambda: judging.done() or any(map(is_wanted, judge.lags[first:])), DEADLINE_S, lambda: judge.lags[-9:])
            assert not judging.done(), judging.result()

        def under_load(rounds, *faults, pause_s=0.1):
            posting = threads.submit(shop.post, rounds - 1, pause_s)
            for fault in faults:
                acked = len(shop.acked_s)
                eventually(lambda: posting.done() or len(shop.acked_s) > acked + 1, DEADLINE_S, "rounds")  # noqa: B023
                fault()
            posting.result()
            shop.post(1)

        example("shares", 4).finish()
        four = [example("work", share, 4) for share in range(4)]
        with SyncClient("shop", address=address, token=system.token) as client, ThreadPoolExecutor(2) as threads:
            shop = Shop(client)
            judge = LagJudge(url, shop)
            judging = threads.submit(judge.run)
            try:
                under_load(5)
                until_lag(lambda lag_s: lag_s == 0)
                under_load(20, lambda: restart(four, 0), lambda: kill_writer(0), lambda: restart(four, 1, 2))
                until_lag(lambda lag_s: lag_s == 0)

                four[3].process.send_signal(signal.SIGSTOP)  # It wakes up after the change, with a batch of its old share.
                twin = example("work", 0, 4)
                under_load(10)
                until_lag(lambda lag_s: lag_s > 3 * CLOCKS_DIFFER_S)
                six = []
                under_load(
                    20,
                    lambda: example("shares", 6).finish(),
                    lambda: six.extend(example("work", share, 6) for share in range(6)),
                    lambda: four[3].process.send_signal(signal.SIGCONT),
                    lambda: kill_writer(1),
                )
                for stale in (*four, twin):
                    assert "this cursor is for share=" in stale.finish(1)

                under_load(30, lambda: restart(six, 4), lambda: system.up("--partitions", "4"), pause_s=1)
                assert len(system.status()["partitions"]) == 4
                under_load(15, lambda: kill_writer(3), lambda: restart(six, 0, 5))
                until_lag(lambda lag_s: lag_s == 0)
            finally:
                judge.is_over.set()
            judging.result()
        with psycopg.connect(url) as db:
            rows = db.execute("SELECT payments, cents, count(*) FROM model GROUP BY 1, 2").fetchall()
        assert rows == [(ROUNDS * ORDERS_EACH, ROUNDS * sum(1000**k for k in range(ORDERS_EACH)), CUSTOMERS)]
        assert [one.output for one in six if one.process.poll() is not None] == []
        print(f"{len(judge.lags)} lags of all shares were true, up to {max(judge.lags):.1f} s; {judge.unanswered} unanswered")
