"""A Chromium tab with a JavaScript client, which its scripts find as `client`."""

from pathlib import Path
from typing import Any

from playwright.sync_api import Page

from local_system.bare import TOKEN
from local_system.devtools import PlainPage
from local_system.waiting import eventually
from trilogue.cluster.gateway import owner_token

DEADLINE_S = 180
CONNECT = """
  const [module, member, token] = argument, { fetch } = window
  Object.assign(window, { errors: [], heard: [], listen: () => void client.on("message", ({ value }) => heard.push(value)) })
  window.fetch = (url, options) => {
    if (String(url).includes("/v1/sync")) window.stream = options.signal
    return fetch(url, options)
  }
  window.client = await (await import(module)).connect({ url: location.origin, member, getToken: () => token })
  client.on("error", error => errors.push(String(error)))
  await client.synced()
"""
LEADS = "window.stream?.aborted === false"


class ClientTab:
    """Connects as the owner to the gateway at `url`. It runs the client in the folder `code`, or else the gateway's."""

    def __init__(self, page: Page | PlainPage, url: str, member: str, code: Path | None = None) -> None:
        self.page = page
        if code:
            self.page.route(f"{url}/code/**", lambda route: route.fulfill(path=code / route.request.url.partition("/code/")[2]))
        self.page.goto(f"{url}/healthz")
        self.run(CONNECT, [f"{url}{'/code' if code else ''}/trilogue.js", member, owner_token(TOKEN, member)])

    def run(self, statements: str, argument: Any = None) -> Any:
        """Run the body of an async function, which has the parameter `argument`."""
        late = f"new Promise((_, reject) => setTimeout(() => reject(new Error('the script hangs')), {DEADLINE_S * 1000}))"
        return self.page.evaluate(f"argument => Promise.race([(async () => {{ {statements} }})(), {late}])", argument)

    def until(self, expression: str, expected: Any = True) -> None:
        script = f"return {expression}"
        eventually(
            lambda: self.run(script) == expected, DEADLINE_S, lambda: f"{expression} is {self.run(script)}, not {expected}"
        )
