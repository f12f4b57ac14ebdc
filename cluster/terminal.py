"""Terminal support for all commands: output streams, signals, warnings, and command lines for the user to paste.

A command keeps working if an output stream is closed, cannot encode a character, or has lost its reader.

The first stop signal starts the cleanup. Further signals are ignored for `second_signal_ms`, because the `timeout` program
sends two, and people press Ctrl-C twice. After that time, a signal exits the process at once, in case the cleanup hangs.

This module imports little, so that `trilogue send` starts quickly.
"""

import asyncio
import contextlib
import io
import json
import os
import re
import shlex
import signal
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import IO, Any, Final, Protocol

from trilogue.actors.printable import printable_text
from trilogue.actors.protocol.caller_warnings import warn_caller
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

INTERRUPTED: Final = 130
BAR_STEPS: Final = 1000  # The total of a bar that shows a share.
_RAY_PROCESS: Final = re.compile(r"\(pid=\d+, ip=(?P<host>[^,)]+).*\)$", re.MULTILINE)
_TRACEBACK_FRAME: Final = re.compile(r'^  File ".*\n(?:  .*\n)*', re.MULTILINE)
type Progress = Callable[[str], None]
"""A callback that shows the user the command's current step."""


class Bars(Protocol):
    def advance(self, part: str, done: int, total: int, words: str = "") -> None:
        """Report that `done` of `total` units are complete on the bar named `part`. `words` may add details."""
        ...


def prepare_streams() -> None:
    """Make stdout and stderr accept any text: a closed stream discards it, and unencodable characters are escaped."""
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w"))  # noqa: SIM115
        stream = getattr(sys, name)
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def silence(stream: IO[str]) -> None:
    """Discard all further output to `stream`, including buffered output."""
    with contextlib.suppress(OSError):  # The stream has no file descriptor.
        null = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, stream.fileno())
        os.close(null)


def write_lines(*lines: str, stderr: bool = False, flush: bool = True) -> None:
    """Print each string as exactly one line, with control characters escaped. Raises `BrokenPipeError`."""
    stream = sys.stderr if stderr else sys.stdout
    stream.write("".join(f"{printable_text(line)}\n" for line in lines))
    if flush:
        stream.flush()


def json_text(value: Any, indent: int | None = None) -> str:
    """Format `value` as JSON for standard output, escaping non-ASCII characters unless the stream is UTF-8."""
    is_utf8 = (sys.stdout.encoding or "").lower().replace("-", "") == "utf8"
    text = json.dumps(value, indent=indent, ensure_ascii=not is_utf8)
    # JSON allows characters in strings that control terminals, end lines or hide text.
    return "\n".join(printable_text(line, _json_escape) for line in text.split("\n"))


def _json_escape(character: str) -> str:
    return json.dumps(character)[1:-1]


def size(count: int | None) -> str:
    if count is None:
        return "?"
    value, units = float(count), ["B", "KiB", "MiB", "GiB", "TiB"]
    while value >= 1024 and len(units) > 1:
        value /= 1024
        units.pop(0)
    return f"{value:.0f} {units[0]}" if units[0] == "B" else f"{value:.1f} {units[0]}"


def one_line(error: BaseException) -> str:
    """Return the error's text as one line of at most 300 characters.

    Ray puts a remote traceback before the cause, which would be cut off. Of such a text, only the machine and the cause remain.
    """
    text = str(error)
    if processes := [*_RAY_PROCESS.finditer(text)]:
        innermost = processes[-1]
        text = f"on {innermost['host']}: {_TRACEBACK_FRAME.split(text[innermost.end() :])[-1]}"
    return " ".join(text.split())[:300] or type(error).__name__


def duration(seconds: float) -> str:
    """Format a duration, such as "12.5 s" or "3 hours"."""
    for unit, unit_s in (("days", 86_400), ("hours", 3_600), ("minutes", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:.0f} {unit}"
    return f"{max(seconds, 0):.1f} s"


def shell_command_line(*words: object, names: Sequence[object] = ()) -> str:
    """Return a shell-quoted `trilogue` command line, for messages that suggest what to run next.

    `names` are the last arguments. They are never read as options, even if they begin with a dash.
    """
    end_of_options = ["--"] if any(str(name).startswith("-") for name in names) else []
    return " ".join(("trilogue", *map(shell_word, (*words, *end_of_options, *names))))


def shell_word(word: object) -> str:
    """Quote one word for a shell, on one printable line."""
    text = str(word)
    if "\0" in text:  # A shell would end the word there, and so pass another name.
        return "'<a name with a NUL character, which a shell cannot pass>'"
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


class Interrupted(Exception):
    """A signal stopped the command. The message describes the interrupted step and the state left behind."""


class _Stop:
    """The state of the stop-signal handler. `first_s` is the time of the first signal.

    The first signal calls `cancel`, or raises `KeyboardInterrupt` if `cancel` is None.
    """

    first_s: float | None = None
    number = 0
    cancel: Callable[[], object] | None = None


def stop_once() -> None:
    """Make the first SIGINT, SIGTERM or SIGHUP stop the command. Ignored signals (`nohup`, `&` in a script) stay ignored."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _on_signal)
    sys.unraisablehook = _on_unraisable


def is_stopping() -> bool:
    """Return whether a signal has stopped the command. A thread that blocks for long must poll this."""
    return _Stop.first_s is not None


def _on_unraisable(unraisable: Any) -> None:
    """Repeat a signal whose exception Python had to discard, as it does in `__del__` and in the imports of some extensions."""
    if unraisable.exc_type is not KeyboardInterrupt or _Stop.first_s is None:
        sys.__unraisablehook__(unraisable)
        return
    # The delay lets this hook return first: an exception in it would be discarded too.
    repeat = threading.Timer(SIGNAL_REPEAT_S, _repeat_signal)
    repeat.daemon = True
    repeat.start()


def _repeat_signal() -> None:
    _Stop.first_s = None
    os.kill(os.getpid(), _Stop.number)


def _on_signal(number: int, _frame: object) -> None:
    if _Stop.first_s is not None:
        if time.monotonic() - _Stop.first_s > DEFAULT_LIMITS.second_signal_ms / 1000:
            os._exit(INTERRUPTED)
        return
    _Stop.first_s, _Stop.number = time.monotonic(), number
    if _Stop.cancel is None:
        raise KeyboardInterrupt
    _Stop.cancel()


def run[Result](work: Coroutine[Any, Any, Result], runner: Callable[[Any], Result] | None = None) -> Result:
    """Run the coroutine `work` from synchronous code, even if this thread already has a running event loop. In a command, a
    signal cancels `work` at its next `await`, and `KeyboardInterrupt` is then raised."""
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
def reporting_interruption(doing: str, state: str | Callable[[], str] = "") -> Iterator[None]:
    """Convert a signal during the block into `Interrupted`, reporting the step (`doing`) and the `state` left behind."""
    try:
        yield
    except KeyboardInterrupt:
        state = state if isinstance(state, str) else state()
        raise Interrupted(f"interrupted while {doing}" + (f"; {state}" if state else "")) from None


SIGNAL_REPEAT_S: Final = 0.01


class SettingsWarning(UserWarning):
    """A setting is accepted, but is probably not what the user wants."""


def warn(message: str) -> None:
    warn_caller(message, SettingsWarning)
