"""Makes requests to an object store, and waits out its outages. Backups, exports and imports use it. Rules:

1. A request that fails for a passing reason is repeated with back-off for `OUTAGE_S`, and standard error says so. A store that
   has never responded is probably misnamed, so it gets only `FIRST_RESPONSE_S`.
2. Arrow's calls cannot be interrupted. So each runs in a thread of its own, which a stop signal abandons.
3. Arrow cannot abort a multipart upload. So a file below its part size of 10 MiB is sent to S3 in one request, which leaves
   nothing behind if it fails.
"""

import asyncio
import atexit
import contextlib
import os
import random
import re
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, Final

from pyarrow import fs

from trilogue.cluster.terminal import INTERRUPTED, duration, is_stopping, one_line, write_lines
from trilogue.data_tools.external_files.urls import shown_url, without_secrets

OUTAGE_S: Final = 900.0
FIRST_RESPONSE_S: Final = 8.0
PAUSE_S_MIN: Final = 0.5
PAUSE_S_MAX: Final = 20.0
SLOW_REQUEST_S: Final = 15.0
STOP_POLL_S: Final = 0.1
_S3_OPTIONS: Final = {"allow_delayed_open": True, "connect_timeout": 5.0, "request_timeout": 30.0}
"""The first applies rule 3. On Linux, `request_timeout` limits the seconds without any progress, not the whole request."""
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
    """The requests to the object store at one URL."""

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
