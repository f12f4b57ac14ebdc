"""The chat page and the client's IndexedDB storage in Chromium, Firefox and WebKit."""

import uuid
from contextlib import contextmanager

import pytest
from playwright.sync_api import sync_playwright

from local_system import browser
from local_system.bare import serving
from local_system.gateway import LocalGateway, token_of
from local_system.proxy import BadHttpNetwork
from local_system.waiting import eventually
from local_system.webdriver import DEADLINE_S, ENTER, firefox, webkit

pytestmark = pytest.mark.long

TEXTS = "selector => [...document.querySelectorAll(selector)].map(one => one.textContent)"
OVERTAKE = """async name => {
  const { IndexedDbStorage } = await import(`${location.origin}/trilogue/indexeddb_storage.js`)
  const [slow, fast] = [0, 1].map(() => Object.assign(new IndexedDbStorage(name), { mustLock: false }))
  Date.now = () => 0  // A read stays fresh, so only the commit can notice the conflict.
  let attempts = 0
  await slow.transaction(async table => {
    const [seen] = await table.read("a", "a")
    if (!attempts++) await fast.transaction(async other => other.write("a", "fast"), "durable")
    table.write(`b${attempts}`, `slow after ${seen}`)
  }, "durable")
  return fast.transaction(table => table.read("a", "z"), "read")
}"""
SEND_TOGETHER = """async ([token, room, count]) => {
  const { connect } = await import(`${location.origin}/trilogue.js`)
  const errors = []
  window.addEventListener("error", event => errors.push(event.message))
  const clients = await Promise.all([0, 1].map(() => connect({ url: location.origin, getToken: () => token })))
  await Promise.all(clients.map(async (client, sender) => {
    client.on("error", error => errors.push(String(error)))
    await client.join(room)
    for (let n = 0; n < count; n++) await client.send(room, { sender, n })
    await client.synced()
  }))
  const outbox = await clients[0].outbox()
  for (const client of clients) await client.close()
  return { errors, outbox }
}"""


@contextmanager
def chromium(home):
    with sync_playwright() as playwright, playwright.chromium.launch_persistent_context(home, **browser.chromium()) as context:
        yield context.new_page()


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("system"), stores=1) as system, LocalGateway(system, has_key=True) as gateway:
        yield gateway


@pytest.fixture(params=[chromium, firefox, webkit])
def window(request, gateway, tmp_path):
    with request.param(tmp_path) as window:
        window.goto(f"{gateway.url}/healthz")
        yield window


@pytest.fixture
def http(gateway):
    with gateway.http(token_of("carol")) as http:
        yield http


@pytest.fixture
def room(http):
    name = uuid.uuid4().hex
    http.put(f"stream/{name}", headers={"content-type": "application/json"}).raise_for_status()
    return name


@pytest.mark.parametrize("window", [firefox, webkit], indirect=True)
def test_the_chat_page_sends_goes_offline_reloads_and_receives(window, gateway, http, room):
    def shows(selector, *texts):
        eventually(
            lambda: window.evaluate(TEXTS, selector) == [*texts], DEADLINE_S, lambda: str(window.evaluate(TEXTS, selector))
        )

    with BadHttpNetwork(seed=0) as network:
        window.goto(f"http://{network.front_of(f'127.0.0.1:{gateway.port}')}/#session={room}&token={token_of(f'ann {room}')}")
        shows("#connection", "Connected")
        window.type("#text", f"one{ENTER}")
        shows("#messages .state", "stored")
        eventually(lambda: window.evaluate("() => !!navigator.serviceWorker.controller"), DEADLINE_S, "the cached page")

        network.down = True
        network.cut()
        shows("#connection", "No connection. Your messages wait here.")
        window.type("#text", f"two{ENTER}")
        shows("#messages .state", "stored", "waiting")
        http.post(f"stream/{room}", json={"text": "meanwhile"}).raise_for_status()
        window.reload()
        shows("#messages .text", "one", "two")
        window.type("#text", f"three{ENTER}")
        shows("#messages .state", "stored", "waiting", "waiting")

        network.down = False
        shows("#messages .state", "stored", "stored", "stored")
        http.post(f"stream/{room}", json={"text": "live"}).raise_for_status()
        shows("#messages .text", *(texts := ["one", "meanwhile", "two", "three", "live"]))
    assert [one["text"] for one in http.get(f"stream/{room}").json()] == texts


def test_a_transaction_that_another_has_overtaken_writes_nothing_and_is_repeated(window):
    """Engines differ in whether an `add` that fails after `commit()` aborts its transaction."""
    assert window.evaluate(OVERTAKE, "overtaken") == ["fast", "slow after fast"]


def test_two_clients_that_send_at_once_on_one_storage_store_each_message_once(window, http, room):
    assert window.evaluate(SEND_TOGETHER, [token_of(f"ann {room}"), room, count := 200]) == {"errors": [], "outbox": []}
    stored = sorted(http.get(f"stream/{room}").json(), key=lambda one: one["sender"])
    assert stored == [{"sender": sender, "n": n} for sender in (0, 1) for n in range(count)]
