"""Checks a restored bank whose transfers have all ended, and the files of its backup. It uses only the standard library.

Each account has a balance, and the sums that it has paid to and received from each other account. The *relay* is a row of
counters, which a program raises one after another, so each value is the cause of the next one.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise, permutations
from pathlib import Path
from typing import Any

OPENING_BALANCE = 10_000
NEW_AMOUNT = 10**12
"""The audit moves this much between all accounts, in both ways. All earlier transfers together are smaller."""


def anomalies_of(accounts: Mapping[str, Mapping[str, Any]], relay: Sequence[int], relayed_before: int) -> Iterator[str]:
    """Yield the anomalies. `relayed_before` is a value that all counters had before the backup began."""
    total, wanted = sum(one["balance"] for one in accounts.values()), OPENING_BALANCE * len(accounts)
    if total != wanted:
        yield f"money: the accounts hold {total} instead of {wanted}"
    for source, to in permutations(accounts, 2):
        paid, received = accounts[source]["paid"].get(to, 0), accounts[to]["received"].get(source, 0)
        if paid != received:
            yield f"transfer: {source} has paid {paid} to {to}, which has received {received}"
        if received // NEW_AMOUNT != 2:
            yield f"new: {to} has received {received // NEW_AMOUNT} of the 2 new transfers from {source}"
    if any(earlier < later for earlier, later in pairwise(relay)) or relay[0] > relay[-1] + 1:
        yield f"cause: the relay never had the values {relay}"
    if relay[-1] < relayed_before:
        yield f"stale: the relay has {relay}, but had reached {relayed_before} before the backup"


def states_in(place: Path) -> list[int]:
    """Return the Unix times of a backup's states, in milliseconds."""
    manifests = (json.loads(path.read_text()) for path in place.glob("store-1/manifest-*"))
    return sorted(json.loads(one["files"]["cluster.json"])["backed_up_ms"] for one in manifests)


def stray_files(place: Path) -> set[Path]:
    """Return the files of a backup that none of its states needs."""
    manifests = {*place.glob("store-1/manifest-*")}
    logs = [log for path in manifests for log in json.loads(path.read_text())["logs"]]
    needed = [path for log in logs for path, *_ in log["pieces"]]
    needed += ["store-1", "cluster.json", "token", ".gitignore", ".rayignore", ".lock"]
    return {*place.rglob("*")} - manifests - {place / path for path in needed}
