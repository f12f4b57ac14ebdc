"""`trilogue status`, `top`, `doctor`, `logs` and `metrics`."""

import contextlib
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any

from trilogue.actors.printable import printable_text
from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.actors.protocol.limits import LOG_EVENTS_MAX
from trilogue.actors.protocol.retention_policy import RetentionPolicy, RetentionRule
from trilogue.actors.runtime.event_log import LEVELS, line_of
from trilogue.cli.commands.options import Address, Commands, Data, Json, flag, named_by, named_path, option, seconds_option
from trilogue.cli.commands.output import console, end_with, print_lines, print_table
from trilogue.cli.operations.merged_logs import recent_events
from trilogue.cluster.config.settings import split_listen
from trilogue.cluster.health.groups import all_problems, lags_in_words, limit_in_words, read_groups, with_group_facts
from trilogue.cluster.health.kinds import HealthProblem, passes
from trilogue.cluster.health.problems import ALL_SERVED, is_all_served, margins_in_words, notes_in_words, voters_in_words
from trilogue.cluster.running.locate import locate
from trilogue.cluster.running.status import describe_policy, gather, weakness
from trilogue.cluster.status_types import GatewayStatus, PartitionSummary, RetentionStatus, StoreSummary, SystemStatus
from trilogue.cluster.terminal import duration, json_text, reporting_interruption, run, size, write_lines

app = Commands()

_GATEWAY_COUNTS = "readers", "sessions", "requests", "delayed", "refused", "failed"


@app.command(
    help="Show whether the system and its apps are healthy, and list any problems. "
    "Exit code 1 unless all partitions and stores are open and every process responds."
)
def status(
    address: Address = None,
    data: Data = None,
    json: Json = False,
    strict: Annotated[bool, flag("Also exit with 1 unless any one machine may be switched off now.", "--strict")] = False,
    details: Annotated[bool, flag("List each partition, store and gateway, even if all are healthy.", "--details")] = False,
) -> None:
    with reporting_interruption("querying the actors' status"):
        system = locate(address, data)
        found = run(gather(system))
        groups = run(read_groups(system, found))
    problems = all_problems(found, groups, named_by(address, data))
    found = with_group_facts(found, groups)
    found["problems"] = [one.as_json() for one in problems]
    if why := weakness(found) if strict else "":
        write_lines(f"trilogue: no machine should be switched off now: {why}", stderr=True)
    ok = passes("status", problems) and not why
    end_with(found, json, lambda _: _print_status(found, problems, details or bool(why)), ok)


def _print_status(found: SystemStatus, problems: Sequence[HealthProblem], details: bool) -> None:
    """Print a summary in plain words. Add the details on request, or if a partition, a store or a process has a problem."""
    ray, notes, is_served = found["ray"], notes_in_words(found), is_all_served(problems)
    parts = f"{counted(len(found['partitions']), 'partition')} and {counted(len(found['stores']), 'store')}"
    _print_facts(
        ("state", (ALL_SERVED if problems else f"healthy: {ALL_SERVED}") if is_served else "there are problems: see below"),
        ("data", found["data"]),
        ("address", f"{found['addresses'][0]}  (one of {len(found['addresses'])}; clients can connect to any)"),
        *(("gateway", one["url"]) for one in found.get("gateways", ()) if one["state"] == "open"),
        ("size", f"{parts}, with {size(sum(one['bytes'] for one in found['stores']))} on disk"),
        ("copies", notes.pop("copies", found["protects_against"])),
        *(("" if k else "retention", line) for k, line in enumerate(_retention_lines(found["retention"]))),
        ("backup", _backup_in_words(found)),
        ("Ray", f"{ray['address']}, {ray['temp_dir'] or 'joined'}" if ray else None),
        ("logs", found["logs"]),
        *(("limit", f"{group}/{limit_in_words(one)}") for group, limits in found.get("limits", {}).items() for one in limits),
        *(("reader", f"{name}: {lags}") for name, lags in lags_in_words(found.get("readers", ())).items()),
        *(("held back", f"{group}: {work}") for group, some in found.get("held_back", {}).items() for work in some),
    )
    if details or not is_served:
        _print_details(found)
    for one in problems:
        style = "red" if one.kind.severity == "critical" else "yellow"
        console().print("\n" + printable_text(one.text), style=style, soft_wrap=True)
    for text in notes.values():
        console().print("\n" + printable_text(text), style="yellow", soft_wrap=True)


def _print_facts(*facts: tuple[str, object]) -> None:
    print_lines(*(f"{label:10}{value}" for label, value in facts if value))


def _print_details(found: SystemStatus) -> None:
    _print_facts(
        ("cluster", found["cluster"]),
        ("quorum", found["register"]["charter"] and voters_in_words(found["register"])),
        ("margins", f"stores that can be lost {margins_in_words(found['may_lose'])}"),
    )
    print_lines("")
    writer = "partition", "state", "served by", "since (UTC)", "epoch", "failovers"
    log = "copies", "stores", "spare stores", "hot sessions", "frames"
    print_table((*writer, *log, "address"), map(_partition_row, found["partitions"]))
    print_lines("")
    print_table(("store", "state", "on disk", "free", "partitions", "index", "where"), map(_store_row, found["stores"]))
    if gateways := found.get("gateways"):
        print_lines("")
        print_table(("gateway", "state", *_GATEWAY_COUNTS, "url"), map(_gateway_row, gateways))
    print_lines("", f"spare SessionActors: {', '.join(found['spare_sessions']) or 'none'}")


def _backup_in_words(found: SystemStatus) -> str:
    if backup := found.get("last_backup"):
        return f"{duration(backup['age_s'])} old, as of {backup['at'].replace('T', ' ').removesuffix('Z')} UTC"
    return "none yet" if "last_backup" in found else ""


def _retention_lines(retention: RetentionStatus) -> list[str]:
    keep_s, keep_bytes = retention["keep_s"], retention["keep_bytes"]
    if keep_s is None or keep_bytes is None:
        return []
    rules = tuple(RetentionRule(**rule) for rule in retention.get("rules", ()))
    return describe_policy(RetentionPolicy(rules, keep_s, keep_bytes))


def _gateway_row(one: GatewayStatus) -> tuple[bool, Sequence[object]]:
    return one["state"] == "open", (one["name"], one["state"], *map(one.get, _GATEWAY_COUNTS), one["url"])


def _partition_row(one: PartitionSummary) -> tuple[bool, Sequence[object]]:
    since = (one["since"] or "").replace("T", " ").removesuffix("Z")
    stores, spares = (" ".join(name.removeprefix("store-") for name in names) for names in (one["stores"], one["spares"]))
    # Show the number of committed frames. If retention has trimmed some, also show the first frame that still has messages.
    frames = f"{one['committed']}, from {one['floor'] + 1}" if one["floor"] else one["committed"]
    writer = one["partition"], one["state"], one["actor"], since, one["epoch"], one["failovers"]
    log = one["copies"], stores, spares, one["hot_sessions"], frames
    return one["state"] == "open", (*writer, *log, one["address"])


def _store_row(one: StoreSummary) -> tuple[bool, Sequence[object]]:
    sizes, index = (size(one["bytes"]), size(one["disk_bytes_free"])), one["index"]["trouble"] or f"{one['index']['percent']} %"
    return one["state"] == "open", (one["name"], one["state"], *sizes, one["partitions"], index, one["url"] or one["directory"])


@app.command(help="Show a live view of problems, throughput and latency by partition, store and machine. Ctrl-C exits.")
def top(
    seconds: Annotated[int | None, seconds_option("Watch for TIME, then print one snapshot.", least=1, whole=True)] = None,
    address: Address = None,
    data: Data = None,
) -> None:
    from trilogue.cli.commands.top import watch

    with contextlib.suppress(KeyboardInterrupt):
        run(watch(locate(address, data), seconds))


@app.command(
    help="Check clocks, disks, limits, versions, Ray, ports and handlers, even before `up`. Exit code 1: a fix is needed."
)
def doctor(address: Address = None, data: Data = None, json: Json = False) -> None:
    from trilogue.cli.operations.doctor import examine

    with reporting_interruption("running the checks"):
        findings = run(examine(address, data))
    ok = not any(one.advice for one in findings)
    end_with({"ok": ok, "findings": [one.as_json() for one in findings]}, json, _print_findings, ok)


def _print_findings(report: dict[str, Any]) -> None:
    from rich.table import Table
    from rich.text import Text

    from trilogue.cli.console import plain

    table = Table(box=None, pad_edge=False, show_header=False)
    for one in report["findings"]:
        mark = Text("fix", "bold yellow") if one["advice"] else Text("note", "yellow") if one["kind"] else Text("ok", "green")
        advice = ("\n", plain(f"-> {one['advice']}", "yellow")) if one["advice"] else ()
        table.add_row(mark, one["topic"], plain(one["where"]), Text.assemble(plain(one["found"]), *advice))
    console().print(table)


@app.command(help="Print the event log of all machines, or only of this machine if the system is down.")
def logs(
    last: Annotated[int, option("N", "Print the last N events.", min=1, max=LOG_EVENTS_MAX)] = 100,
    level: Annotated[str, option("LEVEL", "Minimum level: info, warning or error.", "--level")] = "info",
    follow: Annotated[bool, flag("Keep printing new events.", "--follow", "-f")] = False,
    json: Annotated[bool, flag("Print one JSON object per event.", "--json")] = False,
    address: Address = None,
    data: Data = None,
) -> None:
    if level.upper() not in LEVELS:
        raise UsageError(f"--level {level}: use info, warning or error")
    text_of: Callable[[Any], str] = json_text if json else line_of

    def print_silent(machine: str) -> None:
        write_lines(f"warning: {machine} does not respond, so its events are missing", stderr=True)

    async def print_all() -> None:
        async for event in recent_events(address, data, LEVELS[level.upper()], last, print_silent, follow=follow):
            write_lines(text_of(event))

    with reporting_interruption("waiting for events"):
        run(print_all())


@app.command(help="Print or serve all metrics in Prometheus format, or write the Grafana dashboard and the alert rules.")
def metrics(
    listen: Annotated[str | None, option("HOST:PORT", "Serve the metrics here, without authentication, until Ctrl-C.")] = None,
    grafana: Annotated[Path | None, option("DIR", "Write the dashboard and the alert rules here.", parser=named_path)] = None,
    address: Address = None,
    data: Data = None,
) -> None:
    from trilogue.cluster.metrics.dashboard import write_files
    from trilogue.cluster.metrics.exporter import SystemCollector

    if grafana is not None:
        files = write_files(grafana)
        write_lines(f"import {files['dashboard']} into Grafana, and add {files['alerts']} to the rule_files of Prometheus")
    if listen is not None:
        host, port = split_listen(listen)
        write_lines(f"the metrics are at http://{SystemCollector(locate(address, data)).serve(host, port)}/metrics")
        with contextlib.suppress(KeyboardInterrupt):
            threading.Event().wait()
    elif grafana is None:
        write_lines(*SystemCollector(locate(address, data)).text().removesuffix("\n").split("\n"))
