"""Describe the problems in a system's status, and what to do about them, for `status`, `top` and `doctor`."""

from __future__ import annotations

import datetime
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from trilogue.actors.protocol.ids import PARTITIONS_MAX
from trilogue.actors.protocol.retention_policy import RULES_SINCE
from trilogue.actors.status import SessionActorStatus
from trilogue.cluster.changes import balance_in_words, copies_in_words, division_in_words, partitions_command
from trilogue.cluster.config.descriptions import grace_in_words
from trilogue.cluster.config.placement import machine_of
from trilogue.cluster.locate import restart_command
from trilogue.cluster.status import backfilling_replicas, former_actors, leading, record_in, session_actors_in
from trilogue.cluster.status_types import (
    STILL_STARTING,
    AnyActorStatus,
    Margin,
    Margins,
    RegisterStatus,
    RunFacts,
    SystemStatus,
)
from trilogue.cluster.terminal import shell_command_line

CLOCK_SHOWN_S: Final = 5
MACHINES_TO_LOSE_ONE: Final = 3
SATURATED_CORES: Final = 0.85
RETENTION_BEHIND_SHOWN_S: Final = 60


def warnings_in_words(found: SystemStatus) -> list[str]:
    """Return the warnings that `trilogue status` prints below its tables."""
    warnings = [*clocks_in_words(found), niceness_in_words(found["actors"]), head_in_words(found), missing_in_words(found)]
    retention = [retention_in_words(found["actors"]), *_overdue_retention(found["actors"])]
    return [
        *filter(
            None,
            [
                *warnings,
                *retention,
                *_full_partitions(found["actors"]),
                *crowded_groups_in_words(found),
                move_in_words(found),
                copies_in_words(found),
                division_in_words(found),
                balance_in_words(found),
                saturation_in_words(found),
                grace_in_words(record_in(found), found["data"]),
            ],
        )
    ]


def problems_in_words(found: SystemStatus) -> list[str]:
    """Describe all current problems, the most severe first."""
    register, problems = found["register"], list[str]()
    if (register["may_lose"] or 0) < 0:
        problems.append(f"the metadata quorum is {register_in_words(register, found['missing'])}")
    problems += (f"partition {one['partition']}: {one['state']}" for one in found["partitions"] if one["state"] != "open")
    problems += _full_partitions(found["actors"])
    problems += (f"{one['name']}: {one['state']}" for one in found["stores"] if one["state"] != "open")
    if head := head_in_words(found):
        problems.append(head)
    if move := move_in_words(found):
        problems.append(move)
    if found["missing"]:
        problems.append(f"not responding: {', '.join(found['missing'])}")
    for name, actor in found["actors"].items():
        if actor["role"] == "session":
            problems += _problems_of_writer(actor)
        elif actor["role"] == "store" and actor.get("frames_bad"):
            problems.append(f"{name} has damaged frames, which are being restored from other stores")
    problems += filter(None, [retention_in_words(found["actors"]), *_overdue_retention(found["actors"])])
    if found.get("division", {}).get("problem"):
        problems.append(division_in_words(found))
    return [*problems, *clocks_in_words(found)]


def saturation_in_words(found: SystemStatus) -> str:
    """Advise more partitions if a SessionActor uses all of its core, and return an empty string otherwise."""
    writers = session_actors_in(found["actors"]).values()
    busy = sorted(one["partition"] or 0 for one in writers if one.get("busy_cores", 0) >= SATURATED_CORES)
    if not busy or "division" in found or 2 * len(found["partitions"]) > PARTITIONS_MAX:
        return ""
    which = f"partition {busy[0]} is" if len(busy) == 1 else f"partitions {', '.join(map(str, busy))} are"
    more = partitions_command(found, 2 * len(found["partitions"]))
    return f"{which} limited by the one core of its SessionActor: if cores are idle and many sessions are busy, run `{more}`"


def _problems_of_writer(one: SessionActorStatus) -> Iterator[str]:
    if one["state"] == "open" and one.get("whole_copies", 0) < one.get("copies_wanted", 0):
        replicas = backfilling_replicas(one)
        filling = f"; {', '.join(replicas)} is being backfilled" if replicas else ""
        yield f"partition {one['partition']} has {one['whole_copies']} of {one['copies_wanted']} copies{filling}"
    if one.get("is_paused"):
        yield f"partition {one['partition']} is throttling its clients: the stores cannot keep up"


def _full_partitions(actors: Mapping[str, AnyActorStatus]) -> Iterator[str]:
    """Describe the partitions that a full store stops, in one line for each such store."""
    stopped: dict[str, list[int]] = {}
    for one in session_actors_in(actors).values():
        if refusal := one.get("refuses_messages"):
            stopped.setdefault(refusal, []).append(one["partition"] or 0)
    for refusal, numbers in stopped.items():
        which = f"partition {numbers[0]} takes" if len(numbers) == 1 else f"partitions {str(sorted(numbers))[1:-1]} take"
        yield f"{which} no new messages, because {refusal}"


def retention_in_words(actors: Mapping[str, AnyActorStatus]) -> str:
    """Return advice if retention is paused until some actors are upgraded, and an empty string otherwise."""
    old = {name for one in session_actors_in(actors).values() for name in one.get("retention_waits_for", ())}
    at_risk = "states and read positions"
    if any(map(_knows_of_rules, actors.values())):
        old |= {name for name, one in actors.items() if one.get("version", 0) < RULES_SINCE}
        at_risk = "messages that the rules keep"
    return f"retention is paused, because it would delete {at_risk}: upgrade {', '.join(sorted(old))}" if old else ""


def _overdue_retention(actors: Mapping[str, AnyActorStatus]) -> Iterator[str]:
    """Describe each partition whose retention is behind, unless `retention_in_words` explains that."""
    for one in session_actors_in(actors).values():
        if (behind_s := one.get("retention_behind_s", 0)) > RETENTION_BEHIND_SHOWN_S and not one.get("retention_waits_for"):
            why = one.get("retention_problem") or "its stores are slow, or accept no writes"
            yield f"partition {one['partition']}: retention is {_span(behind_s)} behind, so expired messages remain ({why})"


def _knows_of_rules(actor: AnyActorStatus) -> bool:
    if actor["role"] == "supervisor":  # A Supervisor of an earlier release passes the rules on in its record.
        return bool(actor.get("keep_rules")) or "keep_rules" in actor.get("record", ())
    return actor["role"] == "session" and bool(actor.get("keep_rules"))


def head_in_words(found: RunFacts) -> str:
    """Return advice if the Ray head node does not respond, and an empty string otherwise."""
    ray = found.get("ray")
    if ray is None or ray.get("answers") is not False:
        return ""
    silent = f"Ray's head at {ray['address']} does not respond"
    if ray["temp_dir"]:
        return f"{silent}, and Ray stops all actors a minute after losing it: `{restart_command(found)}`"
    return (
        f"{silent}, so no actor, worker or gateway can restart, and no setting can change. Bring it back with its tables, as "
        "`trilogue node` does: an empty head stops all actors. `trilogue doctor` warns if the nodes do not wait for it. "
        "If it is permanently lost, start another Ray beside the old nodes, and run `trilogue up --move --ray-address NEW`"
    )


def move_in_words(found: SystemStatus) -> str:
    """Return advice if a move to another Ray is unfinished, and an empty string otherwise."""
    if not (former := former_actors(found)):
        return ""
    return f"the former Ray still runs {', '.join(former)}: `trilogue up --move --ray-address NEW` continues the move"


def crowded_groups_in_words(found: SystemStatus) -> list[str]:
    """Warn of each group whose workers are all on one machine, if the system itself could survive the loss of that machine."""
    if len({machine_of(one["address"]) for one in found["stores"]}) < MACHINES_TO_LOSE_ONE:
        return []
    groups = defaultdict[str, set[str]](set)
    for writer in session_actors_in(found["actors"]).values():
        for group, workers in writer.get("workers", {}).items():
            groups[group].update(workers)
    warnings = []
    for group, names in sorted(groups.items()):
        if len(machines := {name.rpartition(":")[0] for name in names}) == 1:
            advice = "on Ray, one of them moves when another machine has room" if len(names) > 1 else "run two or more"
            warnings.append(f"{group} has workers only on {min(machines)}, whose loss would stop its calls: {advice}")
    return warnings


def missing_in_words(found: SystemStatus) -> str:
    """Describe which actors do not respond, why, and what to do. Return an empty string if all respond."""
    missing, supervisor = found["missing"], leading(found["actors"])
    if not missing:
        return ""
    if supervisor is None:
        return (
            f"not responding: {', '.join(missing)}. Ray restarts a Supervisor within seconds, which restarts the other actors; "
            f"if that does not happen, Ray's head is down: `{restart_command(found)}`"
        )
    if head_in_words(found):
        return f"not responding: {', '.join(missing)}. Nothing restarts until Ray's head is back"
    states = {name: supervisor["watched"].get(name, "").partition(";")[0] for name in missing}
    hanging = [str(supervisor["processes"].get(name, "PID")) for name, state in states.items() if state == "connected"]
    text = f"not responding: {', '.join(f'{name} ({state})' if state else name for name, state in states.items())}"
    if hanging:
        kill = f"kill -9 {' '.join(hanging)}"
        return f"{text}. An actor that is still connected is hung: run `{kill}` on its machine, and Ray restarts it"
    return f"{text}. Ray restarts an actor within a few seconds if its machine is up"


def register_in_words(register: RegisterStatus, missing: Sequence[str] = (), named: Sequence[object] = ()) -> str | None:
    """Describe the metadata quorum: its voters, the missing ones, and what to do if it has lost its majority.

    `named` is the `--data` or `--address` option to repeat in the suggested command.
    """
    if not register["charter"]:
        return None
    gone, voting = register["gone"], register["answering"]
    absent = [f"{name} ({gone[name]})" if name in gone else name for name in register["stores"] if name not in voting]
    text = f"formed by {', '.join(register['stores'])}" + (f"; missing: {', '.join(absent)}" if absent else "")
    if (register["may_lose"] or 0) < 0:
        unresponsive = {*register["stores"], *(name for name in missing if name.startswith("store-"))} - {*voting}
        if STILL_STARTING in gone.values():
            return f"{text}: UNAVAILABLE until a majority has started"
        rescue = shell_command_line("rescue", *named, *(word for name in sorted(unresponsive) for word in ("--lost", name)))
        text += f": UNAVAILABLE until a majority returns with its data; if the stores are permanently lost: `{rescue}`"
    return text


def margins_in_words(found: Margins) -> str:
    """Describe in one line how many more stores can be lost."""

    def describe(one: Margin) -> str:
        if one["in_turn"] is None:
            return "already stopped"
        return f"{one['in_turn']} one after another, {one['at_once']} at once" if one["in_turn"] else "none"

    return f"before acks stop: {describe(found['acks'])}; before the metadata quorum stops: {describe(found['register'])}"


def clocks_in_words(found: SystemStatus) -> list[str]:
    """Return a warning for each clock that is off by `CLOCK_SHOWN_S` or more."""
    ahead = [
        f"partition {one['partition']}: new messages get timestamps {_span(ahead_s)} ahead of the stores' clocks; "
        "message ages are still computed correctly"
        for one in found["partitions"]
        if (ahead_s := one.get("clock_ahead_s") or 0) >= CLOCK_SHOWN_S
    ]
    jumped = [
        f"{one['name']}: its machine's clock has jumped {'ahead' if one['clock_jump_s'] > 0 else 'back'} by "
        f"{_span(abs(one['clock_jump_s']))}; the new time is accepted after ten minutes. Check that it is correct"
        for one in found["stores"]
        if abs(one["clock_jump_s"]) >= CLOCK_SHOWN_S
    ]
    return ahead + jumped


def _span(seconds: float) -> str:
    return str(datetime.timedelta(seconds=round(seconds)))


def niceness_in_words(actors: Mapping[str, AnyActorStatus]) -> str:
    """Return a warning if stores or SessionActors run with a positive `nice` value, and an empty string otherwise."""
    niceness = max((one.get("niceness", 0) for one in actors.values() if one["role"] != "supervisor"), default=0)
    if niceness <= 0:
        return ""
    return (
        f"the actors run at niceness {niceness}: busy programs starve them; start Ray with RAY_worker_niceness=0 on each node, "
        "and not under `nice`"
    )
