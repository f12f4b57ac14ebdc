"""Finds the machines that Ray's autoscaler cannot release because something of the system runs on them."""

from collections import defaultdict
from collections.abc import Iterator

from trilogue.cluster.config.lasting_nodes import CHOOSE_NODES, crowding_in_words
from trilogue.cluster.config.placement import machine_of
from trilogue.cluster.running.status import leading, record_in, session_actors_in
from trilogue.cluster.status_types import SystemStatus


def kept_nodes_in_words(status: SystemStatus) -> Iterator[tuple[str, str, str]]:
    """Yield a machine, a finding and advice for each kept machine. Yield nothing if no autoscaler releases nodes."""
    supervisor, record = leading(status["actors"]), record_in(status)
    if supervisor is None or record is None or (releasable := supervisor["releasable"]) is None:
        return
    homes = {*supervisor["machines"].values()} - {*supervisor["drained"], *supervisor["gone"]}
    if crowding := crowding_in_words(record, homes):
        found, _, advice = crowding.rpartition(": ")
        yield "", found, advice
    users = defaultdict[str, set[str]](set)
    for name, actor in status["actors"].items():
        users[machine_of(actor["address"])].add(name)
    named = {name: machine for machine, name in releasable.items()}  # Workers and gateways report their host names.
    for writer in session_actors_in(status["actors"]).values():
        for group, workers in writer["workers"].items():
            for worker in workers:
                users[named.get(worker.rpartition(":")[0], "")].add(f"workers of {group}")
    for gateway in supervisor["gateways"]:
        if gateway["state"] == "open":
            users[named.get(gateway["name"].partition("/")[0], "")].add("a gateway")
    kept = sorted(users.keys() & releasable.keys())
    for machine in kept:
        found = f"Ray cannot release this node, because it runs {', '.join(sorted(users[machine]))}"
        is_unchosen = machine in homes and not record.on
        yield machine, found, f"{CHOOSE_NODES}, or run `trilogue drain {machine}`" if is_unchosen else ""
    if not kept:
        yield "", "the system keeps no node alive that Ray could release", ""
