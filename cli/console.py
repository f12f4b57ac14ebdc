"""A Rich console and progress lines, for the commands and the benchmarks. Unlike `terminal.py`, it is slow to import."""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Final

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.text import Text

from trilogue.actors.printable import printable_text
from trilogue.cluster.terminal import silence

WIDTH_WITHOUT_TERMINAL: Final = 200
PROGRESS_LINE_S: Final = 20.0


def plain(text: object, style: str = "") -> Text:
    """Return one escaped line, for a table's cell or another part of a Rich layout."""
    return Text(printable_text(str(text)), style)


class OutputConsole(Console):
    """A console for standard output or standard error. It reads no markup, and escapes control characters in all text."""

    def __init__(self, *, stderr: bool = False, highlight: bool = False) -> None:
        super().__init__(stderr=stderr, highlight=highlight, emoji=False, markup=False)
        if not self.is_terminal:
            self.width = WIDTH_WITHOUT_TERMINAL

    def write_line(self, text: str, style: str | None = None) -> None:
        self.print(printable_text(text), style=style, soft_wrap=True)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        """Render as Rich does, and escape the result. Use `plain` for text that must not begin a new line either."""
        for segment in super().render(renderable, options):
            if segment.control or segment.text.isprintable():
                yield segment
            else:
                yield segment._replace(text="\n".join(map(printable_text, segment.text.split("\n"))))

    def on_broken_pipe(self) -> None:
        self.quiet = True
        silence(self.file)


@contextmanager
def progress_lines(describe: Callable[[], str], interval_s: float = PROGRESS_LINE_S) -> Iterator[None]:
    """If standard error is no terminal, print the text of `describe` there every `interval_s` during the block.

    Short work thus prints nothing. A thread prints the lines, so they continue while the work is blocked.
    """
    errors, started_s, ended = OutputConsole(stderr=True), time.monotonic(), threading.Event()

    def print_lines() -> None:
        while not errors.is_terminal and not ended.wait(interval_s):
            errors.write_line(f"[{timedelta(seconds=round(time.monotonic() - started_s))}] {describe()}")

    thread = threading.Thread(target=print_lines, name="trilogue-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
