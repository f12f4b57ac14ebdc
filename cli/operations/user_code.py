"""Imports a user's modules from their source files, and says where an import has failed."""

import contextlib
import importlib
import logging
import os
import sys
import sysconfig
import traceback
from collections.abc import Callable, Iterator
from importlib.machinery import SourceFileLoader
from itertools import islice
from types import CodeType, FrameType, ModuleType
from typing import Final

from trilogue.actors.printable import printable_block
from trilogue.actors.protocol.errors import LaunchError, UsageError
from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.cluster.terminal import one_line, write_lines

PACKAGE_FOLDERS: Final = frozenset({"site-packages", "dist-packages"})
_STANDARD_LIBRARY: Final = os.path.join(sysconfig.get_path("stdlib"), "")


def _is_users(module: str, path: str) -> bool:
    is_library = path.startswith((_STANDARD_LIBRARY, "<")) or not PACKAGE_FOLDERS.isdisjoint(path.split(os.sep))
    return not is_library and module.partition(".")[0] != "trilogue"


_listeners: list[Callable[[str], object]] = []


@contextlib.contextmanager
def importing_from_source(before_reading: Callable[[str], object] = lambda _: None) -> Iterator[None]:
    """During the block, ignore the cached bytecode of modules that are not installed, and report the path of each.

    Python accepts bytecode if the source has the same size and was changed in the same second, which can hide an edit.
    """
    get_cached = SourceFileLoader.get_code

    def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        if not _is_users(name, loader.path):
            return get_cached(loader, name)
        for listener in _listeners:
            listener(loader.path)
        source = loader.get_data(loader.path)
        if b"\0" in source:  # Python's own error names no file.
            line = source.partition(b"\0")[0].count(b"\n") + 1
            raise SyntaxError("the file contains a null byte: save it as UTF-8", (loader.path, line, None, None))
        return compile(source, loader.path, "exec", dont_inherit=True)

    # Editable installs and other finders create this loader themselves, so a path hook would miss their modules.
    SourceFileLoader.get_code = get_code  # type: ignore[method-assign,assignment]
    _listeners.append(before_reading)
    try:
        yield
    finally:
        _listeners.pop()
        SourceFileLoader.get_code = get_cached  # type: ignore[method-assign]


def import_module_of(target: str, form: str) -> ModuleType:
    """Import the module of a `target` such as `MODULE:APP`, which is its `form`, from its source files.

    If the code fails, print its traceback, and raise an error that names the file and line: a `UsageError` for a missing module
    or a misuse of trilogue, and otherwise a `LaunchError`.
    """
    module = target.partition(":")[0].removesuffix(".py")
    advice = f"write {form}, in the folder of MODULE.py"
    if not all(module.split(".")):
        raise UsageError(f"{target} names no module: {advice}")
    try:
        with importing_from_source():
            return importlib.import_module(module)
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            raise UsageError(f"{target} cannot be imported ({error}): {advice}") from None
        print_traceback(error)
        kind = UsageError if isinstance(error, ModuleNotFoundError | UsageError) else LaunchError
        raise kind(f"{target} cannot be imported: {describe_failure(error)}") from None


def describe_failure(error: BaseException) -> str:
    text = one_line(error) if str(error) else ""
    place = place_of(error)
    if isinstance(error, SyntaxError) and error.filename and os.path.isfile(error.filename):
        place, text = f"{error.filename}, line {error.lineno or 1}", error.msg
    return ": ".join(filter(None, (place, type(error).__name__, text)))


def place_of(error: BaseException) -> str:
    """Return the innermost file and line of the user's code that led to the error, or else of any code."""
    frames = [(frame.f_globals.get("__package__", ""), frame.f_code.co_filename, line) for frame, line in _frames(error)]
    places = [(path, line) for module, path, line in frames if _is_users(str(module), path)]
    places = places or [(path, line) for _, path, line in frames if not path.startswith("<")]
    return "".join(f"{path}, line {line}" for path, line in places[-1:])


def _frames(error: BaseException) -> Iterator[tuple[FrameType, int]]:
    """Skip the frame that has caught the error."""
    return islice(traceback.walk_tb(error.__traceback__), 1, None)


def print_handler_logs() -> None:
    """Print the workers' log records to stderr, except those that the user's own logging already prints."""
    handler = logging.StreamHandler()
    handler.addFilter(lambda record: not any(_prints(one, record) for one in logging.root.handlers))
    logging.getLogger(HANDLER_LOGS).addHandler(handler)


def _prints(handler: logging.Handler, record: logging.LogRecord) -> bool:
    return getattr(handler, "stream", None) in (sys.stdout, sys.stderr) and record.levelno >= handler.level


def print_traceback(error: BaseException) -> None:
    report = traceback.TracebackException.from_exception(error)
    machinery = ("<frozen importlib", importlib.__file__, __file__)
    report.stack[:] = [frame for frame in report.stack[1:] if not frame.filename.startswith(machinery)]
    write_lines(*printable_block("".join(report.format()).rstrip()).split("\n"), stderr=True)
