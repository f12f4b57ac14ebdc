"""Every exception reaches a caller and an awaiting actor, and recurs in a replay. It can then be caught, printed and logged."""

import asyncio
import contextlib
import copy
import http.server
import importlib
import logging
import optparse
import pkgutil
import subprocess
import sys
import tarfile
import threading
import traceback
import urllib.error
import urllib.request
import warnings
from dataclasses import dataclass
from xml.sax import xmlreader

import aiohttp
import httpx
import msgpack
import numpy as np
import openai
import pydantic
import pytest
import requests

from trilogue import App, CallFailed, Context, RetryPolicy
from trilogue.commits.calls.outcomes import describe_error
from trilogue.durable.replay.recorded_errors import describe
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

BATCH = 25
SECRET = "s3cr3t"
CREDENTIALS = {"Authorization": f"Bearer {SECRET}", "Cookie": f"id={SECRET}", "X-Api-Key": SECRET}
# Importing these opens a window, prints, or replaces other modules.
UNIMPORTED = {"antigravity", "this", "idlelib", "turtledemo", "distutils", "lib2to3", "test", "tests", "__main__"}
ARGUMENTS = [
    *(("text",) * count for count in (1, 2, 3, 4, 0)),
    (7, "text"),
    ("url", 429, "text", {}, None),
    ("file", 7, "line"),
    ("text", "text", 1),
    (b"text", 7),
    ("text", [KeyError("k"), ExceptionGroup("inner", [urllib.error.URLError(OSError(5, "io"))])]),
    ("utf-8", b"text", 0, 1, "why"),
    ("utf-8", "text", 0, 1, "why"),
    ("text", 0, 1, "why"),
    ("file", (ValueError, ValueError("text"), None)),
    (None, "text"),
    (ValueError, ValueError("text"), "file"),
    (tarfile.TarInfo("name"),),
    (tarfile.TarInfo("name"), "path"),
    ("text", None, xmlreader.Locator()),
    (optparse.Option("-a"),) * 2,
]


def journeys(errors):
    """Return, for each error, what a caller, an awaiting actor's replay, and the replay of a step get."""
    app, awaited, replayed = App("errors"), {}, {}

    async def fail(at):
        raise errors[at]

    @app.actor
    @dataclass
    class Failing:
        def fail(self, at: int) -> None:
            raise errors[at]

        async def catch(self, ctx: Context, at: int) -> None:
            try:
                await ctx.once("fail", fail, at)
            except Exception as error:
                replayed[at] = error
            try:
                await ctx.actor(Failing, "callee").fail(at)
            except CallFailed as error:
                awaited[at] = error
            await ctx.sleep("later", 60)

    with TestSystem(app, timeout_s=600) as system:
        for first in range(0, len(errors), BATCH):
            batch = range(len(errors))[first : first + BATCH]
            handles = [system.client.actor(Failing, str(at % BATCH)).catch.start(at) for at in batch]
            system.advance(minutes=1)
            for handle in handles:
                handle.result()
        found = []
        for at in range(len(errors)):
            with pytest.raises(CallFailed) as received:
                system.client.actor(Failing, "callee").fail(at)
            assert replayed[at] is not errors[at]
            found.append((received.value, awaited[at], replayed[at]))
        return found


def assert_survives(errors):
    for original, copies in zip(errors, journeys(errors), strict=True):
        for one in copies:
            assert isinstance(one, type(original)), type(original)
            assert str(original) in str(one), type(original)
            assert repr(one)
            assert type(original).__name__ in "".join(traceback.format_exception(one))
            assert not hasattr(one, "unknown")


def import_with_submodules(name):
    if name.rpartition(".")[2] not in UNIMPORTED:
        with contextlib.suppress(Exception):  # It is for another platform.
            for one in pkgutil.iter_modules(getattr(importlib.import_module(name), "__path__", ())):
                import_with_submodules(f"{name}.{one.name}")


def subclasses_of(cls):
    return {cls}.union(*map(subclasses_of, cls.__subclasses__()))


def instance_of(cls):
    for arguments in ARGUMENTS:
        with contextlib.suppress(Exception):
            traceback.format_exception(error := cls(*arguments)), str(error), repr(error)
            return error
    return cls.__new__(cls)


@pytest.mark.part("programs")
def test_each_exception_of_the_standard_library_survives():
    subprocess.run([sys.executable, __file__], check=True)  # Importing every module would affect the other tests.


def check_standard_library():
    logging.disable()
    with warnings.catch_warnings(action="ignore"):
        for name in sorted(sys.stdlib_module_names):
            import_with_submodules(name)
        classes = [
            cls
            for cls in subclasses_of(Exception) - {StopIteration, StopAsyncIteration}  # Python gives these a special meaning.
            if cls.__module__.partition(".")[0] in sys.stdlib_module_names - UNIMPORTED
            and getattr(sys.modules.get(cls.__module__), cls.__name__, None) is cls
        ]
        errors = [*map(instance_of, sorted(classes, key=repr))]
    assert len(errors) > 250
    assert_survives(errors)


@dataclass(frozen=True)
class Frozen(Exception):
    code: int


class Delegating(Exception):
    def __init__(self):
        self.lock = threading.Lock()

    def __getattr__(self, name):
        return getattr(self.lock, name)


class Keyed(Exception):
    def __getattr__(self, name):
        return {"code": 7}[name]


class Empty(Exception):
    def __len__(self):
        return 0


def raised(function, *arguments):
    with pytest.raises(Exception) as caught:  # noqa: PT011
        function(*arguments)
    return caught.value


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: Frozen(7), id="frozen"),
        Delegating,
        Keyed,
        Empty,
        pytest.param(lambda: raised(np.empty, 1 << 58), id="numpy"),
        pytest.param(lambda: raised(pydantic.TypeAdapter(int).validate_python, "x"), id="pydantic"),
    ],
)
def test_an_exception_with_unusual_methods_survives(make):
    assert_survives([make()])


def test_an_exception_keeps_the_exception_in_its_attribute():
    [copies] = journeys([urllib.error.URLError(ConnectionResetError(104, "reset"))])
    assert [(type(one.reason), one.reason.errno) for one in copies] == [(ConnectionResetError, 104)] * 3


def test_a_copy_of_a_rebuilt_exception_keeps_the_text():
    [copies] = journeys([error := urllib.error.URLError(threading.Lock())])
    assert [str(copy.copy(one)) for one in copies] == [str(error)] * 3


def test_a_large_group_keeps_a_member_of_each_class():
    [copies] = journeys([ExceptionGroup("many", [*map(ValueError, range(100)), KeyError("rare")])])
    assert all(one.subgroup(KeyError) for one in copies)


class Busy(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(429 if self.path == "/busy" else 302)
        for header in {"Location": "/busy", "Retry-After": "17", "Set-Cookie": f"id={SECRET}", "Content-Length": "2"}.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(b"{}")


@pytest.fixture
def url(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    with http.server.HTTPServer(("127.0.0.1", 0), Busy) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


async def get_with_aiohttp(url):
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        await session.get(url, headers=CREDENTIALS)


def response_of(error):
    assert (error.response.json(), error.request.method) == ({}, "GET")
    return error.response.status_code, error.response.headers


def file_of(error):
    with error:
        assert error.read() == b""
    return error.status, error.headers


LIBRARIES = {
    "urllib": (lambda url: urllib.request.build_opener().open(urllib.request.Request(url, headers=CREDENTIALS)), file_of),
    "httpx": (lambda url: httpx.get(url, headers=CREDENTIALS, follow_redirects=True).raise_for_status(), response_of),
    "requests": (lambda url: requests.get(url, headers=CREDENTIALS).raise_for_status(), response_of),
    "aiohttp": (lambda url: asyncio.run(get_with_aiohttp(url)), lambda error: (error.status, error.headers)),
    "openai": (lambda url: openai.OpenAI(base_url=url, api_key=SECRET, max_retries=0).models.list(), response_of),
}


@pytest.mark.parametrize("library", LIBRARIES)
def test_an_http_error_keeps_its_status_and_retry_after_but_no_credentials(library, url):
    get, read = LIBRARIES[library]
    [copies] = journeys([error := raised(get, url)])
    for one in copies:
        status, headers = read(one)
        assert (isinstance(one, type(error)), str(one), status, headers["retry-after"]) == (True, str(error), 429, "17")
        assert SECRET not in repr((one, one.args, headers.items()))
    assert SECRET.encode() not in msgpack.packb(describe(error)) + describe_error(error).to_outcome()


def test_the_url_of_a_stored_request_has_no_credentials():
    request = httpx.Request("GET", f"http://ann:{SECRET}@127.0.0.1/path?key={SECRET}")
    [copies] = journeys([httpx.ReadTimeout("slow", request=request)])
    assert [one.request.url for one in copies] == ["http://127.0.0.1/path"] * 3


if __name__ == "__main__":
    check_standard_library()


@dataclass(frozen=True, slots=True)
class FrozenWithSlots(Exception):
    code: int


@pytest.mark.parametrize("options", [{}, {"retry": RetryPolicy(attempts=2, first_delay_s=0.001)}])
@pytest.mark.parametrize("cls", [Frozen, FrozenWithSlots])
def test_a_steps_frozen_exception_passes_a_context_manager_in_every_attempt(cls, options):
    app, codes = App("frozen"), []

    def decline():
        raise cls(7)

    @contextlib.contextmanager
    def span():
        yield

    @app.actor
    @dataclass
    class Order:
        async def pay(self, ctx: Context) -> None:
            try:
                with span():
                    await ctx.once("pay", decline, **options)
            except cls as error:
                codes.append(error.code)
            await ctx.sleep("later", 60)

    with TestSystem(app) as system:
        handle = system.client.actor(Order, "1").pay.start()
        system.advance(minutes=2)
        handle.result()
    assert len(codes) > 1
    assert set(codes) == {7}
