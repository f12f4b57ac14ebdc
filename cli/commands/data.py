"""`trilogue export`, `backup`, `restore`, `verify` and `rescue`."""

import math
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from trilogue.actors.protocol.errors import Unavailable, UsageError, counted
from trilogue.cli.commands import options
from trilogue.cli.commands.options import Address, Commands, Data, Json, Yes, flag, named_place, option
from trilogue.cli.commands.output import PROBLEMS_SHOWN, confirms, console, end_with, long_work, print_lines
from trilogue.client.paths import absolute_data_path
from trilogue.cluster.config.keep_rules import NONE
from trilogue.cluster.config.quantities import FOREVER, KEEP_S_MAX, parse_duration, time_text
from trilogue.cluster.files import read_record
from trilogue.cluster.running.locate import data_unless_running, locate
from trilogue.cluster.terminal import reporting_interruption, run, shell_command_line, size
from trilogue.data_tools.external_files.urls import shown_url

if TYPE_CHECKING:
    from trilogue.cluster.rescue.rescue import RescueFacts

app = Commands()


@app.command(
    help="Export messages as Parquet files, sorted by session and seq. Later runs add only the new messages. "
    "An export is not a backup: it lacks the system's tokens and most of its settings."
)
def export(
    to: Annotated[str, option("DIR_OR_URL", "Where to add the files: a directory, s3://… or gs://….", "--to")],
    session: Annotated[list[str] | None, option("S", "Export only this session or pattern; repeatable.")] = None,
    partition: Annotated[int | None, option("P", "Export only this partition.")] = None,
    everything: Annotated[bool, flag("Export everything (the default).", "--all")] = False,
    last: Annotated[bool, flag("The last round of a move: first close this system to writers and workers.", "--last")] = False,
    abandon: Annotated[
        bool, flag("Undo --last, and export nothing. First stop the new system permanently.", "--abandon")
    ] = False,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.data_tools.export import exporting, selection

    if (session is not None) + (partition is not None) + everything > 1:
        raise UsageError("pass only one of --session, --partition and --all")
    if abandon:
        if last or session is not None or partition is not None:
            raise UsageError("--abandon exports nothing: pass it without --last, --session and --partition")
        done = run(exporting.abandon_move(locate(address, data), to))
        summary = "the system is open again: start its workers" if done["was_closed"] else "the system was not closed"
        end_with(done, json, summary)
    chosen = selection.ExportSelection(session or [], partition)
    state = f"the files in {shown_url(to)} are intact: repeat the command to add the rest"
    with long_work("exporting", state) as bars:
        system = locate(address, data)
        report = run(exporting.export(system, to, chosen, bars.show_step, on_fraction=bars.show_share, is_last=last))
    _print_warnings(report)
    end_with(report, json, _print_exported, report["ok"])


def _print_exported(report: dict[str, Any]) -> None:
    from trilogue.data_tools.export.survey import left_behind_lines

    _print_exported_messages(report)
    if report["left_behind"] is None:
        print_lines("  not exported: grants and all other internal data, which a restricted token cannot see or count")
        return
    if report["grants"]:
        print_lines(f"the export has {counted(report['grants'], 'grant')}")
    if report["states"]:
        print_lines(f"the export has {counted(report['states'], 'state')} of actors and handlers")
    print_lines(*left_behind_lines(report["left_behind"], "exported"))
    if report["is_last"]:
        print_lines("this system is closed now: import the export to open the new one, or repeat this command with --abandon")


def _print_exported_messages(report: dict[str, Any]) -> None:
    in_all = counted(report["messages_in_all"], "row")
    if report["edited"]:
        print_lines(f"{counted(report['edited'], 'message')} of earlier exports: replaced or erased")
    if report["deleted"]:
        print_lines(f"{counted(report['deleted'], 'message')} of earlier exports: deleted with their sessions")
    if not report["files"]:
        print_lines(f"nothing new: the export has {in_all}")
        return
    positions = report["read_positions"]
    messages, sessions = report["messages"] - positions["rows"], report["sessions"] - positions["members"]
    added = f"{counted(messages, 'message')} of {counted(sessions, 'session')}"
    if positions["rows"]:
        added += f", and the read positions of {counted(positions['members'], 'member')},"
    print_lines(
        f"{added} in {counted(report['files'], 'new file')}, {report['seconds']:.1f} s; {in_all} in total in {report['to']}"
    )


@app.command(
    help="""Back up all data while the system runs. Later runs to the same place add only what is new.

    `trilogue restore` restores the backup. Exit code 1: the backup has failed or lacks the apps, or it may be
    inconsistent or still hold erased text.
    """
)
def backup(
    to: Annotated[
        str, option("DIR_OR_URL", "The backup's own place: a directory, s3://… or gs://….", "--to", parser=named_place)
    ],
    address: Address = None,
    data: Data = None,
    json: Json = False,
    keep_for: Annotated[
        str | None,
        option(
            "TIME",
            "Keep only the snapshots that cover the last TIME (7d, 36h). Stays in force until changed. Default: `forever`. "
            "`none` keeps only the newest snapshot, and applies to this run only.",
        ),
    ] = None,
) -> None:
    from trilogue.data_tools.backups.places import open_place
    from trilogue.data_tools.backups.writing import write_backup

    keep_s = None if keep_for is None else _kept_seconds(keep_for)
    state = f"any earlier backup in {shown_url(to)} is intact: repeat the command"
    with long_work("copying", state) as bars:
        report = run(write_backup(locate(address, data), open_place(to), bars, keep_s))
    _print_warnings(report)
    end_with(report, json, _print_backed_up, report["ok"])


def _kept_seconds(text: str) -> int:
    if text.strip().lower() == NONE:
        return 0
    if text.strip().lower() == FOREVER:
        return KEEP_S_MAX
    try:
        seconds, cause = parse_duration(text), "that is out of range"
    except ValueError as error:
        seconds, cause = Fraction(0), str(error)
    if not 1 <= seconds <= KEEP_S_MAX:
        raise UsageError(f"--keep-for {text!r}: write how long, as in 7d or 36h, or `{FOREVER}` or `{NONE}` ({cause})")
    return math.ceil(seconds)


def _print_warnings(report: dict[str, Any]) -> None:
    print_lines(*(f"warning: {warning}" for warning in report["warnings"]), stderr=True)


def _print_backed_up(report: dict[str, Any]) -> None:
    frames = counted(sum(report["partitions"].values()), "frame")
    print_lines(f"{frames} ({size(report['bytes_in_all'])}) are in {report['to']}; this run wrote {size(report['bytes'])}")
    held = f"{counted(len(report['states']), 'snapshot')}, from {report['states'][0]} on"
    if report["keep_s"] == KEEP_S_MAX:
        print_lines(f"the place keeps every snapshot, and holds {held}")
        print_lines("what is erased or deleted stays in the earlier snapshots: to let those expire, pass --keep-for 7d")
    elif report["keep_s"]:
        print_lines(f"the place keeps each snapshot for {time_text(report['keep_s'])} after the next one, and holds {held}")
    else:
        print_lines(f"the place holds {held}; later runs without --keep-for keep every snapshot")
    print_lines(*(f"NOT OK: {problem}" for problem in report["problems"]), stderr=True)
    print_lines(f"to restore, run `{shell_command_line('restore', report['to'], '--data', 'DIR')}`")


@app.command(
    help="Check a backup, and restore it into a new data directory. `trilogue up` then starts the system. Its workers repeat "
    "the steps and the scheduled calls that have run since the backup."
)
def restore(
    source: Annotated[str, typer.Argument(metavar="FROM", help="The backup: a directory or a URL.", parser=named_place)],
    data: Annotated[Path, option("DIR", "An empty or new directory for the data.", "--data", parser=options.named_path)],
    json: Json = False,
    at: Annotated[
        Any, options.time_option("Restore the newest snapshot up to TIME: 2030-01-31T09:30Z, '10:30 UTC', or an age: 2h.")
    ] = None,
    later: Annotated[
        list[str] | None,
        option("PLACE", "A newer backup or data directory, whose removals are repeated too; repeatable."),
    ] = None,
    revive: Annotated[
        list[str] | None, option("PATTERN", "Bring these sessions back, although they were forgotten since; repeatable.")
    ] = None,
) -> None:
    from trilogue.data_tools.backups.places import open_place
    from trilogue.data_tools.backups.restore import restore_backup

    until = datetime.now(UTC) - at if isinstance(at, timedelta) else at
    with long_work("restoring", "the backup is intact: repeat the command") as bars:
        places = [*map(open_place, later or ())]
        report = restore_backup(open_place(source), absolute_data_path(data), bars, until, places, revive or ())
    _print_warnings(report)
    end_with(report, json, _print_restored)


def _print_restored(report: dict[str, Any]) -> None:
    from trilogue.data_tools.backups.restore import repetition_lines

    made = f" of {report['made_at']}" if report["made_at"] else ""
    print_lines(f"the backup{made} ({size(report['bytes'])}) is restored in {report['data']}")
    print_lines(*repetition_lines(report))
    print_lines("its workers will repeat the steps and the scheduled calls that have run since that backup:")
    print_lines(*(f"  {line}" for line in report["may_run_twice"]))
    up = shell_command_line("up", "--data", report["data"])
    print_lines(f"to replace the original system, stop it, then run `{up}`")
    first = "its token, and apps.json, whose apps would repeat their work" if report["has_apps"] else "its token"
    print_lines(f"to run a copy beside the original, first remove {first}")


@app.command(
    help="""Re-read all data on every store, and check that nothing is damaged, lost, duplicated or out of order.

    If the system is down, read the store directories on this machine.
    """
)
def verify(
    address: Address = None,
    data: Data = None,
    json: Json = False,
    export: Annotated[str | None, option("DIR_OR_URL", "Compare an export with the stores instead.", "--export")] = None,
    backup: Annotated[str | None, option("DIR_OR_URL", "Check a backup instead.", "--backup", parser=named_place)] = None,
) -> None:
    from trilogue.cli.operations.verifying import verify_up_or_down

    if backup is not None:
        from trilogue.data_tools.backups.places import open_place
        from trilogue.data_tools.backups.restore import verify_place

        if (address, data, export) != (None, None, None):
            raise UsageError("--backup checks only a backup: leave out --address, --data and --export")
        with long_work("reading the backup", "nothing was changed") as bars:
            report = verify_place(open_place(backup), bars)
        end_with(report, json, _print_verified, report["ok"])
    if export is not None:
        from trilogue.data_tools.export.comparison import compare

        with long_work("comparing the export with the stores", "nothing was changed") as bars:
            report = run(compare(locate(address, data), export, bars))
        end_with(report, json, _print_compared, report["ok"])
    with long_work("reading the stores", "nothing was changed") as bars:
        report = verify_up_or_down(address, data, bars)
    end_with(report, json, _print_verified, report["ok"])


def _print_verified(report: dict[str, Any]) -> None:
    counts = report["counts"]
    print_lines(
        f"{counted(counts['messages'], 'message')} in {counted(counts['sessions'], 'session')}, "
        f"{counted(counts['frames'], 'frame')} on {counted(len(report['stores']), 'store')}, "
        f"{counted(report['partitions'], 'partition')}, {report['seconds']:.1f} s"
    )
    _print_problems(report)
    print_lines("verified: nothing damaged, lost, duplicated or out of order" if report["ok"] else "NOT OK: see above")
    if "backup" in report:
        for state in report["states"] if len(report["states"]) > 1 else ():
            print_lines(f"  snapshot of {state['at']}: {size(state['bytes'])}, {'whole' if state['ok'] else 'NOT WHOLE'}")
        whole = f"this is a whole backup of {report['backup']}"
        is_usable = len(report["states"]) > 1 and any(state["ok"] for state in report["states"])
        advice = "`restore --at` takes each whole snapshot" if is_usable else "copy the backup again, or use another one"
        print_lines(whole if report["ok"] else advice)
    elif report.get("offline") and any(problem["kind"] == "lost" for problem in report["problems"]):
        command = shell_command_line("rescue", "--data", report["data"], "--accept-loss")
        print_lines(f"some frames are on no store: look for older copies of the stores, or discard them with `{command}`")
    elif report.get("offline") and not report["ok"]:
        print_lines(f"`{shell_command_line('up', '--data', report['data'])}` backfills each store from the others")


def _print_compared(report: dict[str, Any]) -> None:
    compared = f"{counted(report['messages'], 'row')} in {counted(report['files'], 'file')} compared"
    print_lines(f"{compared}, {report['seconds']:.1f} s")
    _print_problems(report)
    print_lines("the export matches the stores" if report["ok"] else "NOT OK: see above")


def _print_problems(report: dict[str, Any]) -> None:
    for problem in report["problems"][:PROBLEMS_SHOWN]:
        print_lines(f"  {problem['kind']}: {problem['where']}: {problem['text']}")
    if report["problem_count"] > PROBLEMS_SHOWN:
        print_lines(f"  … and {report['problem_count'] - PROBLEMS_SHOWN} more")
    for note in report["notes"]:
        print_lines(f"  note: {note}")


@app.command(
    help="""Recover a running system after the permanent loss of its metadata quorum.

    Changes nothing while a majority of the quorum's stores responds: lost stores are then replaced automatically.
    If the system is down, the command instead discards the frames that no store has.
    """
)
def rescue(
    lost: Annotated[
        list[str] | None, option("STORE", "A store whose process or directory is permanently lost; repeatable.", "--lost")
    ] = None,
    accept_loss: Annotated[bool, flag("Continue even if acked messages may be lost.", "--accept-loss")] = False,
    yes: Yes = False,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    from trilogue.cluster.rescue.rescue import rescue as rescue_system

    def confirm(facts: RescueFacts) -> bool:
        _print_plan(facts)
        return yes or confirms("Confirm that these stores are permanently lost, and start the rescue?")

    if not lost and (directory := run(data_unless_running(address, data))) is not None and read_record(directory) is not None:
        _rescue_stopped(directory, accept_loss=accept_loss, yes=yes, json=json)
    system = locate(address, data)
    system.trust.need_all_rights("rescue the system")
    with reporting_interruption("rescuing the system", "repeat the command to continue"):
        report = run(rescue_system(system, lost or [], confirm, console(stderr=True).write_line, accept_loss=accept_loss))
    if report is None:
        raise Unavailable("nothing was changed")
    end_with(report, json, lambda _: _print_rescued(report, options.named_by(address, data)), report["ok"])


def _rescue_stopped(data: Path, *, accept_loss: bool, yes: bool, json: bool) -> NoReturn:
    from trilogue.cli.operations.verifying import discard_lost_frames, inspect_losses

    with long_work("reading the stores", "nothing was changed") as bars:
        before = inspect_losses(data, bars)
    lost = [f"lost: {one['where']}: {one['text']}" for one in before["problems"] if one["kind"] == "lost"]
    print_lines(*lost[:PROBLEMS_SHOWN], stderr=True)
    if not accept_loss:
        advice = "look for older copies of the stores, or pass --accept-loss"
        raise Unavailable(f"nothing was changed: some frames are on no store; {advice}")
    if not (yes or confirms("Discard the frames that no store has, with their messages?")):
        raise Unavailable("nothing was changed")
    with long_work("discarding the lost frames", "repeat the command to continue") as bars:
        report = discard_lost_frames(data, before, bars)
    end_with(report, json, _print_discarded, report["ok"])


def _print_discarded(report: dict[str, Any]) -> None:
    _print_problems(report)
    print_lines(f"the repair has ended: start the system with `{shell_command_line('up', '--data', report['data'])}`")


def _print_plan(facts: RescueFacts) -> None:
    from trilogue.cluster.rescue.rescue import describe_possible_loss

    voters, votes = ", ".join(facts.voter_set.acceptors), ", ".join(facts.votes) or "none"
    lost = ", ".join(facts.lost) or "none"
    unreachable = [name for name in facts.lost if name not in facts.fresh]
    harmless = f"no acked message is lost: each was on at least {facts.least} stores, so a surviving store has it"
    print_lines(
        f"metadata quorum, according to the surviving stores: {voters} (voter set {facts.voter_set.number}); "
        f"voters with intact state: {votes}",
        f"declared permanently lost with --lost: {lost}"
        + (f"; already replaced by empty stores with the same name: {', '.join(facts.fresh)}" if facts.fresh else ""),
        *(
            f"{name} IS UNREACHABLE FROM HERE: if it is still running, any messages it accepts now are lost"
            for name in unreachable
        ),
        f"surviving stores: {', '.join(facts.left)}",
        "an earlier rescue was interrupted; this run completes it:" if facts.resumed else "the rescue will do the following:",
        f"  1. make {', '.join(facts.left)} reject all previous writers of {counted(facts.partitions, 'partition')}",
        "  2. form a new metadata quorum from the surviving stores, and permanently disable the old one",
        "  3. continue each partition from the longest surviving log, as soon as enough stores are available",
        "a lost store that later returns with its old data is treated as empty, and its old votes are ignored",
        harmless if facts.whole else f"MESSAGES MAY BE LOST: {describe_possible_loss(facts)}",
        stderr=True,
    )


def _print_rescued(report: dict[str, Any], named: Sequence[object]) -> None:
    print_lines(f"rescued: the metadata quorum is now {', '.join(report['keepers'])} (voter set {report['charter']})")
    for one in report["partitions"]:
        where = f"partition {one['partition']}"
        print_lines(f"  {where}: continues from {one['from']}, with {counted(one['frames'], 'frame')}")
        for first, last in one["lost"]:
            text = f"  {where} STAYS CLOSED: no surviving store has its frames {first}-{last}"
            print_lines(f"{text}; try to recover the lost stores' disks")
        for given_up in one["given_up"]:
            print_lines(f"  {where}: discarded: {given_up}")
    up_count, min_copies = report["stores_there"], report["min_copies"]
    stores_up = f"{counted(up_count, 'store')} {'is' if up_count == 1 else 'are'} up"
    if up_count < min_copies:
        up = shell_command_line("up", "--data", report["data"] or "DIR")
        print_lines(
            f"{stores_up}, but acks need {min_copies}: start the missing stores (they may be empty), "
            f"add new ones with `{up} --stores N`, or continue with fewer copies with `{up} --min-copies {up_count}`"
        )
    elif up_count < report["copies"]:
        print_lines(f"{stores_up}: messages get fewer copies until {report['copies']} are up")
    print_lines(f"next, run `{shell_command_line('status', *named)}`, then `{shell_command_line('verify', *named)}`")
