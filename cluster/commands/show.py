"""Output of the commands: progress on standard error, results on standard output.

If standard error is not a terminal, progress is printed as plain lines, so that logs stay readable. If the output pipe is
closed early (`| head`), the command still does all of its work and exits with the same code.
"""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from rich.table import Table
from rich.text import Text

from trilogue.actors.protocol.errors import counted
from trilogue.cluster.config.descriptions import describe_retention
from trilogue.cluster.config.settings import option_text
from trilogue.cluster.console import OutputConsole
from trilogue.cluster.locate import restart_command
from trilogue.cluster.metrics.definitions import backfilling_replicas
from trilogue.cluster.status import leading
from trilogue.cluster.terminal import Bars, shell_command_line, size

if TYPE_CHECKING:
    from trilogue.cluster.admin.rescue import RescueFacts
    from trilogue.cluster.admin.up_down import UpResult

PROBLEMS_SHOWN: Final = 20
CLOCK_SHOWN_S: Final = 5
Named = Sequence[object]
"""The `--data` or `--address` option that the user passed, to be repeated in suggested commands."""


# ---------------------------------------------------------------------- progress


@contextmanager
def progress() -> Iterator[Callable[[str], None]]:
    """Yield a function that displays the command's current step."""
    paper = OutputConsole(stderr=True)
    if paper.is_terminal:
        with paper.status("…") as status:
            yield lambda what: status.update(what)
        return
    said = ""

    def message_type(what: str) -> None:
        nonlocal said
        if what != said:
            said = what
            paper.write_line(what)

    yield message_type


@contextmanager
def lines() -> Iterator[Callable[[str], None]]:
    """Like `progress`, but print one line per step, for commands that prompt the user between steps."""
    yield OutputConsole(stderr=True).write_line


class _RichBars:
    def __init__(self, paper: OutputConsole) -> None:
        from rich.progress import Progress

        self.progress = Progress(console=paper, transient=True, disable=not paper.is_terminal)
        self._tasks: dict[str, Any] = {}

    def advance(self, part: str, done: int, total: int) -> None:
        if part not in self._tasks:
            self._tasks[part] = self.progress.add_task(part, total=total)
        self.progress.update(self._tasks[part], completed=done, total=total)


@contextmanager
def bars() -> Iterator[Bars]:
    """Yield progress bars, which are drawn only on a terminal."""
    shown = _RichBars(OutputConsole(stderr=True))
    with shown.progress:
        yield shown


# ---------------------------------------------------------------------- up


def started(outcome: UpResult) -> None:
    """Print the result of `up`: what is running, where, and which commands to try next."""
    run, paper = outcome.run, OutputConsole()
    stores = [name for name in run.actors if name.startswith("store-")]
    sessions = [name for name in run.actors if name.startswith("session-")]
    option = ("--data", run.data)
    for line in (
        f"trilogue {'is already running' if outcome.was_running else 'is up'}: "
        f"{counted(len(stores), 'store')}, {counted(len(sessions), 'SessionActor')}",
        *(
            f"  changed  {option_text(name, now)} (before: {option_text(name, was)})"
            for name, (was, now) in outcome.changed.items()
        ),
        f"  address  {next(iter(run.addresses), '')}   (token: {run.token_file})",
        *[f"  TLS      {run.tls}"] * bool(run.tls),
        *[f"  HTTP     {outcome.http}   (open this URL for the chat page)"] * bool(outcome.http),
        f"  data     {run.data}",
        f"  logs     {run.logs}",
        "next:",
        f"  {shell_command_line('send', *option, 'room-42', 'hello there')}",
        f"  {shell_command_line('tail', *option, 'room-42')}",
        f"  {shell_command_line('status', *option)}",
        f"  {shell_command_line('down', *option)}",
    ):
        paper.write_line(line)
    if other := outcome.overshadowed:
        paper.write_line(f"the system in {other} is still running: see `{shell_command_line('status', '--data', other)}`")


# ---------------------------------------------------------------------- status


def status(found: dict[str, Any], named: Named = ()) -> None:
    """Print the system status that `status.gather` returned."""
    paper = OutputConsole()
    ray, retention = found["ray"], found["retention"]
    for label, value in (
        ("cluster", found["cluster"]),
        ("data", found["data"]),
        ("address", f"{found['addresses'][0]}  (one of {len(found['addresses'])}; clients can connect to any)"),
        ("copies", found["protects_against"]),
        ("quorum", register_in_words(found["register"], found["missing"], named)),
        ("retention", "" if None in retention.values() else describe_retention(retention["keep_s"], retention["keep_bytes"])),
        ("margins", f"stores that can be lost {margins_in_words(found['may_lose'])}"),
        ("Ray", f"{ray['address']}, {ray['temp_dir'] or 'joined'}" if ray else None),
        ("logs", found["logs"]),
    ):
        if value:
            paper.write_line(f"{label:10}{value}")
    paper.print()
    paper.print(_partitions(found["partitions"]))
    paper.print()
    paper.print(_stores(found["stores"]))
    if found.get("gateways"):
        paper.print()
        paper.print(_gateways(found["gateways"]))
    paper.print(f"\nspare SessionActors: {', '.join(found['spare_sessions']) or 'none'}", markup=False)
    warnings = [*clocks_in_words(found), niceness_in_words(found["actors"]), head_in_words(found), missing_in_words(found)]
    for text in filter(None, warnings):
        paper.print(f"\n{text}", style="yellow", markup=False)


def _partitions(partitions: Sequence[dict[str, Any]]) -> Table:
    table = Table(
        "partition", "state", "served by", "since (UTC)", "epoch", "failovers", "copies", "stores", "spare stores",
        "hot sessions", "frames", "address", box=None, pad_edge=False,
    )  # fmt: skip
    for one in partitions:
        since = (one["since"] or "").replace("T", " ").removesuffix("Z")
        stores, spares = (" ".join(name.removeprefix("store-") for name in one[key]) for key in ("stores", "spares"))
        # Show the number of committed frames and, after retention, the first frame whose messages are kept.
        frames = f"{one['committed']}, from {one['floor'] + 1}" if one["floor"] else one["committed"]
        row = (
            one["partition"], one["state"], one["actor"], since, one["epoch"], one["failovers"], one["copies"],
            stores, spares, one["hot_sessions"], frames, one["address"],
        )  # fmt: skip
        table.add_row(*("-" if item in (None, "") else str(item) for item in row), style=_style(one))
    return table


def _gateways(gateways: Sequence[dict[str, Any]]) -> Table:
    columns = "state", "readers", "sessions", "requests", "delayed", "refused", "failed", "url"
    table = Table("gateway", *columns, box=None, pad_edge=False)
    for one in gateways:
        table.add_row(*(Text(str(one[key]) or "-") for key in ("name", *columns)), style=_style(one))
    return table


def _stores(stores: Sequence[dict[str, Any]]) -> Table:
    table = Table("store", "state", "on disk", "free", "partitions", "index", "where", box=None, pad_edge=False)
    for one in stores:
        index = one["index"]["trouble"] or f"{one['index']['percent']} %"
        row = (
            one["name"], one["state"], size(one["bytes"]), size(one["disk_bytes_free"]), one["partitions"], index,
            one["url"] or one["directory"],
        )  # fmt: skip
        table.add_row(*map(str, row), style=_style(one))
    return table


def _style(one: dict[str, Any]) -> str | None:
    return None if one["state"] == "open" else "yellow"


def problems_in_words(found: dict[str, Any]) -> list[str]:
    """Describe all current problems, the most severe first."""
    register, problems = found["register"], list[str]()
    if (register["may_lose"] or 0) < 0:
        problems.append(f"the metadata quorum is {register_in_words(register, found['missing'])}")
    problems += (f"partition {one['partition']}: {one['state']}" for one in found["partitions"] if one["state"] != "open")
    problems += (f"{one['name']}: {one['state']}" for one in found["stores"] if one["state"] != "open")
    problems += filter(None, [head_in_words(found), found["missing"] and f"not responding: {', '.join(found['missing'])}"])
    for name, one in found["actors"].items():
        if one["state"] == "open" and one.get("whole_copies", 0) < one.get("copies_wanted", 0):
            filling = f"; {', '.join(backfilling_replicas(one))} is being backfilled" * bool(backfilling_replicas(one))
            problems.append(f"partition {one['partition']} has {one['whole_copies']} of {one['copies_wanted']} copies{filling}")
        if one.get("is_paused"):
            problems.append(f"partition {one['partition']} is throttling its clients: the stores cannot keep up")
        if one.get("frames_bad"):
            problems.append(f"{name} has damaged frames, which are being restored from other stores")
    return [*problems, *clocks_in_words(found)]


def findings(report: dict[str, Any]) -> None:
    """Print the findings of `doctor`."""
    table = Table(box=None, pad_edge=False, show_header=False)
    for one in report["findings"]:
        mark = Text("fix", "bold yellow") if one["advice"] else Text("ok", "green")
        found = Text.assemble(one["found"], (f"\n-> {one['advice']}" if one["advice"] else "", "yellow"))
        table.add_row(mark, one["topic"], Text(one["where"]), found)
    OutputConsole().print(table)


def head_in_words(found: Mapping[str, Any]) -> str:
    """Return advice if Ray's head does not respond, or an empty string."""
    ray = found["ray"] or {}
    if ray.get("answers") is not False:
        return ""
    first = "" if ray["temp_dir"] else "start it again, then "
    return (
        f"Ray's head at {ray['address']} does not respond, and Ray stops all actors a minute after losing it: "
        f"{first}`{restart_command(found)}`"
    )


def missing_in_words(found: Mapping[str, Any]) -> str:
    """Describe which actors do not respond, why, and what to do. Return an empty string if all respond."""
    missing, supervisor = found["missing"], leading(found["actors"])
    if not missing:
        return ""
    if not supervisor:
        return (
            f"not responding: {', '.join(missing)}. Ray restarts a Supervisor within seconds, which restarts the other actors; "
            f"if that does not happen, Ray's head is down: `{restart_command(found)}`"
        )
    states = {name: str(supervisor["watched"].get(name, "")).partition(";")[0] for name in missing}
    hanging = [str(supervisor["processes"].get(name, "PID")) for name, state in states.items() if state == "connected"]
    text = f"not responding: {', '.join(f'{name} ({state})' if state else name for name, state in states.items())}"
    if hanging:
        kill = f"kill -9 {' '.join(hanging)}"
        return f"{text}. An actor that is still connected is hung: run `{kill}` on its machine, and Ray restarts it"
    return f"{text}. Ray restarts an actor within a few seconds if its machine is up"


def register_in_words(register: dict[str, Any], missing: Sequence[str] = (), named: Named = ()) -> str | None:
    """Describe the metadata quorum: its voters, the missing ones, and what to do if it has lost its majority."""
    if not register["charter"]:
        return None
    gone = register["gone"]
    away = [
        f"{name} ({gone[name]})" if name in gone else name for name in register["stores"] if name not in register["answering"]
    ]
    text = f"formed by {', '.join(register['stores'])}" + (f"; missing: {', '.join(away)}" if away else "")
    if register["may_lose"] < 0:
        silent = {*register["stores"], *filter(lambda name: name.startswith("store-"), missing)} - {*register["answering"]}
        rescue = shell_command_line("rescue", *named, *(word for name in sorted(silent) for word in ("--lost", name)))
        text += f": UNAVAILABLE until a majority returns with its data; if the stores are permanently lost: `{rescue}`"
    return text


def margins_in_words(found: Mapping[str, Mapping[str, int | None]]) -> str:
    """Describe in one line how many more stores can be lost."""

    def some(one: Mapping[str, int | None]) -> str:
        if one["in_turn"] is None:
            return "already stopped"
        return f"{one['in_turn']} one after another, {one['at_once']} at once" if one["in_turn"] else "none"

    return f"before acks stop: {some(found['acks'])}; before the metadata quorum stops: {some(found['register'])}"


def clocks_in_words(found: dict[str, Any]) -> list[str]:
    """Return a warning for each clock that is off by `CLOCK_SHOWN_S` or more."""
    ahead = [one for one in found["partitions"] if (one.get("clock_ahead_s") or 0) >= CLOCK_SHOWN_S]
    jumped = [one for one in found["stores"] if abs(one["clock_jump_s"]) >= CLOCK_SHOWN_S]
    return [
        f"partition {one['partition']}: new messages get timestamps {_span(one['clock_ahead_s'])} ahead of the stores' clocks; "
        "message ages are still computed correctly"
        for one in ahead
    ] + [
        f"{one['name']}: its machine's clock has jumped {'ahead' if one['clock_jump_s'] > 0 else 'back'} by "
        f"{_span(abs(one['clock_jump_s']))}; the new time is accepted after ten minutes. Check that it is correct"
        for one in jumped
    ]


def _span(seconds: float) -> str:
    return str(datetime.timedelta(seconds=round(seconds)))


def niceness_in_words(actors: Mapping[str, Mapping[str, Any]]) -> str:
    """Return a warning if stores or SessionActors run at a raised niceness, or an empty string."""
    niceness = max((int(one.get("niceness") or 0) for one in actors.values()), default=0)
    if niceness <= 0:
        return ""
    return (
        f"the actors run at niceness {niceness}: busy programs starve them; start Ray with RAY_worker_niceness=0 on each node, "
        "and not under `nice`"
    )


# ---------------------------------------------------------------------- nodes


def nodes(found: dict[str, Any]) -> None:
    """Print the table of machines that `nodes.nodes` returned."""
    table = Table("machine", "state", "serves", "copies of", "quorum", "actors", box=None, pad_edge=False)
    for one in found["machines"]:
        missing = f"; missing: {' '.join(one['missing'])}" if one["missing"] else ""
        row = (
            one["machine"], one["state"], _partitions_in_words(len(one["partitions"])), _partitions_in_words(one["copies"]),
            counted(one["votes"], "vote") if one["votes"] else "-", " ".join(one["actors"]) + missing,
        )  # fmt: skip
        table.add_row(*row, style=None if one["state"] == "in use" else "yellow")
    OutputConsole().print(table)


def _partitions_in_words(count: int) -> str:
    return counted(count, "partition") if count else "-"


def drained(machine: str, undo: bool, named: Named = ()) -> None:
    """Print the result of `drain`."""
    if undo:
        OutputConsole().write_line(f"{machine} is back in service: stores and SessionActors return to it automatically")
    else:
        back = shell_command_line("drain", *named, "--undo", machine)
        OutputConsole().write_line(f"{machine} is empty and can be removed; `{back}` returns it to service")


# ---------------------------------------------------------------------- verify and export


def verified(report: dict[str, Any]) -> None:
    """Print the result of `verify` and its first `PROBLEMS_SHOWN` problems."""
    console = OutputConsole()
    counts = report["counts"]
    console.write_line(
        f"{counted(counts['messages'], 'message')} in {counted(counts['sessions'], 'session')}, "
        f"{counted(counts['frames'], 'frame')} on {counted(len(report['stores']), 'store')}, "
        f"{counted(report['partitions'], 'partition')}, {report['seconds']:.1f} s"
    )
    _problems(console, report)
    console.print("verified: nothing damaged, lost, duplicated or out of order" if report["ok"] else "NOT OK: see above")
    if report.get("offline") and not report["ok"]:
        console.write_line(f"`{shell_command_line('up', '--data', report['data'])}` backfills each store from the others")


def _problems(paper: OutputConsole, report: dict[str, Any]) -> None:
    for problem in report["problems"][:PROBLEMS_SHOWN]:
        paper.write_line(f"  {problem['kind']}: {problem['where']}: {problem['text']}")
    if report["problem_count"] > PROBLEMS_SHOWN:
        paper.write_line(f"  … and {report['problem_count'] - PROBLEMS_SHOWN} more")
    for note in report["notes"]:
        paper.write_line(f"  note: {note}")


def compared(report: dict[str, Any]) -> None:
    """Print the result of `verify --export` and its first `PROBLEMS_SHOWN` problems."""
    paper = OutputConsole()
    compared = f"{counted(report['messages'], 'message')} in {counted(report['files'], 'file')} compared"
    paper.write_line(f"{compared}, {report['seconds']:.1f} s")
    _problems(paper, report)
    paper.write_line("the export matches the stores" if report["ok"] else "NOT OK: see above")


def exported(report: dict[str, Any]) -> None:
    """Print what `export` added."""
    paper, in_all = OutputConsole(), counted(report["messages_in_all"], "message")
    if report["edited"]:
        paper.write_line(f"{counted(report['edited'], 'message')} of earlier exports: replaced or erased")
    if not report["files"]:
        paper.write_line(f"nothing new: the export has {in_all}")
        return
    added = f"{counted(report['messages'], 'message')} of {counted(report['sessions'], 'session')}"
    paper.write_line(
        f"{added} in {counted(report['files'], 'new file')}, {report['seconds']:.1f} s; {in_all} in total in {report['to']}"
    )


def backed_up(report: dict[str, Any]) -> None:
    """Print what `backup` copied, and how to restore it."""
    frames = sum(report["partitions"].values())
    paper = OutputConsole()
    paper.write_line(f"{counted(frames, 'frame')} ({size(report['bytes'])}) are in {report['to']}")
    paper.write_line(f"to restore, copy that directory to a machine, then `{shell_command_line('up', '--data', 'COPY')}`")


# ---------------------------------------------------------------------- rescue


def rescue_confirmation(facts: RescueFacts) -> None:
    """Print the rescue plan and its risk of data loss, for the operator to confirm."""
    from trilogue.cluster.admin.rescue import describe_possible_loss

    console = OutputConsole(stderr=True)
    keepers, votes = ", ".join(facts.voter_set.acceptors), ", ".join(facts.votes) or "none"
    lost = ", ".join(facts.lost) or "none"
    unseen = [name for name in facts.lost if name not in facts.fresh]
    for line in (
        f"metadata quorum, according to the surviving stores: {keepers} (voter set {facts.voter_set.number}); "
        f"voters with intact state: {votes}",
        f"declared permanently lost with --lost: {lost}"
        + (f"; already replaced by empty stores with the same name: {', '.join(facts.fresh)}" * bool(facts.fresh)),
        *(f"{name} IS UNREACHABLE FROM HERE: if it is still running, any messages it accepts now are lost" for name in unseen),
        f"surviving stores: {', '.join(facts.left)}",
        "an earlier rescue was interrupted; this run completes it:" if facts.resumed else "the rescue will do the following:",
        f"  1. make {', '.join(facts.left)} reject all previous writers of {counted(facts.partitions, 'partition')}",
        "  2. form a new metadata quorum from the surviving stores, and permanently disable the old one",
        "  3. resume each partition from the longest surviving log, as soon as enough stores are available",
        "a lost store that later returns with its old data is treated as empty, and its old votes are ignored",
    ):
        console.print(line, markup=False, soft_wrap=True)
    if facts.whole:
        console.print(
            f"no acked message is lost: each was on at least {facts.least} stores, so a surviving store has it",
            markup=False,
            soft_wrap=True,
        )
    else:
        console.print(f"MESSAGES MAY BE LOST: {describe_possible_loss(facts)}", markup=False, soft_wrap=True)


def rescued(report: dict[str, Any], named: Named = ()) -> None:
    """Print the result of a rescue, and what to do next."""
    console = OutputConsole()
    console.print(
        f"rescued: the metadata quorum is now {', '.join(report['keepers'])} (voter set {report['charter']})", soft_wrap=True
    )
    for one in report["partitions"]:
        where = f"partition {one['partition']}"
        console.print(
            f"  {where}: resumes from {one['from']}, with {counted(one['frames'], 'frame')}", markup=False, soft_wrap=True
        )
        for first, last in one["lost"]:
            text = f"  {where} STAYS CLOSED: no surviving store has its frames {first}-{last}"
            console.print(f"{text}; try to recover the lost stores' disks", markup=False, soft_wrap=True)
        for given_up in one["given_up"]:
            console.print(f"  {where}: discarded: {given_up}", markup=False, soft_wrap=True)
    there, least = report["stores_there"], report["min_copies"]
    if there < least:
        up = shell_command_line("up", "--data", report["data"] or "DIR")
        console.write_line(
            f"{_stores_up(there)}, but acks need {least}: start the missing stores (they may be empty), "
            f"add new ones with `{up} --stores N`, or continue with fewer copies with `{up} --min-copies {there}`"
        )
    elif there < report["copies"]:
        console.print(f"{_stores_up(there)}: messages get fewer copies until {report['copies']} are up", soft_wrap=True)
    console.write_line(f"next, run `{shell_command_line('status', *named)}`, then `{shell_command_line('verify', *named)}`")


def _stores_up(stores: int) -> str:
    return f"{counted(stores, 'store')} {'is' if stores == 1 else 'are'} up"
