"""Chromium tabs that can freeze. Playwright's own cannot, because it keeps them visible."""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from playwright.sync_api import sync_playwright
from websockets.sync.client import ClientConnection, connect

from local_system.browser import chromium
from local_system.ports import unused_port

DEADLINE_S = 300


@dataclass
class PlainPage:
    """`goto` and `evaluate` are like those of Playwright's pages."""

    connection: ClientConnection

    def send(self, method: str, **parameters: Any) -> Any:
        self.connection.send(json.dumps({"id": 1, "method": method, "params": parameters}))
        while "id" not in (answer := json.loads(self.connection.recv(DEADLINE_S))):
            pass
        assert "result" in answer, answer
        return answer["result"]

    def goto(self, url: str) -> None:
        self.send("Page.navigate", url=url)

    def evaluate(self, function: str, argument: Any) -> Any:
        answer = self.send(
            "Runtime.evaluate", expression=f"({function})({json.dumps(argument)})", awaitPromise=True, returnByValue=True
        )
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")


@contextmanager
def plain_pages() -> Iterator[Callable[[], PlainPage]]:
    """Yield a function that opens a tab. All tabs have the same profile."""
    options, port = chromium(), unused_port()
    options["args"].append(f"--remote-debugging-port={port}")

    def new_page() -> PlainPage:
        target = browser.new_browser_cdp_session().send("Target.createTarget", {"url": "about:blank"})["targetId"]
        url = f"ws://127.0.0.1:{port}/devtools/page/{target}"
        return PlainPage(stack.enter_context(connect(url, proxy=None, open_timeout=DEADLINE_S, ping_interval=None)))

    with sync_playwright() as playwright, playwright.chromium.launch(**options) as browser, ExitStack() as stack:
        yield new_page
