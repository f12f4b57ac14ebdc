"""What must be true of each customer of `agency.py`. It knows the provider's books and the team's deeds, and no journal."""

from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise

from agency import PERIOD, PERIODS, Circular, Club, Effect, Fare, Invoice, Luggage, Tour, Trip, Visa

NEEDED = {
    Trip: {"hold": 1, "charge": 1, "ticket": 1},
    Fare: {"charge": 1},
    Tour: {"confirm": 1},
    Invoice: {"post": 1, "mail": 1},
    Luggage: {"label": 1, "deliver": 1},
    Club: {"debit": PERIODS, "receipt": PERIODS},
    Circular: {"file": 1},
    Visa: {"apply": 1, "check": 1, "grant": 1},
}
"""The effects of each completed service. No customer ever gets more of them."""
SPOILED_BY = {Invoice: "renumbered", Circular: "recipient", Club: "draw"}
"""The event after which a service's finished work may no longer fit the rest."""
PASSED_BY = {Trip: "argument", Invoice: "argument", Visa: "argument", Club: "wait"}
"""The edit after which a service's replay may differ, although its finished work still stands."""
UNDOING = ("refund", "release", "apologise")


@dataclass
class Customer:
    name: str
    service: type
    answer: str
    has_answered: bool = False
    effects_at_stop: int | None = None
    is_owed_refund: bool = False
    may_be_lost: bool = False  # Whether its call had failed before the operator stayed away for too long.
    events: set[str] = field(default_factory=set)  # The risky edits, "renumbered" and "absence", if it has lived through them.


def choice_for(customer: Customer, requested: set[tuple[str, str]]) -> str | None:
    """Return the team's choice for a call that does not finish, or None if nothing has happened that justifies one.

    Before "afresh" and "again", the operator reverses the call's effects by hand. "again" is then carried out as "anyway".
    """
    service, events = customer.service, customer.events
    if "absence" in events:
        return "again" if service is Fare else "afresh"
    if service is Visa and (customer.name, "apologise") in requested:
        return "anyway"
    if service is Trip and (customer.name, "refund") in requested:
        return "afresh"
    if SPOILED_BY.get(service) in events:
        return "afresh"
    return "anyway" if PASSED_BY.get(service) in events else None


def wrongs_of(customer: Customer, effects: list[Effect], completions: int) -> list[str]:
    """Return what is wrong with a customer's effects at the end."""
    counts, needed = Counter(one.verb for one in effects), NEEDED[customer.service]
    wrongs = [f"{counts[verb]} times {verb}" for verb, most in needed.items() if counts[verb] > most]
    if completions > 1:
        wrongs.append(f"completed {completions} times")
    if completions:
        wrongs += [f"completed with {counts[verb]} times {verb}" for verb, least in needed.items() if counts[verb] < least]
    if customer.effects_at_stop is not None:
        # A call that a deploy has inserted into the past is made by the next replay, also by the one that gets the stop.
        allowed = (*UNDOING, "text") if "recipient" in customer.events else UNDOING
        wrongs += [f"{one.verb} after the stop" for one in effects[customer.effects_at_stop :] if one.verb not in allowed]
    if customer.is_owed_refund and not (counts["refund"] and counts["release"]):
        wrongs.append("stopped, but not compensated")
    return wrongs + _contradictions(customer, effects)


def _contradictions(customer: Customer, effects: list[Effect]) -> list[str]:
    def details(verb):
        return [one.detail for one in effects if one.verb == verb]

    verbs, found = [one.verb for one in effects], []
    if "refund" in verbs:
        found += [f"{verb} after the refund" for verb in verbs[verbs.index("refund") :] if verb not in UNDOING]
    for first, second in (("post", "mail"), ("debit", "receipt")):
        found += [f"{first} has {a}, but {second} {b}" for a, b in zip(details(first), details(second), strict=False) if a != b]
    if len({*details("debit")}) < len(details("debit")):
        found.append("two debits have one mandate")
    if any(later - earlier < PERIOD for earlier, later in pairwise(one.at for one in effects if one.verb == "debit")):
        found.append("a debit is early")
    found += [f"the courier has got the addresses {got}" for got in details("deliver") if got != [customer.answer, None]]
    found += [f"{number} has got {count} texts" for number, count in Counter(details("text")).items() if count > 1]
    for numbers, receipts in details("file"):
        if numbers != receipts or not {*numbers} <= {*details("text")}:
            found.append(f"{numbers} have the receipts {receipts}, after texts to {details('text')}")
    return found
