"""A Rich console for the commands and the benchmarks. It is separate from `terminal.py` because Rich is slow to import."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.text import Text

from trilogue.actors.printable import printable_text
from trilogue.cluster.terminal import silence

WIDTH_WITHOUT_TERMINAL: Final = 200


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
        """Write the text as exactly one line."""
        self.print(printable_text(text), style=style, soft_wrap=True)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        """Render as Rich does, and escape the result. Use `plain` for text that must not begin a new line either."""
        for segment in super().render(renderable, options):
            if segment.control or segment.text.isprintable():
                yield segment
            else:
                yield segment._replace(text="\n".join(map(printable_text, segment.text.split("\n"))))

    def on_broken_pipe(self) -> None:
        """Discard further output instead of exiting."""
        self.quiet = True
        silence(self.file)
