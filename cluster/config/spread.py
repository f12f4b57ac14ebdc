"""The deprecated `spread` setting: `launch(spread=)` and `trilogue up --spread/--no-spread`.

Copies go to separate machines by default. So `spread=True` has just one effect: startup fails if there are fewer Ray nodes than
copies. `spread=False` keeps all stores on one machine. Neither value moves stores that are already on several machines.
"""

from __future__ import annotations

from trilogue.actors.protocol.errors import LaunchError, counted
from trilogue.cluster.files import ClusterRecord, Places, store_names

_THIS_MACHINE = "127.0.0.1"


def spread_advice(spread: bool) -> str:
    """Return the advice to append to the deprecation warning for `spread`."""
    if spread:
        return "copies go to separate machines by default, so leave it out"
    return "select the machines of the stores with `--on` (`on=` in Python)"


def apply_spread(record: ClusterRecord, spread: bool | None, nodes: int) -> ClusterRecord:
    """Apply `spread` to the record. Raises `LaunchError` if `nodes` Ray nodes are too few for `spread=True`."""
    places = record.places or Places({}, {})
    if spread is None or places.machines > 1:
        return record
    if spread:
        if nodes < record.copies:
            raise LaunchError(
                f"--spread needs a Ray node for each of the {record.copies} copies, and Ray has {counted(nodes, 'node')}: "
                "add nodes, or leave out --spread"
            )
        return record
    # Assign all stores to one provisional host. `placement.plan` replaces it with the machine that has the stores' directories,
    # or else with this machine. `stores_asked` keeps the Supervisor from adding stores on other machines.
    host = next(iter(places.hosts.values()), _THIS_MACHINE)
    return record._replace(places=Places(dict.fromkeys(store_names(record), host), places.ports), stores_asked=True)
