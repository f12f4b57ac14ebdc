"""A Rich console for the commands and the benchmarks. It is separate from `terminal.py` because Rich is slow to import."""

from __future__ import annotations

from typing import Final

from rich.console import Console

from trilogue.cluster.terminal import silence

WIDTH_WITHOUT_TERMINAL: Final = 200


class OutputConsole(Console):
    """A console for standard output or standard error."""

    def __init__(self, *, stderr: bool = False, highlight: bool = False) -> None:
        super().__init__(stderr=stderr, highlight=highlight, emoji=False)
        if not self.is_terminal:
            self.width = WIDTH_WITHOUT_TERMINAL

    def write_line(self, text: str, style: str | None = None) -> None:
        """Write plain text without wrapping it."""
        self.print(text, style=style, markup=False, soft_wrap=True)

    def on_broken_pipe(self) -> None:
        """Discard further output instead of exiting."""
        self.quiet = True
        silence(self.file)
