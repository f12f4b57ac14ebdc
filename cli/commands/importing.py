"""`trilogue import`."""

from base64 import b64decode
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from trilogue.actors.protocol.errors import counted
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cli.commands.options import Address, Commands, Data, Json, by_name, option
from trilogue.cli.commands.output import end_with, long_work, print_lines
from trilogue.cluster.running.locate import check_system_responds, locate
from trilogue.cluster.terminal import run

PREVIEW_CHARACTERS_MAX: Final = 200
_AFTER_ROUND: Final = {
    "unfinished": "this system is closed to writers and workers until it imports a `trilogue export --last` of the old one",
    "finished": "the move is finished, and this system is open: start its workers, and give the clients its address and token",
}

app = Commands()


@app.command(
    "import",
    help="""Import an export, or JSON, Parquet or CSV files with session, sender and body.

    Everything is checked before anything is stored. A repeated import stores only the messages that are missing.
    Importing another system's export begins a move. This system then stays closed until you import the last round.
    """,
)
def import_(
    source: Annotated[
        str, typer.Argument(metavar="SOURCE", help="The path or URL of an export, a folder or a file; or - for standard input.")
    ],
    column: Annotated[
        list[str] | None,
        option(
            "FIELD=NAME",
            "The column that holds a field, as in sender=author.name. The fields headers.KEY and body.KEY keep further columns."
            " messages=NAME names the array in a JSON object. FIELD= ignores a field; repeatable.",
        ),
    ] = None,
    exclude: Annotated[list[str] | None, option("PATTERN", "Leave out the matching sessions; repeatable.")] = None,
    encoding: Annotated[str | None, option("NAME", "The encoding of a text file that is not UTF-8, such as cp1252.")] = None,
    default: Annotated[
        list[str] | None, option("FIELD=VALUE", "The session, sender or body of the rows that have none; repeatable.")
    ] = None,
    dialect: Annotated[str | None, option("NAME", "The dialect of a CSV file: csv, pandas, spark, plain or postgres.")] = None,
    time_format: Annotated[
        str | None, option("FORMAT", "The strptime format of the times, such as '%d/%m/%Y %H:%M'; or s, ms, us or ns.")
    ] = None,
    revive: Annotated[
        list[str] | None, option("PATTERN", "Import all rows of these deleted sessions, even those deleted before; repeatable.")
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check everything and show the first rows; store nothing.")
    ] = False,
    address: Address = None,
    data: Data = None,
    json: Json = False,
    time_zone: Annotated[str | None, option("ZONE", "The zone of times without one, such as UTC or Europe/Paris.")] = None,
    clock_change: Annotated[
        str | None, option("before|after", "Which UTC offset to use for a time that a change of the clocks repeats or skips.")
    ] = None,
    reverse: Annotated[bool, typer.Option("--reverse", help="The input lists its newest messages first.")] = False,
    messages_only: Annotated[
        bool, typer.Option("--messages-only", help="Add only the messages of another system's export; begin no move.")
    ] = False,
    source_stopped: Annotated[
        bool, typer.Option("--source-stopped", help="End a move whose old system is lost or permanently stopped.")
    ] = False,
) -> None:
    from trilogue.client.client import Client
    from trilogue.data_tools.importing.findings import Meter
    from trilogue.data_tools.importing.job import ImportJob, ImportOptions

    columns = by_name("--column", column, "FIELD=NAME", "body=message")
    defaults = by_name("--default", default, "FIELD=VALUE", "session=general")
    options = ImportOptions(
        source, columns, defaults, exclude or (), revive or (), encoding, dialect, time_format, dry_run, time_zone,
        clock_change, reverse, messages_only, source_stopped,
    )  # fmt: skip
    system = locate(address, data)
    token = Path(system.token_file) if system.token_file else system.token
    with long_work("importing", "repeat the command to import the rest") as bars:
        meter = Meter(partial(print_lines, stderr=True), bars)  # While Rich draws, it prints these lines above its bars.
        job = ImportJob(options, DEFAULT_LIMITS, meter)
        run(check_system_responds(system))
        report = job.run(partial(Client, address=",".join(system.addresses), token=token, tls=system.tls))
    end_with({"ok": True, **asdict(report), "dry_run": dry_run}, json, partial(_print_imported, warned=meter.warnings))


def _print_imported(report: dict[str, Any], warned: list[str]) -> None:
    from trilogue.data_tools.export.survey import left_behind_lines

    stored = f"{report['stored']:,} stored"
    if report["dry_run"]:
        stored = f"dry run, {report['messages'] - report['already_present']:,} would be stored"
    outcome = f"{stored}, {report['already_present']:,} already present"
    if report["edited"]:
        outcome += f", {report['edited']:,} of these replaced or erased"
    if report["grants"]:
        outcome += f", {counted(report['grants'], 'grant')} {'would be ' * report['dry_run']}given"
    if report["states"]:
        outcome += f", {counted(report['states'], 'state')} {'would be ' * report['dry_run']}placed"
    print_lines(
        *map(_previewed, report["preview"]),
        f"{counted(report['messages'], 'message')} of {counted(report['sessions'], 'session')}: {outcome}, "
        f"{report['seconds']:.1f} s",
        *(f"  note: {note}" for note in report["notes"] if note not in warned),
        *left_behind_lines(report["left_behind"] or {}, "imported"),
    )
    if report["move"] and not report["dry_run"]:
        print_lines(_AFTER_ROUND[report["move"]])


def _previewed(row: dict[str, Any]) -> str:
    sent_at = "now"
    if row["sent_at_us"] is not None:
        sent_at = (datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=row["sent_at_us"])).isoformat()
    body = "erased" if "edit" in row else repr(row["text"] if "text" in row else b64decode(row["body_base64"]))
    if len(body) > PREVIEW_CHARACTERS_MAX:
        body = f"{body[:PREVIEW_CHARACTERS_MAX]}…"
    headers = f" headers={row['headers']!r}" if "headers" in row else ""
    return f"session={row['session']!r} seq={row['seq']} sender={row['sender']!r} sent_at={sent_at}{headers} body={body}"
