"""Collect the status of a running system: the object that `trilogue status --json` prints. Its keys are stable.

An actor that does not respond is listed as missing.

The field `may_lose` says how many more stores can be lost while messages are still acked (key `acks`), and while the metadata
quorum still works (key `register`). Each key has two numbers. `at_once` is for stores that are lost simultaneously. `in_turn`
assumes that each lost store is replaced, as a replica and as a voter, before the next one is lost. A number is None if it is
unknown, or if acks or the quorum have already stopped. The numbers follow from these rules:

1. A partition can replace a store only while the metadata quorum works. If it loses two replicas at once, it replaces neither,
   and waits until one of them returns.
2. A partition acks as long as it has `min_copies` stores.
3. The metadata quorum needs a majority of its voters. Voters that are lost one by one are replaced while other stores are
   left. After that, two of three voters are enough.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.register.voter_set import FOUNDERS
from trilogue.actors.protocol.retention_policy import policy_as_json, policy_in
from trilogue.actors.replication.store_queries import newest
from trilogue.client.connection.discovery import SUPERVISORS
from trilogue.cluster.config.descriptions import protection
from trilogue.cluster.files import find_run_file, record_of, session_name
from trilogue.cluster.locate import LocatedSystem, ask_all, is_response

FORMAT: Final = 1
ADDRESS_HOPS_MAX: Final = 4
FACTS: Final = ("data", "started_by", "ray", "logs")
"""The keys of `RunFile.facts`."""


async def gather(system: LocatedSystem) -> dict[str, Any]:
    """Request every actor's status. The result does not depend on the caller's machine or on the address that it starts from.
    Raises `Unavailable` if no actor responds, and `NotAuthorized` for a wrong token."""
    responses: dict[str, Any] = {}
    routes: list[dict[str, Any]] = []
    found = system.addresses
    # Follow the addresses in the responses: actors may have moved, or the caller may know only one address.
    for _ in range(ADDRESS_HOPS_MAX):
        requests = (ask_all(found, system.trust, kind) for kind in (MessageType.STATUS, MessageType.WHERE))
        statuses, locations = await asyncio.gather(*requests)
        responses |= statuses
        routes += filter(is_response, locations.values())
        responding = {address: response for address, response in responses.items() if is_response(response)}
        found = [address for address in newest(routes)["addresses"] if address not in responses] if routes else []
        if responding and not found and all(one["role"] == "store" for one in responding.values()):
            # Only stores have responded. Query them again, because a restarted store soon learns the other actors' addresses.
            found = [*responding]
            await asyncio.sleep(DEFAULT_LIMITS.supervisor_look_ms / 1000)
        if not found:
            break
    if not responding:
        raise system.no_response_error(responses)
    actors = {str(response["name"]): _with_scrubber_counts(response) for response in responding.values()}
    return _summarize(system, dict(sorted(actors.items())), newest(routes) if routes else {})


def _with_scrubber_counts(actor: dict[str, Any]) -> dict[str, Any]:
    """Copy a store's counts of damaged and backfilled frames to the key `scrubber`.

    Scripts that were written for the first release read the counts there.
    """
    if not actor.get("scrubber"):
        return actor
    bad = [{"partition": partition, "frame": index, "problem": "it cannot be read"} for partition, index in actor["frames_bad"]]
    counts = {"frames_mended": actor["frames_filled"], "frames_bad": len(bad), "bad": bad}
    return actor | {"scrubber": actor["scrubber"] | counts}


class StatusPoller:
    """Polls the status, and follows the actors when their addresses change. `name` is the system's label."""

    def __init__(self, system: LocatedSystem) -> None:
        self.system, self.name, self._first = system, "", system.addresses

    async def status(self) -> dict[str, Any]:
        """Return the current status, like `gather`."""
        try:
            status = await gather(self.system)
        except Unavailable:
            run = find_run_file(Path(self.system.run.data)) if self.system.run is not None else None
            addresses = [*self.system.addresses, *self._first, *(run.addresses if run is not None else ())]
            self.system = self.system._replace(addresses=[*dict.fromkeys(addresses)])
            raise
        self.system = self.system._replace(addresses=status["addresses"])
        record = record_of(leading(status["actors"]).get("record", {}))
        self.name = record.label if record is not None else self.name
        return status


def leading(actors: Mapping[str, dict[str, Any]]) -> dict[str, Any]:
    """Return the leading Supervisor's status from `actors`, else any Supervisor's, else an empty dict."""
    supervisors = [actors[name] for name in SUPERVISORS if name in actors]
    return next((one for one in supervisors if one.get("leads")), supervisors[0] if supervisors else {})


def healthy(status: dict[str, Any]) -> bool:
    """Return true if every partition and store is open, and every actor and Ray's head respond."""
    is_headless = (status.get("ray") or {}).get("answers") is False
    are_open = all(one["state"] == "open" for one in (*status["partitions"], *status["stores"]))
    return are_open and not status["missing"] and not is_headless


def is_change_complete(
    status: dict[str, Any], new_stores: Collection[str], copies: int = 0, spares: Sequence[int] = (0, 0)
) -> bool:
    """Return true if a change of the settings is complete.

    The new stores must be open, and every partition must be open with `copies` replicas. If `copies` is 0, any number of
    replicas is enough. Old stores may be missing, because the change may be meant to replace them.

    `spares` holds the numbers of spare SessionActors before and after the change. Added SessionActors must respond, and removed
    ones must not.
    """
    before, after = ({*map(session_name, range(len(status["partitions"]) + count))} for count in spares)
    if any((name in status["actors"]) != (name in after) for name in before ^ after):
        return False
    open_names = {one["name"] for one in status["stores"] if one["state"] == "open"}
    is_open = all(one["state"] == "open" and copies in (0, len(one["stores"])) for one in status["partitions"])
    return set(new_stores) <= open_names and is_open


def _summarize(system: LocatedSystem, actors: dict[str, dict[str, Any]], route: dict[str, Any]) -> dict[str, Any]:
    stores = {name: one for name, one in actors.items() if one.get("role") == "store"}
    sessions = [one for one in actors.values() if one.get("role") == "session"]
    supervisor = leading(actors)
    views = supervisor.get("partitions", {})
    # If two SessionActors claim a partition, the one with the higher epoch owns it; the other exits on its own.
    serving = sorted((one for one in sessions if one["partition"] is not None), key=lambda one: int(one["epoch"]))
    owners = {int(one["partition"]): one for one in serving}
    count = int(route.get("partitions") or len(views) or max(owners, default=-1) + 1)
    partitions = [_partition(number, owners.get(number), views.get(number), route) for number in range(count)]
    expected = {name for one in owners.values() for name in (*one["members"], *one["spares"])}
    expected |= set(supervisor.get("watched") or (SUPERVISORS[0], *route.get("actors", ())))
    retired = {*supervisor.get("drained", ()), *supervisor.get("gone", ())}
    expected -= {name for name, host in supervisor.get("machines", {}).items() if host in retired}
    register = register_of(stores) | {"gone": supervisor.get("register", {}).get("gone", {})}
    open_stores = sum(one["state"] == "open" for one in stores.values())

    def setting(name: str) -> int | None:
        """Return a setting from the Supervisor or a SessionActor, or None if none of them responded."""
        return next((int(one[name]) for one in (supervisor, *serving[::-1]) if name in one), None)

    return {
        "format": FORMAT,
        "cluster": str(route.get("cluster", "")),
        "addresses": [str(one["address"]) for one in actors.values()],
        **(supervisor.get("run") or (system.run.facts if system.run is not None else dict.fromkeys(FACTS))),
        "partitions": partitions,
        "spare_sessions": sorted(str(one["name"]) for one in sessions if one["partition"] is None),
        "failovers": supervisor.get("failovers"),
        "stores": [_store(one) for one in stores.values()],
        "gateways": [one for one in supervisor.get("gateways", ()) if one["state"] != "stopped"],
        "missing": sorted(expected - set(actors)),
        "retention": _retention([supervisor, *serving[::-1]]),
        "register": register,
        "may_lose": margins(partitions, register, open_stores, setting("min_copies")),
        "protects_against": _protection(stores, partitions),
        "actors": actors,
    }


def _retention(actors: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the retention settings of the first actor that reports them. `rules` is present only if there are any."""
    known = next((one for one in actors if "keep_s" in one), None)
    if known is None:
        return {"keep_s": None, "keep_bytes": None}
    return {name: value for name, value in policy_as_json(policy_in(known)).items() if value != []}


def _partition(
    partition: int, one: dict[str, Any] | None, view: dict[str, Any] | None, route: dict[str, Any]
) -> dict[str, Any]:
    """Build a partition's status from its writer's status (`one`) and the Supervisor's view (`view`). If the writer did not
    respond, its epoch and address come from the routing table `route`.

    In the result, `stores` are the current replicas, and `spares` are the stores that could replace a replica now. All messages
    in frames up to `floor` were deleted. The log's timestamps are `clock_ahead_s` seconds ahead of the stores' clocks.
    """
    about = {key: view.get(key) if view is not None else None for key in ("since", "failovers")}
    if one is None:
        epoch, address = route.get("writers", {}).get(partition, (0, ""))
        state = f"its SessionActor does not answer at {address or 'any system address'}"
        if view is not None and view["actor"] is None:
            state = str(view["state"])
        return {"partition": partition, "state": state, "actor": None, "epoch": epoch, "copies": 0, "stores": [], "spares": [],
                "address": address, "committed": 0, "floor": 0, "hot_sessions": 0, "clock_ahead_s": 0.0, **about}  # fmt: skip
    if view is not None and view["actor"] != one["name"]:
        about["since"] = None
    same = (
        "partition", "state", "epoch", "copies", "spares", "address", "committed", "floor", "hot_sessions", "clock_ahead_s",
    )  # fmt: skip
    return {**{key: one.get(key) for key in same}, "actor": one["name"], "stores": one["members"], **about}


def _store(one: dict[str, Any]) -> dict[str, Any]:
    journal, index, partitions = (one.get(key) or {} for key in ("journal", "index", "partitions"))
    # Compute how much of the committed log is indexed. The index lags behind during a rebuild or under load.
    whole = {number: about["committed_upto"] for number, about in partitions.items() if about["base"] == 1}
    indexed = sum(min(upto, index.get("indexed_upto", {}).get(number, 0)) for number, upto in whole.items())
    return {
        **{key: one[key] for key in ("name", "state", "address", "directory")},
        "url": one.get("url", ""),
        "store": one.get("store"),
        "incarnation": one.get("incarnation"),
        "bytes": journal.get("bytes", 0),
        "files": journal.get("files", 0),
        "full": bool(journal.get("full", False)),
        "disk_bytes_free": one.get("disk_bytes_free"),
        "clock_jump_s": one.get("clock_jump_s", 0.0),
        "partitions": len(partitions),
        "index": {
            "percent": 100 * indexed // max(1, sum(whole.values())) if any(whole.values()) else 100,
            "bytes": index.get("catalogue_bytes", 0),
            "trouble": index.get("trouble", ""),
        },
    }


def _protection(stores: dict[str, dict[str, Any]], partitions: Sequence[dict[str, Any]]) -> str:
    """Describe which failures the data survives, based on the partition whose copies are on the fewest machines."""
    at = {name: str(one["address"]).rpartition(":")[0] for name, one in stores.items()}
    served = [[name for name in one["stores"] if name in at] for one in partitions]
    if not all(served) or not served:
        return "unknown: not every partition is served"
    worst = min(served, key=lambda members: (len({at[name] for name in members}), len(members)))
    servers = {name: str(stores[name]["url"]) for name in worst if stores[name].get("url")}
    return protection({name: at[name] for name in worst}, len(worst), servers)


def register_of(stores: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Summarize the metadata quorum from the responding stores: the newest voter set, and which of its voters can vote.

    `may_lose` is how many voters can be lost at once. It is negative if there is no majority, and None if no voter set exists
    yet.
    """
    states = {name: one["register"] for name, one in stores.items() if isinstance(one.get("register"), dict)}
    number = max((int(one["charter"]) for one in states.values()), default=0)
    voters = next((sorted(one["acceptors"]) for one in states.values() if one["charter"] == number), [])
    # A store cannot vote if it has lost its metadata quorum state or does not know the newest voter set yet.
    voting = [name for name in voters if name in states and states[name]["member"] and states[name]["charter"] == number]
    may_lose = len(voting) - (len(voters) // 2 + 1) if number else None
    return {"charter": number, "stores": voters, "answering": voting, "may_lose": may_lose}


def margins(
    partitions: Sequence[Mapping[str, Any]], register: Mapping[str, Any], open_stores: int, min_copies: int | None
) -> dict[str, dict[str, int | None]]:
    """Return how many more stores can be lost (the status field `may_lose`). `open_stores` is the number of open stores."""
    of_register = _of_register(register, open_stores)
    return {"acks": _of_acks(partitions, of_register, min_copies), "register": of_register}


def _of_register(register: Mapping[str, Any], open_stores: int) -> dict[str, int | None]:
    at_once = register["may_lose"]
    if at_once is None or at_once < 0:
        return {"at_once": None, "in_turn": None}
    size = max(len(register["stores"]), min(FOUNDERS, open_stores))
    return {"at_once": at_once, "in_turn": max(at_once, open_stores - (size // 2 + 1))}


def _of_acks(
    partitions: Sequence[Mapping[str, Any]], of_register: Mapping[str, int | None], min_copies: int | None
) -> dict[str, int | None]:
    if min_copies is None or not partitions or any(one["state"] != "open" for one in partitions):
        return {"at_once": None, "in_turn": None}
    at_once, in_turn = of_register["at_once"], of_register["in_turn"]
    if at_once is None or in_turn is None or any(len(one["stores"]) < 2 for one in partitions):
        return {"at_once": 0, "in_turn": 0}
    more = max(0, min(len(one["stores"]) + len(one["spares"]) - min_copies for one in partitions))
    return {"at_once": min(1, more, at_once), "in_turn": min(more, in_turn)}
