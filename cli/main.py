"""The command line: `trilogue` and `python -m trilogue.cluster`.

This module collects the commands and maps their errors to exit codes: 0 success, 1 failure or failed check, 2 usage error, 130
interrupted. Each command is slow to load, so `--help` lists them from `SECTIONS`. Only the named one is loaded, and it imports
its own slow modules, such as Ray and Arrow. Commands with subcommands come from the entry points `trilogue.commands`. These are
`handlers`, `tokens`, `bench`, and any that other packages add.
"""

import contextlib
import gc
import logging
import re
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Annotated, Any, Final, NamedTuple

import typer
from typer.core import TyperGroup
from typer.models import CommandInfo

from trilogue.actors.printable import printable_block, printable_text
from trilogue.actors.protocol.errors import TrilogueError, UsageError
from trilogue.cli.commands.output import FAILURE, SUCCESS, USAGE_ERROR
from trilogue.cluster import terminal
from trilogue.cluster.terminal import Interrupted, SettingsWarning, stop_once
from trilogue.data_tools.external_files.urls import without_secrets


class ListedCommand(NamedTuple):
    """A command of this package. A test compares `summary` with the first sentence of its help."""

    name: str
    module: str  # In ``commands``. It is empty for a group of commands, which an entry point names.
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


PLUGINS: Final = "trilogue.commands"
COMMAND_MODULES: Final = "lifecycle", "monitoring", "deployment", "sessions", "actor_calls", "data", "importing"
_HELP: Final = (
    "A replicated message log with durable actors, for chat back ends, order state machines, event sourcing and agents."
)


def root(context: typer.Context, version: Annotated[bool, typer.Option("--version", help="Show the version.")] = False) -> None:
    if version:
        from importlib.metadata import version as version_of

        terminal.write_lines(f"trilogue {version_of('trilogue')}")
        raise typer.Exit(SUCCESS)
    if context.invoked_subcommand is None:
        terminal.write_lines(*context.get_help().split("\n"))
        raise typer.Exit(USAGE_ERROR)


def main() -> None:
    terminal.prepare_streams()
    stop_once()
    try:
        # Loading creates many lasting objects, and little garbage. Scanning them would add a quarter to its time.
        gc.disable()
        app = _app_for(sys.argv[1:])
        gc.freeze()
        gc.enable()
        sys.exit(_run(app, sys.argv[1:]))
    except Exception:  # Python would print the traceback without escapes.
        terminal.write_lines(*printable_block(traceback.format_exc().rstrip()).split("\n"), stderr=True)
        sys.exit(FAILURE)


def run(arguments: list[str]) -> int:
    """Run one command line and return its exit code. Errors are one line on standard error, never a traceback."""
    return _run(_app_for(arguments), arguments)


def _run(app: typer.Typer, arguments: list[str]) -> int:
    # Add a null handler. Without one, Python would print logged warnings next to the error message.
    logging.getLogger("trilogue").addHandler(logging.NullHandler())
    try:
        with _settings_warnings_as_lines():
            code = app(arguments, prog_name="trilogue", standalone_mode=False)
        sys.stdout.flush()
        # The option parser turns Ctrl-C into this exit code, and prints nothing.
        return _print_error("interrupted", terminal.INTERRUPTED) if code == terminal.INTERRUPTED else int(code or SUCCESS)
    except Interrupted as stopped:
        return _print_error(stopped, terminal.INTERRUPTED)
    except TrilogueError as error:
        return _print_error(error, USAGE_ERROR if isinstance(error, UsageError) else FAILURE)
    except KeyboardInterrupt, typer.Abort:
        return _print_error("interrupted", terminal.INTERRUPTED)
    except BrokenPipeError:
        # The output pipe is closed, so prevent Python from flushing the buffered output at exit.
        terminal.silence(sys.stdout)
        return SUCCESS
    except OSError as error:
        return _print_error(f"{error.filename}: {error.strerror}" if error.filename else str(error.strerror or error), FAILURE)
    except Exception as error:
        return _print_usage_error(error)


@contextlib.contextmanager
def _settings_warnings_as_lines() -> Iterator[None]:
    """Print each `SettingsWarning` once, immediately, as one line on standard error, regardless of PYTHONWARNINGS."""
    show_other, shown = warnings.showwarning, set[str]()

    def show(message: Warning | str, category: type[Warning], *details: Any, **named: Any) -> None:
        if not issubclass(category, SettingsWarning):
            show_other(printable_text(str(message)), category, *details, **named)
        elif str(message) not in shown:
            shown.add(str(message))
            terminal.write_lines(f"warning: {message}", stderr=True)

    with warnings.catch_warnings():
        warnings.simplefilter("always", SettingsWarning)
        warnings.showwarning = show
        yield


def _new_app() -> typer.Typer:
    app = typer.Typer(
        name="trilogue",
        help=_HELP,
        cls=SectionedGroup,
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
    )
    app.callback(invoke_without_command=True)(root)
    return app


def _commands_in(module: str) -> dict[str, CommandInfo]:
    declared: list[CommandInfo] = import_module(f"trilogue.cli.commands.{module}").app.registered_commands
    return {one.name or one.callback.__name__.replace("_", "-"): one for one in declared if one.callback}


def _app_for(arguments: list[str]) -> typer.Typer:
    app = _new_app()
    name = next((word for word in arguments if not word.startswith("-")), "")
    if (own := OWN_COMMANDS.get(name)) is not None and own.module:
        app.registered_commands.append(_commands_in(own.module)[name])
        return app
    from importlib.metadata import entry_points

    points = {point.name: point for point in reversed([*entry_points(group=PLUGINS)])}
    if name not in points:
        for one in OWN_COMMANDS.values():
            if one.name != name:
                app.command(one.name, help=one.summary)(lambda: None)
    for wanted in [name] if name in points else sorted(points.keys() - OWN_COMMANDS.keys()):
        try:
            app.add_typer(points[wanted].load(), name=wanted)
        except ImportError as error:
            _print_error(f"the command {wanted!r} cannot be loaded: {error}", FAILURE)
    return app


def __getattr__(name: str) -> typer.Typer:
    """Build `app` on first use. It has all commands without subcommands, for programs that describe them."""
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    app = globals()[name] = _new_app()
    for module in COMMAND_MODULES:
        app.registered_commands += _commands_in(module).values()
    return app


def _print_error(what: object, code: int) -> int:
    line = " ".join(filter(None, map(str.strip, str(what).splitlines()))) or type(what).__name__
    terminal.write_lines(f"trilogue: {without_secrets(line)}", stderr=True)
    return code


def _print_usage_error(error: Exception) -> int:
    """Print a usage error from Typer or Click, and return its exit code. Any other exception is a bug, and is re-raised."""
    message: Callable[[], str] | None = getattr(error, "format_message", None)
    if message is None:
        # Restore Python's exception hook. Ray's hook prints no traceback if Ray's head node is down.
        sys.excepthook = sys.__excepthook__
        raise error
    if type(error).__name__ == "NoArgsIsHelpError":
        terminal.write_lines(*message().split("\n"))
        return USAGE_ERROR
    context: Any = getattr(error, "ctx", None)
    hint = f"; see `{context.command_path} --help`" if context is not None else ""
    if type(error).__name__ == "NoSuchOption" and context is not None and context.command.name == "send":
        hint = f"; put -- before a text that starts with a dash{hint}"
    text = message().replace(": Value error, ", ": ", 1).rstrip(".")  # Newer versions of Typer pass on pydantic's prefix.
    return _print_error(f"{text}{hint}", int(getattr(error, "exit_code", USAGE_ERROR)))
