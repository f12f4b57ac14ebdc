"""Chooses the replicas that keep their index up to date while they write, because a takeover waits for an index."""

from __future__ import annotations

from collections.abc import Mapping


def warm_stores(machines: Mapping[str, str]) -> list[str]:
    """Return the stores that a writer would query first: now, after losing any one store, and after losing any one machine.

    `machines` maps the replicas that hold the whole log to their machines, in the order in which they are queried.
    """
    stores = [*machines]
    elsewhere = [store for store in stores if machines[store] != machines[stores[0]]]
    return [*dict.fromkeys(stores[:2] + elsewhere[:1])]
