"""Output that all commands share: results on standard output, progress on standard error.

If standard error is not a terminal, progress is printed as plain lines, so that logs stay readable. If the output pipe is
closed early (`| head`), the command still does all of its work and exits with the same code. Rich is imported on first use,
so that `trilogue send` starts quickly.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar

import typer

from trilogue.actors.printable import printable_text
from trilogue.cluster.terminal import Bars, Progress, json_text, silence, write_lines

if TYPE_CHECKING:
    from trilogue.cli.console import OutputConsole

SUCCESS = 0
FAILURE = 1
USAGE_ERROR = 2
PROBLEMS_SHOWN: Final = 20
Report = TypeVar("Report", bound=Mapping[str, object])


def end_with(report: Report, json: bool, show: str | list[str] | Callable[[Report], None], ok: bool = True) -> NoReturn:
    """Print the report, then exit with 0 if `ok` is true, and with 1 if not.

    With `json`, print the report as JSON. Without it, `show` is a line, a list of lines, or a function to call with the report.
    """
    try:
        if json:
            write_lines(*json_lines(report))
        elif isinstance(show, str):
            write_lines(show)
        elif isinstance(show, list):
            write_lines(*show)
        else:
            show(report)
    except BrokenPipeError:
        silence(sys.stdout)
    raise typer.Exit(SUCCESS if ok else FAILURE)


def json_lines(value: object) -> list[str]:
    """Format `value` as lines of indented JSON."""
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
    """Yield a function that displays the command's current step."""
    from trilogue.cli.console import plain

    errors, previous = console(stderr=True), ""

    def print_if_new(step: str) -> None:
        nonlocal previous
        if step != previous:
            previous = step
            errors.write_line(step)

    if errors.is_terminal:
        with errors.status("…") as status:
            yield lambda step: status.update(plain(step))
    else:
        yield print_if_new


@contextmanager
def steps_with_bar() -> Iterator[tuple[Progress, Callable[[float], None]]]:
    """Yield a function that displays the current step, and one that sets a terminal's progress bar to a share from 0 to 1."""
    if not console(stderr=True).is_terminal:
        with step_progress() as progress:
            yield progress, lambda _: None
        return
    with _RichBars().progress as bars:
        task = bars.add_task("…", total=1)
        yield (
            (lambda step: bars.update(task, description=printable_text(step))),
            (lambda done: bars.update(task, completed=done)),
        )


class _RichBars:
    def __init__(self) -> None:
        import rich.progress

        errors = console(stderr=True)
        _, *others = rich.progress.Progress.get_default_columns()
        columns = rich.progress.TextColumn("{task.description}", "progress.description", markup=False), *others
        self.progress = rich.progress.Progress(*columns, console=errors, transient=True, disable=not errors.is_terminal)
        self._tasks: dict[str, Any] = {}

    def advance(self, part: str, done: int, total: int) -> None:
        if part not in self._tasks:
            self._tasks[part] = self.progress.add_task(printable_text(part), total=total)
        self.progress.update(self._tasks[part], completed=done, total=total)


@contextmanager
def progress_bars() -> Iterator[Bars]:
    """Yield progress bars, which are drawn only on a terminal."""
    bars = _RichBars()
    with bars.progress:
        yield bars
