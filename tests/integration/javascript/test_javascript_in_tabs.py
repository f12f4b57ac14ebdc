"""The JavaScript client in Chromium: beside a stalled tab, and in the manual's React hook."""

import itertools
import sys
import uuid
from pathlib import Path

import pytest
from playwright.sync_api import sync_playwright

from local_system.bare import serving
from local_system.browser import chromium
from local_system.client_tab import DEADLINE_S, LEADS, ClientTab
from local_system.devtools import plain_pages
from local_system.gateway import LocalGateway
from manual import block_with
from redis_server import missing

pytestmark = pytest.mark.part("web")

PACKAGES = Path(sys.prefix) / "javascript_checks/node_modules"
# Each needs only the earlier ones. StrictMode has an effect only in development builds.
REACT = {
    "react": "react/cjs/react.development.js",
    "scheduler": "scheduler/cjs/scheduler.development.js",
    "react-dom": "react-dom/cjs/react-dom.development.js",
    "react-dom/client": "react-dom/cjs/react-dom-client.development.js",
}
RENDER = """
  const [sources, hook] = argument, modules = window.modules = {}
  for (const [name, source] of sources) {
    new Function("exports", "require", "process", source)(modules[name] = {}, other => modules[other], { env: {} })
  }
  const urlOf = source => URL.createObjectURL(new Blob([source], { type: "text/javascript" }))
  const react = urlOf(`export const { ${Object.keys(modules.react)} } = modules.react`)
  const { useMessages } = await import(urlOf(hook.replace('"react"', `"${react}"`)))
  const { createElement, StrictMode, useEffect, useState } = modules.react, { flushSync } = modules["react-dom"]
  window.mounts = 0
  function Chat() {
    const [last, setLast] = useState()
    useEffect(() => void mounts++, [])
    useMessages(client, ({ value }) => {
      heard.push(value)
      if (value % 10 === 3) show(value)
      else if (value % 2) flushSync(() => setLast(value))
      else setLast(value)
    })
    return last
  }
  const root = modules["react-dom/client"].createRoot(document.body.appendChild(document.createElement("main")))
  window.show = key => flushSync(() => root.render(createElement(StrictMode, null, key && createElement(Chat, { key }))))
  show("first")
"""
COUNT_CALLBACKS = """
  window.left = -1
  for (const { prototype } of [IDBRequest, IDBTransaction]) {
    prototype.addEventListener = function (type, listener) {
      EventTarget.prototype.addEventListener.call(this, type, event => {
        if (left-- === 0) alert("callback")
        listener(event)
      })
    }
  }
"""
SEND_UNTIL_DIALOG = """
  const [room, value, callbacks] = argument
  window.sending = new Promise(resolve => setTimeout(resolve)).then(async () => {
    left = callbacks
    await client.send(room, value)
    await client.synced()
    if (left < 0) return
    left = -1
    alert("done")
  })
"""
SIGN_OUT_TWICE = """
  const outcomes = await Promise.allSettled([0, 1].map(() => client.close({ forget: true })))
  return outcomes.map(({ status, reason }) => reason?.message ?? status)
"""
SEND = "await client.send(...argument); await client.synced()"


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("system"), stores=1) as system, LocalGateway(system) as gateway:
        yield gateway


@pytest.fixture
def http(gateway):
    with gateway.http() as http:
        yield http


@pytest.fixture
def room(http):
    name = uuid.uuid4().hex
    http.put(f"stream/{name}", headers={"content-type": "application/json"}).raise_for_status()
    return name


@pytest.fixture
def context(gateway, tmp_path):
    with sync_playwright() as playwright, playwright.chromium.launch_persistent_context(tmp_path, **chromium()) as context:
        context.set_default_timeout(DEADLINE_S * 1000)
        yield context


def joined(page, gateway, room):
    tab = ClientTab(page, gateway.url, f"ann {room}")
    tab.run("await client.join(argument); await client.synced()", room)
    return tab


def send_until_dialog(tab, room, value, callbacks):
    with tab.page.expect_event("dialog") as opened:
        tab.run(SEND_UNTIL_DIALOG, [room, value, callbacks])
    return opened.value


@pytest.mark.long
def test_a_dialog_at_any_callback_of_indexeddb_does_not_stop_another_tab(context, gateway, http, room):
    blocked, other = (joined(context.new_page(), gateway, room) for _ in range(2))
    blocked.run(COUNT_CALLBACKS)
    for callbacks in itertools.count():
        dialog = send_until_dialog(blocked, room, 2 * callbacks, callbacks)
        other.run("await client.send(...argument)", [room, 2 * callbacks + 1])
        if dialog.message == "done":
            break
        dialog.dismiss()
        blocked.run("await sending; await client.synced()")
    other.run("await client.synced()")
    assert callbacks > 10
    assert sorted(http.get(f"stream/{room}").json()) == list(range(2 * callbacks + 2))


def test_a_tab_takes_over_from_a_frozen_one_which_catches_up_when_it_resumes(gateway, http, room):
    with plain_pages() as new_page:
        frozen, other = (joined(new_page(), gateway, room) for _ in range(2))
        if other.run(f"return {LEADS}"):
            frozen, other = other, frozen
        frozen.run("listen(); document.onfreeze = () => heard.push(`freezes ${client.state}`)")
        frozen.page.send("Page.setWebLifecycleState", state="frozen")
        other.until(LEADS)
        other.run(f"{SEND}; await client.close()", [room, "one"])
        http.post(f"stream/{room}", json="two").raise_for_status()
        frozen.page.send("Page.setWebLifecycleState", state="active")
        frozen.run(SEND, [room, "three"])
        frozen.until("[heard, errors]", [["freezes connecting", "one", "two", "three"], []])


def test_two_sign_outs_at_once_both_succeed(context, gateway, room):
    assert joined(context.new_page(), gateway, room).run(SIGN_OUT_TWICE) == ["fulfilled"] * 2


def test_the_manual_s_react_hook_gets_each_message_once_across_renders_and_mounts(context, gateway, http, room):
    def post(first, last):
        for value in range(first, last + 1):
            http.post(f"stream/{room}", json=value).raise_for_status()
        tab.until(f"(await client.room('{room}')).last?.value", last)

    if not (PACKAGES / "react").exists():
        missing("react")
    hook = block_with("export function useMessages(", language="js")
    tab = joined(context.new_page(), gateway, room)
    tab.run(RENDER, [[[name, (PACKAGES / path).read_text()] for name, path in REACT.items()], hook])
    assert tab.run("return mounts") == 2, "StrictMode mounts twice"
    post(1, 20)
    tab.run("show(null)")
    post(21, 40)
    tab.run("show('again')")
    post(41, 60)
    tab.until("heard.at(-1)", 60)
    assert tab.run("return [heard, errors]") == [list(range(1, 61)), []]
    tab.until("document.querySelector('main').textContent", "60")
