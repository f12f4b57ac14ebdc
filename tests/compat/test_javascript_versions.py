"""The current JavaScript client beside a tab of release 0.4, and in front of that release's gateway."""

import uuid
from contextlib import contextmanager

import pytest
from playwright.sync_api import sync_playwright

import releases
from golden_javascript import notebook_gateway
from local_system.bare import serving
from local_system.browser import chromium
from local_system.client_tab import LEADS, ClientTab
from local_system.gateway import LocalGateway

CURRENT = releases.REPOSITORY / "gateway/javascript"
UNREAD = "Object.fromEntries((await client.rooms()).map(room => [room.name, room.unread]))"
JOIN = "await client.create(argument); await client.join(argument); await client.synced()"
READ = "await client.read(argument); await client.synced()"
BEGIN_TO_SEND = "window.sending = Promise.all(argument[1].map(value => client.send(argument[0], value)))"
# On a busy machine, the leader may answer too late. A follower sets that deadline directly after it has asked.
NEVER_TAKE_OVER = """{
  const { postMessage } = BroadcastChannel.prototype, { setTimeout } = window
  BroadcastChannel.prototype.postMessage = function (message) {
    postMessage.call(this, message)
    if (message.kind !== "ask") return
    window.setTimeout = () => undefined
    queueMicrotask(() => window.setTimeout = setTimeout)
  }
}"""
STORED = """
  const result = request => new Promise(resolve => request.onsuccess = () => resolve(request.result))
  const database = await result(indexedDB.open(`trilogue client ${location.origin}/ ${client.member}`))
  return String(await result(database.transaction("records").objectStore("records").getAll()))
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return releases.install(releases.V0_4, tmp_path_factory.mktemp("code"))


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("system"), stores=1) as system, LocalGateway(system) as gateway:
        yield gateway


@contextmanager
def launched():
    with sync_playwright() as playwright, playwright.chromium.launch(**chromium()) as browser:
        yield browser


@pytest.mark.long
@pytest.mark.parametrize("signs_out", ["old", "new"])
@pytest.mark.parametrize(("leader", "follower"), [("old", "new"), ("new", "old")])
def test_tabs_of_both_versions_work_together_until_one_signs_out(gateway, released, leader, follower, signs_out):
    member, code = uuid.uuid4().hex, {"old": next(released.rglob("trilogue.d.ts")).parent, "new": CURRENT}
    rooms = {version: f"{member}-{version}" for version in code}

    def both(expression, expected):
        for tab in tabs.values():
            tab.until(expression, expected)

    with launched() as browser, gateway.http() as http:
        context = browser.new_context()
        pages = {version: context.new_page() for version in (leader, follower)}
        pages[follower].add_init_script(NEVER_TAKE_OVER)
        tabs = {version: ClientTab(page, gateway.url, member, code[version]) for version, page in pages.items()}
        assert {version: tab.run("return 'problem' in client") for version, tab in tabs.items()} == {"old": False, "new": True}
        for version, tab in tabs.items():
            tab.run(f"listen(); {JOIN}", rooms[version])
        both(UNREAD, dict.fromkeys(rooms.values(), 0))

        sent = {version: [f"secret {version} {n}" for n in range(20)] for version in tabs}
        for version, tab in tabs.items():
            tab.run(BEGIN_TO_SEND, [rooms[follower], sent[version]])
        for tab in tabs.values():
            tab.run("await sending; await client.synced()")
        stored = http.get(f"stream/{rooms[follower]}").json()
        assert {version: [text for text in stored if version in text] for version in tabs} == sent
        both("heard", stored)

        device = ClientTab(browser.new_page(), gateway.url, member)
        for version, room in rooms.items():
            http.post(f"stream/{room}", json=version).raise_for_status()
            both("heard", stored := [*stored, version])
            for tab in (*tabs.values(), device):
                tab.until(f"{UNREAD}['{room}']", 1)
            tabs[version].run(READ, room)
            for tab in (*tabs.values(), device):
                tab.until(f"{UNREAD}['{room}']", 0)

        assert {version: tab.run(f"return {LEADS}") for version, tab in tabs.items()} == {leader: True, follower: False}
        assert "secret" in tabs["new"].run(STORED)
        tabs[signs_out].run("await client.close({ forget: true })")
        both("[client.state, errors]", ["closed", []])
        assert "secret" not in tabs["new"].run(STORED)


@pytest.mark.long
def test_the_client_works_with_the_gateway_of_the_release(released, tmp_path):
    with notebook_gateway(tmp_path, released) as gateway, gateway.http() as http, launched() as browser:
        assert "trilogue/responses.js" not in http.get(f"{gateway.url}/trilogue/files.json").json()
        phone, laptop = devices = [ClientTab(browser.new_page(), gateway.url, "ann", CURRENT) for _ in range(2)]

        def both(expression, expected):
            for device in devices:
                device.until(expression, expected)

        for device in devices:
            device.run("listen()")
        phone.run(f"{JOIN}; await client.send(argument, 'one'); await client.synced()", "kitchen")
        http.post("stream/kitchen", json="two").raise_for_status()
        both("heard", ["one", "two"])
        both(UNREAD, {"kitchen": 1})
        laptop.run(READ, "kitchen")
        both(UNREAD, {"kitchen": 0})

        assert phone.run("return client.call('Notebook', 'ann', 'add', { text: 'tea' })") == "tea"
        assert http.get("actor/Notebook/ann/read").json() == ["tea"]

        laptop.run("await client.leave('kitchen')")
        both(UNREAD, {})
        both("[heard, errors]", [["one", "two"], []])
        assert http.get("stream/kitchen").json() == ["one", "two"]
