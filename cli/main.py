"""The command line: `trilogue` and `python -m trilogue.cluster`.

This module collects the commands and maps their errors to exit codes: 0 success, 1 failure or failed check, 2 usage error, 130
interrupted. Only the named command is loaded, and it imports its own slow modules, such as Ray and Arrow. Commands with
subcommands come from the entry points `trilogue.commands`. These are `handlers`, `tokens`, `bench`, and any that other
packages add.
"""

import contextlib
import gc
import logging
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Annotated, Any, Final

import typer
from typer.models import CommandInfo

from trilogue.actors.printable import printable_block, printable_text
from trilogue.actors.protocol.errors import TrilogueError, UsageError
from trilogue.cli.commands.output import FAILURE, SUCCESS, USAGE_ERROR
from trilogue.cli.commands.overview import OWN_COMMANDS, SectionedGroup
from trilogue.cluster.settings_warnings import SettingsWarning
from trilogue.cluster.terminal import INTERRUPTED, Interrupted, prepare_streams, silence, stop_once, write_lines
from trilogue.data_tools.external_files.urls import without_secrets

PLUGINS: Final = "trilogue.commands"
COMMAND_MODULES: Final = "lifecycle", "monitoring", "deployment", "sessions", "actor_calls", "data", "importing"
_HELP: Final = (
    "A replicated message log with durable actors, for chat back ends, order state machines, event sourcing and agents."
)


def root(context: typer.Context, version: Annotated[bool, typer.Option("--version", help="Show the version.")] = False) -> None:
    if version:
        from importlib.metadata import version as version_of

        write_lines(f"trilogue {version_of('trilogue')}")
        raise typer.Exit(SUCCESS)
    if context.invoked_subcommand is None:
        write_lines(*context.get_help().split("\n"))
        raise typer.Exit(USAGE_ERROR)


def main() -> None:
    """Entry point of the `trilogue` script."""
    prepare_streams()
    stop_once()
    try:
        # Loading creates many lasting objects, and little garbage. Scanning them would add a quarter to its time.
        gc.disable()
        app = _app_for(sys.argv[1:])
        gc.freeze()
        gc.enable()
        sys.exit(_run(app, sys.argv[1:]))
    except Exception:  # Python would print the traceback without escapes.
        write_lines(*printable_block(traceback.format_exc().rstrip()).split("\n"), stderr=True)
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
        return _print_error("interrupted", INTERRUPTED) if code == INTERRUPTED else int(code or SUCCESS)
    except Interrupted as stopped:
        return _print_error(stopped, INTERRUPTED)
    except TrilogueError as error:
        return _print_error(error, USAGE_ERROR if isinstance(error, UsageError) else FAILURE)
    except KeyboardInterrupt, typer.Abort:
        return _print_error("interrupted", INTERRUPTED)
    except BrokenPipeError:
        # The output pipe is closed, so prevent Python from flushing the buffered output at exit.
        silence(sys.stdout)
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
            write_lines(f"warning: {message}", stderr=True)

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
    """Return an app with only the command that the arguments name. If they name none, it can only list the commands."""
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
    write_lines(f"trilogue: {without_secrets(line)}", stderr=True)
    return code


def _print_usage_error(error: Exception) -> int:
    """Print a usage error from Typer or Click, and return its exit code. Any other exception is a bug, and is re-raised."""
    message: Callable[[], str] | None = getattr(error, "format_message", None)
    if message is None:
        # Restore Python's exception hook. Ray's hook prints no traceback if Ray's head node is down.
        sys.excepthook = sys.__excepthook__
        raise error
    if type(error).__name__ == "NoArgsIsHelpError":
        write_lines(*message().split("\n"))
        return USAGE_ERROR
    context: Any = getattr(error, "ctx", None)
    hint = f"; see `{context.command_path} --help`" if context is not None else ""
    if type(error).__name__ == "NoSuchOption" and context is not None and context.command.name == "send":
        hint = f"; put -- before a text that starts with a dash{hint}"
    text = message().replace(": Value error, ", ": ", 1).rstrip(".")  # Newer versions of Typer pass on pydantic's prefix.
    return _print_error(f"{text}{hint}", int(getattr(error, "exit_code", USAGE_ERROR)))
