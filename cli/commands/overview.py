"""The list of commands in `trilogue --help`, in sections by task. It imports no command, because each is slow to load."""

import re
from typing import Any, Final, NamedTuple

from typer.core import TyperGroup


class ListedCommand(NamedTuple):
    """A command of this package. A test compares `summary` with the first sentence of its help."""

    name: str
    module: str  # In this folder. It is empty for a group of commands, which an entry point names.
    summary: str


SECTIONS: Final = {
    "Run a system": (
        ListedCommand("dev", "lifecycle", "Run an App without Ray until Ctrl-C, and reload it when a file changes."),
        ListedCommand(
            "up", "lifecycle", "Start the system, wait until every partition accepts messages, and leave it running."
        ),
        ListedCommand("down", "lifecycle", "Stop the system that `up` started."),
        ListedCommand("gateway", "lifecycle", "Serve sessions over HTTP (Durable Streams) and the chat page until Ctrl-C."),
    ),
    "Durable actors": (
        ListedCommand("call", "actor_calls", "Call a method of a durable actor, and print its result."),
        ListedCommand("result", "actor_calls", "Wait for the result of a stored call, and print it."),
        ListedCommand("progress", "actor_calls", "Print the status of a stored call, what it waits for, and its last event."),
        ListedCommand("state", "actor_calls", "Print the committed state of an actor, or of a handler's session."),
        ListedCommand(
            "timeline",
            "actor_calls",
            "Print an actor's latest calls with their outcomes, attempts, steps and tracebacks, and its schedules.",
        ),
        ListedCommand(
            "calls",
            "actor_calls",
            "List the first unfinished call of each actor and what it waits for, or the calls that have failed.",
        ),
        ListedCommand("classes", "actor_calls", "List the actor classes and their methods."),
        ListedCommand("handlers", "", "Run an app, show its status, and manage its actors and sessions."),
    ),
    "Messages": (
        ListedCommand("send", "sessions", "Send one message and wait until all its copies are stored."),
        ListedCommand("send-batch", "sessions", "Store several messages under consecutive seqs, all or none."),
        ListedCommand("tail", "sessions", "Print a session's messages: seq, time, sender, text."),
        ListedCommand(
            "sessions", "sessions", "List sessions in name order: first seq, last seq, when the last was stored, name."
        ),
    ),
    "Monitor and measure": (
        ListedCommand("status", "monitoring", "Show whether the system and its apps are healthy, and list any problems."),
        ListedCommand(
            "top", "monitoring", "Show a live view of problems, throughput and latency by partition, store and machine."
        ),
        ListedCommand(
            "logs", "monitoring", "Print the event log of all machines, or only of this machine if the system is down."
        ),
        ListedCommand(
            "metrics",
            "monitoring",
            "Print or serve all metrics in Prometheus format, or write the Grafana dashboard and the alert rules.",
        ),
        ListedCommand(
            "doctor", "monitoring", "Check clocks, disks, limits, versions, Ray, ports and handlers, even before `up`."
        ),
        ListedCommand("bench", "", "Run benchmarks."),
    ),
    "Copy, check and recover data": (
        ListedCommand("export", "data", "Export messages as Parquet files, sorted by session and seq."),
        ListedCommand("import", "importing", "Import an export, or JSON, Parquet or CSV files with session, sender and body."),
        ListedCommand("backup", "data", "Back up all data while the system runs."),
        ListedCommand("restore", "data", "Check a backup, and restore it into a new data directory."),
        ListedCommand(
            "verify",
            "data",
            "Re-read all data on every store, and check that nothing is damaged, lost, duplicated or out of order.",
        ),
        ListedCommand("rescue", "data", "Recover a running system after the permanent loss of its metadata quorum."),
    ),
    "Delete data": (
        ListedCommand("trim", "sessions", "Permanently delete a session's old messages; seqs are not reused."),
        ListedCommand("erase", "sessions", "Permanently erase one message from the disks; its seq remains."),
        ListedCommand("delete", "sessions", "Permanently delete a session that has no state: see `forget`."),
        ListedCommand("forget", "sessions", "Permanently delete a session's messages, states, timers and results."),
    ),
    "Machines and access": (
        ListedCommand(
            "node",
            "deployment",
            "Run this machine's Ray node until it is stopped, so that a system survives the loss of any one machine.",
        ),
        ListedCommand("nodes", "deployment", "List the system's machines, with the processes and copies on each."),
        ListedCommand("drain", "deployment", "Move everything off a machine while the system runs, and wait until done."),
        ListedCommand("certs", "deployment", "Issue or renew the TLS certificate of the system or of a client."),
        ListedCommand("tokens", "", "Create tokens with limited rights, and rotate the system token."),
    ),
}
OWN_COMMANDS: Final = {one.name: one for section in SECTIONS.values() for one in section}
OTHERS: Final = "Other commands"  # Those that other packages add.


def _complete_summaries(group: Any) -> None:
    """Have the commands at every depth listed with their whole first sentence. By default, it is cut off to fit one line."""
    for command in getattr(group, "commands", {}).values():
        paragraph = (command.help or "").strip().partition("\n\n")[0]
        command.short_help = command.short_help or re.split(r"(?<=\.) (?![a-z])", " ".join(paragraph.split()))[0]
        _complete_summaries(command)


class SectionedGroup(TyperGroup):
    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        _complete_summaries(self)

    # The types of the arguments come from Click or from Typer's copy of it, depending on the version.
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        shown = {name: command for name, command in self.commands.items() if not command.hidden}
        name_width = max(map(len, shown))
        rows = {name: (name.ljust(name_width), command.get_short_help_str()) for name, command in shown.items()}
        sections = {title: [one.name for one in section] for title, section in SECTIONS.items()}
        for title, names in {**sections, OTHERS: [*shown]}.items():
            if section := [rows.pop(name) for name in names if name in rows]:
                with formatter.section(title):
                    formatter.write_dl(section)
