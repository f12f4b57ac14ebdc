"""Output that all commands share: results on standard output, progress on standard error.

If standard error is not a terminal, long work prints its progress as plain lines (`progress_lines`). If the output pipe is
closed early (`| head`), the command still does all of its work and exits with the same code. Rich is imported on first use,
so that `trilogue send` starts quickly.
"""

import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NoReturn

import typer

from trilogue.actors.printable import printable_text
from trilogue.actors.protocol.errors import UsageError
from trilogue.cluster.terminal import BAR_STEPS, Progress, json_text, reporting_interruption, silence, write_lines

if TYPE_CHECKING:
    from trilogue.cli.console import OutputConsole

SUCCESS = 0
FAILURE = 1
USAGE_ERROR = 2
PROBLEMS_SHOWN: Final = 20
_UNFINISHED_COUNT: Final = re.compile(r"(\d+) of (?!\1 )")  # As in "3 of 7 actors are up".


def end_with[Report: Mapping[str, object]](
    report: Report, json: bool, show: str | list[str] | Callable[[Report], None], ok: bool = True
) -> NoReturn:
    """Print the report as JSON or with `show` (a line, lines, or a function of the report), and exit with 0 if `ok`, else 1."""
    try:
        if json:
            write_lines(*json_lines(report))
        elif callable(show):
            show(report)
        else:
            write_lines(*([show] if isinstance(show, str) else show))
    except BrokenPipeError:
        silence(sys.stdout)
    raise typer.Exit(SUCCESS if ok else FAILURE)


def json_lines(value: object) -> list[str]:
    return json_text(value, indent=1).split("\n")


def console(*, stderr: bool = False) -> OutputConsole:
    from trilogue.cli.console import OutputConsole

    return OutputConsole(stderr=stderr)


def print_lines(*lines: str, stderr: bool = False) -> None:
    """Like `write_lines`, but discard the output if its pipe is closed."""
    try:
        write_lines(*lines, stderr=stderr)
    except BrokenPipeError:
        silence(sys.stderr if stderr else sys.stdout)


def confirms(question: str) -> bool:
    """Ask the user. Raises `UsageError` without a terminal."""
    if sys.stdin is None or not sys.stdin.isatty():
        raise UsageError("cannot prompt for confirmation without a terminal: pass --yes")
    return typer.confirm(question, default=False, err=True)


def print_table(headers: Sequence[str], rows: Iterable[tuple[bool, Sequence[object]]]) -> None:
    """Print rows of (is_healthy, cells) as plain text. Unhealthy rows are yellow, and an empty cell is a dash."""
    from rich.table import Table

    from trilogue.cli.console import plain

    table = Table(*headers, box=None, pad_edge=False)
    for is_healthy, cells in rows:
        texts = (plain("-" if cell in (None, "") else cell) for cell in cells)
        table.add_row(*texts, style=None if is_healthy else "yellow")
    console().print(table)


@contextmanager
def step_progress() -> Iterator[Progress]:
    """Yield a function that displays the command's current step. Without a terminal, each is a line, except for counting."""
    from trilogue.cli.console import plain, progress_lines

    errors, previous = console(stderr=True), ""

    def print_if_new(step: str) -> None:
        nonlocal previous
        if step != previous and not _UNFINISHED_COUNT.match(step):
            errors.write_line(step)
        previous = step

    if errors.is_terminal:
        with errors.status("…") as status:
            yield lambda step: status.update(plain(step))
    else:
        with progress_lines(lambda: previous or "starting"):
            yield print_if_new


class ProgressBars:
    """The `Bars` of a command, which are drawn only on a terminal. `line` describes the latest progress without one."""

    def __init__(self, doing: str) -> None:
        import rich.progress

        errors = console(stderr=True)
        _, *others = rich.progress.Progress.get_default_columns()
        columns = rich.progress.TextColumn("{task.description}", "progress.description", markup=False), *others
        self.progress = rich.progress.Progress(*columns, console=errors, transient=True, disable=not errors.is_terminal)
        self._tasks: dict[str, Any] = {}
        self._doing = self.line = doing
        self._step, self._share = "", 0.0

    def advance(self, part: str, done: int, total: int, words: str = "") -> None:
        if part not in self._tasks:
            self._tasks[part] = self.progress.add_task("", total=total)
        text = f"{part}: {words}" if words else part
        self.progress.update(self._tasks[part], description=printable_text(text), completed=done, total=total)
        share = f" ({100 * done // total} %)" if done and total else ""
        self.line = (text if part == self._doing else f"{self._doing}: {text}") + share

    def show_step(self, step: str) -> None:
        self._step = step
        self.show_share(self._share)

    def show_share(self, share: float) -> None:
        self._share = share
        self.advance(self._doing, int(BAR_STEPS * share), BAR_STEPS, self._step)


@contextmanager
def long_work(doing: str, state: str) -> Iterator[ProgressBars]:
    """Yield the bars that show a command's progress. `doing` and `state` are as for `reporting_interruption`."""
    from trilogue.cli.console import progress_lines

    bars = ProgressBars(doing)
    with reporting_interruption(doing, state), bars.progress, progress_lines(lambda: bars.line):
        yield bars
