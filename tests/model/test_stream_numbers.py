"""Explores every order of events in a small model of one stream, and shows that omitting any rule is detected.

A client posts to two sessions. Any submission may be lost, or arrive late and repeatedly. The client may give up a message, and
the log may be divided into one for each session. A writer keeps nothing but its log, so each step may follow a takeover.
"""

from typing import NamedTuple

import pytest

pytestmark = pytest.mark.part("gate")

SESSIONS = {1: "a", 2: "b", 3: "a", 4: "b"}  # By number.


class State(NamedTuple):
    records: tuple[tuple[int, bool], ...] = ()  # Each has a number, and whether its message is stored or skipped.
    inherited: int | None = None  # How many records the division has found.
    submitted: frozenset[tuple[int, int, bool]] = frozenset()  # Each has a number, `after`, and whether it is given up.
    given_up: int = 0
    told: tuple[tuple[int, bool], ...] = ()

    def shares_log(self, n, other):
        return self.inherited is None or SESSIONS[n] == SESSIONS[other]


def successors(state, omitted):
    pending = [n for n in SESSIONS if n not in dict(state.told)]
    for n in pending:
        after = max((earlier for earlier in pending if earlier < n and state.shares_log(n, earlier)), default=0)
        yield state._replace(submitted=state.submitted | {(n, after, n == state.given_up)})
    if not state.given_up and 2 in pending:
        yield state._replace(given_up=2)
    if state.inherited is None:
        yield state._replace(inherited=len(state.records), submitted=frozenset())  # The old log is sealed.
    for n, after, is_given_up in state.submitted:
        known = state.records[state.inherited or 0 :] if omitted == "inheriting" else state.records
        last = max((one for one, _ in known if state.shares_log(n, one)), default=0)
        is_next = not any(earlier < n and state.shares_log(n, earlier) for earlier in pending)
        if n <= last and omitted != "deduplicating":
            if n in pending and is_next:
                yield state._replace(told=tuple(sorted((*state.told, (n, dict(state.records).get(n, False))))))
        elif is_given_up and omitted == "skipping" and n in pending:
            yield state._replace(told=tuple(sorted((*state.told, (n, False)))))
        elif after <= last or omitted == "chaining":
            yield state._replace(records=(*state.records, (n, not is_given_up)))


def anomaly(state):
    stored = [n for n, is_stored in state.records if is_stored]
    if len(stored) > len({*stored}):
        return "stored twice"
    if any(n > later for at, n in enumerate(stored) for later in stored[at:] if SESSIONS[n] == SESSIONS[later]):
        return "reordered"
    if any((n in stored) != is_stored for n, is_stored in state.told):
        return "a false outcome"
    return "lost" if any(not is_stored and n != state.given_up for n, is_stored in state.told) else None


def explore(omitted):
    """Return the first anomaly, and whether any order has settled all messages."""
    seen, queue = {State()}, [State()]
    for state in queue:
        if found := anomaly(state):
            return found, False
        queue += (new := {*successors(state, omitted)} - seen)
        seen |= new
    return None, any(len(state.told) == len(SESSIONS) for state in seen)


@pytest.mark.guarantee("G4", "G5", "G8")
def test_each_message_is_stored_once_in_order_or_reported_as_given_up():
    assert explore(None) == (None, True)


@pytest.mark.parametrize(
    ("omitted", "found"),
    [("deduplicating", "stored twice"), ("inheriting", "stored twice"), ("skipping", "a false outcome"), ("chaining", "lost")],
)
def test_omitting_a_rule_is_detected(omitted, found):
    assert explore(omitted)[0] == found
