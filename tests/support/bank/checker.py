"""Checks the callers' logs against the accounts' final states. It uses only the standard library.

An account's journal proposes a serial order. The checker trusts nothing else in the state: it replays that order by the bank's
rules, and requires that the replay explains every result that a caller got, respects real time, and ends at the final balance.

A log has these records, with times from one monotonic clock:

    {"id", "account", "method", "arguments", "began"}          before a call's first attempt
    {"id", "ended", "outcome": [version, balance, refused]}    for each result; a repeated call has several
"""

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

OPENING_BALANCE = 100


class Call(NamedTuple):
    """A call with its first result."""

    id: str
    account: str
    method: str
    amount: int
    to: str
    began: int
    ended: int
    version: int
    balance: int
    is_refused: bool

    @property
    def is_change(self) -> bool:
        return self.method != "statement" and not self.is_refused

    @property
    def position(self) -> tuple[int, bool]:
        """The call's place in the serial order. A call that changes nothing follows the change whose version it saw."""
        return self.version, not self.is_change


def records_in(log: Path) -> list[dict[str, Any]]:
    """Read a caller's log. A kill may have cut a line short."""
    return [json.loads(line) for line in log.read_text().splitlines() if line and line.count("{") == line.count("}")]


def anomalies_of(records: Sequence[Mapping[str, Any]], accounts: Mapping[str, tuple[int, Sequence[str]]]) -> list[str]:
    """Return the anomalies, given all logs and each account's final (balance, journal). Each begins with its kind."""
    found, calls = list[str](), defaultdict[str, list[Call]](list)
    changes = defaultdict[str, dict[str, int]](dict)  # {account: {id: change of the balance}}
    money = OPENING_BALANCE * len(accounts)
    for call in _calls_in(records, found):
        calls[call.account].append(call)
        if call.is_change:
            change = changes[call.account][call.id] = call.amount if call.method == "deposit" else -call.amount
            if call.method in ("transfer", "wire"):
                changes[call.to][f"{call.id}+"] = call.amount
            else:
                money += change
    if (total := sum(balance for balance, _ in accounts.values())) != money:
        found.append(f"money: the accounts hold {total}, but deposits and withdrawals leave {money}")
    for name, (balance, journal) in accounts.items():
        found += _miscounted(name, journal, changes[name])
        found += _unexplained(name, balance, journal, changes[name], calls[name])
        found += _out_of_order(calls[name])
    return found


def _calls_in(records: Sequence[Mapping[str, Any]], found: list[str]) -> Iterator[Call]:
    results = defaultdict[str, list[tuple[int, tuple[int, int, bool]]]](list)
    for record in records:
        if "ended" in record:
            results[record["id"]].append((record["ended"], tuple(record["outcome"])))
    for record in (one for one in records if "began" in one):
        id, arguments = record["id"], record["arguments"]
        if not results[id]:
            found.append(f"unfinished: call {id} has no result")
            continue
        if len(outcomes := {outcome for _, outcome in results[id]}) > 1:
            found.append(f"changed: call {id} returned {sorted(outcomes)}")
        ended, outcome = min(results[id])
        amount, to = arguments.get("amount", 0), arguments.get("to", "")
        yield Call(id, record["account"], record["method"], amount, to, record["began"], ended, *outcome)


def _miscounted(name: str, journal: Sequence[str], changes: Mapping[str, int]) -> Iterator[str]:
    counts = Counter(journal)
    yield from (f"lost: account {name} lacks {id}" for id in changes if id not in counts)
    yield from (f"duplicated: account {name} has {id} {n} times" for id, n in counts.items() if n > 1)
    yield from (f"phantom: account {name} has {id}, which was refused or never called" for id in counts if id not in changes)


def _unexplained(
    name: str, final: int, journal: Sequence[str], changes: Mapping[str, int], calls: Iterable[Call]
) -> Iterator[str]:
    """Replay the journal, and compare each result with the replay."""
    balances = [OPENING_BALANCE]
    for id in journal:
        balances.append(balances[-1] + changes.get(id, 0))
    if balances[-1] != final or min(balances) < 0:
        yield f"balance: account {name} has {final}; its replay ends at {balances[-1]}, and falls to {min(balances)}"
    for call in calls:
        if call.version >= len(balances) or balances[call.version] != call.balance:
            yield f"result: the replay never has the version and balance of {call}"
        elif call.is_change and (not call.version or journal[call.version - 1] != call.id):
            yield f"result: the journal has another change at the version of {call}"
        elif call.is_refused and call.method != "wire" and (call.method == "deposit" or call.amount <= call.balance):
            yield f"result: there was no reason to refuse {call}"


def _out_of_order(calls: Sequence[Call]) -> Iterator[str]:
    """A call must not precede one that had returned before it began."""
    returned, latest = sorted(calls, key=lambda call: -call.ended), None
    for call in sorted(calls, key=lambda call: call.began):
        while returned and returned[-1].ended < call.began:
            earlier = returned.pop()
            if latest is None or earlier.position > latest.position:
                latest = earlier
        if latest is not None and call.position < latest.position:
            yield f"order: {call} precedes {latest}, which had returned before it began"
