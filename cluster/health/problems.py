"""Finds the problems that a system's status shows: in its processes, copies and versions, and those with a deadline. Pure."""

import datetime
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from trilogue.actors.protocol.errors import counted
from trilogue.actors.protocol.ids import PARTITIONS_MAX
from trilogue.cluster import status_types
from trilogue.cluster.config.placement import machine_of
from trilogue.cluster.health import kinds
from trilogue.cluster.running.changes import balance_in_words, copies_in_words, division_in_words, partitions_command
from trilogue.cluster.running.locate import restart_command
from trilogue.cluster.running.status import backfilling_replicas, former_actors, leading, session_actors_in, stores_in
from trilogue.cluster.terminal import duration, shell_command_line, size

CREDENTIALS_NAMED_MAX: Final = 5
_CREDENTIALS: Final = {
    "certificate": (kinds.CERTIFICATE_EXPIRING, "the system's certificate on {}", ""),
    "authority": (
        kinds.CERTIFICATE_EXPIRING,
        "the authority of the certificate on {}",
        "issue all certificates from a new one (`trilogue certs NEW_DIR`), and trust both until all are replaced",
    ),
    "client certificate": (
        kinds.CERTIFICATE_EXPIRING,
        "the certificate of the client {}",
        "renew it (`trilogue certs DIR --client NAME`), and copy it to that client",
    ),
    "token": (kinds.TOKEN_EXPIRING, "the token of {}", ""),
}


def deadline_problems(found: status_types.SystemStatus) -> Iterator[kinds.HealthProblem]:
    for name, store in stores_in(found["actors"]).items():
        free_bytes, total_bytes = store["disk_bytes_free"], store["disk_bytes"]
        if free_bytes is not None and total_bytes and free_bytes < kinds.FREE_SHARE_MIN * total_bytes:
            where = f"the Redis memory of {name}" if store["url"] else f"the disk of {name}"
            sentence = f"only {size(free_bytes)} of {size(total_bytes)} are free in {where}"
            yield kinds.DISK_ALMOST_FULL.problem(sentence, subject=name)
    if (backup := found.get("last_backup")) and backup["age_s"] > 3600 * kinds.BACKUP_AGE_HOURS_MAX:
        yield kinds.BACKUP_OLD.problem(f"the last backup is {duration(backup['age_s'])} old")
    yield from _of_credentials(found["actors"])


def _of_credentials(actors: Mapping[str, status_types.AnyActorStatus]) -> Iterator[kinds.HealthProblem]:
    for what, (kind, subject, remedy) in _CREDENTIALS.items():
        ends_s: dict[str, int] = {}
        for actor in actors.values():
            for one in actor.get("expiring", ()):
                if one["what"] == what:
                    name = one["name"] or machine_of(actor["address"])
                    ends_s[name] = min(one["end_s"], ends_s.get(name, one["end_s"]))
        for name, end_s in sorted(ends_s.items(), key=lambda item: item[1])[:CREDENTIALS_NAMED_MAX]:
            yield kind.problem(f"{subject.format(name)} is valid until {utc_minute(end_s)}", remedy)


def utc_minute(unix_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(unix_s))


def upgrade_problems(actors: Mapping[str, status_types.AnyActorStatus]) -> Iterator[kinds.HealthProblem]:
    """Compare the wire versions of all actors and workers with the newest one among the actors."""
    newest = max((one["version"] for one in actors.values()), default=0)
    if old := [name for name, one in actors.items() if one["version"] < newest]:
        yield kinds.UPGRADE_UNFINISHED.problem(f"an earlier release still runs {', '.join(old)}")
    lowest: dict[str, int] = {}
    for writer in session_actors_in(actors).values():
        for group, version in writer["worker_versions"].items():
            # A worker speaks at most its writer's version, so only a lower one is its own.
            if writer["workers"].get(group) and version < writer["version"]:
                lowest[group] = min(version, lowest.get(group, version))
    for group, version in sorted(lowest.items()):
        sentence = f"workers of {group} run an earlier release (wire version {version}, not {newest})"
        yield kinds.WORKERS_OUTDATED.problem(sentence, subject=group)


MACHINES_TO_LOSE_ONE: Final = 3
SATURATED_CORES: Final = 0.85
ALL_SERVED: Final = "every partition takes messages, and has all its copies"


def system_problems(found: status_types.SystemStatus, named: Sequence[object] = ()) -> Iterator[kinds.HealthProblem]:
    """Yield all problems that the status shows. The options in `named` name the system in a suggested command."""
    actors = found["actors"]
    yield from _of_register(found, named)
    yield from _of_partitions(found)
    yield from _of_stores(found)
    yield from head_problems(found)
    yield from missing_actors(found)
    yield from _silent_gateways(found)
    yield from _copies_together(found)
    yield from unfinished_move(found)
    yield from saturation(found)
    yield from _overdue_retention(actors)
    yield from clock_problems(found)
    yield from low_priority(actors)
    yield from upgrade_problems(actors)
    yield from crowded_groups(found)
    yield from _incomplete_groups(actors)
    yield from deadline_problems(found)


def notes_in_words(found: status_types.SystemStatus) -> dict[str, str]:
    """Describe, by topic, what is worth knowing but needs nobody: a system of one copy, and the changes under way."""
    division = "" if found.get("division", {}).get("problem") else division_in_words(found)
    notes = {"copies": copies_in_words(found), "partitions": division, "balance": balance_in_words(found)}
    return {topic: text for topic, text in notes.items() if text}


def is_all_served(problems: Sequence[kinds.HealthProblem]) -> bool:
    return not any(one.kind.topic == "system" for one in problems)


def _of_register(found: status_types.SystemStatus, named: Sequence[object]) -> Iterator[kinds.HealthProblem]:
    register = found["register"]
    if (register["may_lose"] or 0) < 0:
        sentence = f"the metadata quorum is {voters_in_words(register)}"
        yield kinds.NO_MAJORITY.problem(sentence, _unavailable_in_words(register, found["missing"], named))


def _of_partitions(found: status_types.SystemStatus) -> Iterator[kinds.HealthProblem]:
    for partition in found["partitions"]:
        if partition["state"] != "open":
            number = partition["partition"]
            yield kinds.PARTITION_CLOSED.problem(f"partition {number}: {partition['state']}", kinds.SEE_LOGS, number)
    stopped = defaultdict[str, list[int]](list)
    for one in session_actors_in(found["actors"]).values():
        number = one["partition"] or 0
        if one["state"] == "open" and one["whole_copies"] < one["copies_wanted"]:
            sentence = f"partition {number} has {one['whole_copies']} of {one['copies_wanted']} copies"
            filling = f"wait while {', '.join(replicas)} is being backfilled" if (replicas := backfilling_replicas(one)) else ""
            yield kinds.COPIES_BELOW_TARGET.problem(sentence, filling, number)
        if one["is_paused"]:
            sentence = f"partition {number} is throttling its clients, because the stores cannot keep up"
            yield kinds.THROTTLING.problem(sentence, subject=number)
        if refusal := one["refuses_messages"]:
            stopped[refusal].append(number)
    for refusal, numbers in stopped.items():
        which = f"partition {numbers[0]} takes" if len(numbers) == 1 else f"partitions {str(sorted(numbers))[1:-1]} take"
        yield kinds.PARTITIONS_FULL.problem(f"{which} no new messages, because {refusal}")
    for reason in sorted({one.get("closed", "") for one in session_actors_in(found["actors"]).values()} - {""}):
        yield kinds.CLOSED_BY_MOVE.problem(reason)
    if found.get("division", {}).get("problem"):
        yield kinds.DIVISION_FAILED.problem(division_in_words(found), kinds.SEE_LOGS)


def _of_stores(found: status_types.SystemStatus) -> Iterator[kinds.HealthProblem]:
    for store in found["stores"]:
        name = store["name"]
        if store["state"] != "open":
            yield kinds.STORE_CLOSED.problem(f"{name}: {store['state']}", kinds.SEE_LOGS, name)
        if trouble := store["index"]["trouble"]:
            yield kinds.INDEX_TROUBLE.problem(f"{name} cannot write its index ({trouble})", subject=name)
    for name, actor in stores_in(found["actors"]).items():
        if actor.get("frames_bad"):
            sentence = f"{name} has damaged frames, which are being restored from other stores"
            yield kinds.REFILL_DOES_NOT_END.problem(sentence, f"if that does not end, {kinds.SEE_LOGS}")


def saturation(found: status_types.SystemStatus) -> Iterator[kinds.HealthProblem]:
    """Advise more partitions if a SessionActor uses all of its core."""
    writers = session_actors_in(found["actors"]).values()
    busy = sorted(one["partition"] or 0 for one in writers if one["busy_cores"] >= SATURATED_CORES)
    if busy and "division" not in found and 2 * len(found["partitions"]) <= PARTITIONS_MAX:
        which = f"partition {busy[0]} is" if len(busy) == 1 else f"partitions {', '.join(map(str, busy))} are"
        remedy = (
            f"if cores are idle and many sessions are busy, run `{partitions_command(found, 2 * len(found['partitions']))}`"
        )
        yield kinds.SATURATED.problem(f"{which} limited by the one core of its SessionActor", remedy)


def _overdue_retention(actors: Mapping[str, status_types.AnyActorStatus]) -> Iterator[kinds.HealthProblem]:
    for one in session_actors_in(actors).values():
        if (behind_s := one["retention_behind_s"]) > kinds.RETENTION_BEHIND_S_MAX:
            why = one["retention_problem"] or "its stores are slow, or accept no writes"
            sentence = (
                f"partition {one['partition']}: retention is {_span(behind_s)} behind, so expired messages remain ({why})"
            )
            yield kinds.RETENTION_BEHIND.problem(sentence, kinds.SEE_LOGS, one["partition"])


def head_problems(found: status_types.RunFacts) -> Iterator[kinds.HealthProblem]:
    ray = found.get("ray")
    if ray is None or ray.get("answers") is not False:
        return
    silent = f"Ray's head at {ray['address']} does not respond"
    if ray["temp_dir"]:
        sentence, remedy = f"{silent}, and Ray stops all actors a minute after losing it", f"`{restart_command(found)}`"
    else:
        sentence = f"{silent}, so no actor, worker or gateway can restart, and no setting can change"
        remedy = (
            "bring it back with its tables, as `trilogue node` does: an empty head stops all actors. Nodes of `trilogue node` "
            "wait a week for it, and `trilogue doctor` warns if the nodes do not wait. If it is permanently lost, start "
            "another Ray beside the old nodes, and run `trilogue up --move --ray-address NEW`"
        )
    yield kinds.RAY_HEAD_DOWN.problem(sentence, remedy)


def unfinished_move(found: status_types.SystemStatus) -> Iterator[kinds.HealthProblem]:
    if former := former_actors(found):
        yield kinds.MOVE_UNFINISHED.problem(f"the former Ray still runs {', '.join(former)}")


def crowded_groups(found: status_types.SystemStatus) -> Iterator[kinds.HealthProblem]:
    """Warn of each group whose workers are all on one machine, if the system itself could survive the loss of that machine."""
    if len({machine_of(one["address"]) for one in found["stores"]}) < MACHINES_TO_LOSE_ONE:
        return
    groups = defaultdict[str, set[str]](set)
    for writer in session_actors_in(found["actors"]).values():
        for group, workers in writer["workers"].items():
            groups[group].update(workers)
    for group, names in sorted(groups.items()):
        if len(machines := {name.rpartition(":")[0] for name in names}) == 1:
            sentence = f"{group} has workers only on {min(machines)}, whose loss would stop its calls"
            remedy = "on Ray, one of them moves when another machine has room" if len(names) > 1 else ""
            yield kinds.WORKERS_TOGETHER.problem(sentence, remedy, group)


def _incomplete_groups(actors: Mapping[str, status_types.AnyActorStatus]) -> Iterator[kinds.HealthProblem]:
    """Report groups that lack workers, as when Ray gives one up on a new node. A worker that any writer sees is not missing."""
    vacant: dict[str, int] = {}
    for writer in session_actors_in(actors).values():
        for group, count in writer["vacant_slots"].items():
            vacant[group] = min(count, vacant.get(group, count))
    for group, count in sorted(vacant.items()):
        if count:
            yield kinds.WORKERS_MISSING.problem(
                f"{group} has {counted(count, 'worker')} fewer than were deployed", subject=group
            )


def _copies_together(found: status_types.SystemStatus) -> Iterator[kinds.HealthProblem]:
    """Report copies that share a machine. That happens after the loss of another one, and no copy then counts as missing."""
    supervisor = leading(found["actors"])
    if supervisor is None:
        return
    homes = {host for name, host in supervisor["machines"].items() if name.startswith("store-")}
    homes -= {*supervisor["drained"]}
    at = {one["name"]: one["url"] or machine_of(one["address"]) for one in found["stores"]}
    crowded = []
    for partition in found["partitions"]:
        places = [at[name] for name in partition["stores"] if name in at]
        if len({*places}) < min(len(places), len(homes)):
            crowded.append(partition["partition"])
    if crowded:
        which = f"partition {crowded[0]} has" if len(crowded) == 1 else f"partitions {str(crowded)[1:-1]} have"
        yield kinds.COPIES_TOGETHER.problem(f"{which} several copies on one machine, whose loss would stop acks")


def missing_actors(found: status_types.SystemStatus) -> Iterator[kinds.HealthProblem]:
    missing, supervisor = found["missing"], leading(found["actors"])
    if not missing:
        return
    if supervisor is None:
        remedy = (
            "Ray restarts a Supervisor within seconds, which restarts the other actors; "
            f"if that does not happen, Ray's head is down: `{restart_command(found)}`"
        )
    elif any(head_problems(found)):
        remedy = "nothing restarts until Ray's head is back"
    else:
        states = {name: supervisor["watched"].get(name, "").partition(";")[0] for name in missing}
        missing = [f"{name} ({state})" if state else name for name, state in states.items()]
        remedy = "Ray restarts an actor within a few seconds if its machine is up"
        if hung := [str(supervisor["processes"].get(name, "PID")) for name, state in states.items() if state == "connected"]:
            kill = f"kill -9 {' '.join(hung)}"
            remedy = f"an actor that is still connected is hung, so run `{kill}` on its machine, and Ray restarts it"
    yield kinds.ACTORS_MISSING.problem(f"not responding: {', '.join(missing)}", remedy)


def _silent_gateways(found: status_types.SystemStatus) -> Iterator[kinds.HealthProblem]:
    if silent := [one["name"] for one in found["gateways"] if one["state"] == "silent"]:
        sentence = f"{counted(len(silent), 'gateway')} stopped reporting without a clean stop ({', '.join(silent)})"
        yield kinds.GATEWAY_SILENT.problem(sentence, "see its output, and start it again unless another has replaced it")


def voters_in_words(register: status_types.RegisterStatus) -> str:
    gone, voting = register["gone"], register["answering"]
    absent = [f"{name} ({gone[name]})" if name in gone else name for name in register["stores"] if name not in voting]
    return f"formed by {', '.join(register['stores'])}" + (f"; missing: {', '.join(absent)}" if absent else "")


def _unavailable_in_words(register: status_types.RegisterStatus, missing: Sequence[str], named: Sequence[object]) -> str:
    if status_types.STILL_STARTING in register["gone"].values():
        return "UNAVAILABLE until a majority has started"
    unresponsive = {*register["stores"], *(name for name in missing if name.startswith("store-"))} - {*register["answering"]}
    rescue = shell_command_line("rescue", *named, *(word for name in sorted(unresponsive) for word in ("--lost", name)))
    return f"UNAVAILABLE until a majority returns with its data; if the stores are permanently lost: `{rescue}`"


def margins_in_words(found: status_types.Margins) -> str:
    def describe(one: status_types.Margin) -> str:
        if one["in_turn"] is None:
            return "already stopped"
        return f"{one['in_turn']} one after another, {one['at_once']} at once" if one["in_turn"] else "none"

    return f"before acks stop: {describe(found['acks'])}; before the metadata quorum stops: {describe(found['register'])}"


def clock_problems(found: status_types.SystemStatus) -> Iterator[kinds.HealthProblem]:
    for one in found["partitions"]:
        if (ahead_s := one["clock_ahead_s"] or 0) > kinds.CLOCK_ERROR_S_MAX:
            sentence = f"partition {one['partition']}: new messages get timestamps {_span(ahead_s)} ahead of the stores' clocks"
            remedy = "check the clocks with `trilogue doctor`; message ages are still computed correctly"
            yield kinds.CLOCK.problem(sentence, remedy, one["actor"] or "")
    for store in found["stores"]:
        if abs(jump_s := store["clock_jump_s"]) > kinds.CLOCK_ERROR_S_MAX:
            jump = f"{'ahead' if jump_s > 0 else 'back'} by {_span(abs(jump_s))}"
            remedy = "check that the new time is correct, because it is accepted after ten minutes"
            yield kinds.CLOCK.problem(f"{store['name']}: its machine's clock has jumped {jump}", remedy, store["name"])


def _span(seconds: float) -> str:
    return str(datetime.timedelta(seconds=round(seconds)))


def low_priority(actors: Mapping[str, status_types.AnyActorStatus]) -> Iterator[kinds.HealthProblem]:
    niceness = max((one["niceness"] for one in actors.values() if one["role"] != "supervisor"), default=0)
    if niceness > 0:
        yield kinds.LOW_PRIORITY.problem(f"the actors run at niceness {niceness}, so busy programs starve them")
