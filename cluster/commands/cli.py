"""The command line: `trilogue` and `python -m trilogue.cluster`.

This module defines the commands, their options and the exit codes: 0 success, 1 failure or failed check, 2 usage error, 130
interrupted. An error is one line on standard error, never a traceback. Each command imports its own slow modules. Command
groups (`handlers`, `tokens`, `bench`, and those of other packages) are loaded from the entry points `trilogue.commands`.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, NoReturn

import typer

from trilogue.actors.printable import printable_text
from trilogue.actors.protocol.errors import TrilogueError, Unavailable, UsageError, counted
from trilogue.actors.protocol.limits import LOG_EVENTS_MAX
from trilogue.cluster.commands import gateway_command
from trilogue.cluster.commands.options import Address, Data, Json, Session, named_path
from trilogue.cluster.commands.options import flag as _flag
from trilogue.cluster.commands.options import option as _option
from trilogue.cluster.commands.quantity_options import days_option, seconds_option
from trilogue.cluster.config.quantities import UnitWarning
from trilogue.cluster.terminal import (
    INTERRUPTED,
    Interrupted,
    json_text,
    prepare_streams,
    reporting_interruption,
    shell_command_line,
    silence,
    stop_once,
)
from trilogue.cluster.terminal import run as finish

if TYPE_CHECKING:
    from trilogue.cluster.admin.rescue import RescueFacts

__all__ = ["Address", "Data", "Json", "app", "end_with", "main", "named_by", "named_path", "run"]

PLUGINS: Final = "trilogue.commands"
FINE, NO, WRONG_USAGE = 0, 1, 2

app = typer.Typer(
    name="trilogue",
    help="Ordered, durable sessions on Ray: every message is on three disks before its sender gets the ack.",
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)


@app.callback(invoke_without_command=True)
def root(context: typer.Context, version: Annotated[bool, _flag("Show the version.", "--version")] = False) -> None:
    if version:
        from importlib.metadata import version as version_of

        typer.echo(f"trilogue {version_of('trilogue')}")
        raise typer.Exit(FINE)
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())
        raise typer.Exit(WRONG_USAGE)


@app.command(
    help="""Start the system, wait until every partition accepts messages, and leave it running.

    If it is already running, apply the options to it and wait. Exit code 1: a partition is not ready within --timeout.
    """
)
def up(
    partitions: Annotated[
        int | None, _option("N", "Number of partitions, fixed at the first start. Default: 4; up to 64 on a cluster.")
    ] = None,
    copies: Annotated[int | None, _option("N", "Number of stores that hold each message. Default: 3.")] = None,
    stores: Annotated[
        int | None,
        _option("N", "Number of stores; can only grow. Default: copies + 1; on 3 or more nodes, enough to lose any one node."),
    ] = None,
    store: Annotated[
        list[str] | None,
        _option(
            "URL", "A store's location: file://DIR, redis://HOST:PORT/DB or rediss://…. Repeat per store; replaces --stores."
        ),
    ] = None,
    spare_sessions: Annotated[
        int | None, _option("N", "Spare SessionActors. Default: 1; on a cluster, enough to replace those of any node.")
    ] = None,
    min_copies: Annotated[
        int | None, _option("N", "Fewest copies to continue with while stores are missing. Default: --copies.")
    ] = None,
    keep_for: Annotated[
        str | None,
        _option("TIME", "Delete messages older than TIME (30d, 2w, 1.5h, 90m). Stays in force until changed or `forever`."),
    ] = None,
    keep_bytes: Annotated[
        str | None,
        _option(
            "SIZE",
            "Delete a partition's oldest messages when it exceeds SIZE (50GiB, 50G, 500MB); `all` removes the limit. With "
            "--keep-for, whichever limit is reached first applies.",
        ),
    ] = None,
    data: Data = None,
    listen: Annotated[
        str | None,
        _option(
            "HOST:PORT",
            "The actors' host (0.0.0.0 allows remote clients) and first port (0: any). Default: 127.0.0.1:0; on a cluster, "
            "each machine's own address.",
        ),
    ] = None,
    ray_address: Annotated[
        str | None, _option("ADDR", "Join this Ray cluster (HOST:PORT of its head, or auto) instead of starting one.")
    ] = None,
    spread: Annotated[bool | None, typer.Option("--spread/--no-spread", hidden=True)] = None,
    name: Annotated[str | None, _option("NAME", "System name; needed for a second system on the same Ray cluster.")] = None,
    on: Annotated[
        list[str] | None,
        _option("WHAT", "Use only Ray nodes with this label (KEY=VALUE) or resource (NAME); repeatable. `any` uses all nodes."),
    ] = None,
    cpus: Annotated[float | None, _option("N", "CPUs that Ray reserves for each store and SessionActor. Default: 0.")] = None,
    memory: Annotated[
        str | None, _option("SIZE", "Memory that Ray reserves per store and SessionActor. Default: 1MiB.")
    ] = None,
    tls: Annotated[
        str | None, _option("DIR", "Certificate directory on each machine (see `trilogue certs`). Persists until `--tls off`.")
    ] = None,
    mutual: Annotated[bool | None, _flag("Require client certificates (mutual TLS).", "--mutual/--no-mutual")] = None,
    http: Annotated[
        str | None, _option("[HOST:]PORT", "Serve HTTP and the chat page on this machine, until `down` or `--http off`.")
    ] = None,
    http_key: gateway_command.Keys = None,
    http_origin: gateway_command.Origins = None,
    http_audience: gateway_command.Audiences = None,
    http_issuer: gateway_command.Issuers = None,
    http_leeway: gateway_command.Leeway = None,
    allow_tmpfs: Annotated[bool, _flag("Allow a data directory in RAM, which a power cut erases.", "--allow-tmpfs")] = False,
    timeout: Annotated[float, seconds_option("How long to wait for the start, such as 90 (seconds) or 5m.", least=1)] = 90.0,
    json: Json = False,
) -> None:
    from trilogue.cluster.admin import gateway_launcher as gateway
    from trilogue.cluster.admin import up_down
    from trilogue.cluster.commands import show
    from trilogue.cluster.config.settings import settings_of
    from trilogue.cluster.config.spread import spread_advice
    from trilogue.cluster.files import data_run_file

    if spread is not None:
        _deprecated("--spread" if spread else "--no-spread", spread_advice(spread))
    if store and stores not in (None, len(store)):
        raise UsageError(f"--stores {stores} and {counted(len(store), '--store option')} disagree: omit --stores")
    options = gateway.parse_up_http_options(http, http_key, http_origin, http_audience, http_issuer, http_leeway)
    settings = settings_of(
        partitions=partitions, copies=copies, stores=store or stores, spare_sessions=spare_sessions, min_copies=min_copies,
        keep_for=keep_for, keep_bytes=keep_bytes, data=data, listen=listen, allow_tmpfs=allow_tmpfs, name=name, on=on,
        cpus=cpus, memory=memory, tls=tls, mutual=mutual, spread=spread,
    )  # fmt: skip

    def left() -> str:
        if data_run_file(settings.data).exists():
            return f"it is at least partly running: `{shell_command_line('down', '--data', settings.data)}` stops it"
        return f"nothing is running, and the data is kept in {settings.data}"

    with reporting_interruption("starting the system", left), show.progress() as progress:
        outcome = up_down.up(settings, ray_address, timeout, progress)
        if http:
            outcome = outcome._replace(http=gateway.replace_gateway_actor(outcome.run, options))
    end_with(outcome.report, json, lambda _: show.started(outcome), True)


app.command(help=gateway_command.HELP)(gateway_command.gateway)


@app.command(help="Stop the system that `up` started. The data is kept. Exit code 0: nothing is running any more.")
def down(address: Address = None, data: Data = None, json: Json = False) -> None:
    from trilogue.cluster.admin import up_down
    from trilogue.cluster.commands import show

    with (
        reporting_interruption("stopping the system", "parts may still be running: repeat the command"),
        show.progress() as progress,
    ):
        ended = up_down.down(address, data, progress)
    said = f"stopped; the data is kept in {ended.data}" if ended is not None else "nothing was running"
    report = {"ended": ended is not None, "data": ended.data if ended is not None else None}
    end_with(report, json, lambda _: typer.echo(said), True)


@app.command(help="Show the state of every partition and store. Exit code 1 unless all are open and every actor responds.")
def status(address: Address = None, data: Data = None, json: Json = False) -> None:
    from trilogue.cluster.commands import show
    from trilogue.cluster.locate import locate
    from trilogue.cluster.status import gather, healthy

    with reporting_interruption("querying the actors' status"):
        found = finish(gather(locate(address, data)))
    end_with(found, json, lambda _: show.status(found, named_by(address, data)), healthy(found))


@app.command(help="Show a live view of problems, throughput and latency by partition, store and machine. Ctrl-C exits.")
def top(
    seconds: Annotated[int | None, seconds_option("Watch for TIME, then print one snapshot.", least=1, whole=True)] = None,
    address: Address = None,
    data: Data = None,
) -> None:
    from trilogue.cluster.commands.top import top as watch
    from trilogue.cluster.locate import locate

    with contextlib.suppress(KeyboardInterrupt):
        finish(watch(locate(address, data), seconds))


@app.command(help="Check clocks, disks, limits, versions, Ray and ports, even before `up`. Exit code 1: a fix is needed.")
def doctor(address: Address = None, data: Data = None, json: Json = False) -> None:
    from trilogue.cluster.admin.doctor import examine_machine, examine_system
    from trilogue.cluster.commands import show
    from trilogue.cluster.locate import data_unless_running, locate

    with reporting_interruption("running the checks"):
        resting = finish(data_unless_running(address, data))
        found = finish(examine_system(locate(address, data)) if resting is None else examine_machine(resting))
    topics, ok = [one.topic for one in found], not any(one.advice for one in found)
    found.sort(key=lambda one: (not one.advice, topics.index(one.topic)))
    end_with({"ok": ok, "findings": [one._asdict() for one in found]}, json, show.findings, ok)


@app.command(help="Print the event log of all machines, or only of this machine if the system is down.")
def logs(
    last: Annotated[int, _option("N", "Print the last N events.", min=1, max=LOG_EVENTS_MAX)] = 100,
    level: Annotated[str, _option("LEVEL", "Minimum level: info, warning or error.", "--level")] = "info",
    follow: Annotated[bool, _flag("Keep printing new events.", "--follow", "-f")] = False,
    json: Annotated[bool, _flag("Print one JSON object per event.", "--json")] = False,
    address: Address = None,
    data: Data = None,
) -> None:
    from trilogue.actors.runtime.event_log import LEVELS, line_of, read_logs
    from trilogue.cluster.admin.merged_logs import events_of
    from trilogue.cluster.locate import data_unless_running, locate

    if level.upper() not in LEVELS:
        raise UsageError(f"--level {level}: use info, warning or error")

    async def print_all(least: int, text_of: Callable[[Any], str]) -> None:
        resting = await data_unless_running(address, data)
        if resting is not None and (resting / "logs").is_dir() and not follow:
            for event in read_logs(resting / "logs", "", least, last):
                typer.echo(text_of(event))
            return
        async for event in events_of(locate(address, data), least, last, follow=follow):
            typer.echo(text_of(event))

    with reporting_interruption("waiting for events"):
        finish(print_all(LEVELS[level.upper()], json_text if json else line_of))


@app.command(help="Print or serve all metrics in Prometheus format, or write the Grafana dashboard and the alert rules.")
def metrics(
    listen: Annotated[str | None, _option("HOST:PORT", "Serve the metrics here, without authentication, until Ctrl-C.")] = None,
    grafana: Annotated[Path | None, _option("DIR", "Write the dashboard and the alert rules here.", parser=named_path)] = None,
    address: Address = None,
    data: Data = None,
) -> None:
    from trilogue.cluster.config.settings import split_listen
    from trilogue.cluster.locate import locate
    from trilogue.cluster.metrics.dashboard import write_files
    from trilogue.cluster.metrics.exporter import SystemCollector

    if grafana is not None:
        files = write_files(grafana)
        typer.echo(f"import {files['dashboard']} into Grafana, and add {files['alerts']} to the rule_files of Prometheus")
    if listen is not None:
        host, port = split_listen(listen)
        typer.echo(f"the metrics are at http://{SystemCollector(locate(address, data)).serve(host, port)}/metrics")
        with contextlib.suppress(KeyboardInterrupt):
            threading.Event().wait()
    elif grafana is None:
        typer.echo(SystemCollector(locate(address, data)).text(), nl=False)


@app.command(help="Issue or renew the TLS certificate of the system or of a client. Creates a private CA if needed.")
def certs(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory for the certificates.", parser=named_path)],
    client: Annotated[str | None, _option("NAME", "Issue a certificate for this client, for `up --mutual`.")] = None,
    days: Annotated[int, days_option("Validity, such as 90 (days), 2w or 1y.", least=1, most=3_650)] = 365,
    json: Json = False,
) -> None:
    from trilogue.cluster.admin.certs import issue

    made = issue(directory.absolute(), client, days)
    use = (
        f"TRILOGUE_TLS_DIR={made}"
        if client
        else f"copy it to each machine, then start with `{shell_command_line('up', '--tls', made)}`"
    )
    said = f"{made} is valid for {counted(days, 'day')}: {use}"
    end_with({"directory": str(made), "days": days}, json, lambda _: typer.echo(said), True)


@app.command(help="List the system's machines, with the actors and copies on each.")
def nodes(address: Address = None, data: Data = None, json: Json = False) -> None:
    from trilogue.cluster.admin.nodes import nodes as find
    from trilogue.cluster.commands import show
    from trilogue.cluster.locate import locate

    with reporting_interruption("querying the actors' locations"):
        found = finish(find(locate(address, data)))
    end_with(found, json, show.nodes, True)


@app.command(help="Move everything off a machine while the system runs, and wait until done. Exit code 1: not empty yet.")
def drain(
    machine: Annotated[str, typer.Argument(metavar="MACHINE", help="The machine's address in `trilogue nodes`.")],
    undo: Annotated[bool, _flag("Return the machine to service.", "--undo")] = False,
    timeout: Annotated[float, seconds_option("How long to wait, such as 600 (seconds) or 2h.", least=1)] = 3600.0,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cluster.admin import nodes
    from trilogue.cluster.commands import show
    from trilogue.cluster.locate import locate

    state = "the drain continues; `trilogue drain --undo` returns the machine to service"
    with reporting_interruption(f"draining {machine}", state), show.progress() as progress:
        found = finish(nodes.drain(locate(address, data), machine, undo=undo, timeout_s=timeout, progress=progress))
    end_with(found, json, lambda _: show.drained(machine, undo, named_by(address, data)), True)


@app.command(help="Send one message and wait until all its copies are stored. Exit code 1: it may still have been stored.")
def send(
    session: Session,
    text: Annotated[str, typer.Argument(metavar="TEXT", help="The message; - reads it from standard input.")],
    sender: Annotated[str | None, _option("NAME", "The sender's name. Default: the token's name, or your user name.")] = None,
    outbox: Annotated[
        Path | None,
        _option("FILE", "Keep the message in FILE until acked; the next send with FILE retries it.", parser=named_path),
    ] = None,
    timeout: Annotated[float, seconds_option("How long to wait for the ack, such as 10 (seconds), 500ms or 2m.")] = 10.0,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cluster.commands import session_commands as talk
    from trilogue.cluster.locate import locate

    known = locate(address, data)
    with reporting_interruption("reading standard input", "nothing was sent"):
        body = talk.read_standard_input() if text == "-" else text
    with reporting_interruption(
        "waiting for the ack", f"the message may have been stored; {talk.without_ack(known, session, outbox)}"
    ):
        ack = finish(talk.send(known, session, body, sender, outbox, timeout))
    where = f" on {ack.machines} machines" if ack.machines > 1 else ""
    said = f"{ack.session} {ack.seq}: stored on {counted(ack.copies, 'store')}{where}"
    end_with(ack._asdict(), json, lambda _: typer.echo(said), True)


@app.command(help="Print a session's messages: seq, time, sender, text.")
def tail(
    session: Session,
    after: Annotated[int | None, _option("SEQ", "Start after this seq. Default: print the newest messages.")] = None,
    limit: Annotated[int | None, _option("N", "Print at most N messages. Default: 10, or all with --after.", min=1)] = None,
    follow: Annotated[bool, _flag("Keep printing new messages.", "--follow", "-f")] = False,
    json: Annotated[bool, _flag("Print one JSON object per message.", "--json")] = False,
    address: Address = None,
    data: Data = None,
) -> None:
    from trilogue.cluster.commands import session_commands as talk
    from trilogue.cluster.locate import locate

    with reporting_interruption(f"waiting for messages of {talk.printable(session.encode('utf-8', 'surrogateescape'))}"):
        finish(talk.tail(locate(address, data), session, after, limit, follow=follow, as_json=json))


@app.command(help="Permanently delete a session's older messages; seqs are not reused. Exit code 1: it may still have run.")
def trim(
    session: Session,
    before: Annotated[int, _option("SEQ", "Delete all messages below this seq; the last seq + 1 deletes every message.")],
    json: Json = False,
    address: Address = None,
    data: Data = None,
) -> None:
    from trilogue.cluster.commands import session_commands as talk
    from trilogue.cluster.locate import locate

    with reporting_interruption("waiting for the response", "the trim may have been applied, and is safe to repeat"):
        first = finish(talk.trim(locate(address, data), session, before))
    report = {"session": session, "before": before, "first_available": first}
    end_with(report, json, lambda _: typer.echo(talk.trimmed(session, first)), True)


@app.command(help="Permanently erase one message, also from the disks; its seq remains. Exit code 1: it may still have run.")
def erase(
    session: Session,
    seq: Annotated[int, typer.Argument(metavar="SEQ", help="The message's seq.", min=1)],
    json: Json = False,
    address: Address = None,
    data: Data = None,
) -> None:
    from trilogue.cluster.commands import session_commands as talk
    from trilogue.cluster.locate import locate

    with reporting_interruption(
        "waiting for the response", "the message may have been erased, and the command is safe to repeat"
    ):
        finish(talk.erase(locate(address, data), session, seq))
    said = f"message {seq} is erased. It is removed from the disks within ten minutes: `trilogue logs` shows when"
    end_with({"session": session, "seq": seq}, json, lambda _: typer.echo(said), True)


@app.command(help="Export messages as Parquet files, sorted by session and seq. Later runs add only the new messages.")
def export(
    to: Annotated[str, _option("DIR_OR_URL", "Where to add the files: a directory, s3://… or gs://….", "--to")],
    session: Annotated[list[str] | None, _option("S", "Export only this session; repeatable.")] = None,
    partition: Annotated[int | None, _option("P", "Export only this partition.")] = None,
    everything: Annotated[bool, _flag("Export everything (the default).", "--all")] = False,
    after: Annotated[int, _option("SEQ", "In each session, export only the messages after this seq.")] = 0,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cluster.commands import show
    from trilogue.cluster.export import exporting
    from trilogue.cluster.locate import locate

    if (session is not None) + (partition is not None) + everything > 1:
        raise UsageError("pass only one of --session, --partition and --all")
    chosen = exporting.ExportSelection(session or [], partition, after)
    state = f"the files in {to} are intact: repeat the command to add the rest"
    with reporting_interruption("exporting", state), show.progress() as progress:
        report = finish(exporting.export(locate(address, data), to, chosen, progress))
    end_with(report, json, show.exported, report["ok"])


@app.command(help="Back up all data into an empty directory while the system runs. `trilogue up --data COPY` restores it.")
def backup(
    to: Annotated[Path, _option("DIR", "An empty or new directory for the backup.", "--to", parser=named_path)],
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cluster.admin.backup import backup as copy
    from trilogue.cluster.commands import show
    from trilogue.cluster.locate import locate

    with reporting_interruption("copying", f"the backup in {to} is incomplete: remove it"), show.bars() as bars:
        report = finish(copy(locate(address, data), to.absolute(), bars))
    end_with(report, json, show.backed_up, True)


@app.command(
    help="""Re-read every frame on every store, and check that nothing is damaged, lost, duplicated or out of order.

    If the system is down, read the store directories on this machine.
    """
)
def verify(
    address: Address = None,
    data: Data = None,
    json: Json = False,
    export: Annotated[str | None, _option("DIR_OR_URL", "Compare an export with the stores instead.", "--export")] = None,
    repair: Annotated[bool, typer.Option("--repair", hidden=True)] = False,
    accept_loss: Annotated[bool, typer.Option("--accept-loss", hidden=True)] = False,
) -> None:
    from trilogue.cluster.admin.verify.stopped_system import verify_up_or_down
    from trilogue.cluster.commands import show

    if accept_loss and not repair:
        raise UsageError("--accept-loss needs --repair")
    if repair and export is not None:
        raise UsageError("--export compares an export, and --repair changes stores: pass only one of them")
    if repair:
        _repair(address, data, accept_loss, json)
    if export is not None:
        _verify_export(address, data, export, json)
    with reporting_interruption("reading the stores", "nothing was changed"), show.bars() as bars:
        report = verify_up_or_down(address, data, bars)
    end_with(report, json, show.verified, report["ok"])


def _repair(address: str | None, data: Path | None, accept_loss: bool, json: bool) -> NoReturn:
    from trilogue.cluster.admin.verify.repair import repair
    from trilogue.cluster.commands import show

    _deprecated("--repair --accept-loss" if accept_loss else "--repair", "`trilogue up` repairs damaged stores automatically")
    with reporting_interruption("repairing the stores", "the same command continues the repair"), show.bars() as bars:
        report = repair(address, data, bars, accept_loss=accept_loss)
    end_with(report, json, show.verified, report["ok"])


def _verify_export(address: str | None, data: Path | None, export: str, json: bool) -> NoReturn:
    from trilogue.cluster.admin.verify.export_comparison import compare
    from trilogue.cluster.commands import show
    from trilogue.cluster.locate import locate

    known = locate(address, data)
    with reporting_interruption("comparing the export with the stores", "nothing was changed"), show.bars() as bars:
        report = finish(compare(known, export, bars))
    end_with(report, json, show.compared, report["ok"])


@app.command(
    help="""Recover a running system after the permanent loss of its metadata quorum.

    Changes nothing while a majority of the quorum's stores responds: lost stores are then replaced automatically.
    """
)
def rescue(
    lost: Annotated[
        list[str] | None, _option("STORE", "A store whose process or directory is permanently lost; repeatable.", "--lost")
    ] = None,
    accept_loss: Annotated[bool, _flag("Continue even if acked messages may be lost.", "--accept-loss")] = False,
    yes: Annotated[bool, _flag("Skip the confirmation prompt.", "--yes")] = False,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cluster.admin.rescue import rescue as bring_back
    from trilogue.cluster.commands import show
    from trilogue.cluster.locate import locate

    def confirm(facts: RescueFacts) -> bool:
        show.rescue_confirmation(facts)
        if yes:
            return True
        if not sys.stdin.isatty():
            raise UsageError("cannot prompt for confirmation without a terminal: pass --yes")
        return typer.confirm("Confirm that these stores are permanently lost, and start the rescue?", default=False, err=True)

    known = locate(address, data)
    known.trust.need_all_rights("rescue the system")
    with reporting_interruption("rescuing the system", "repeat the command to continue"), show.lines() as message_type:
        report = finish(bring_back(known, lost or [], confirm, message_type, accept_loss=accept_loss))
    if report is None:
        raise Unavailable("nothing was changed")
    end_with(report, json, lambda _: show.rescued(report, named_by(address, data)), report["ok"])


def _deprecated(option: str, advice: str) -> None:
    """Print a deprecation notice on standard error, so that the output of `--json` stays valid."""
    print(f"warning: {option} is deprecated: {advice}", file=sys.stderr)


def named_by(address: str | None, data: Path | None) -> tuple[object, ...]:
    """Return the option that selected the system, for use in suggested commands."""
    return ("--address", address) if address is not None else ("--data", data) if data is not None else ()


def end_with(report: dict[str, Any], json: bool, show: Callable[[dict[str, Any]], None], ok: bool) -> NoReturn:
    """Print the report as JSON or as text, and exit with 0 if `ok`, otherwise with 1."""
    if json:
        _print_json(report)
    else:
        show(report)
    raise typer.Exit(FINE if ok else NO)


def _print_json(value: dict[str, Any]) -> None:
    """Print JSON. A closed pipe does not change the command's exit code."""
    try:
        typer.echo(json_text(value, indent=1))
    except BrokenPipeError:
        silence(sys.stdout)


# ---------------------------------------------------------------------- one command line


def main() -> None:
    """Entry point of the `trilogue` script."""
    prepare_streams()
    stop_once()
    sys.exit(run(sys.argv[1:]))


def run(arguments: list[str]) -> int:
    """Run one command line and return its exit code. Errors are one line on standard error, never a traceback."""
    # Without a handler, Python prints log lines beside the error.
    logging.getLogger("trilogue").addHandler(logging.NullHandler())
    _add_plugins(arguments)
    try:
        with _unit_warnings_as_lines():
            code = app(arguments, prog_name="trilogue", standalone_mode=False)
        sys.stdout.flush()
        # The option parser turns Ctrl-C into this code, and prints nothing.
        return _print_error("interrupted", INTERRUPTED) if code == INTERRUPTED else int(code or FINE)
    except Interrupted as stopped:
        return _print_error(stopped, INTERRUPTED)
    except UsageError as error:
        return _print_error(error, WRONG_USAGE)
    except TrilogueError as error:
        return _print_error(error, NO)
    except (KeyboardInterrupt, typer.Abort):
        return _print_error("interrupted", INTERRUPTED)
    except BrokenPipeError:
        # The output pipe is closed, so Python must not flush the rest at exit.
        silence(sys.stdout)
        return FINE
    except OSError as error:
        return _print_error(f"{error.filename or ''} {error.strerror or error}".strip(), NO)
    except Exception as error:
        return _print_usage_error(error)


@contextlib.contextmanager
def _unit_warnings_as_lines() -> Iterator[None]:
    """Print each `UnitWarning` immediately as one line on standard error, regardless of PYTHONWARNINGS."""
    show_other = warnings.showwarning

    def show(message: Warning | str, category: type[Warning], *details: Any, **named: Any) -> None:
        if category is UnitWarning:
            print(f"warning: {message}", file=sys.stderr)
        else:
            show_other(message, category, *details, **named)

    with warnings.catch_warnings():
        warnings.simplefilter("always", UnitWarning)
        warnings.showwarning = show
        yield


def _add_plugins(arguments: list[str]) -> None:
    """Load only the command group that the arguments name, since groups are slow to import. Load all if none matches."""
    first = next((word for word in arguments if not word.startswith("-")), None)
    if first is not None and first in {command.callback.__name__ for command in app.registered_commands if command.callback}:
        return
    from importlib.metadata import entry_points

    present = {group.name for group in app.registered_groups}
    points = entry_points(group=PLUGINS)
    for point in points.select(name=first or "") or points:
        if point.name not in present:
            try:
                app.add_typer(point.load(), name=point.name)
            except ImportError as error:
                _print_error(f"the command {point.name!r} cannot be loaded: {error}", NO)


def _print_error(what: object, code: int) -> int:
    line = " ".join(filter(None, map(str.strip, str(what).splitlines()))) or type(what).__name__
    print(f"trilogue: {printable_text(line)}", file=sys.stderr)
    return code


def _print_usage_error(error: Exception) -> int:
    """Print a usage error from Typer or Click, and return its exit code. Any other exception is a bug, and is re-raised."""
    message: Callable[[], str] | None = getattr(error, "format_message", None)
    if message is None:
        sys.excepthook = sys.__excepthook__  # Ray's hook contacts the head first, and never prints if the head is down.
        raise error
    if type(error).__name__ == "NoArgsIsHelpError":
        print(message())
        return WRONG_USAGE
    context: Any = getattr(error, "ctx", None)
    hint = f"; see `{context.command_path} --help`" if context is not None else ""
    if type(error).__name__ == "NoSuchOption" and context is not None and context.command.name == "send":
        hint = f"; put -- before a text that starts with a dash{hint}"
    return _print_error(f"{message().rstrip('.')}{hint}", int(getattr(error, "exit_code", WRONG_USAGE)))
