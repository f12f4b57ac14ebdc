"""Seeded weeks in the life of `agency.py`, with bugs, outages, deploys, crashes, stops, skips and repairs.

The customers and the operator use only the public API. The operator first resumes and retries whatever is listed, without
thought. Only a call that still does not finish gets a choice, and only if `agency_model.py` knows a reason for one.

    python tests/model/agency_histories.py SEED    # prints that history
"""

import logging
import random
import sys
import warnings
from collections import Counter
from datetime import UTC, datetime

from agency import BUGS, HARMLESS_EDITS, OUTAGES, RISKY_EDITS, Card, Desk, Fare, Invoice, Provider, Release, Trip, app, release
from agency_model import NEEDED, Customer, choice_for, wrongs_of

from trilogue.testing import TestSystem

START = datetime(2031, 5, 6, tzinfo=UTC)
EPISODES = 3
CUSTOMERS_PER_EPISODE = 4
ABSENCE_WEEKS = 6  # Longer than any failed call is kept.
LAST_REPAIRS = 12
CRASH_POINTS = (None, "before_step", "after_step", "before_commit", "after_commit", "before_send", "after_send")


class History:
    """One seed's run. `story` tells what has happened, and `covered` counts it."""

    def __init__(self, seed):
        self.dice = random.Random(seed)
        self.story: list[str] = []
        self.covered = Counter[str]()
        self.customers: dict[str, Customer] = {}
        self.faults: list[str] = []
        self.provider = Provider(lambda: self.system.now)
        self.edits = frozenset[str]()
        self.crashes_ordered = 0

    def play(self):
        """Return the faults. Each begins with "wrong" or "stuck"."""
        with warnings.catch_warnings(), TestSystem(partitions=2, now=START, timeout_s=120) as self.system:
            warnings.simplefilter("ignore", RuntimeWarning)
            self.system.allow_failures()
            self.client = self.system.client
            self.deploy()
            for _ in range(EPISODES):
                self.episode()
            self.reach_crash_points()
            for _ in range(LAST_REPAIRS):
                if not self.repair() and not self.unfinished():
                    break
                self.live(days=3, answers=1)
            self.judge()
        return self.faults

    def note(self, kind, *details):
        self.covered[kind] += 1
        self.story.append(" ".join(map(str, (f"{self.system.now:%m-%d %H:%M}", kind, *details))))

    def maybe(self, chance):
        return self.dice.random() < chance

    def episode(self):
        """Something breaks while customers are being served, and the team repairs it."""
        early = self.dice.randint(0, CUSTOMERS_PER_EPISODE)
        self.admit(early)
        self.live(days=self.dice.choice([0, 1]), answers=0.2)
        self.provider.outages = {*self.dice.sample(OUTAGES, self.dice.choice([0, 1, 2]))}
        self.note("outage" if self.provider.outages else "no outage", *sorted(self.provider.outages))
        self.deploy(self.dice.sample(BUGS, self.dice.choice([2, 4, 6])))
        self.admit(CUSTOMERS_PER_EPISODE - early)
        for _ in range(2):
            self.crash()
            self.live(days=self.dice.choice([0, 1, 3]), answers=0.4)
            self.interfere()
            if self.maybe(0.2):
                self.retry_and_resume()  # Too early.
        self.provider.outages = set()
        self.deploy()
        if self.maybe(0.12):
            self.stay_away()
        self.interfere()
        self.crash()
        self.repair()

    # ------------------------------------------------------------------ customers

    def admit(self, count):
        for service in self.dice.choices([*NEEDED], k=count):
            name, form = f"{service.__name__.lower()}{len(self.customers)}", self.dice.choice(["start", "send"])
            getattr(self.client.actor(service, name).run, form)()
            self.customers[name] = Customer(name, service, self.dice.choice(["hurry", "wait"]))
            self.note("customer", name, form)
        self.system.settle()

    def completions(self, customer):
        return len(app.state(self.client, f"{customer.service.__name__}/{customer.name}").completions)

    def unserved(self):
        return [one for one in self.customers.values() if one.effects_at_stop is None and not self.completions(one)]

    def handle_of(self, customer):
        """Return a handle of the first seq. A customer never learns of a resumption."""
        return self.client.actor(customer.service, customer.name).run.handle(1)

    def live(self, days, answers):
        """Let each customer answer with this chance, and let time pass."""
        for one in self.unserved():
            if not one.has_answered and self.maybe(answers):
                one.has_answered = self.handle_of(one).signal("answer", one.answer)
                self.note("answer", one.name, one.answer, one.has_answered)
                self.system.settle()
        self.system.advance(days=days, hours=1)

    def interfere(self):
        """Customers stop their calls, other calls reach their actors, and the operator skips calls."""
        for one in self.unserved():
            if self.maybe(0.07):
                self.stop(one)
            elif one.service is Invoice and self.maybe(0.5):
                self.note(method := self.dice.choice(["renumber", "visit"]), one.name)
                getattr(self.client.actor(Desk, one.name), method).send()
                one.events |= {"renumbered"} if method == "renumber" else set()
            elif one.service is Fare and self.maybe(0.5):
                self.note("audit", one.name)
                self.client.actor(Card, one.name).audit.send()
            self.system.settle()
        for call in app.calls(self.client):
            may_skip = call.method != "audit" and call.status in ("suspended", "parked")
            if may_skip and self.maybe(0.05) and call in app.calls(self.client):  # An earlier skip may have ended it.
                self.note("skip", session := f"{call.class_name}/{call.id}")
                self.system.skip(session)
                self.system.settle()

    def stop(self, customer):
        is_waiting = any(one.id == customer.name for one in app.calls(self.client, Trip, status="suspended"))
        customer.effects_at_stop = len(self.provider.effects.get(customer.name, ()))
        customer.is_owed_refund = is_waiting
        self.note("stop", customer.name, self.handle_of(customer).cancel(running=True))

    def crash(self):
        if self.maybe(0.3):
            self.note("crash", point := self.dice.choice(CRASH_POINTS))
            self.crashes_ordered += point is not None
            self.system.crash(point)

    def reach_crash_points(self):
        while len(self.system.crashes) < self.crashes_ordered:
            self.admit(1)

    # ------------------------------------------------------------------ the team

    def deploy(self, bugs=()):
        edits = self.edits ^ {edit for edit in HARMLESS_EDITS if self.maybe(0.25)}
        edits |= {edit for edit in RISKY_EDITS if self.maybe(0.2)}
        for one in self.customers.values():
            one.events |= edits ^ self.edits
        self.edits = edits
        self.note("deploy", "bugs:", *sorted(bugs), "edits:", *sorted(edits))
        self.system.start(app, resources={release: Release(self.provider, frozenset(bugs), edits)})
        self.system.settle()

    def stay_away(self):
        self.note("absence")
        for _ in range(ABSENCE_WEEKS):
            failed = {one.id for one in app.calls(self.client, status="failed", method="run")}
            for one in self.customers.values():
                one.events.add("absence")
                if one.name in failed:
                    one.may_be_lost, one.is_owed_refund = True, False
            self.system.advance(days=7)

    def troubles(self):
        """Return the calls that wait for the operator."""
        failed = [one for one in app.calls(self.client, status="failed") if not one.is_closed]
        return failed + app.calls(self.client, status="parked")

    def unfinished(self):
        """Return the unfinished calls, except the children that wait for a parent which may be lost."""
        return [one for one in app.calls(self.client) if one.method == "run" or not self.customers[one.id].may_be_lost]

    def retry_and_resume(self, habit=None):
        failed = app.calls(self.client, status="failed")
        match habit or self.dice.choice(["all", "parents", "children", "some"]):
            case "parents":
                failed = [one for one in failed if one.method == "run"]
            case "children":
                failed = [one for one in failed if one.method != "run"]
            case "some":
                failed = self.dice.sample(failed, len(failed) // 2)
        seqs = app.resume(self.client, failed)
        for call, seq in zip(failed, seqs, strict=True):
            self.note("resume" if seq else "left out", f"{call.class_name}/{call.id}", call.seq, call.error_type, "as", seq)
        self.system.settle()
        for session in [one.session for one in self.system.failures]:
            if session in [one.session for one in self.system.failures]:
                self.note("retry", session)
                self.system.retry(session)
                self.system.settle()
        self.system.advance(hours=2)

    def repair(self):
        """Get all calls going, now that nothing is broken. Return whether any has needed that."""
        if not self.troubles():
            return False
        for habit in (None, "all", "all"):
            self.retry_and_resume(habit)
        chosen = set()
        for call in sorted(self.troubles(), key=lambda one: (one.status != "parked", one.method != "run")):
            if call.id not in chosen:  # The choice for one call may also settle the customer's others.
                chosen.add(call.id)
                self.choose(call, self.customers[call.id])
        return True

    def choose(self, call, customer):
        session, choice = f"{call.class_name}/{call.id}", choice_for(customer, self.provider.requested)
        reason = call.error or next(one.error for one in self.system.failures if one.session == session).splitlines()[-1]
        if choice is None:
            self.faults.append(f"stuck: {session} needs a choice without a cause: it is {call.status}: {reason}")
            return
        if customer.effects_at_stop is not None:
            self.note("stop again", session, reason)
            self.handle_of(customer).cancel(running=True)
            self.system.settle()
            if any(one.session == session for one in self.system.failures):  # Its replay differs before it gets the stop.
                self.system.retry(session, anyway=True)
                self.system.settle()
            return
        self.note(choice, session, call.status, reason)
        if choice != "anyway":
            effects = self.provider.effects.get(call.id, [])
            effects[:] = [one for one in effects if call.method != "run" and one.actor != call.class_name]
        if choice == "afresh" and call.method == "run":
            customer.has_answered = False
        options = {"afresh": True} if choice == "afresh" else {"anyway": True}
        if call.status == "failed":
            app.resume(self.client, [call], **options)
        else:
            self.system.retry(session, **options)
        self.system.settle()

    # ------------------------------------------------------------------ the verdict

    def judge(self):
        for name, customer in self.customers.items():
            effects = self.provider.effects.get(name, [])
            self.story.append(f"{name}: {', '.join(f'{one.verb} {one.at:%m-%d %H:%M}' for one in effects)}")
            self.faults += [f"wrong: {name}: {text}" for text in wrongs_of(customer, effects, self.completions(customer))]
        left = self.troubles() + self.unfinished()
        self.faults += [f"stuck: {one.class_name}/{one.id} is {one.status}: {one.error or one.waits_for}" for one in left]
        self.faults += [f"stuck: {one.name} was never served" for one in self.unserved() if not one.may_be_lost]
        self.faults = sorted({*self.faults}, reverse=True)


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    history = History(int(sys.argv[1]))
    try:
        history.play()
    finally:
        print(*history.story, *history.faults, sep="\n")
    sys.exit(bool(history.faults))
