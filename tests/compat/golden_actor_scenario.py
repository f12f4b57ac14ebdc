"""Write the durable actors of the golden files. `golden_scenario.py` runs this program if the release has actors.

It ends like a crash, with one call unfinished. `test_golden.py` and `test_golden_forms.py` state the expected results.
"""

import json
import os
import socket
import sys
import traceback
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

from golden_scenario import DEADLINE_S, command

from golden import WRITTEN_AT_S
from golden_actors import Account, Alarm, Checkout, Overdrawn, Printer, Till, alarms, app, retired, steps_stored
from golden_values import DECLARED, UNDECLARED, Line, ValueBox
from local_system.waiting import eventually
from trilogue.client import SyncClient


def until_handled(client, session, of=app):
    of.state(client, session, after=client.heads([session])[session], timeout_s=DEADLINE_S)


def until_parked(root, *sessions):
    def parked():
        report = json.loads(command(root, "handlers", "status", "shop", "--json", check=False))
        return {one["session"] for group in report["groups"] for one in group["parked"]}

    eventually(lambda: parked() >= {*sessions}, DEADLINE_S, f"{sessions} are parked")


def calls(root, client):
    ann = client.actor(Account, "ann")
    ann.deposit(Decimal("10.00"))
    ann.deposit.send(Decimal("0.50"))
    ann.deposit.options(key="salary")(Decimal(100))
    with suppress(Overdrawn):
        ann.withdraw.options(key="yacht")(Decimal(1000))
    command(root, "call", "Account", "ann", "deposit", "amount=0.25", "--key", "tip")

    for _ in range(40):  # A commit holds at most 32 results, and the earlier ones are archived.
        client.actor(Account, "busy").deposit(Decimal(1))
    client.actor(Account, "Zoë/李\n").deposit(Decimal(7))  # Its commits are stored under a digest of this name.
    client.actor(Account, "forgotten").deposit(Decimal(5))
    client.forget("Account/forgotten")
    client.actor(ValueBox, "full").put(DECLARED, UNDECLARED)


def replies(root, client):
    """The calls to the first debtor are answered. Those to the second wait, because an operator has paused it."""
    for debtor in ("debtor", "paused"):
        client.actor(Account, debtor).deposit(Decimal(5))
    command(root, "handlers", "pause", "shop", "Account/paused")
    for collector, debtor in (("paid", "debtor"), ("unpaid", "paused")):
        for amount in (3, 4):
            client.actor(Account, collector).collect(debtor, Decimal(amount))
    heads = {"Account/paid": 4, "Account/paused": 3}
    eventually(lambda: client.heads(heads) == heads, DEADLINE_S, "the calls and the replies are stored")
    until_handled(client, "Account/paid")


def failures(root, client):
    methods = {"parked": "print", "skipped": "print", "retrying": "print_patiently", "given-up": "print_or_give_up"}
    for printer, method in methods.items():
        for page in ("before", "jam", "after"):
            getattr(client.actor(Printer, printer), method).send(page)
    until_parked(root, "Printer/parked", "Printer/skipped", "Printer/retrying")
    command(root, "handlers", "skip", "shop", "Printer/skipped")
    until_handled(client, "Printer/skipped")
    until_handled(client, "Printer/given-up")
    eventually(lambda: client.history("dead-letters"), DEADLINE_S, "the dead letter is stored")


def sends_with_headers(root, client):
    """The second send is refused, so it exists only in its handler's commit."""
    client.send("relay-1", b"delivered", headers={"to": "relayed"})
    client.send("relay-2", b"refused", headers={"to": "http-blocked"})
    eventually(lambda: client.history("relayed"), DEADLINE_S, "the handler's message is stored")
    until_parked(root, "relay-2")


def schedules(client):
    """At `SOON_AFTER_S`, all but "fired", "distant" and "cancelled" are due, and no repetition is near."""
    ring = client.actor(Alarm, "set").ring
    ring.schedule(after=0)("fired")
    eventually(lambda: alarms.state(client, "Alarm/set").rung, DEADLINE_S, "the first schedule has fired")
    ring.schedule(after=timedelta(hours=1))("after")
    ring.schedule(at=datetime.fromtimestamp(WRITTEN_AT_S, UTC) + timedelta(minutes=90), name="at")("at")
    ring.schedule(every=timedelta(minutes=90))("every")
    ring.schedule(after=timedelta(hours=1), every=timedelta(days=1), name="daily")("daily")
    ring.schedule(cron="30 2 * * *", timezone="Europe/Paris", name="cron")("cron")
    ring.schedule(after=timedelta(days=36_000))("distant")
    ring.schedule(after=timedelta(hours=1), name="cancelled")("cancelled")
    ring.unschedule("cancelled")
    client.actor(Alarm, "set").snooze(3600)


def waiting_calls(root, client):
    """No worker runs, so these are stored and not handled."""
    waiting = client.actor(Account, "waiting")
    waiting.deposit.start(Decimal("1.10"))
    waiting.deposit.send(Decimal("2.20"))
    command(root, "call", "Account", "waiting", "deposit", "amount=3.30", "--no-wait")
    waiting.withdraw.start(Decimal(10))
    client.actor(ValueBox, "waiting").put.send(DECLARED, UNDECLARED)
    ring = client.actor(Alarm, "waiting").ring
    ring.schedule(cron="30 2 * * *", timezone="Europe/Paris", name="cron")("cron")
    ring.schedule(after=timedelta(hours=1), name="cancelled")("cancelled")
    ring.unschedule("cancelled")


def hide_this_machine():
    """A worker is named after its host, and a stored traceback has the paths of source files."""
    socket.gethostname = lambda: "golden-host"
    traceback.StackSummary.format_frame_summary = lambda _, frame, **__: (
        f'  File "{Path(frame.filename).name}", line {frame.lineno}, in {frame.name}\n'
    )


def run_workers(root, client):
    with retired.start():
        client.actor(Till, "main").sell(Line("tea", Decimal("2.50")), 2)
    client.actor(Alarm, "early").ring.send("before the app's first start")
    with alarms.start():
        schedules(client)
    app.start()
    calls(root, client)
    replies(root, client)
    failures(root, client)
    sends_with_headers(root, client)
    client.actor(Checkout, "crashed").pay.start()
    eventually(lambda: steps_stored, DEADLINE_S, "the steps are stored")


if __name__ == "__main__":
    hide_this_machine()
    with SyncClient(sender="customer") as client:
        {"run_workers": run_workers, "waiting_calls": waiting_calls}[sys.argv[1]](Path(sys.argv[2]), client)
    os._exit(0)
