"""Formats the output of `trilogue timeline`. The lines are escaped when they are printed."""

import json
from collections.abc import Iterator, Sequence
from typing import Final

from trilogue.cli.commands.sessions import local_time
from trilogue.cluster.health.groups import choices_in_words
from trilogue.cluster.terminal import shell_command_line
from trilogue.durable.management.statuses import UNFINISHED, CallStatus
from trilogue.durable.management.timeline.building import ScheduleEntry, Timeline, TimelineEntry
from trilogue.durable.management.timeline.steps import Value
from trilogue.durable.workers.awaiting.sleeping_calls import WaitStatus

VALUE_CHARACTERS_MAX: Final = 200
_INDENT: Final = " " * 8
_NEXT_COMMANDS: Final = {
    CallStatus.PARKED: ("retry", "skip"),
    CallStatus.RETRYING: ("retry", "skip"),
    CallStatus.FAILING: ("retry", "skip"),
    CallStatus.HUNG: ("skip",),
    CallStatus.PAUSED: ("unpause",),
}


def timeline_lines(timeline: Timeline, named: Sequence[object]) -> list[str]:
    """Return the calls, oldest first, then the schedules and the actor's status. The options in `named` name the system."""
    session, group, status = timeline["session"], timeline["group"], timeline["status"]
    if not timeline["last_seq"]:
        return [f"{session} has had no call"]
    lines = []
    if timeline["older"] is not None:
        lines.append(f"earlier calls: --before {timeline['older']}")
    elif timeline["first_seq"] > 1:
        lines.append(f"the calls before {timeline['first_seq']} are deleted")
    for entry in reversed(timeline["entries"]):
        lines += _entry_lines(entry)
    if timeline["failures_more"]:
        lines.append("some failures are not shown: `trilogue calls --status failed` lists those that can be resumed")
    lines += map(_schedule_line, timeline["schedules"])
    if timeline["schedules_more"]:
        lines.append(f"{timeline['schedules_more']:,} later schedules are not shown")
    reason = f" ({timeline['reason']})" if timeline["reason"] else ""
    worker = f", and {group} has no worker" if timeline["has_worker"] is False else ""
    commands = [shell_command_line("handlers", what, *named, names=[session]) for what in _NEXT_COMMANDS.get(status, ())]
    advice = ": " + " or ".join(f"`{command}`" for command in commands) if commands else ""
    if status == CallStatus.PARKED and timeline["needs_choice"]:
        advice = f": choose {choices_in_words([session], named)}; or `{commands[-1]}`"
    return [*lines, f"{session} is {status}{reason}{worker}{advice}"]


def _entry_lines(entry: TimelineEntry) -> Iterator[str]:
    when = "at an unknown time " if entry["at_ms"] is None else local_time(1000 * entry["at_ms"])
    kind = "" if entry["kind"] == "call" else f"{entry['kind']} "
    call = "" if entry["method"] is None else _call_text(entry["method"], entry["arguments"])
    yield f"{entry['seq'] or '-':>6}  {when}  {entry['caller'] or '?'}  {kind}{call} {entry['detail']}".rstrip()
    if (continues := entry["continues"]) is not None:
        yield f"{_INDENT}continues " + (f"call {continues['seq']}" if continues["seq"] else "a scheduled call")
        if continues["outcome_of"]:
            yield f"{_INDENT}did not run, and has the outcome of call {continues['outcome_of']}"
    for step in entry["steps"]:
        result = f": {_text_of(step['result'])}" if step["result"] else ""
        error = f" (error: {step['error']})" if step["error"] else ""
        tries = ""
        if "attempts" in step:
            tries = f" after attempt {step['attempts']}, the next at {local_time(1000 * step['retry_ms'])}"
        origin = f" (continues call {step['continues']})" if "continues" in step else ""
        origin += " (inherited)" if "is_inherited" in step else ""
        status = "has no recorded outcome" if step["status"] == "done" and not error else step["status"]
        yield f"{_INDENT}step {step['name']}{origin} {status}{tries}{result}{error}"
    yield from (_INDENT + note for note in entry["notes"])
    if entry["failure"] is not None and entry["failure"]["is_too_large"] and entry["seq"]:
        yield f"{_INDENT}to read them, try --before {entry['seq'] + 1} --limit 1"
    if entry["awaited_calls"] > 1 and entry["status"] in UNFINISHED:  # Children may outlive a call, which records no more.
        yield f"{_INDENT}{entry['awaited_calls_ended']:,} of {entry['awaited_calls']:,} awaited calls have ended"
    for signal in entry["signals"]:
        yield f"{_INDENT}signal {signal['name']} is not received yet: {_text_of(signal['value'])}"
    yield _INDENT + _outcome_text(entry)
    if entry["obstacle"] is not None:
        yield f"{_INDENT}because {entry['obstacle']['reason']}"
    if entry["failure"] is not None and entry["failure"]["is_refusal"]:
        yield f"{_INDENT}its error is a refusal:"
    if (failure := entry["error"]) is not None and entry["status"] not in (CallStatus.CANCELLED, CallStatus.STOPPED):
        is_retry = entry["status"] == CallStatus.RETRYING and entry["retry_ms"] is None
        if is_retry or entry["status"] in (CallStatus.SUCCEEDED, CallStatus.RUNNING, CallStatus.SUSPENDED):
            yield f"{_INDENT}earlier error:"
        text = failure["traceback"] or f"{failure['type']}: {failure['message']}"
        yield from (f"{_INDENT}| {line}" for line in text.split("\n"))


def _outcome_text(entry: TimelineEntry) -> str:
    text: str = "done: its outcome is no longer stored" if entry["status"] == CallStatus.DONE else entry["status"]
    if entry["result"] is not None:
        text += f": {_text_of(entry['result'])}"
    if entry["running_s"] is not None:
        text += f" for {entry['running_s']:.0f} s"
    if (entry["attempts"] or 0) > 1:
        text += f", {entry['attempts']} attempts"
    if entry["retry_ms"] is not None:
        text += f", the next at {local_time(1000 * entry['retry_ms'])}"
    if (failure := entry["failure"]) is not None:
        text += f", resumed as {failure['resumed_as']}" if failure["resumed_as"] else ", closed" if failure["is_closed"] else ""
    if entry["is_stopping"]:
        text += ", being stopped"
    if entry["wait"] is not None:
        text += f": {wait_text(entry['wait'])}"
    return text


def wait_text(wait: WaitStatus) -> str:
    kinds = {"sleep": wait["sleeps"], "signal": wait["signals"], "actor": wait["actors"]}
    awaited = ", ".join(f"{kind} {name!r}" for kind, names in kinds.items() for name in names)
    since = f" since {local_time(1000 * wait['since_ms'])}" if wait["since_ms"] else ""
    until = f" until {local_time(1000 * wait['until_ms'])}" if wait["until_ms"] else ""
    return f"waits for {awaited}{since}{until}"


def _schedule_line(schedule: ScheduleEntry) -> str:
    name = "" if schedule["name"] is None else f"name {schedule['name']}"
    call = _call_text(schedule["method"], schedule["arguments"])
    details = ", ".join(part for part in (name, schedule["rhythm"]) if part not in ("", "once"))
    return f"{'due':>6}  {local_time(1000 * schedule['due_ms'])}  {schedule['caller'] or 'itself'}  {call} {details}".rstrip()


def _call_text(method: str, arguments: dict[str, Value]) -> str:
    return f"{method}({', '.join(f'{name}={_text_of(value)}' for name, value in arguments.items())})"


def _text_of(value: Value) -> str:
    if "json" not in value:
        return f"<{value['omitted_bytes']:,} bytes>"
    text = json.dumps(value["json"], ensure_ascii=False)
    return text if len(text) <= VALUE_CHARACTERS_MAX else f"{text[:VALUE_CHARACTERS_MAX]}…"
