"""What every command needs for the terminal: its two output streams, signals, and command lines for people to paste.

1. A command does not fail because a stream is closed, cannot show a character, or has lost its reader.
2. Only the first signal counts: `timeout` sends two, and people press Ctrl-C twice. So a second one does not interrupt the
   cleaning up. If that hangs, a signal that comes after `second_signal_ms` ends the process at once.

This file imports little, so that `trilogue send` is quick.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import os
import re
import shlex
import signal
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import IO, Any, Final, TypeVar

from trilogue.actors.printable import printable_text
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

INTERRUPTED: Final = 130
Result = TypeVar("Result")
Progress = Callable[[str], None]
"""Shows the user what a command is doing now."""

# ---------------------------------------------------------------------- streams


def prepare_streams() -> None:
    """Make both streams accept every text: a closed one discards it, and one that cannot show a character writes its number."""
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w"))  # noqa: SIM115
        stream = getattr(sys, name)
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def silence(stream: IO[str]) -> None:
    """Discard what is written to `stream` from now on, and what Python has not written yet."""
    with contextlib.suppress(OSError):  # it is no file
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, stream.fileno())
        os.close(nowhere)


def json_text(value: Any, indent: int | None = None) -> str:
    """`value` as JSON for standard output: with escapes where that does not take UTF-8."""
    speaks_utf8 = (sys.stdout.encoding or "").lower().replace("-", "") == "utf8"
    text = json.dumps(value, indent=indent, ensure_ascii=not speaks_utf8)
    # JSON allows these characters in strings, but they control terminals or end lines.
    return re.sub("[\x7f-\x9f\u2028\u2029]", lambda found: f"\\u{ord(found[0]):04x}", text)


def one_line(error: BaseException) -> str:
    """The error's text in one line, and no more than 300 characters."""
    return " ".join(str(error).split())[:300] or type(error).__name__


def to_paste(*words: object) -> str:
    """`trilogue` and these words, quoted for a shell: for messages that say what to run next."""
    return " ".join(("trilogue", *map(_shell_word, words)))


def _shell_word(word: object) -> str:
    text = str(word)
    if printable_text(text) == text:
        return shlex.quote(text)
    escaped = printable_text(text.replace("\\", r"\\").replace("'", r"\'"), _shell_escape)
    return f"$'{escaped}'"


def _shell_escape(character: str) -> str:
    """Escape a character for `$'…'`, where `\\xNN` is a byte."""
    if character in "\t\n\r":
        return character.encode("unicode_escape").decode()
    errors = "surrogateescape" if "\udc80" <= character <= "\udcff" else "surrogatepass"
    return "".join(f"\\x{byte:02x}" for byte in character.encode("utf-8", errors))


# ---------------------------------------------------------------------- signals


class Interrupted(Exception):
    """A signal has stopped the command. The text says what it was doing, and what state it has left."""


class _Stop:
    """When the first signal came. `cancel` is called for it, if set; otherwise `KeyboardInterrupt` is raised."""

    first_s: float | None = None
    cancel: Callable[[], object] | None = None


def stop_once() -> None:
    """Let the first SIGINT, SIGTERM or SIGHUP stop the command. One that is ignored (`nohup`, `&` in a script) stays so."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _on_signal)


def _on_signal(*_: object) -> None:
    if _Stop.first_s is not None:
        if time.monotonic() - _Stop.first_s > DEFAULT_LIMITS.second_signal_ms / 1000:
            os._exit(INTERRUPTED)
        return
    _Stop.first_s = time.monotonic()
    if _Stop.cancel is None:
        raise KeyboardInterrupt
    _Stop.cancel()


def run(work: Coroutine[Any, Any, Result], runner: Callable[[Any], Result] | None = None) -> Result:
    """Run `work` to its end from plain code, also where an event loop is already running in this thread.

    In a command, a signal cancels `work` between two steps; `KeyboardInterrupt` is raised after that.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(asyncio.run, work).result()

    async def cancellable() -> Result:
        task, loop = asyncio.current_task(), asyncio.get_running_loop()
        assert task is not None
        _Stop.cancel = lambda: loop.call_soon_threadsafe(task.cancel)
        return await work

    try:
        return (runner or asyncio.run)(cancellable())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
    finally:
        _Stop.cancel = None


@contextlib.contextmanager
def says(doing: str, state: str | Callable[[], str] = "") -> Iterator[None]:
    """Turn a signal inside the block into `Interrupted`: what the command was `doing`, and the `state` that it leaves."""
    try:
        yield
    except KeyboardInterrupt:
        state = state if isinstance(state, str) else state()
        raise Interrupted(f"interrupted while {doing}" + (f"; {state}" if state else "")) from None
