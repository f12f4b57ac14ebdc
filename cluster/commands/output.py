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

from trilogue.cluster.terminal import Bars, Progress, json_text, silence

if TYPE_CHECKING:
    from trilogue.cluster.console import OutputConsole

SUCCESS = 0
FAILURE = 1
USAGE_ERROR = 2
PROBLEMS_SHOWN: Final = 20
Report = TypeVar("Report", bound=Mapping[str, object])


def end_with(report: Report, json: bool, show: str | Callable[[Report], None], ok: bool = True) -> NoReturn:
    """Print the report, then exit with 0 if `ok` is true, and with 1 if not.

    With `json`, print the report as JSON. Without it, `show` is either the text to print or a function to call with the report.
    """
    try:
        if json:
            typer.echo(json_text(report, indent=1))
        elif isinstance(show, str):
            typer.echo(show)
        else:
            show(report)
    except BrokenPipeError:
        silence(sys.stdout)
    raise typer.Exit(SUCCESS if ok else FAILURE)


def console(*, stderr: bool = False) -> OutputConsole:
    from trilogue.cluster.console import OutputConsole

    return OutputConsole(stderr=stderr)


def print_lines(*lines: str, stderr: bool = False) -> None:
    """Print plain text without wrapping it."""
    console(stderr=stderr).write_line("\n".join(lines))


def print_table(headers: Sequence[str], rows: Iterable[tuple[bool, Sequence[object]]]) -> None:
    """Print rows of (is_healthy, cells) as plain text. Unhealthy rows are yellow, and an empty cell is a dash."""
    from rich.table import Table
    from rich.text import Text

    table = Table(*headers, box=None, pad_edge=False)
    for is_healthy, cells in rows:
        texts = (Text("-" if cell in (None, "") else str(cell)) for cell in cells)
        table.add_row(*texts, style=None if is_healthy else "yellow")
    console().print(table)


@contextmanager
def step_progress() -> Iterator[Progress]:
    """Yield a function that displays the command's current step."""
    errors, previous = console(stderr=True), ""

    def print_if_new(step: str) -> None:
        nonlocal previous
        if step != previous:
            previous = step
            errors.write_line(step)

    if errors.is_terminal:
        with errors.status("…") as status:
            yield status.update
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
        yield (lambda step: bars.update(task, description=step)), (lambda done: bars.update(task, completed=done))


class _RichBars:
    def __init__(self) -> None:
        import rich.progress

        errors = console(stderr=True)
        self.progress = rich.progress.Progress(console=errors, transient=True, disable=not errors.is_terminal)
        self._tasks: dict[str, Any] = {}

    def advance(self, part: str, done: int, total: int) -> None:
        if part not in self._tasks:
            self._tasks[part] = self.progress.add_task(part, total=total)
        self.progress.update(self._tasks[part], completed=done, total=total)


@contextmanager
def progress_bars() -> Iterator[Bars]:
    """Yield progress bars, which are drawn only on a terminal."""
    bars = _RichBars()
    with bars.progress:
        yield bars
