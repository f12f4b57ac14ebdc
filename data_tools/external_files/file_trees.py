"""The files below a directory or an object store prefix (`s3://…`, `gs://…`), for exports, remote backups and imports.

A file gets its final name only when it is complete. On a local disk, it is created without a name, synced, and then linked, so
a killed process leaves nothing behind. Where that is impossible (object stores, some network file systems), it is written as
`_writing-…` and then renamed. A URL may contain credentials, so all output uses `FileTree.name`, which hides them.

An object store's files pass through a local copy, so that a failed transfer can be repeated. A request that fails for a passing
reason is repeated for `OUTAGE_S`, and noted on standard error. A store that has never responded is probably misnamed, so it
gets only `FIRST_RESPONSE_S`. Arrow's calls cannot be interrupted, so each runs in a thread of its own, which a stop signal
abandons.
"""

import asyncio
import atexit
import contextlib
import errno
import io
import os
import random
import re
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from functools import partial
from itertools import count
from typing import IO, Any, Final, Self

import pyarrow as pa
from pyarrow import fs

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.runtime import system_calls
from trilogue.actors.runtime.private_files import create_folder, private
from trilogue.cluster.terminal import INTERRUPTED, duration, is_stopping, one_line, write_lines
from trilogue.data_tools.external_files.destinations import local_path
from trilogue.data_tools.external_files.urls import has_unescaped_secret, shown_url, without_secrets

OUTAGE_S: Final = 900.0
FIRST_RESPONSE_S: Final = 8.0
PAUSE_S_MIN: Final = 0.5
PAUSE_S_MAX: Final = 20.0
SLOW_REQUEST_S: Final = 15.0
STOP_POLL_S: Final = 0.1
_S3_OPTIONS: Final = {"allow_delayed_open": True, "connect_timeout": 5.0, "request_timeout": 30.0}
"""Arrow cannot abort a multipart upload. With the first option, a file below 10 MiB takes one request, which leaves nothing
behind if it fails. On Linux, `request_timeout` limits the seconds without any progress, not the whole request."""
# Arrow raises plain `OSError`s, so only their text tells the reason.
_NO_RESPONSE: Final = re.compile(r"AWS Error NETWORK_CONNECTION|curlCode: \d+")
_BUSY: Final = re.compile(
    r"AWS Error (SLOW_DOWN|THROTTLING|SERVICE_UNAVAILABLE|INTERNAL_FAILURE|REQUEST_TIMEOUT|\w+ \(HTTP status (408|429|5\d\d)\))"
)


def file_system_at(url: str) -> tuple[Any, str]:
    """Return Arrow's file system for a URL, and the path in it. Raises the errors of `FileSystem.from_uri`."""
    system, root = ObjectStoreRequests(url).make(lambda: fs.FileSystem.from_uri(url))  # This may ask for the bucket's region.
    if system.type_name != "s3":
        return system, root
    # A URL cannot set these options, and its default is to retry without back-off.
    _, (options,) = system.__reduce__()
    return fs.S3FileSystem(**options | _S3_OPTIONS, retry_strategy=fs.AwsStandardS3RetryStrategy(max_attempts=2)), root


class ObjectStoreRequests:
    def __init__(
        self, url: str, outage_s: float = OUTAGE_S, first_response_s: float = FIRST_RESPONSE_S, pause_s_min: float = PAUSE_S_MIN
    ) -> None:
        self._url = url
        self._outage_s, self._first_response_s, self._pause_s_min = outage_s, first_response_s, pause_s_min
        self._has_responded = False
        self._has_given_up = False  # A clean-up after that must not wait once more.

    def make[Result](self, request: Callable[[], Result]) -> Result:
        """Return the result of `request`, which must be repeatable. Raises its error, or `CancelledError` after a signal."""
        began_s = time.monotonic()
        pause_s = self._pause_s_min
        while True:
            try:
                result = self._attempt(request)
            except OSError as error:
                is_silent = bool(_NO_RESPONSE.search(str(error)))
                self._has_responded |= not is_silent
                if not is_silent and not _BUSY.search(str(error)):
                    raise
                left_s = began_s + (self._outage_s if self._has_responded else self._first_response_s) - time.monotonic()
                self._has_given_up |= left_s <= 0
                if self._has_given_up:
                    raise
                self._say(f"fails, and is retried for another {duration(left_s)}: {self._text_of(error)}")
                _wait_for(Future(), min(left_s, random.uniform(pause_s / 2, pause_s)))
                pause_s = min(2 * pause_s, PAUSE_S_MAX)
            else:
                self._has_responded = True
                self._has_given_up = False
                if pause_s > self._pause_s_min:
                    self._say("works again")
                return result

    def _attempt[Result](self, request: Callable[[], Result]) -> Result:
        outcome: Future[Result] = Future()

        def run() -> None:
            try:
                outcome.set_result(request())
            except BaseException as error:
                outcome.set_exception(error)

        try:
            threading.Thread(target=run, name="object store request", daemon=True).start()
            began_s = time.monotonic()
            while not _wait_for(outcome, max(SLOW_REQUEST_S, time.monotonic() - began_s)):
                self._say(f"has not finished a request after {duration(time.monotonic() - began_s)}")
        finally:
            if is_stopping() and not outcome.done():
                atexit.register(os._exit, INTERRUPTED)  # Arrow's own exit handler would wait for the request.
        return outcome.result()

    def _text_of(self, error: OSError) -> str:
        return one_line(OSError(without_secrets(str(error), self._url)))

    def _say(self, text: str) -> None:
        with contextlib.suppress(OSError):
            write_lines(f"{shown_url(self._url)} {text}", stderr=True)


def _wait_for(outcome: Future[Any], timeout_s: float) -> bool:
    """Return whether the outcome has arrived in time. Raises `CancelledError` once a signal has stopped the command."""
    deadline_s = time.monotonic() + timeout_s
    while not is_stopping():
        left_s = deadline_s - time.monotonic()
        if wait([outcome], min(STOP_POLL_S, max(0.0, left_s))).done or left_s <= 0:
            return outcome.done()
    raise asyncio.CancelledError


UNFINISHED: Final = "_writing-"
"""The name prefix of a file that is still being written."""
BLOCK_BYTES: Final = 16 << 20
_ATOMIC_WRITES: Final = "s3", "gcs", "abfs"
"""The file systems on which a file appears only once it is whole."""
type Verify = Callable[[Any], None]


class FileTree:
    """All methods block, and raise `OSError` if the directory or the object store is unusable."""

    def __init__(self, system: Any, root: str, name: str) -> None:
        self.system = system
        self.root = root.rstrip("/")
        self.name = shown_url(name)
        self.is_local = isinstance(system, fs.LocalFileSystem)
        self._requests = ObjectStoreRequests(name)

    @classmethod
    def open(cls, where: str) -> Self:
        """Open the destination `where`: a URL, or a directory that need not exist yet. Raises `UsageError`."""
        if not where:
            raise UsageError("an export needs a destination directory or URL: give --to DIR")
        name = shown_url(where)
        if has_unescaped_secret(where):
            raise UsageError(f"the secret in {name!a} has a /, ? or #: write these as %2F, %3F and %23")
        if (path := local_path(where)) is not None:
            system, root = fs.LocalFileSystem(), os.path.abspath(path)
        else:
            try:
                system, root = file_system_at(where)
            except (pa.lib.ArrowException, OSError, UnicodeError) as error:
                raise UsageError(f"{name!a} is not a writable destination: {without_secrets(str(error), where)}") from None
        if system.type_name == "mock":
            raise UsageError(f"{name!a} is not a writable destination: Arrow keeps such files only in memory")
        try:
            root.encode()
        except UnicodeError:
            raise UsageError(f"{name!a} is not a writable destination: its name is not UTF-8") from None
        if not root.strip("/"):
            raise UsageError(f"{name} names neither a directory nor a bucket: give --to DIR")
        return cls(system, root, where)

    def request[Result](self, action: Callable[[], Result]) -> Result:
        """Call `action`, which uses `system` and must be repeatable. In an object store, wait out an outage."""
        return action() if self.is_local else self._requests.make(action)

    def open_input(self, path: str) -> Any:
        """Open a file for random-access reading. Raises `FileNotFoundError`."""
        if self.is_local:
            return self.system.open_input_file(self._at(path))
        try:
            return self._download(path)
        except OSError:
            # S3 reports a missing object as "access denied" if the credentials do not allow listing the whole bucket.
            if not self.has_file(path):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), self._at(path)) from None
            raise

    def _download(self, path: str) -> Any:
        remote = self.request(lambda: self.system.open_input_file(self._at(path)))
        size = remote.size()
        blocks = (self.request(partial(remote.read_at, min(BLOCK_BYTES, size - at), at)) for at in range(0, size, BLOCK_BYTES))
        if size <= BLOCK_BYTES:
            return pa.BufferReader(b"".join(blocks))
        with tempfile.TemporaryFile() as copy:
            copy.writelines(blocks)
            copy.seek(0)
            return pa.OSFile(_path_of(copy.fileno()))

    @contextlib.contextmanager
    def writing(self, path: str, verify: Verify | None = None) -> Iterator[Any]:
        """Yield a stream to a new file, which appears at `path` when the `with` block ends.

        `verify` is called with the finished file before it appears. If `verify` or the block raises, the new file is discarded.
        """
        folder, _, name = path.rpartition("/")
        temporary = f"{folder}/{UNFINISHED}{name}"
        self._create_folder(folder)
        if not self.is_local:
            with tempfile.TemporaryFile() as copy:
                with pa.OSFile(_path_of(copy.fileno()), "w") as stream:
                    yield stream
                with self._renaming(temporary, path, verify):
                    self.request(lambda: self._upload(copy, temporary))
            return
        if (descriptor := _open_unnamed(self._at(folder))) is None:
            with self._renaming(temporary, path, verify):
                os.close(private(self._at(temporary), os.O_WRONLY | os.O_CREAT | os.O_TRUNC))
                with self.system.open_output_stream(self._at(temporary)) as stream:
                    yield stream
                system_calls.sync_path(self._at(temporary))
        else:
            try:
                with self.system.open_output_stream(_path_of(descriptor)) as stream:
                    yield stream
                system_calls.sync_file(descriptor)
                self._check(_path_of(descriptor), verify)
                _link(descriptor, self._at(temporary), self._at(path))
            finally:
                os.close(descriptor)
        system_calls.sync_path(self._at(folder))

    def put(self, path: str, content: bytes) -> None:
        if self.system.type_name in _ATOMIC_WRITES:  # There, a rename would copy the file.
            self.request(lambda: self._upload(io.BytesIO(content), path))
        else:
            with self.writing(path) as stream:
                stream.write(content)

    def _check(self, written: str, verify: Verify | None) -> None:
        if verify is not None:
            with self.system.open_input_file(written) as file:
                verify(file)

    def _upload(self, copy: IO[bytes], path: str) -> None:
        copy.seek(0)
        with self.system.open_output_stream(self._at(path), compression=None) as stream:
            shutil.copyfileobj(copy, stream, BLOCK_BYTES)

    @contextlib.contextmanager
    def _renaming(self, temporary: str, path: str, verify: Verify | None) -> Iterator[None]:
        """Rename the file that the block writes. If the block or `verify` raises, remove the file instead."""
        attempts = count()

        def rename() -> None:
            if next(attempts) and not self.has_file(temporary) and self.has_file(path):
                return  # Only the response to the last attempt was lost.
            self._check(self._at(temporary), verify)
            self.system.move(self._at(temporary), self._at(path))

        try:
            yield
            self.request(rename)
        except BaseException:
            with contextlib.suppress(OSError):
                self.delete(temporary)
            raise

    def delete(self, path: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            self.request(lambda: self.system.delete_file(self._at(path)))

    def has_file(self, path: str) -> bool:
        """Return whether the file exists. This needs only permission to list the export's own files."""
        return (path, False) in self._list(path.rpartition("/")[0])

    def _create_folder(self, folder: str) -> None:
        if self.is_local:
            create_folder(self._at(folder))
            return
        # An object store needs no folders. Creating one would access the bucket and every parent folder, which fails if the
        # credentials are limited to one prefix. A real problem also makes the next write fail.
        with contextlib.suppress(OSError):
            self.request(lambda: self.system.create_dir(self._at(folder), recursive=True))

    def _list(self, folder: str, *, recursive: bool = False) -> list[tuple[str, bool]]:
        return [(name, info.type == fs.FileType.Directory) for name, info in self.entries(folder, recursive=recursive).items()]

    def entries(self, folder: str, *, recursive: bool = False) -> dict[str, Any]:
        selector = fs.FileSelector(self._at(folder) if folder else self.root, allow_not_found=True, recursive=recursive)
        found = self.request(lambda: self.system.get_file_info(selector))
        return {info.path.removeprefix(self.root).lstrip("/"): info for info in found}

    def _at(self, path: str) -> str:
        return f"{self.root}/{path}"


def _path_of(descriptor: int) -> str:
    """Return a path by which Arrow can open a file that has no name."""
    return f"/proc/self/fd/{descriptor}" if sys.platform == "linux" else f"/dev/fd/{descriptor}"


def _open_unnamed(folder: str) -> int | None:
    """Open an unnamed file that vanishes on close unless it is linked. Return None if the file system lacks O_TMPFILE."""
    if not hasattr(os, "O_TMPFILE"):
        return None
    try:
        return private(folder, os.O_TMPFILE | os.O_RDWR)
    except OSError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.EISDIR, errno.ENOENT, errno.EINVAL):
            return None
        raise


def _link(descriptor: int, temporary: str, path: str) -> None:
    """Link an unnamed file to `path`, replacing any existing file."""

    def link(name: str) -> None:  # `os.link` follows the /proc link only if `src_dir_fd` is passed. Any value works.
        os.link(_path_of(descriptor), name, src_dir_fd=descriptor, follow_symlinks=True)

    try:
        link(path)
    except FileExistsError:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)
        link(temporary)
        os.rename(temporary, path)
