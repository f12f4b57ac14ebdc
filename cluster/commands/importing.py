"""`trilogue import`."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import typer

from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.cluster.commands.options import Address, Data, Json, option
from trilogue.cluster.commands.output import end_with, print_lines, step_progress
from trilogue.cluster.locate import check_system_responds, locate
from trilogue.cluster.terminal import reporting_interruption, run

app = typer.Typer()


@app.command(
    "import",
    help="""Import an export, or a JSON Lines, Parquet or CSV file with session, sender and body.

    Everything is checked before anything is stored. A repeated import stores only the messages that are missing.
    """,
)
def import_(
    source: Annotated[
        str, typer.Argument(metavar="SOURCE", help="An export's directory or URL, a file, or - for standard input.")
    ],
    column: Annotated[
        list[str] | None,
        option("FIELD=NAME", "The column that holds a field, as in body=message. FIELD= ignores a field; repeatable."),
    ] = None,
    exclude: Annotated[list[str] | None, option("PATTERN", "Leave out the matching sessions; repeatable.")] = None,
    encoding: Annotated[str | None, option("NAME", "The encoding of a text file that is not Unicode, such as cp1252.")] = None,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cluster.importing.job import import_messages

    columns: dict[str, str] = {}
    for text in column or ():
        field, separator, name = text.partition("=")
        if not separator or field in columns:
            raise UsageError(f"--column {text}: write FIELD=NAME, once for each field, as in --column body=message")
        columns[field] = name
    system = locate(address, data)
    with reporting_interruption("importing", "repeat the command to import the rest"), step_progress() as progress:
        run(check_system_responds(system))
        report = import_messages(
            source,
            columns=columns,
            exclude=exclude or (),
            encoding=encoding,
            progress=progress,
            address=",".join(system.addresses),
            token=Path(system.token_file) if system.token_file else system.token,
            tls=system.tls,
        )
    end_with({"ok": True, **asdict(report)}, json, _print_imported)


def _print_imported(report: dict[str, Any]) -> None:
    outcome = f"{report['stored']:,} stored, {report['already_present']:,} already present"
    if report["edited"]:
        outcome += f", {report['edited']:,} of these replaced or erased"
    print_lines(
        f"{counted(report['messages'], 'message')} of {counted(report['sessions'], 'session')}: {outcome}, "
        f"{report['seconds']:.1f} s",
        *(f"  note: {note}" for note in report["notes"]),
    )
