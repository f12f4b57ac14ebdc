"""The checks of `trilogue doctor` for a running system, and the `Watch` that keeps its problems up to date.

Each store reports on its machine and disk. A watch, for `top` or the metrics, reads the actors' status at each look. The groups
and the set-up cost more, so they are read less often, and in other threads. Only the first look waits for them, because a
scrape that times out would reset the timers of all alerts. For the same reason, a group that cannot be read keeps its last
known problems.
"""

import asyncio
import contextlib
import math
import threading
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from time import monotonic
from typing import Any, Final, NamedTuple

from cryptography import x509

from trilogue import wire
from trilogue.actors.net.addresses import split_address
from trilogue.actors.net.server import CERTIFICATE_NOTICE_DAYS
from trilogue.actors.protocol.errors import TrilogueError, Unavailable, counted
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.status import ReaderStatus
from trilogue.cluster.config import ray_settings
from trilogue.cluster.config.addresses import is_same_host
from trilogue.cluster.config.placement import CHOOSE_NODES, crowding_in_words, machine_of
from trilogue.cluster.config.ray_settings import CUT_COST, TABLES, Lack, lacks_without_head
from trilogue.cluster.config.settings import LOOPBACK
from trilogue.cluster.health import kinds
from trilogue.cluster.health.groups import Groups, all_problems, problems_of_group, read_groups
from trilogue.cluster.health.kinds import FREE_SHARE_MIN, KINDS, HealthProblem, ProblemKind, passes, worst_first
from trilogue.cluster.health.problems import ALL_SERVED, is_all_served, low_priority, notes_in_words, system_problems
from trilogue.cluster.running.locate import LocatedSystem, ask, connection_to
from trilogue.cluster.running.status import StatusPoller, gather, leading, record_in, session_actors_in
from trilogue.cluster.status_types import AnyActorStatus, RunFacts, SystemStatus
from trilogue.cluster.terminal import size
from trilogue.durable.management.group_status import GroupStatus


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


SYNC_SLOW_S, SYNC_TOO_FAST_S = 0.02, 0.000_01
OPEN_FILES_MIN: Final = 2 * DEFAULT_LIMITS.connections_max
SILENT_HEAD: Final = "the head does not respond, so its guards were not checked"


class Finding(NamedTuple):
    """The result of one check. `kind` names the problem, if there is one. With `advice`, `doctor` exits with 1."""

    topic: str
    where: str
    found: str
    advice: str = ""
    kind: str = ""

    def as_json(self) -> dict[str, str]:
        return {**self._asdict(), "severity": KINDS[self.kind].severity if self.kind else ""}


def _check(kind: ProblemKind, where: str, found: str, advice: str = "") -> Finding:
    """Return the result of the check for this kind of problem. Without `advice`, it has passed."""
    return Finding(kind.topic, where, found, advice, kind.name if advice else "")


def _finding_of(problem: HealthProblem) -> Finding:
    kind = problem.kind
    if passes("doctor", [problem]):
        return Finding(kind.topic, "", problem.text, kind=kind.name)
    return _check(kind, "", problem.sentence, problem.remedy)


async def examine_system(system: LocatedSystem) -> list[Finding]:
    """Check a running system and its machines. Raises `Unavailable` if no actor responds, or `NotAuthorized`."""
    system.trust.need_all_rights("examine the machines")
    status = await gather(system)
    problems = all_problems(status, await read_groups(system, status))
    findings = [*map(_finding_of, problems)]
    if is_all_served(problems):
        findings.append(Finding("system", "", ALL_SERVED))
    findings += (Finding(topic, "", text) for topic, text in notes_in_words(status).items())
    if not any(one.kind is kinds.LOW_PRIORITY for one in problems):
        findings.append(Finding("Ray", "", "the actors run at niceness 0"))
    return [*findings, *await examine_set_up(system, status)]


async def set_up_problems(system: LocatedSystem, status: SystemStatus) -> list[HealthProblem]:
    """Return the problems that only a measurement on the machines finds. That needs the system's token."""
    problems = []
    for one in await examine_set_up(system, status):
        if one.advice:
            kind = KINDS[one.kind]
            problems.append(kind.problem(one.found, one.advice, one.where if kind.about else ""))
    return problems


async def examine_set_up(system: LocatedSystem, status: SystemStatus) -> list[Finding]:
    """Check the machines and Ray. A problem that the status shows too is left out."""
    findings = [_check(kinds.NODES_KEPT, *words) for words in kept_nodes_in_words(status)]
    machines: dict[str, Any] = {}
    for store in status["stores"]:  # Check the stores one at a time, because they may share a disk.
        try:
            async with connection_to(store["address"], system.trust) as connection:
                before_us = wall_us()
                clock_us, *_ = await connection.request(wire.Clock())
                after_us = wall_us()
                facts = await connection.request(wire.Checkup())
        except Unavailable as error:
            findings.append(_check(kinds.DISK_UNUSABLE, store["name"], "not examined", str(error)))
            continue
        findings += of_disk(store["name"], facts)
        if (actor := status["actors"].get(store["name"])) is not None and actor["role"] == "store" and actor["url"]:
            findings += of_space("Redis memory", store["name"], actor["disk_bytes_free"], actor["disk_bytes"])
        if connection.machine not in machines:
            machines[connection.machine] = facts
            findings.append(of_clock(connection.machine, before_us, clock_us + round(store["clock_jump_s"] * 1e6), after_us))
    of_head = await asyncio.to_thread(lambda: [*of_head_loss(status, machines)])
    findings += [*of_machines(machines), *of_head, *of_actors(status["actors"])]
    shown = {(one.kind.name, one.subject) for one in system_problems(status)}
    return [one for one in findings if not one.kind or (one.kind, one.where if KINDS[one.kind].about else "") not in shown]


async def examine_ray(system: LocatedSystem) -> list[str]:
    """Return a warning for each setting that the system's Ray nodes lack. Machines that do not respond are left out."""
    try:
        status = await gather(system)
    except Unavailable:
        return []
    stores = {machine_of(one["address"]): one["address"] for one in status["stores"]}
    wait_ms = DEFAULT_LIMITS.request_timeout_ms
    asked = (ask(address, system.trust, wire.Checkup(), timeout_ms=wait_ms) for address in stores.values())
    responses = await asyncio.gather(*asked, return_exceptions=True)
    machines = {host: facts for host, facts in zip(stores, responses, strict=True) if isinstance(facts, dict)}
    of_memory = (one for host, facts in machines.items() if "ray_memory_monitor" in facts for one in _of_memory(host, facts))
    of_ray = (one for one in of_actors(status["actors"]) if one.topic == "Ray")
    findings = [*of_head_loss(status, machines), *of_memory, *map(_finding_of, low_priority(status["actors"])), *of_ray]
    return [*dict.fromkeys(f"{one.found}: {one.advice}" for one in findings if one.advice and one.found != SILENT_HEAD)]


def of_head_loss(status: RunFacts, machines: Mapping[str, Mapping[str, Any]]) -> Iterator[Finding]:
    """Say whether each protection against the loss of Ray's head is in force. `machines` has `checkup` results. Blocks."""
    nodes = {host: facts["ray_variables"] for host, facts in machines.items() if "ray_variables" in facts}
    has_remote_head = any(ray_settings.NODE_MARK in variables and TABLES not in variables for variables in nodes.values())
    if (ray := status["ray"]) is None or not nodes or (len(machines) < 2 and not has_remote_head):
        return
    head = machine_of(ray["address"])
    head = next((host for host in nodes if is_same_host(host, head)), head)
    lacking = defaultdict[Lack, list[str]](list)
    for host, variables in nodes.items():
        for lack in lacks_without_head(variables, is_head=host == head):
            lacking[lack].append(host)
    yield from (_check(kinds.HEAD_UNPROTECTED, ", ".join(hosts), lack.cost, lack.advice) for lack, hosts in lacking.items())
    if patient := [host for host, variables in nodes.items() if not any(lacks_without_head(variables, is_head=False))]:
        yield _check(kinds.HEAD_UNPROTECTED, ", ".join(patient), "the actors outlive the loss of the head")
    reports = [facts["head_guard"] for facts in machines.values() if "head_guard" in facts]
    fresh = next((one for one in reports if one and wall_us() / 1e6 - one["at_s"] < ray_settings.GUARD_REPORT_AGE_S_MAX), None)
    if fresh or ray_settings.keeps_tables(nodes.get(head, {})):
        yield _check(kinds.HEAD_UNPROTECTED, head, "the head keeps its tables across a restart")
    if fresh:
        yield from _of_guarded_head(head, fresh["others"])
    elif reports and all(one is None for one in reports):
        yield _check(kinds.HEAD_UNPROTECTED, head, SILENT_HEAD, "see whether `trilogue node` runs there, and what it prints")
    elif head not in nodes or ray_settings.NODE_MARK in nodes[head]:
        advice = "start each node with `trilogue node` of this release, and see what the head's node prints"
        yield _check(
            kinds.HEAD_UNPROTECTED,
            head,
            f"the head reports neither a guard nor its settings. Without a guard, {CUT_COST}",
            advice,
        )


def _of_guarded_head(head: str, others: int) -> Iterator[Finding]:
    yield _check(kinds.HEAD_UNPROTECTED, head, "a head that has lost its tables waits until the former nodes have stopped")
    if others >= ray_settings.PEERS_MIN:
        yield _check(kinds.HEAD_UNPROTECTED, head, "the head stops itself while it is cut off")
    else:
        yield _check(
            kinds.HEAD_UNPROTECTED, head, CUT_COST, "run `trilogue node` on a third machine, so that the head can detect a cut"
        )


def of_disk(where: str, facts: Mapping[str, Any]) -> Iterator[Finding]:
    if "disk_problem" in facts:
        yield _check(
            kinds.DISK_UNUSABLE,
            where,
            f"{facts['directory']}: {facts['disk_problem']}",
            "make it writable, and free some space",
        )
        return
    median_s, advice = facts["syncs_s"][len(facts["syncs_s"]) // 2], ""
    if median_s > SYNC_SLOW_S:
        advice = "every ack waits for fsync: use an SSD, and keep other writers off it"
    elif median_s < SYNC_TOO_FAST_S:
        advice = "too fast for a real disk, so a power cut would lose data: avoid tmpfs and mounts that ignore fsync"
    yield _check(kinds.FSYNC, where, f"{1000 * median_s:.2f} ms, at most {1000 * facts['syncs_s'][-1]:.2f}", advice)
    yield from of_space("disk", where, facts["bytes_free"], facts["bytes"])


def of_space(topic: str, where: str, free_bytes: int | None, total_bytes: int | None) -> Iterator[Finding]:
    if free_bytes is not None and total_bytes is not None:
        kind = kinds.DISK_ALMOST_FULL
        advice = kind.remedy if free_bytes < FREE_SHARE_MIN * total_bytes else ""
        yield _check(kind, where, f"{size(free_bytes)} of {size(total_bytes)} are free", advice)._replace(topic=topic)


def of_clock(where: str, before_us: int, clock_us: int, after_us: int) -> Finding:
    """Evaluate a remote clock reading that was taken between two readings of the local clock."""
    ahead_ms, error_ms = (clock_us - (before_us + after_us) / 2) / 1000, (after_us - before_us) / 2000
    is_wrong = abs(ahead_ms) - error_ms > DEFAULT_LIMITS.clock_tolerance_ms
    found = f"{round(ahead_ms):+,} ± {error_ms:.0f} ms relative to this machine's clock"
    advice = "run NTP on both machines: timestamps and token expiry depend on it" if is_wrong else ""
    return _check(kinds.CLOCKS_DIFFER, where, found, advice)


def of_machines(machines: Mapping[str, Mapping[str, Any]]) -> Iterator[Finding]:
    versions = defaultdict[str, list[str]](list)
    for where, facts in machines.items():
        versions[", ".join(f"{name} {number}" for name, number in facts["versions"].items())].append(where)
        advice = f"each connection uses a file: `ulimit -n {OPEN_FILES_MIN}` before Ray starts, or LimitNOFILE= for systemd"
        most = facts["open_files_max"]
        yield _check(kinds.FEW_OPEN_FILES, where, f"{most:,} at most", advice if 0 <= most < OPEN_FILES_MIN else "")
        if "ray_memory_monitor" in facts:
            yield from _of_memory(where, facts)
        if problem := facts.get("certificate_problem"):
            advice = "correct the files, because the next process that starts on that machine cannot connect"
            yield _check(kinds.CERTIFICATE_EXPIRING, where, problem, advice)
        elif "certificate" in facts:
            yield _of_certificate(where, facts["certificate"])
    advice = "install the same versions on all machines" if len(versions) > 1 else ""
    for found, hosts in versions.items():
        yield _check(kinds.VERSIONS_DIFFER, ", ".join(hosts), found, advice)


def _of_memory(where: str, facts: Mapping[str, Any]) -> Iterator[Finding]:
    """Check whether the actors would be the first processes killed if another program filled the machine's memory."""
    if facts["ray_memory_monitor"]:
        found = "Ray's memory monitor kills actors when any program exhausts the machine's memory"
        yield _check(kinds.KILLED_FIRST, where, found, "start Ray with RAY_memory_monitor_refresh_ms=0 on each node")
    if facts.get("oom_score_raised_by", 0) > 0:
        found = "the kernel kills the actors first when memory runs out"
        yield _check(kinds.KILLED_FIRST, where, found, "start Ray with RAY_worker_oom_score_adjustment=0 on each node")


def _of_certificate(where: str, pem: bytes) -> Finding:
    kind = kinds.CERTIFICATE_EXPIRING
    try:
        end = x509.load_pem_x509_certificate(pem).not_valid_after_utc
    except ValueError:
        return _check(kind, where, "it cannot be read", kind.remedy)
    days_left = (end - datetime.now(UTC)).days
    return _check(kind, where, f"it expires on {end:%F}", kind.remedy if days_left < CERTIFICATE_NOTICE_DAYS else "")


def of_actors(actors: Mapping[str, AnyActorStatus]) -> Iterator[Finding]:
    addresses = {name: split_address(one["address"]) for name, one in actors.items()}
    is_open, leader = any(host not in LOOPBACK for host, _ in addresses.values()), leading(actors)
    if leader is not None and leader["ray_has_token"] is False:
        advice = "anyone who can reach Ray can read trilogue's token: start Ray with RAY_AUTH_MODE=token"
        yield _check(kinds.RAY_WITHOUT_TOKEN, "", "it runs without a token", advice)
    wanted = leader["record"]["places"]["ports"] if leader is not None else {}
    others = {name: port for name, (_, port) in addresses.items() if wanted.get(name) not in (None, 0, port)}
    moved = [f"{name} has {port}, not {wanted[name]}" for name, port in others.items()]
    advice = "another program took that port: free it, or open the new port in your firewall"
    yield _check(kinds.PORT_TAKEN, "", ", ".join(moved) or "each actor has its assigned port", advice if moved else "")
    tls = min(one["tls"] for one in actors.values())
    advice = "messages cross the network unencrypted: stop the system, and start it with --tls on"
    found = tls if is_open else f"{tls}, and only this machine can connect"
    yield _check(kinds.NO_TLS, "", found, advice if is_open and tls == "off" else "")
    tokens = max(one["tokens"] for one in actors.values())
    advice = "once all clients have the new token, run `trilogue tokens retire`"
    yield _check(kinds.ROTATION_UNFINISHED, "", counted(tokens, "valid token"), advice if tokens > 1 else "")


SET_UP_EVERY_S: Final = 600.0


class Look(NamedTuple):
    status: SystemStatus
    groups: list[GroupStatus]
    problems: list[HealthProblem]
    readers: Sequence[ReaderStatus]


class _Refresher:
    """Runs a read in a thread when it is due, and never two at once."""

    def __init__(self, every_s: float, first_in_s: float = 0.0) -> None:
        self._every_s = every_s
        self._due_s = monotonic() + first_in_s
        self._waits = not first_in_s

    async def run_if_due(self, read: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if monotonic() < self._due_s:
            return
        self._due_s = math.inf
        thread = threading.Thread(target=self._run, args=(read,), name="trilogue-watch", daemon=True)
        thread.start()
        if self._waits:
            self._waits = False
            await asyncio.to_thread(thread.join)

    def _run(self, read: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            with contextlib.suppress(TrilogueError):  # The next status shows why.
                asyncio.run(read())
        finally:
            self._due_s = monotonic() + self._every_s


class Watch:
    """Watches one system. `parked_max` and `timeout_s` are those of `read_groups`.

    The set-up is first examined after `set_up_in_s`, and only with the system's token.
    """

    def __init__(
        self, system: LocatedSystem, groups_every_s: float, set_up_in_s: float, parked_max: int = 0, timeout_s: float = 0
    ) -> None:
        self.poller = StatusPoller(system)
        self._parked_max, self._timeout_s = parked_max, timeout_s
        self._group_reads = _Refresher(groups_every_s)
        self._set_up_reads = _Refresher(SET_UP_EVERY_S, set_up_in_s)
        self._groups = Groups({})
        self._unread: list[GroupStatus] = []  # The last known status of the groups that the last read has missed.
        self._of_set_up: list[HealthProblem] = []

    def _keep(self, groups: Groups) -> None:
        missed = {group for group, one in groups.statuses.items() if one is None}
        earlier = [*self._groups.known, *self._unread]
        if groups.unlisted_because or groups.readers is None:
            groups = groups._replace(readers=self._groups.readers)
        self._groups, self._unread = groups, [one for one in earlier if groups.unlisted_because or one["group"] in missed]

    async def look(self) -> Look:
        """Return the current state. Raises `Unavailable` if no actor responds, or `NotAuthorized`."""
        status = await self.poller.status()
        system = self.poller.system

        async def read_all_groups() -> None:
            groups = Groups({}, "reading them has failed")
            try:
                groups = await read_groups(system, status, self._parked_max, timeout_s=self._timeout_s)
            finally:
                self._keep(groups)

        async def read_set_up() -> None:
            self._of_set_up = await set_up_problems(system, status)

        await self._group_reads.run_if_due(read_all_groups)
        if system.trust.rights is None:
            await self._set_up_reads.run_if_due(read_set_up)
        groups = self._groups
        problems = [*all_problems(status, groups), *self._of_set_up]
        current = {(one.kind, one.subject) for one in problems}
        problems += (
            one for group in self._unread for one in problems_of_group(group) if (one.kind, one.subject) not in current
        )
        return Look(status, groups.known, worst_first(problems), groups.readers or ())
