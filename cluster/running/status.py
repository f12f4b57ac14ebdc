"""Collects the status of a running system, which `trilogue status --json` prints, and describes it in words.

An actor that does not respond is listed as missing. The field `may_lose` says how many more stores can be lost while messages
are still acked (key `acks`), and while the register still works (key `register`). `at_once` is for stores that are lost
simultaneously. `in_turn` assumes that each is replaced, as a replica and as a voter, before the next one is lost. A number is
None if it is unknown, or if acks or the register have already stopped.

A partition acks as long as it has `min_copies` stores. It can replace one only while the register works, which needs two of its
three voters. If it loses two replicas at once, it replaces neither, and waits until one returns.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, cast

from trilogue import wire
from trilogue.actors.journal.media.redis_address import parse_redis_url
from trilogue.actors.net.addresses import newest
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import Unavailable, counted
from trilogue.actors.protocol.layout import Layout, partition_number
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.register.votes import FOUNDERS
from trilogue.actors.protocol.retention_policy import RetentionPolicy, RetentionRule, policy_as_json, policy_in
from trilogue.actors.status import SessionActorStatus, StoreStatus
from trilogue.client.connection.discovery import SUPERVISORS
from trilogue.cluster import status_types, terminal
from trilogue.cluster.config.quantities import bytes_text, time_text
from trilogue.cluster.config.settings import COPIES_DEFAULT, LOOPBACK
from trilogue.cluster.files import SUPERVISOR, ClusterRecord, find_run_file, record_of, session_name
from trilogue.cluster.running.locate import LocatedSystem, ask_all, is_response
from trilogue.cluster.status_types import Margin, PartitionSummary, SystemStatus


def protection(hosts: Mapping[str, str], copies: int, servers: Mapping[str, str] = MappingProxyType({})) -> str:
    """Describe in one line which failures the data survives. `servers` maps each Redis store to its server's URL."""
    addresses = {name: parse_redis_url(url) for name, url in servers.items()}
    # A Redis server on loopback runs on the same machine as its store.
    data_hosts = {**hosts, **{name: server.host for name, server in addresses.items() if server.host not in LOOPBACK}}
    text = _protection_text(data_hosts, copies)
    if servers:
        text += f"; {', '.join(f'{name} is on {url}' for name, url in sorted(servers.items()))}"
    shared = len({(server.host, server.port) for server in addresses.values()}) < len(servers)
    return text + (": they share a server, which is lost as one" if shared else "")


def _protection_text(hosts: Mapping[str, str], copies: int) -> str:
    machines = min(copies, len(set(hosts.values())))
    if copies == 1:
        return "one copy only: a lost disk loses messages"
    where = f"{copies} copies on {counted(machines, 'machine')}"
    if machines == copies > 2:
        return f"{where}: {copies - 1} lost disks or machines lose nothing"
    if machines > 1:
        return f"{where}: a lost disk or machine loses nothing"
    return f"{where}: a crashed process loses nothing; a lost disk or machine can lose messages"


def one_copy_in_words(data: str | None) -> tuple[str, str]:
    command = terminal.shell_command_line("up", *(("--data", data) if data else ()), "--copies", str(COPIES_DEFAULT))
    return "there is only one copy of each message, so a lost disk loses messages", f"`{command}` adds copies"


def describe_retention(seconds: int, size: int) -> str:
    parts = []
    if seconds:
        parts.append(f"messages older than {time_text(seconds)}")
    if size:
        parts.append(f"the oldest of more than {bytes_text(size)} in a partition")
    return f"deletes {' and '.join(parts)}" if parts else "keeps everything"


def describe_policy(policy: RetentionPolicy) -> list[str]:
    others = describe_retention(policy.keep_s, policy.keep_bytes)
    lines = [f"{rule.pattern}: {_describe_rule(rule)}" for rule in policy.rules]
    if policy.rules and policy.rules[-1].pattern == "*":
        return lines
    return [*lines, f"other sessions: {others}" if lines else others]


def _describe_rule(rule: RetentionRule) -> str:
    last = f"the last {counted(rule.last, 'message')}"
    if rule.keep_s:
        exception = f", except {last} of that age" if rule.last else ""
        return f"deletes messages older than {time_text(rule.keep_s)}{exception}"
    return f"keeps {last} of each session" if rule.last else "keeps everything"


FORMAT: Final = 1
ADDRESS_HOPS_MAX: Final = 4


async def gather(system: LocatedSystem) -> SystemStatus:
    """Request every actor's status. The result does not depend on the caller's machine or on the address that it starts from.
    Raises `Unavailable` if no actor responds, and `NotAuthorized` for a wrong token."""
    responses: dict[str, Any] = {}
    routes: list[dict[str, Any]] = []
    found = system.addresses
    # Follow the addresses in the responses: actors may have moved, or the caller may know only one address.
    for _ in range(ADDRESS_HOPS_MAX):
        requests = (ask_all(found, system.trust, kind) for kind in (wire.Status(), wire.Where()))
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
    actors = {str(response["name"]): response for response in responding.values()}
    return _summarize(system, dict(sorted(actors.items())), newest(routes) if routes else {})


async def gather_running(system: LocatedSystem) -> SystemStatus:
    """Like `gather`, for a system that is known to run. On a busy machine, all its actors can miss one request's timeout."""
    return await retry_until(asyncio.get_running_loop().time() + DEFAULT_LIMITS.come_back_ms / 1000, lambda: gather(system))


class StatusPoller:
    """Polls the status, and follows the actors when their addresses change. `name` and `cluster` identify the system."""

    def __init__(self, system: LocatedSystem) -> None:
        self.system = system
        self.name = self.cluster = ""
        self._first = system.addresses

    async def status(self) -> SystemStatus:
        try:
            status = await gather(self.system)
        except Unavailable:
            run = find_run_file(Path(self.system.run.data)) if self.system.run is not None else None
            addresses = [*self.system.addresses, *self._first, *(run.addresses if run is not None else ())]
            self.system = self.system._replace(addresses=[*dict.fromkeys(addresses)])
            raise
        self.system = self.system._replace(addresses=status["addresses"])
        if (record := record_in(status)) is not None:
            self.name, self.cluster = record.label, record.cluster
        return status


def leading(actors: Mapping[str, status_types.AnyActorStatus]) -> status_types.SupervisorStatus | None:
    responding = (actors[name] for name in SUPERVISORS if name in actors)
    supervisors = [one for one in responding if one["role"] == "supervisor"]
    return next((one for one in supervisors if one["leads"]), supervisors[0] if supervisors else None)


def stores_in(actors: Mapping[str, status_types.AnyActorStatus]) -> dict[str, StoreStatus]:
    return {name: one for name, one in actors.items() if one["role"] == "store"}


def session_actors_in(actors: Mapping[str, status_types.AnyActorStatus]) -> dict[str, SessionActorStatus]:
    return {name: one for name, one in actors.items() if one["role"] == "session"}


def writer_of(partition: PartitionSummary, actors: Mapping[str, status_types.AnyActorStatus]) -> SessionActorStatus | None:
    writer = actors.get(partition["actor"] or "")
    return writer if writer is not None and writer["role"] == "session" else None


def record_in(status: SystemStatus) -> ClusterRecord | None:
    supervisor = leading(status["actors"])
    return record_of(supervisor["record"]) if supervisor is not None else None


def healthy(status: SystemStatus) -> bool:
    ray = status["ray"]
    is_headless = ray is not None and ray["answers"] is False
    states = [one["state"] for one in status["partitions"]] + [one["state"] for one in status["stores"]]
    return all(state == "open" for state in states) and not status["missing"] and not is_headless


def weakness(status: SystemStatus) -> str:
    """Say why the loss of one machine could now stop a partition for longer than a failover. Return "" if it could not."""
    if not healthy(status):
        return "not all actors, partitions and stores are open, or Ray's head does not respond"
    at = {name: one["address"].rpartition(":")[0] for name, one in status["actors"].items()}
    for partition in status["partitions"]:
        number, stores, writer = partition["partition"], partition["stores"], writer_of(partition, status["actors"])
        if writer is None or writer["whole_copies"] < writer["copies_wanted"]:
            return f"partition {number} is still being copied"
        if len({at[name] for name in stores if name in at}) < max(2, len(stores)):
            return f"partition {number} does not have each copy on its own machine"
        for machine in sorted({*at.values()}):
            if sum(at.get(name, machine) != machine for name in (*stores, *partition["spares"])) < writer["min_copies"]:
                return f"partition {number} would have too few stores without {machine}"
    voters, spares = status["register"]["stores"], status["spare_sessions"]
    for machine in sorted({*at.values()}):
        if 2 * sum(at.get(name) != machine for name in status["register"]["answering"]) <= len(voters):
            return f"the metadata quorum would be unavailable without {machine}"
        writers = sum(at.get(one["actor"] or "") == machine for one in status["partitions"])
        if writers > sum(at[name] != machine for name in spares):
            return f"too few spare SessionActors are outside {machine}"
    return ""


def former_actors(status: SystemStatus) -> list[str]:
    """Return the actors that a move to another Ray has not reached yet."""
    moves = {name: one["ray_moves"] for name, one in status["actors"].items()}
    return [name for name, count in moves.items() if count < max(moves.values())]


def is_change_complete(
    status: SystemStatus, new_stores: Collection[str], copies: int = 0, spares: Sequence[int] = (0, 0)
) -> bool:
    """Return whether a change of the settings is complete. Old stores may be missing, because it may be meant to replace them.

    With `copies` 0, any number of replicas is enough. `spares` has the numbers of spare SessionActors before and after.
    """
    before, after = ({*map(session_name, range(len(status["partitions"]) + count))} for count in spares)
    if any((name in status["actors"]) != (name in after) for name in before ^ after):
        return False
    open_names = {one["name"] for one in status["stores"] if one["state"] == "open"}
    is_open = all(one["state"] == "open" and copies in (0, len(one["stores"])) for one in status["partitions"])
    return set(new_stores) <= open_names and is_open


def _summarize(system: LocatedSystem, actors: dict[str, status_types.AnyActorStatus], route: dict[str, Any]) -> SystemStatus:
    stores = stores_in(actors)
    sessions = session_actors_in(actors).values()
    supervisor = leading(actors)
    views = supervisor["partitions"] if supervisor else {}
    gateways = supervisor["gateways"] if supervisor else []
    # If two SessionActors claim a partition, the one with the higher epoch owns it; the other exits on its own.
    generation = max(route.get("generation", 0), _generation_in(actors))
    claiming = (one for one in sessions if one["partition"] is not None and one["generation"] == generation)
    serving = sorted(claiming, key=lambda one: one["epoch"])
    owners = {one["partition"]: one for one in serving if one["partition"] is not None}
    count = int(route.get("partitions") or len(views) or max(owners, default=-1) + 1)
    logs = Layout(count, generation).logs
    partitions = [_partition(log, owners.get(number), views.get(number), route) for number, log in enumerate(logs)]
    division = supervisor["division"] if supervisor else None
    gone = supervisor["register"]["gone"] if supervisor else {}
    register: status_types.RegisterStatus = {**register_of(stores), "gone": gone}
    open_stores = sum(one["state"] == "open" for one in stores.values())
    informed = supervisor or (serving[-1] if serving else None)
    min_copies = informed["min_copies"] if informed is not None else None
    status: SystemStatus = {
        "format": FORMAT,
        "cluster": str(route.get("cluster", "")),
        "addresses": [one["address"] for one in actors.values()],
        **_run_facts(system, supervisor),  # type: ignore[typeddict-item]  # mypy expects the optional keys here
        "partitions": partitions,
        "spare_sessions": sorted(one["name"] for one in sessions if one["partition"] is None),
        "failovers": supervisor["failovers"] if supervisor else None,
        "stores": [_store(one) for one in stores.values()],
        "gateways": [one for one in gateways if one["state"] != "stopped"],
        "missing": sorted(_expected_actors(owners.values(), supervisor, route) - set(actors)),
        "retention": _retention(informed),
        "register": register,
        "may_lose": margins(partitions, register, open_stores, min_copies),
        "protects_against": _protection(stores, partitions),
        "actors": actors,
    }
    if division:
        status["division"] = division
    if supervisor and (balance := supervisor["balance"]):
        status["balance"] = balance
    if supervisor:
        status["last_backup"] = supervisor["last_backup"]
    return status


def _generation_in(actors: Mapping[str, status_types.AnyActorStatus]) -> int:
    """Return the generation of the logs that serve, or have last served."""
    writers = (one["generation"] for one in session_actors_in(actors).values() if "open" in one["took_ms"])
    supervisor = leading(actors)
    return max([supervisor["generation"] if supervisor else 0, *writers])


def layout_in(status: SystemStatus) -> Layout:
    return Layout(len(status["partitions"]), _generation_in(status["actors"]))


def _run_facts(system: LocatedSystem, supervisor: status_types.SupervisorStatus | None) -> status_types.RunFacts:
    if supervisor and (facts := supervisor["run"]):
        return facts
    if system.run is not None:
        return system.run.facts
    return status_types.RunFacts(data=None, started_by=None, ray=None, logs=None)


def _expected_actors(
    owners: Iterable[SessionActorStatus], supervisor: status_types.SupervisorStatus | None, route: dict[str, Any]
) -> set[str]:
    expected = {name for one in owners for name in (*one["members"], *one["spares"])}
    routed = {SUPERVISOR, *route.get("actors", ())}
    if supervisor is None:
        return expected | routed
    expected.update(supervisor["watched"] or routed)
    retired = {*supervisor["drained"], *supervisor["gone"]}
    return expected - {name for name, host in supervisor["machines"].items() if host in retired}


def _retention(known: status_types.SupervisorStatus | SessionActorStatus | None) -> status_types.RetentionStatus:
    if known is None:
        return {"keep_s": None, "keep_bytes": None}
    policy = policy_in(known)
    if not policy.rules:
        return {"keep_s": policy.keep_s, "keep_bytes": policy.keep_bytes}
    return cast(status_types.RetentionStatus, policy_as_json(policy))


def _partition(
    log: int, writer: SessionActorStatus | None, view: status_types.AssignmentStatus | None, route: dict[str, Any]
) -> PartitionSummary:
    """Build a partition's status from its writer's and the Supervisor's `view`. For a silent writer, `route` stands in."""
    partition = partition_number(log)
    since = view["since"] if view is not None else None
    failovers = view["failovers"] if view is not None else None
    if writer is None:
        epoch, address = route.get("writers", {}).get(log, (0, ""))
        state = f"its SessionActor does not answer at {address or 'any system address'}"
        if view is not None and view["actor"] is None:
            state = view["state"]
        return {
            "partition": partition,
            "state": state,
            "actor": None,
            "epoch": epoch,
            "copies": 0,
            "stores": [],
            "spares": [],
            "address": address,
            "committed": 0,
            "floor": 0,
            "retention_behind_s": None,
            "hot_sessions": 0,
            "clock_ahead_s": 0.0,
            "since": since,
            "failovers": failovers,
        }
    if view is not None and view["actor"] != writer["name"]:
        since = None
    # The target of a move counts as a spare until it has replaced the source.
    move = writer["move"]
    arriving = move[1:] if {*move} <= {*writer["members"]} else []
    return {
        "partition": partition,
        "state": writer["state"],
        "epoch": writer["epoch"],
        "copies": writer["copies"],
        "spares": [*writer["spares"], *arriving],
        "address": writer["address"],
        "committed": writer["committed"],
        "floor": writer["floor"],
        "retention_behind_s": writer["retention_behind_s"],
        "hot_sessions": writer["hot_sessions"],
        "clock_ahead_s": writer["clock_ahead_s"],
        "actor": writer["name"],
        "stores": [name for name in writer["members"] if name not in arriving],
        "since": since,
        "failovers": failovers,
    }


def _store(one: StoreStatus) -> status_types.StoreSummary:
    journal = one["journal"]
    return {
        "name": one["name"],
        "state": one["state"],
        "address": one["address"],
        "directory": one["directory"],
        "url": one["url"],
        "store": one["store"],
        "incarnation": one["incarnation"],
        "bytes": journal["bytes"] if journal else 0,
        "files": journal["files"] if journal else 0,
        "full": journal["full"] if journal else False,
        "disk_bytes_free": one["disk_bytes_free"],
        "clock_jump_s": one["clock_jump_s"],
        "partitions": len(one["partitions"]),
        "index": _index(one),
    }


def _index(store: StoreStatus) -> status_types.IndexSummary:
    """Compute how much of the committed log is indexed. The index lags behind during a rebuild or under load."""
    index = store["index"]
    indexed_upto = index["indexed_upto"] if index else {}
    whole = {number: about["committed_upto"] for number, about in store["partitions"].items() if about["base"] == 1}
    indexed = sum(min(upto, indexed_upto.get(number, 0)) for number, upto in whole.items())
    return {
        "percent": 100 * indexed // max(1, sum(whole.values())) if any(whole.values()) else 100,
        "bytes": index["catalogue_bytes"] if index else 0,
        "trouble": index["trouble"] if index else "",
    }


def _protection(stores: Mapping[str, StoreStatus], partitions: Sequence[PartitionSummary]) -> str:
    at = {name: one["address"].rpartition(":")[0] for name, one in stores.items()}
    served = [[name for name in one["stores"] if name in at] for one in partitions]
    if not all(served) or not served:
        return "unknown: not every partition is served"
    if any(one["copies"] == 1 for one in partitions):  # Added replicas may still lack the older messages.
        served = [members[:1] for members in served]
    worst = min(served, key=lambda members: (len({at[name] for name in members}), len(members)))
    servers = {name: stores[name]["url"] for name in worst if stores[name]["url"]}
    return protection({name: at[name] for name in worst}, len(worst), servers)


def register_of(stores: Mapping[str, StoreStatus]) -> status_types.VoterSetStatus:
    """Summarize the metadata quorum: the newest voter set, which voters can vote, and how many can be lost at once."""
    states = {name: state for name, one in stores.items() if isinstance(state := one["register"], dict)}
    number = max((one["charter"] for one in states.values()), default=0)
    voters = next((sorted(one["acceptors"]) for one in states.values() if one["charter"] == number), [])
    # A store cannot vote if it has lost its metadata quorum state or does not know the newest voter set yet.
    voting = [name for name in voters if name in states and states[name]["member"] and states[name]["charter"] == number]
    may_lose = len(voting) - (len(voters) // 2 + 1) if number else None
    return {"charter": number, "stores": voters, "answering": voting, "may_lose": may_lose}


def margins(
    partitions: Sequence[PartitionSummary], register: status_types.VoterSetStatus, open_stores: int, min_copies: int | None
) -> status_types.Margins:
    """Return how many more stores can be lost (the status field `may_lose`). `open_stores` is the number of open stores."""
    of_register = _of_register(register, open_stores)
    return {"acks": _of_acks(partitions, of_register, min_copies), "register": of_register}


def _of_register(register: status_types.VoterSetStatus, open_stores: int) -> Margin:
    at_once = register["may_lose"]
    if at_once is None or at_once < 0:
        return {"at_once": None, "in_turn": None}
    size = max(len(register["stores"]), min(FOUNDERS, open_stores))
    return {"at_once": at_once, "in_turn": max(at_once, open_stores - (size // 2 + 1))}


def _of_acks(partitions: Sequence[PartitionSummary], of_register: Margin, min_copies: int | None) -> Margin:
    if min_copies is None or not partitions or any(one["state"] != "open" for one in partitions):
        return {"at_once": None, "in_turn": None}
    at_once, in_turn = of_register["at_once"], of_register["in_turn"]
    if at_once is None or in_turn is None or any(len(one["stores"]) < 2 for one in partitions):
        return {"at_once": 0, "in_turn": 0}
    more = max(0, min(len(one["stores"]) + len(one["spares"]) - min_copies for one in partitions))
    return {"at_once": min(1, more, at_once), "in_turn": min(more, in_turn)}


def backfilling_replicas(writer: SessionActorStatus) -> list[str]:
    return [name for name in writer["members"] if any(name not in stores for _, stores in writer["ranges"])]
