"""`trilogue call`, `result`, `progress`, `state`, `timeline`, `calls` and `classes`. Results and states are printed as JSON."""

import re
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from trilogue.actors.printable import printable_block
from trilogue.actors.protocol.errors import UsageError
from trilogue.cli.commands import failed_calls, options, sessions
from trilogue.cli.commands.options import Address, Commands, Data, Json, option, seconds_option
from trilogue.cli.commands.output import FAILURE, end_with, json_lines, print_table
from trilogue.cluster.running.locate import locate
from trilogue.cluster.terminal import json_text, reporting_interruption, run, shell_command_line, write_lines
from trilogue.commits.calls.continuations import resumed_text

if TYPE_CHECKING:
    from trilogue.durable.catalogue.entries import ClassDescription, Schema

app = Commands()
WAITS_SHOWN_MAX: Final = 3

Actor = Annotated[str, typer.Argument(metavar="ACTOR", help="The actor as CLASS/ID, such as Order/4.")]
Seq = Annotated[str, typer.Argument(metavar="SEQ", help="The call's seq.")]
Shifted = Annotated[str | None, typer.Argument(metavar="", hidden=True)]
"""The further word of a command whose actor is written as two words."""
Timeout = Annotated[float, seconds_option("How long to wait, such as 10 (seconds), 500ms or 2m.", least=0.001, most=86_400)]


@app.command(help="Call a method of a durable actor, and print its result. Exit code 1: the call failed, or may still run.")
def call(
    actor: Actor,
    method: Annotated[str, typer.Argument(metavar="METHOD", help="The method; `trilogue classes` lists them.")],
    shifted: Shifted = None,
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NAME=VALUE]...", help="The arguments, or one JSON object; - reads that from standard input."),
    ] = None,
    key: Annotated[str | None, option("KEY", "For 24 hours, a repeated call gets the original's result.", "--key")] = None,
    timeout: Timeout = 60.0,
    no_wait: Annotated[bool, options.flag("Only store the call; `trilogue result` fetches its result.", "--no-wait")] = False,
    one_way: Annotated[bool, options.flag("Only store the call, and keep no result.", "--one-way")] = False,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cli.operations import actor_calls

    if no_wait and one_way:
        raise UsageError("--no-wait keeps the call's result, and --one-way does not: pass only one of them")
    class_name, actor_id, (method, *words) = _parsed(
        [actor, method, shifted, *(words or ())], "METHOD [NAME=VALUE]...", 1, None
    )
    system = locate(address, data)
    with reporting_interruption("reading standard input", "nothing was sent"):
        given: list[str] | list[bytes] = [options.read_standard_input()] if words == ["-"] else words
    mode: actor_calls.Mode = "one-way" if one_way else "start" if no_wait else "wait"
    wanted = actor_calls.CommandLineCall(class_name, actor_id, method, given, mode, key)
    with reporting_interruption("waiting for the call", "it may still run, so repeat it only with the same --key"):
        report = run(actor_calls.call(system, wanted, timeout))

    def fetch_command(seq: int) -> str:
        return shell_command_line("result", *options.named_by(address, data), names=(f"{class_name}/{actor_id}", seq))

    _end_call(report, json, None if one_way else fetch_command)


@app.command(help="Wait for the result of a stored call, and print it. Exit code 1: the call failed, or has no result yet.")
def result(
    actor: Actor,
    seq: Seq,
    shifted: Shifted = None,
    timeout: Timeout = 60.0,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cli.operations import actor_calls

    wanted = _stored_call(actor, seq, shifted)
    with reporting_interruption("waiting for the result"):
        report = run(actor_calls.result(locate(address, data), *wanted, timeout))
    _end_call(report, json, None)


@app.command(help="Print the status of a stored call, what it waits for, and its last event.")
def progress(
    actor: Actor, seq: Seq, shifted: Shifted = None, address: Address = None, data: Data = None, json: Json = False
) -> None:
    from trilogue.cli.operations import actor_calls

    wanted = _stored_call(actor, seq, shifted)
    with reporting_interruption("reading the call's progress"):
        report = run(actor_calls.progress(locate(address, data), *wanted))
    lines = [f"status      {report['status']}"]
    lines += [f"waits for   {', '.join(report['waits_for'])}"] if report["waits_for"] else []
    lines += [f"due         {sessions.local_time(1000 * report['due_ms'])}"] if report["due_ms"] else []
    lines += [f"last event  {json_text(report['last_event']['value'])}"] if report["last_event"] else []
    end_with(report, json, lines)


@app.command(help="Print the committed state of an actor, or of a handler's session. Exit code 1: it has none.")
def state(
    name: Annotated[str, typer.Argument(metavar="ACTOR|SESSION", help="An actor such as Order/4, or a session's id.")],
    actor_id: Shifted = None,
    group: Annotated[str | None, option("APP", "The app, if several handle the session.", "--group")] = None,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cli.commands.timeline_text import wait_text
    from trilogue.cli.operations import actor_calls

    with reporting_interruption("reading the state"):
        report = run(actor_calls.state(locate(address, data), name, actor_id, group, shortens=not json))
    if "wait" in report and not json:
        write_lines(f"trilogue: this state precedes a call that {wait_text(report['wait'])}", stderr=True)
    end_with(report, json, json_lines(report["state"]))


@app.command(help="Print an actor's latest calls with their outcomes, attempts, steps and tracebacks, and its schedules.")
def timeline(
    actor: Actor,
    shifted: Shifted = None,
    limit: Annotated[int, option("N", "Print at most N calls.", min=1, max=1_000)] = 20,
    before: Annotated[int | None, option("SEQ", "Print the calls before this seq.", min=1)] = None,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cli.commands.timeline_text import timeline_lines
    from trilogue.cli.operations import actor_calls

    class_name, actor_id, _ = _parsed([actor, shifted], "", 0, 0)
    with reporting_interruption("reading the timeline"):
        found = run(actor_calls.timeline(locate(address, data), class_name, actor_id, before, limit, shortens=not json))
    end_with(found, json, timeline_lines(found, options.named_by(address, data)))


@app.command(help="List the first unfinished call of each actor and what it waits for, or the calls that have failed.")
def calls(
    only: Annotated[str | None, typer.Argument(metavar="[CLASS|ACTOR]", help="Only this class, or this actor.")] = None,
    status: Annotated[
        str | None,
        option(
            "STATUS",
            "Only waiting, running, hung, suspended, failing, retrying, parked or paused calls. "
            "With failed, list instead the calls that have ended with an error or were skipped, and can be resumed.",
            "--status",
        ),
    ] = None,
    waits_for: Annotated[
        str | None, option("KIND[:NAME]", "Only calls that wait for a signal, sleep, actor or limit, such as signal:approval.")
    ] = None,
    limit: Annotated[int, option("N", "Print at most N calls.", min=1, max=1_000_000)] = 100,
    method: failed_calls.Method = None,
    error_type: failed_calls.ErrorType = None,
    since: failed_calls.Since = None,
    until: failed_calls.Until = None,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cli.operations import actor_calls
    from trilogue.durable.management.unfinished_calls import FAILED, CallQuery

    actor = only if only and "/" in only else None
    class_name = actor.partition("/")[0] if actor else only
    selection = failed_calls.CallOptions(class_name, method, error_type, since, until)
    failed_calls.need_failed_status([name for name in selection.options() if name not in ("--class", "--method")], status)
    query = CallQuery(
        {}, status, waits_for, None, lambda _, session: actor in (None, session), method, error_type, since, until
    )
    with reporting_interruption("listing the calls"):
        report = run(actor_calls.calls(locate(address, data), class_name, query, limit))
    if status == FAILED:
        show = partial(failed_calls.print_failed_calls, selection=selection, named=options.named_by(address, data), actor=actor)
        end_with(report, json, show if report["calls"] else "no failed call matches")
    end_with(report, json, _print_calls if report["calls"] else "no unfinished call matches")


@app.command(help="List the actor classes and their methods. --json includes the JSON Schemas.")
def classes(
    class_name: Annotated[str | None, typer.Argument(metavar="[CLASS]", help="Only this class.")] = None,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cli.operations import actor_calls

    with reporting_interruption("reading the catalogue"):
        found = run(actor_calls.classes(locate(address, data), class_name))
    listed = [{**one._asdict(), "methods": {name: it._asdict() for name, it in one.methods.items()}} for one in found]
    lines = [line for one in found for line in _lines_of(one)]
    end_with({"classes": listed}, json, lines or "there are no actor classes: start an app that has one")


def _parsed(given: list[str | None], form: str, least: int, most: int | None) -> tuple[str, str, list[str]]:
    """Return an actor's class and id, and the `least` to `most` words after them. No class has a slash in its name."""
    first, *rest = (word for word in given if word is not None)
    class_name, *words = *first.split("/", 1), *rest
    if len(words) <= least or (most is not None and len(words) > most + 1):
        raise UsageError(f"write {f'CLASS/ID {form}'.strip()}, where CLASS/ID is an actor such as Order/4")
    return class_name, words[0], words[1:]


def _stored_call(*given: str | None) -> tuple[str, str, int]:
    class_name, actor_id, [seq] = _parsed([*given], "SEQ", 1, 1)
    if not re.fullmatch(r"[0-9]{1,20}", seq):
        raise UsageError(f"{seq!r:.100} is no SEQ: give the call's number, which `trilogue timeline` shows")
    return class_name, actor_id, int(seq)


def _end_call(report: dict[str, Any], json: bool, fetch_command: Callable[[int], str] | None) -> None:
    """Print a call's report. `fetch_command` returns the command to suggest for fetching the result of a seq."""
    is_ok = not report.keys() & {"error", "timeout"}
    if json or "result" in report:
        end_with(report, json, json_lines(report.get("result")), is_ok)
    if error := report.get("error"):
        lines = printable_block(error["traceback"]).split("\n") if error["traceback"] else []
        lines.append(f"trilogue: the call has failed: {error['type']}: {error['message']}")
        lines += [resumed_text(error["resumed_as"])] if "resumed_as" in error else []
    else:
        fetch = f"; `{fetch_command(report['seq'])}` fetches its result" if fetch_command else ""
        if is_ok:
            end_with(report, False, f"call {report['seq']} to {report['session']} is stored{fetch}")
        lines = [f"trilogue: {report['timeout']}{fetch}"]
    write_lines(*lines, stderr=True)
    raise typer.Exit(FAILURE)


def _print_calls(report: dict[str, Any]) -> None:
    from trilogue.durable.management.statuses import HELD_UP, CallStatus

    def row(one: dict[str, Any]) -> tuple[bool, list[object]]:
        waits = ", ".join(one["waits_for"][:WAITS_SHOWN_MAX]) + (", …" if one["waits_for"][WAITS_SHOWN_MAX:] else "")
        if one.get("needs_choice"):
            waits = "--anyway or --afresh"
        times = (one[key] and sessions.local_time(1000 * one[key]) for key in ("at_ms", "due_ms"))
        cells = [one["class"], one["id"], one["seq"], one["method"], one["status"], waits, *times, one["queued"]]
        return one["status"] not in HELD_UP or one["status"] == CallStatus.PAUSED, cells

    print_table(("class", "id", "seq", "method", "status", "waits for", "stored", "due", "queued"), map(row, report["calls"]))
    if report["more"]:
        write_lines("more calls match: raise --limit")


def _lines_of(described: ClassDescription) -> list[str]:
    lines = [f"{described.name} (app {described.group})  {_first_line(described.doc)}".rstrip()]
    for name, method in described.methods.items():
        parameters = ", ".join(
            f"{key}: {_type_of(schema)}" + ("" if key in method.required else f" = {_default_of(schema)}")
            for key, schema in method.parameters.items()
        )
        signature = (
            f"(…)  [Python only: {method.problem}]" if method.problem else f"({parameters}) -> {_type_of(method.result)}"
        )
        mark = ("  [read-only]" if method.is_read_only else "") + ("  [exposed]" if method.is_exposed else "")
        lines.append(f"  {name}{signature}{mark}  {_first_line(method.doc)}".rstrip())
    return lines


def _first_line(doc: str) -> str:
    return doc.partition("\n")[0]


def _default_of(schema: Schema) -> str:
    return json_text(schema["default"]) if "default" in schema else "…"


def _type_of(schema: Schema) -> str:
    if "$ref" in schema:
        return str(schema["$ref"]).rpartition("/")[2]
    if union := schema.get("anyOf") or schema.get("oneOf"):
        return " | ".join(dict.fromkeys(map(_type_of, union)))
    if "enum" in schema or "const" in schema:
        return " | ".join(map(json_text, schema.get("enum") or [schema.get("const")]))
    if isinstance(schema.get("items"), dict):
        return f"[{_type_of(schema['items'])}]"
    return str(schema.get("format") or schema.get("type") or "any")
