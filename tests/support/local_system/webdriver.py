"""Drive the system's own Firefox and WebKit, which Playwright cannot. Both take WebDriver's commands."""

import json
import os
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

from local_system.ports import unused_port
from local_system.waiting import eventually
from redis_server import missing
from trilogue.bench.peers.servers import find_server

DEADLINE_S = 180
SCRIPT_DEADLINE_S = 900
CAPABILITIES = {"timeouts": {"script": SCRIPT_DEADLINE_S * 1000, "pageLoad": DEADLINE_S * 1000}}
ENTER = "\ue007"
ROUTES = {"Navigate": "url", "ExecuteScript": "execute/sync", "PerformActions": "actions"}
# Marionette itself switches off updates, telemetry and most other background traffic. The proxy refuses the rest.
FIREFOX_PREFERENCES = {
    "network.proxy.type": 1,
    "network.proxy.http": "127.0.0.1",
    "network.proxy.ssl": "127.0.0.1",
    "network.proxy.allow_bypass": False,
    "network.proxy.failover_direct": False,
    "network.dns.disabled": True,
    "network.trr.mode": 5,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "datareporting.healthreport.uploadEnabled": False,
    "datareporting.policy.dataSubmissionEnabled": False,
    "devtools.jsonview.enabled": False,
}


@dataclass
class Window:
    """A browser's only window. Its methods are named like those of Playwright's pages."""

    command: Callable[..., Any]

    def goto(self, url: str) -> None:
        self.command("Navigate", url=url)

    def reload(self) -> None:
        """Marionette's own command would bypass the service worker."""
        self.evaluate("() => { document.body.dataset.old = true; location.reload() }")
        eventually(lambda: self.evaluate("() => document.body && !document.body.dataset.old"), DEADLINE_S, "the new page")

    def evaluate(self, function: str, argument: Any = None) -> Any:
        return self.command("ExecuteScript", script=f"return ({function})(arguments[0])", args=[argument])

    def type(self, selector: str, keys: str) -> None:
        self.evaluate("selector => document.querySelector(selector).focus()", selector)
        presses = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        self.command("PerformActions", actions=[{"type": "key", "id": "keyboard", "actions": presses}])


@contextmanager
def firefox(home: Path) -> Iterator[Window]:
    program, port = _program("firefox-esr", "firefox-esr"), unused_port()
    with _refusing_port() as proxy:
        ports = {"marionette.port": port, "network.proxy.http_port": proxy, "network.proxy.ssl_port": proxy}
        lines = [f'user_pref("{name}", {json.dumps(value)});\n' for name, value in (FIREFOX_PREFERENCES | ports).items()]
        (home / "user.js").write_text("".join(lines))
        with (
            _serving([program, "--headless", "--marionette", "--no-remote", "--profile", home], home, port) as connection,
            connection.makefile("rb") as answers,
        ):

            def receive() -> Any:
                length = b"".join(iter(lambda: answers.read(1).strip(b":"), b""))
                return json.loads(answers.read(int(length)))

            def command(name: str, **parameters: Any) -> Any:
                request = json.dumps([0, 0, f"WebDriver:{name}", parameters])
                connection.sendall(f"{len(request)}:{request}".encode())
                _, _, error, result = receive()
                assert not error, error
                return result.get("value")

            receive()  # the greeting
            command("NewSession", **CAPABILITIES)
            yield Window(command)


@contextmanager
def webkit(home: Path) -> Iterator[Window]:
    """Under automation, WebKit keeps its storage in memory, as in a private window."""
    driver, display, port = _program("WebKitWebDriver", "webkit2gtk-driver"), _program("xvfb-run", "xvfb"), unused_port()
    with (
        _serving([display, "--auto-servernum", driver, f"--port={port}"], home, port),
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=2 * SCRIPT_DEADLINE_S, trust_env=False) as http,
    ):

        def post(path: str, **parameters: Any) -> Any:
            response = http.post(path, json=parameters)
            assert response.is_success, response.text
            return response.json()["value"]

        session = post("session", capabilities={"alwaysMatch": CAPABILITIES})["sessionId"]
        yield Window(lambda name, **parameters: post(f"session/{session}/{ROUTES[name]}", **parameters))


def _program(name: str, package: str) -> Path:
    if not (path := find_server(name)):
        missing(name, f"Install Debian's {package}")
    return path


@contextmanager
def _refusing_port() -> Iterator[int]:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


@contextmanager
def _serving(command: list[str | Path], home: Path, port: int) -> Iterator[socket.socket]:
    """Run a program, yield a connection to its port, and then stop it with its children."""
    log = home / "browser.log"
    environment = {"PATH": os.environ["PATH"], "HOME": str(home), "TMPDIR": str(home), "DBUS_SESSION_BUS_ADDRESS": "disabled:"}
    environment |= {"MOZ_CRASHREPORTER_DISABLE": "1", "WEBKIT_DISABLE_COMPOSITING_MODE": "1"}

    def connect() -> socket.socket | None:
        assert process.poll() is None, log.read_text()
        with suppress(ConnectionRefusedError):
            return socket.create_connection(("127.0.0.1", port), 2 * SCRIPT_DEADLINE_S)
        return None

    with (
        log.open("w") as output,
        subprocess.Popen(command, env=environment, stdout=output, stderr=output, process_group=0) as process,
    ):
        try:
            with eventually(connect, DEADLINE_S, log.read_text) as connection:
                yield connection
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)
