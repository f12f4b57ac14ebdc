"""The chat page in a real Chromium, against a real system. Each device has its own network, which the tests can cut."""

import contextlib
import json
import re
import shutil
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import pytest
from playwright.sync_api import Browser, BrowserContext, Locator, Page, Playwright, expect, sync_playwright

import releases
from local_system.bare import NEW, TOKEN, BareSystem, serving
from local_system.browser import chromium
from local_system.gateway import LocalGateway, token_of
from local_system.proxy import BadHttpNetwork
from local_system.waiting import eventually
from trilogue.actors.net.handshake import VERSION
from trilogue.client import Prefix, SyncClient
from unread import numbers_of

pytestmark = [pytest.mark.part("web"), pytest.mark.starts_first]

DEADLINE_S = 180
ALL_IN_INDEXED_DB = """async () => {
  const result = request => new Promise(resolve => request.onsuccess = () => resolve(request.result)), all = []
  for (const { name } of await indexedDB.databases()) {
    const db = await result(indexedDB.open(name))
    for (const store of db.objectStoreNames) all.push(await result(db.transaction(store).objectStore(store).getAll()))
    db.close()
  }
  return JSON.stringify(all)
}"""
# One script does both, because more messages may be drawn between two.
READ_AND_SCROLL = """(scroller, [index, top]) => {
  const text = [...scroller.querySelectorAll("#messages .text")].at(index).innerText
  scroller.scrollTop = top
  return text
}"""


class Room:
    """A new session, accessed through the Python client."""

    def __init__(self, client: SyncClient, gateway: LocalGateway) -> None:
        self.name, self._client, self._gateway = f"tea & cake/küche #{uuid.uuid4().hex[:8]}", client, gateway
        self.ask("PUT")

    def ask(self, method: str) -> None:
        with self._gateway.http(token_of("operator", trim=["*"])) as http:
            http.request(method, f"stream/{quote(self.name)}", headers={"content-type": "application/json"}).raise_for_status()

    def post(self, *texts: Any, sender: str = "carol") -> None:
        for text in texts:
            self._client.post(self.name, json.dumps({"text": text}).encode(), sender=sender)
        self._client.flush()

    def texts(self, after: int = 0) -> list[str]:
        return [json.loads(one.body)["text"] if one.body else "" for one in self._client.history(self.name, after)]


class Device:
    """A new member's browser profile, and its network."""

    def __init__(self, network: BadHttpNetwork, gateway: LocalGateway, room: Room) -> None:
        self.network, self.member, self.errors = network, f"Zoë {uuid.uuid4().hex[:8]}", list[str]()
        self._url, self._room = f"http://{network.front_of(f'127.0.0.1:{gateway.port}')}/", room

    def use(self, context: BrowserContext) -> None:
        self.context = context
        context.set_default_timeout(DEADLINE_S * 1000)
        context.on("weberror", lambda event: self.errors.append(str(event.error)))
        context.on("console", lambda line: "Content Security Policy" in line.text and self.errors.append(line.text))

    def address(self, **fragment: str) -> str:
        return f"{self._url}#{urlencode({'session': self._room.name} | fragment)}"

    def tab(self, **fragment: str) -> Page:
        page = self.context.new_page()
        page.goto(self.address(**fragment))
        return page

    def signed_in(self, **rights: Any) -> Page:
        """Return a signed-in tab that shows the room and has cached the page for offline use."""
        page = self.tab(token=token_of(self.member, **rights))
        expect(page.locator("#top")).not_to_be_empty()
        page.wait_for_function("() => navigator.serviceWorker.controller")
        return page

    def go_offline(self) -> None:
        self.network.down = True
        self.network.cut()

    def go_online(self) -> None:
        self.network.down = False


@pytest.fixture(scope="module")
def playwright(system: BareSystem) -> Iterator[Playwright]:
    """Playwright occupies this thread's event loop, which the system needs for its start."""
    expect.set_options(timeout=DEADLINE_S * 1000)
    with sync_playwright() as playwright:
        yield playwright


@pytest.fixture(scope="module")
def browser(playwright: Playwright) -> Iterator[Browser]:
    with playwright.chromium.launch(**chromium()) as browser:
        yield browser


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BareSystem]:
    chromium()
    with serving(tmp_path_factory.mktemp("page")) as system:
        yield system


@pytest.fixture(scope="module")
def gateway(system: BareSystem) -> Iterator[LocalGateway]:
    with LocalGateway(system, has_key=True) as gateway:
        yield gateway


@pytest.fixture(scope="module")
def client(system: BareSystem) -> Iterator[SyncClient]:
    with SyncClient(address=",".join(system.addresses), token=TOKEN) as client:
        yield client


@pytest.fixture
def room(client: SyncClient, gateway: LocalGateway) -> Room:
    return Room(client, gateway)


@pytest.fixture
def new_device(browser: Browser, gateway: LocalGateway, room: Room) -> Iterator[Callable[..., Device]]:
    devices = list[Device]()
    with contextlib.ExitStack() as stack:

        def new_device(gateway: LocalGateway = gateway, **options: Any) -> Device:
            devices.append(device := Device(stack.enter_context(BadHttpNetwork(seed=0)), gateway, room))
            device.use(stack.enter_context(browser.new_context(**options)))
            return device

        yield new_device
    assert not [error for device in devices for error in device.errors]


@pytest.fixture
def device(new_device: Callable[..., Device]) -> Device:
    return new_device()


def box(page: Page) -> Locator:
    return page.get_by_role("textbox", name="Message", exact=True)


def write(page: Page, *texts: str) -> None:
    for text in texts:
        box(page).fill(text)
        box(page).press("Enter")


def shows(page: Page, texts: list[str], states: list[str] | None = None) -> None:
    """Wait until the page shows exactly `texts`, and the member's own messages have `states`."""
    expect(page.locator("#messages .text")).to_have_text(texts)
    if states is not None:
        expect(page.locator("#messages .state")).to_have_text(states)


def press(page: Page, button: str) -> None:
    page.get_by_role("button", name=button).last.click()


def sign_in(page: Page, token: str) -> None:
    page.get_by_label("Paste your token").fill(token)
    press(page, "Continue")


def join(page: Page, name: str) -> None:
    page.get_by_label("Session to join").fill(name)
    press(page, "Join")


def erase(page: Page) -> None:
    press(page, "Erase for all")
    page.get_by_role("alertdialog").get_by_role("button", name="Erase").click()


# ---------------------------------------------------------------------- a bad network


def test_messages_pending_when_the_browser_exits_are_sent_after_its_next_start(
    playwright: Playwright, gateway: LocalGateway, room: Room, tmp_path: Path
) -> None:
    with BadHttpNetwork(seed=0) as network:
        device = Device(network, gateway, room)
        with playwright.chromium.launch_persistent_context(tmp_path, **chromium()) as context:
            device.use(context)
            page = device.signed_in()
            device.go_offline()
            write(page, "one", "two")
            shows(page, ["one", "two"], ["waiting"] * 2)
        with playwright.chromium.launch_persistent_context(tmp_path, **chromium()) as context:
            device.use(context)
            shows(page := device.tab(), ["one", "two"], ["waiting"] * 2)
            device.go_online()
            shows(page, ["one", "two"], ["stored"] * 2)
    assert (room.texts(), device.errors) == (["one", "two"], [])


@pytest.mark.part("gate")
def test_messages_written_offline_are_sent_later_and_shown_in_seq_order(device: Device, room: Room) -> None:
    page = device.signed_in()
    device.go_offline()
    expect(page.get_by_role("status")).to_contain_text("No connection")
    write(page, "one", "two")
    shows(page, ["one", "two"], ["waiting"] * 2)
    room.post(*(faster := [f"written later, stored sooner {n}" for n in range(10)]))
    device.go_online()
    shows(page, [*faster, "one", "two"], ["stored"] * 2)
    expect(page.get_by_role("status")).to_have_text("Connected")
    assert room.texts() == [*faster, "one", "two"]


def test_page_reloads_offline_with_all_its_messages(device: Device, room: Room) -> None:
    write(page := device.signed_in(), "one")
    shows(page, ["one"], ["stored"])
    device.go_offline()
    write(page, "two")
    shows(page, ["one", "two"])
    page.reload()
    write(page, "three")
    shows(page, ["one", "two", "three"], ["stored", "waiting", "waiting"])
    device.go_online()
    shows(page, ["one", "two", "three"], ["stored"] * 3)
    assert room.texts() == ["one", "two", "three"]


@pytest.mark.part("gate")
def test_a_message_whose_ack_is_lost_is_sent_again_and_stored_once(device: Device, room: Room) -> None:
    page, network = device.signed_in(), device.network
    network.swallow_acks = True
    write(page, "once")
    eventually(lambda: network.acks_swallowed, DEADLINE_S, "an ack")
    with page.expect_event("requestfailed", lambda request: "producer-id" in request.headers):
        device.go_offline()  # If only the connection were cut, Chromium would resend automatically.
    before = network.acks_swallowed
    device.go_online()
    eventually(lambda: network.acks_swallowed > before, DEADLINE_S, "the retry's ack")
    assert room.texts() == ["once"]
    shows(page, ["once"], ["waiting"])
    network.swallow_acks = False
    network.cut()
    write(page, "next")
    shows(page, ["once", "next"], ["stored"] * 2)
    assert room.texts() == ["once", "next"]


def test_two_tabs_share_one_outbox(device: Device, room: Room) -> None:
    """When one tab closes, the other keeps sending and receiving."""
    tabs, texts = [device.signed_in(), device.tab()], ["one", "two", "three", "four"]
    device.go_offline()
    for n, text in enumerate(texts):
        write(tabs[n % 2], text)
        shows(tabs[1 - n % 2], texts[: n + 1])
    device.go_online()
    shows(tabs[0], texts, ["stored"] * 4)
    tabs[0].close()
    room.post("five")
    write(tabs[1], "six")
    shows(tabs[1], [*texts, "five", "six"], ["stored"] * 5)
    assert room.texts() == [*texts, "five", "six"]


def test_connection_without_heartbeats_is_treated_as_dead(device: Device, room: Room) -> None:
    device.context.clock.install()
    room.post("before")
    shows(page := device.signed_in(), ["before"])
    given_up = list[str]()
    page.on("requestfailed", lambda request: given_up.append(request.url))
    device.network.be_silent(True)
    room.post("meanwhile")
    page.clock.fast_forward(25_000)
    expect(page.get_by_role("status")).to_contain_text("No connection")
    eventually(lambda: page.title() and given_up, DEADLINE_S, "the page gives its connection up")  # `title()` pumps events.
    device.network.be_silent(False)
    shows(page, ["before", "meanwhile"])


def test_page_continues_after_the_browser_has_cleared_its_database(device: Device, room: Room) -> None:
    room.post("before")
    shows(page := device.signed_in(), ["before"])
    clear = {"origin": page.evaluate("location.origin"), "storageTypes": "indexeddb"}
    device.context.new_cdp_session(page).send("Storage.clearDataForOrigin", clear)
    room.post("after")
    shows(page, ["before", "after"])
    write(page, "mine")
    shows(page, ["before", "after", "mine"], ["stored"])


def test_calls_that_are_using_the_database_survive_when_the_browser_clears_it(device: Device, room: Room) -> None:
    room.post("before")
    shows(page := device.signed_in(), ["before"])
    page.evaluate("""async () => {
      const { client } = await import("./database.js")
      const work = async () => {
        for (window.rounds = 0; !window.isOver; window.rounds++) {
          await Promise.all([client.rooms(), client.outbox(), client.read("elsewhere"), client.discard("nothing")])
        }
      }
      window.working = work().finally(() => window.rounds = Infinity)
    }""")
    browser = device.context.new_cdp_session(page)
    for _ in range(10):
        page.wait_for_function(
            "before => window.rounds > before + 1 || before === Infinity", arg=page.evaluate("window.rounds")
        )
        browser.send("Storage.clearDataForOrigin", {"origin": page.evaluate("location.origin"), "storageTypes": "indexeddb"})
    page.evaluate("() => { window.isOver = true; return window.working }")
    write(page, "mine")
    shows(page, ["before", "mine"], ["stored"])


def with_the_page_of_0_3(directory: Path) -> Path:
    """Install today's code with that release's page, because its gateway cannot talk to the system."""
    page = releases.install("HEAD", directory / "today") / "trilogue/gateway/page"
    shutil.rmtree(page)
    shutil.copytree(releases.install(releases.V0_3, directory / "released") / "trilogue/cluster/gateway/page", page)
    return directory / "today"


def with_todays_wire(release: str, directory: Path) -> Path:
    """Install a release for the sake of its page. Its gateway claims a wire version that the system accepts."""
    handshake = releases.install(release, directory) / "trilogue/actors/net/handshake.py"
    handshake.write_text(re.sub(r"\nVERSION: Final = \d+", f"\nVERSION: Final = {VERSION}", handshake.read_text()))
    return directory


@pytest.mark.parametrize("old_tab", ["closed", pytest.param("open", marks=pytest.mark.long)])
def test_unsent_messages_of_the_released_page_are_stored_once_after_an_upgrade(
    new_device: Callable[..., Device], system: BareSystem, room: Room, tmp_path: Path, old_tab: str
) -> None:
    """The first message is stored already, but its ack was lost. The new service worker replaces the released one."""
    texts = ["ack lost", "never sent", "new"]
    with LocalGateway(system, has_key=True) as gateway:
        gateway.kill()
        gateway.start(with_the_page_of_0_3(tmp_path))
        device = new_device(gateway)
        names = [room.name, f"{room.name}/seen"]  # Both releases read exact names alike.
        old = device.tab(token=token_of(device.member, read=names, write=names))
        expect(old.locator("#top")).not_to_be_empty()
        # The released page reloads at its first sign-in, and a service worker cannot claim a page that is still loading.
        old.evaluate("async () => { await navigator.serviceWorker.ready }")
        old.reload()
        old.wait_for_function("() => navigator.serviceWorker.controller")
        expect(old.locator("#top")).not_to_be_empty()
        assert not old.locator("#activity").count()
        device.network.swallow_acks = True
        write(old, *texts[:2])
        shows(old, texts[:2], ["waiting"] * 2)
        eventually(lambda: room.texts() == texts[:1], DEADLINE_S, "the first message is stored")
        device.go_offline()
        device.network.swallow_acks = False
        gateway.kill()
        gateway.start()

        old.route("**/v1/**", lambda route: route.abort())  # Only the new service worker and its files get through.
        device.go_online()
        old.evaluate("""async () => {
          const replaced = new Promise(resolve => navigator.serviceWorker.oncontrollerchange = resolve)
          await (await navigator.serviceWorker.ready).update()
          await replaced
        }""")
        device.go_offline()
        old.close() if old_tab == "closed" else old.unroute("**/v1/**")
        page = device.tab()
        expect(page.locator("#activity")).to_be_attached()
        write(page, texts[2])
        shows(page, texts, ["waiting"] * 3)
        page.route("**/v1/sync", lambda route: route.abort())  # The stream would reveal the lost ack, and prevent the retry.
        device.go_online()
        eventually(lambda: page.title() and texts[2] in room.texts(), DEADLINE_S, "all is sent")  # `title()` pumps events.
        page.unroute("**/v1/sync")
        shows(page, texts, ["stored"] * 3)
        page.reload()
        write(page, "last")
        shows(page, [*texts, "last"], ["stored"] * 4)
    assert room.texts() == [*texts, "last"]


def test_the_printed_link_signs_in_to_the_page_and_the_console_under_any_name(
    new_device: Callable[..., Device], system: BareSystem, room: Room
) -> None:
    with LocalGateway(system) as gateway:
        link = gateway.process.stdout.readline().split()[-1]
        page = new_device(gateway).context.new_page()
        for name, more in (("owner", ""), ("Zoë", "&name=Zo%C3%AB"), ("Zoë", "")):
            page.goto("about:blank")
            page.goto(f"{link}{more}&{urlencode({'session': room.name})}")
            expect(page.locator("#me")).to_have_text(name)
            expect(page.locator("#connection")).to_have_text("Connected")
            assert "token" not in page.url
        page.get_by_role("link", name="Console").click()
        expect(page.get_by_role("navigation")).to_contain_text("System")
        press(page, "Sign out")
        expect(page.get_by_label("Token")).to_be_visible()
        page.goto(gateway.url)
        expect(page.get_by_label("Paste your token")).to_be_visible()


@pytest.mark.long
def test_what_members_without_a_token_left_unsent_is_stored_once_the_owner_opens_the_link(
    new_device: Callable[..., Device], system: BareSystem, client: SyncClient, room: Room, tmp_path: Path
) -> None:
    with LocalGateway(system) as gateway:
        gateway.kill()
        gateway.start(with_todays_wire(releases.V0_8, tmp_path))
        device, tabs = new_device(gateway), {}
        for name in ("ann", "bob"):
            tabs[name] = tab = device.tab()
            tab.get_by_label("Your name").fill(name)
            press(tab, "Continue")
            expect(tab.locator("#top")).not_to_be_empty()
            tab.wait_for_function("() => navigator.serviceWorker.controller")
            tab.evaluate("name => name === 'ann' && localStorage.removeItem('trilogue /')", name)
        gateway.kill()
        for name, tab in tabs.items():
            write(tab, f"from {name}")
            shows(tab, [f"from {name}"], ["waiting"])
            tab.close()
        gateway.start()

        page = device.tab(token=gateway.token("owner"))  # The service worker may still serve the released page.
        expect(page.locator("#me")).not_to_be_empty()
        is_cached = """async () => (await (await caches.match("account.js")).text()).includes("namesWithoutToken")"""
        eventually(lambda: page.evaluate(is_cached), DEADLINE_S, "the page is replaced")
        page.reload()
        eventually(lambda: page.title() and len(room.texts()) == 2, DEADLINE_S, "both are sent")
    assert sorted((one.sender, json.loads(one.body)["text"]) for one in client.history(room.name)) == [
        ("ann", "from ann"),
        ("bob", "from bob"),
    ]


# ---------------------------------------------------------------------- refusals


def test_refused_message_stays_visible_and_does_not_block_later_messages(device: Device, room: Room) -> None:
    write(page := device.signed_in(write=[]), "refused")
    shows(page, ["refused"], ["not sent"])
    page.goto(device.address(token=(token := token_of(device.member))))
    eventually(lambda: token in page.evaluate("Object.values(localStorage)"), DEADLINE_S, "the new token")
    write(page, "later")
    shows(page, ["later", "refused"], ["stored", "not sent"])
    press(page, "Try again")
    shows(page, ["later", "refused"], ["stored"] * 2)
    assert room.texts() == ["later", "refused"]


def test_a_waiting_message_recreates_a_deleted_session_only_on_request(device: Device, room: Room) -> None:
    write(page := device.signed_in(), "old")
    shows(page, ["old"], ["stored"])
    device.go_offline()
    write(page, "late")
    shows(page, ["old", "late"])
    room.ask("DELETE")
    device.go_online()
    shows(page, ["late"], ["not sent"])
    assert room.texts(after=1) == []
    press(page, "Try again")
    shows(page, ["late"], ["stored"])
    assert room.texts(after=1) == ["late"]


def test_page_discards_the_messages_of_an_earlier_system_at_the_same_address(
    new_device: Callable[..., Device], system: BareSystem, room: Room, tmp_path: Path
) -> None:
    room.post("old", "older")
    with LocalGateway(system, has_key=True) as earlier:
        shows(page := new_device(earlier).signed_in(), ["old", "older"])
    with BareSystem(tmp_path, stores=3, record=NEW._replace(cluster="another", log_id=8)) as other:
        other.start(*other.stores, *other.sessions)
        with ThreadPoolExecutor() as pool:  # Playwright occupies this thread's event loop.
            pool.submit(other.take, "session-0").result()
        with SyncClient(address=",".join(other.addresses), token=TOKEN) as client:
            for text in ("new", "newer", "newest"):
                client.send(room.name, json.dumps({"text": text}).encode(), sender="carol")
        later = LocalGateway(other, has_key=True)
        later.port = earlier.port
        with later:
            shows(page, ["new", "newer", "newest"])


def test_a_removed_member_loses_the_session_and_its_messages(device: Device, room: Room, client: SyncClient) -> None:
    room.post("confidential")
    client.grant(device.member, room.name)
    shows(page := device.signed_in(read=[], write=[], grants=True), ["confidential"])
    client.revoke(device.member, room.name)
    expect(page.locator("#problem")).to_have_text("You are no longer in this session.")
    shows(page, [])
    assert "confidential" not in page.evaluate(ALL_IN_INDEXED_DB)


def test_messages_wait_for_a_new_token_when_the_old_one_has_expired(device: Device, room: Room) -> None:
    page = device.signed_in()
    assert "token" not in page.url
    device.go_offline()
    write(page, "patient")
    shows(page, ["patient"], ["waiting"])
    expire = "old => Object.keys(localStorage).filter(key => key.includes('token')).forEach(key => localStorage[key] = old)"
    page.evaluate(expire, token_of(device.member, valid_s=-1))
    page.reload()
    device.go_online()
    sign_in(page, token_of(device.member))
    shows(page, ["patient"], ["stored"])
    assert room.texts() == ["patient"]


def test_a_message_sent_after_a_leave_in_another_tab_is_shown(device: Device, room: Room) -> None:
    tabs = [device.signed_in(), device.tab()]
    expect(tabs[1].locator("#top")).not_to_be_empty()
    press(tabs[0], "Leave")
    expect(tabs[1].locator("#problem")).to_have_text("You are no longer in this session.")
    write(tabs[1], "back again")
    shows(tabs[1], ["back again"], ["stored"])
    expect(tabs[1].locator("#problem")).to_be_empty()


def test_going_back_after_a_leave_does_not_join_again(device: Device, room: Room) -> None:
    room.post("before")
    shows(page := device.signed_in(), ["before"])
    press(page, "Leave")
    expect(page.locator("#sessions li")).to_have_count(0)
    expect(page.locator("#chat")).to_be_hidden()
    page.go_back()
    join(page, other := f"other {room.name}")
    write(page, "elsewhere")
    shows(page, ["elsewhere"], ["stored"])
    expect(page.locator("#sessions .name")).to_have_text([other])


@pytest.mark.parametrize("name", ["..", ".", "  "])
def test_an_impossible_name_is_refused_and_the_page_goes_on(device: Device, room: Room, name: str) -> None:
    join(page := device.signed_in(), name)
    expect(page.get_by_role("navigation").get_by_role("alert")).to_contain_text("name")
    page.goto(device.address(session=name.strip() or ".."))
    page.get_by_role("link", name=room.name).click()
    write(page, "still works")
    shows(page, ["still works"], ["stored"])


def test_a_session_of_plain_text_says_why_it_refuses_a_message(device: Device, gateway: LocalGateway) -> None:
    with gateway.http(token_of("operator")) as http:
        http.put("stream/plain", headers={"content-type": "text/plain"}).raise_for_status()
    join(page := device.signed_in(), "plain")
    write(page, "hello")
    expect(page.locator(".why")).to_contain_text("takes only messages with the Content-Type text/plain")


def test_an_edit_needs_text_and_an_erasure_needs_consent(device: Device, room: Room) -> None:
    write(page := device.signed_in(), "keep me")
    press(page, "Edit or erase")
    page.get_by_label("New text").fill("  ")
    press(page, "Save")
    expect(page.locator("#edit-problem")).to_contain_text("needs some text")
    press(page, "Erase for all")
    page.get_by_role("alertdialog").get_by_role("button", name="Cancel").click()
    assert room.texts() == ["keep me"]
    erase(page)
    shows(page, ["This message was erased."])


def test_a_lost_connection_is_mentioned_only_while_it_lasts(device: Device, room: Room) -> None:
    write(page := device.signed_in(), "one")
    shows(page, ["one"], ["stored"])
    device.go_offline()
    expect(page.get_by_role("status")).to_contain_text("No connection")
    press(page, "Leave")
    press(page, "Edit or erase")
    press(page, "Save")
    for problem in (problems := [page.locator("#problem"), page.locator("#edit-problem")]):
        expect(problem).to_contain_text("no connection")
    device.go_online()
    for problem in problems:
        expect(problem).to_be_empty()


def test_the_sign_in_tells_a_wrong_token_from_a_lost_connection(device: Device) -> None:
    sign_in(page := device.tab(), "令牌")
    expect(page.locator("#sign-in-problem")).to_contain_text("not a token")
    page.wait_for_function("() => navigator.serviceWorker.controller")
    device.go_offline()
    sign_in(page, token_of(device.member))
    expect(page.locator("#sign-in-problem")).to_contain_text("no connection")
    device.go_online()
    expect(page.locator("#me")).to_have_text(device.member)


# ---------------------------------------------------------------------- signing out


def traces_in(page: Page, *words: str) -> list[str]:
    """Return those of the words that a tab has in its storages, its history or its document, also if they are encoded."""
    entries = page.context.new_cdp_session(page).send("Page.getNavigationHistory")["entries"]
    storages = page.evaluate("async () => JSON.stringify([localStorage, sessionStorage, await indexedDB.databases()])")
    places = [storages, page.evaluate(ALL_IN_INDEXED_DB), page.content(), *(one["url"] + one["title"] for one in entries)]
    return [word for word in words if any(word in place for place in places)]


def test_the_next_member_finds_nothing_of_the_last_one(
    new_device: Callable[..., Device], room: Room, client: SyncClient
) -> None:
    """On a phone, the list is a further entry in the history."""
    device = new_device(viewport={"width": 390, "height": 780})
    write(page := device.signed_in(), "private")
    shows(page, ["private"], ["stored"])
    for link in ("All sessions", room.name, "All sessions"):
        page.get_by_role("link", name=link).click()
    page.go_back()
    page.reload()
    shows(page, ["private"])
    page.go_forward()
    press(page, "Sign out")
    expect(page.get_by_label("Paste your token")).to_be_visible()
    assert traces_in(page, room.name[-8:], device.member[-8:], "private") == []
    sign_in(page, token_of(other := f"next {device.member}"))
    expect(page.get_by_role("status")).to_have_text("Connected")
    page.go_back()
    join(page, own := f"own {room.name}")
    write(page, "hello")
    shows(page, ["hello"], ["stored"])
    assert room.name not in numbers_of(client.unread_counts(other, read=[Prefix("")]))
    expect(page.locator("#sessions .name")).to_have_text([own])


def test_signing_out_ends_all_tabs_and_deletes_the_received_messages(device: Device, room: Room) -> None:
    """That includes a tab that shows another page at that moment."""
    room.post("confidential")
    tabs = [device.signed_in(), device.tab(), device.tab()]
    for tab in tabs:
        shows(tab, ["confidential"])
    tabs[2].goto("about:blank")
    press(tabs[1], "Sign out")
    expect(tabs[1].get_by_label("Paste your token")).to_be_visible()
    tabs[2].go_back()
    for tab in tabs:
        expect(tab.get_by_label("Paste your token")).to_be_visible()
    assert [traces_in(tab, room.name[-8:], device.member[-8:], "confidential") for tab in tabs] == [[]] * 3
    assert tabs[0].evaluate("localStorage.length") == 0


def test_a_sign_out_does_not_turn_the_tab_into_another_member(device: Device) -> None:
    page = device.signed_in()
    expect((other := device.tab(token=token_of("second"))).locator("#me")).to_have_text("second")
    other.close()
    with page.expect_event("load"):
        press(page, "Sign out")
    expect(page.get_by_label("Paste your token")).to_be_visible()
    page.reload()
    expect(page.get_by_label("Paste your token")).to_be_visible()


def test_a_sign_out_asks_about_unsent_messages_and_then_deletes_them(device: Device, room: Room) -> None:
    page = device.signed_in()
    device.go_offline()
    write(page, "unsent", "also unsent")
    shows(page, ["unsent", "also unsent"], ["waiting"] * 2)
    press(page, "Sign out")
    expect(page.get_by_role("alertdialog")).to_contain_text("2 messages are not sent")
    page.keyboard.press("Escape")
    page.reload()
    shows(page, ["unsent", "also unsent"], ["waiting"] * 2)
    press(page, "Sign out")
    press(page, "Discard and sign out")
    expect(page.get_by_label("Paste your token")).to_be_visible()
    assert traces_in(page, room.name[-8:], device.member[-8:], "also unsent") == []


def test_a_sign_out_elsewhere_is_completed_at_the_next_visit_and_spares_unsent_messages(device: Device, room: Room) -> None:
    """The console only removes the token, and asks nothing."""
    room.post("confidential")
    shows(page := device.signed_in(), ["confidential"])
    device.go_offline()
    write(page, "unsent")
    shows(page, ["confidential", "unsent"], ["waiting"])
    page.evaluate("Object.keys(localStorage).filter(key => key.includes('token')).forEach(key => delete localStorage[key])")
    page.reload()
    expect(page.get_by_label("Paste your token")).to_be_visible()
    assert traces_in(page, "confidential") == []
    device.go_online()
    sign_in(page, token_of(device.member))
    eventually(lambda: page.wait_for_timeout(1) or room.texts() == ["confidential", "unsent"], DEADLINE_S, "it is sent")


# ---------------------------------------------------------------------- reading


@pytest.mark.long
def test_members_see_who_is_online_and_who_is_typing(device: Device, new_device: Callable[..., Device]) -> None:
    watcher, typist = new_device().signed_in(), device.signed_in()
    activity = watcher.locator("#activity")
    expect(activity).to_have_text(f"{device.member} is online")
    box(typist).fill("hel")
    expect(activity).to_have_text(f"{device.member} is typing…")
    write(typist, "hello")
    expect(activity).to_have_text(f"{device.member} is online")
    typist.close()
    expect(activity).not_to_contain_text(device.member, timeout=10_000)


def test_receipts_appear_once_a_new_token_allows_them(device: Device, room: Room, client: SyncClient) -> None:
    write(page := device.signed_in(read=[room.name], write=[room.name]), "hello")
    shows(page, ["hello"], ["stored"])
    page.goto(device.address(token=token_of(device.member)))
    client.send(f"{room.name}/seen", b'{"seen": 1}', sender="carol")
    shows(page, ["hello"], ["read"])
    expect(page.locator("#sessions li")).to_have_count(1)


def test_sender_sees_its_messages_marked_as_read_once_the_recipient_has_opened_them(
    device: Device, new_device: Callable[..., Device], client: SyncClient, room: Room
) -> None:
    """Until then, the reader's page counts them as unread."""
    phone = new_device(viewport={"width": 390, "height": 780})
    sender, reader = device.signed_in(), phone.signed_in()
    reader.get_by_role("link", name="All sessions").click()
    write(sender, "one", "two")
    expect(link := reader.get_by_role("link", name=room.name)).to_contain_text("2 unread")
    shows(sender, ["one", "two"], ["stored"] * 2)
    link.click()
    shows(sender, ["one", "two"], ["read"] * 2)
    eventually(
        lambda: numbers_of(client.unread_counts(phone.member, read=[Prefix("")])) == {room.name: 0},
        DEADLINE_S,
        "the read position is stored",
    )
    press(reader, "Leave")
    expect(reader.get_by_role("navigation")).not_to_contain_text(room.name)
    assert numbers_of(client.unread_counts(phone.member, read=[Prefix("")])) == {}


@pytest.mark.parametrize("way_out", ["another session", "closing the tab", "Leave", "Sign out"])
def test_messages_that_were_shown_for_a_moment_count_as_read(
    device: Device, room: Room, client: SyncClient, way_out: str
) -> None:
    """The page's timers stand still, so that no pause between two marks can end."""
    device.context.clock.install()
    page, position = device.signed_in(), """async name => (await (await import("./database.js")).client.room(name)).position"""
    expect(page.get_by_role("status")).to_have_text("Connected")
    page.clock.pause_at(page.evaluate("Date.now()") / 1000 + 3)
    for count in (1, 2):
        room.post(str(count))
        shows(page, ["1", "2"][:count])
    if way_out == "closing the tab":
        eventually(lambda: page.evaluate(position, room.name) == 2, DEADLINE_S, "the position is saved")
        page.close()
        page = device.tab(session="")
    elif way_out == "another session":
        join(page, f"other {room.name}")
    else:
        press(page, way_out)
    page.clock.resume()

    def is_read() -> bool:
        page.wait_for_timeout(1)
        receipts = [json.loads(one.body)["seen"] for one in client.history(f"{room.name}/seen")]
        return 2 in receipts and not numbers_of(client.unread_counts(device.member, read=[Prefix("")])).get(room.name)

    eventually(is_read, DEADLINE_S, "both are read")


def test_messages_that_are_scrolled_into_view_count_as_read(device: Device, room: Room) -> None:
    room.post(*map(str, range(1, 51)))
    shows(page := device.signed_in(), [*map(str, range(1, 51))])
    (scroller := page.get_by_role("region", name="Messages")).evaluate("scroller => scroller.scrollTop = 500")
    expect(page.get_by_role("button", name="Go to the newest")).to_be_visible()
    room.post(*map(str, range(51, 151)))
    expect(link := page.get_by_role("link", name=room.name)).to_contain_text("100 unread")
    scroller.evaluate("scroller => scroller.scrollTop = 10 ** 6")
    page.get_by_text("70", exact=True).evaluate("text => text.scrollIntoView({ block: 'end' })")
    expect(link).to_contain_text("80 unread")


def unread_of(client: SyncClient, device: Device, room: Room) -> int:
    return numbers_of(client.unread_counts(device.member, read=[Prefix("")]))[room.name]


def receipts_in(client: SyncClient, room: Room) -> list[int]:
    return [json.loads(one.body)["seen"] for one in client.history(f"{room.name}/seen")]


def with_a_gap(device: Device, room: Room, client: SyncClient, last_sender: str = "carol") -> Page:
    """Return an offline tab with the list. Of the room, it has the read "hello" and the last one of six further messages."""
    room.post("hello")
    shows(page := device.signed_in(), ["hello"])
    eventually(lambda: page.wait_for_timeout(1) or receipts_in(client, room) == [1], DEADLINE_S, "it is read")
    eventually(lambda: unread_of(client, device, room) == 0, DEADLINE_S, "the position is stored")
    page.close()
    room.post(*"12345")
    room.post("6", sender=last_sender)
    page = device.tab(session="")
    expect(page.locator("#sessions .preview")).to_contain_text(": 6")
    device.go_offline()
    expect(page.get_by_role("status")).to_contain_text("No connection")
    return page


@pytest.mark.parametrize("is_last_own", [False, True])
def test_messages_that_the_device_lacks_are_shown_as_a_gap_and_stay_unread(
    device: Device, room: Room, client: SyncClient, is_last_own: bool
) -> None:
    page = with_a_gap(device, room, client, device.member if is_last_own else "carol")
    (link := page.get_by_role("link", name=room.name)).click()
    shows(page, ["hello", "6"])
    expect(page.locator(".gap")).to_have_text("5 messages are missing here until you are connected.")
    page.evaluate("""async () => (await import("./receipts.js")).markShown()""")
    page.go_back()
    device.go_online()
    page.evaluate("""async () => (await import("./database.js")).client.synced()""")
    assert (unread_of(client, device, room), receipts_in(client, room)) == (6 - is_last_own, [1])
    link.click()
    shows(page, ["hello", *"123456"])
    expect(page.locator(".gap")).to_have_count(0)
    eventually(lambda: page.wait_for_timeout(1) or receipts_in(client, room)[-1] == 7 - is_last_own, DEADLINE_S, "all are read")


def test_a_room_opens_at_its_first_unread_message_and_a_jump_reads_nothing(
    device: Device, room: Room, client: SyncClient
) -> None:
    room.post(*map(str, range(1, 321)))
    client.grant(device.member, room.name)
    client.read(room.name, 20, member=device.member)
    page = device.signed_in(grants=True)
    expect(page.locator("#messages li", has_text="Unread messages").locator(".text")).to_have_text("21")
    expect(page.get_by_text("21", exact=True)).to_be_in_viewport()
    press(page, "Go to the newest")
    expect(page.get_by_text("320", exact=True)).to_be_in_viewport()
    expect(link := page.get_by_role("link", name=room.name)).to_contain_text(re.compile(r"2[789]\d unread"))
    press(page, "Go to the first unread")
    expect(page.locator("#messages li", has_text="Unread messages").locator(".text")).to_have_text(re.compile(r"^[2-5]\d$"))
    press(page, "Go to the newest")
    press(page, "Mark all as read")
    expect(link).not_to_contain_text("unread")
    assert max(receipts_in(client, room)) < 70


@pytest.mark.parametrize("way_out", ["Sign out", "another token"])
def test_nothing_stays_of_a_member_whose_token_has_expired(device: Device, room: Room, way_out: str) -> None:
    write(page := device.signed_in(), "private")
    shows(page, ["private"], ["stored"])
    expire = "old => Object.keys(localStorage).filter(key => key.includes('token')).forEach(key => localStorage[key] = old)"
    page.evaluate(expire, token_of(device.member, valid_s=-1))
    page.reload()
    press(page, "Cancel")
    shows(page, ["private"])
    page.reload()
    if way_out == "Sign out":
        page.get_by_role("dialog").get_by_role("button", name="Sign out").click()
        expect(page.get_by_role("status")).to_have_text("Signed out.")
    else:
        sign_in(page, token_of("next"))
        expect(page.locator("#me")).to_have_text("next")
    assert traces_in(page, room.name[-8:], device.member[-8:], "private") == []


def test_a_refused_join_is_no_longer_mentioned_once_the_room_is_granted(device: Device, room: Room, client: SyncClient) -> None:
    client.grant(device.member, room.name)
    page = device.signed_in(read=[], write=[], grants=True)
    client.revoke(device.member, room.name)
    expect(page.locator("#problem")).to_have_text("You are no longer in this session.")
    write(page, "let me in")
    expect(page.locator("#problem")).to_contain_text("Cannot join")
    client.grant(device.member, room.name)
    expect(page.locator("#problem")).to_be_empty()
    press(page, "Leave")
    expect(page.locator("#join-problem")).to_contain_text("stays in the list until the application removes you")


def test_a_draft_outlasts_a_reload_until_it_is_sent(device: Device) -> None:
    box(page := device.signed_in()).fill("half a thought")
    page.reload()
    expect(box(page)).to_have_value("half a thought")
    box(page).press("Enter")
    shows(page, ["half a thought"], ["stored"])
    page.reload()
    shows(page, ["half a thought"])
    expect(box(page)).to_have_value("")


def test_a_huge_word_is_drawn_whole_with_places_to_wrap_it(device: Device, room: Room) -> None:
    room.post("x" * 100_000)
    expect((text := device.signed_in().locator("#messages .text")).locator("wbr")).to_have_count(200)
    assert text.text_content() == "x" * 100_000


def test_read_does_not_go_back_behind_later_receipts(device: Device, room: Room, client: SyncClient) -> None:
    """The later ones are the author's own, and those of a member who is behind."""
    write(page := device.signed_in(), "one", "two")
    shows(page, ["one", "two"], ["stored"] * 2)
    client.send(f"{room.name}/seen", b'{"seen": 2}', sender="carol")
    shows(page, ["one", "two"], ["read"] * 2)
    for sender in [device.member] * 60 + ["dave"] * 60:
        client.post(f"{room.name}/seen", b'{"seen": 1}', sender=sender)
    client.flush()
    last_seq = """async name => (await (await import("./database.js")).client.room(name)).lastSeq"""
    eventually(lambda: page.evaluate(last_seq, f"{room.name}/seen") == 121, DEADLINE_S, "the receipts arrive")
    room.post("three")
    shows(page, ["one", "two", "three"], ["read"] * 2)
    page.reload()
    shows(page, ["one", "two", "three"], ["read"] * 2)


def test_the_view_stays_while_the_storage_drops_the_messages_in_it(device: Device, room: Room) -> None:
    room.post(*map(str, range(1, 701)))
    page = device.signed_in()
    (read := page.get_by_text("660", exact=True)).evaluate("text => text.scrollIntoView({ block: 'center' })")
    expect(page.locator("#messages .text").first).to_have_text("601")
    top = read.evaluate("text => (window.kept = text).getBoundingClientRect().top")
    room.post(*map(str, range(701, 2011)))
    expect(page.locator("#sessions .preview")).to_have_text("carol: 2010")
    is_back = (
        """async name => (await (await import("./database.js")).client.messages(name, { before: 701, limit: 100 })).length"""
    )
    assert page.evaluate(is_back, room.name) == 100
    assert page.evaluate("kept.isConnected && kept.getBoundingClientRect().top") == pytest.approx(top, abs=1)


@pytest.mark.long
def test_edits_reach_online_members_and_members_who_were_offline(new_device: Callable[..., Device], room: Room) -> None:
    devices = [new_device() for _ in range(3)]
    pages = [device.signed_in(read=[room.name], write=[room.name]) for device in devices]  # no receipts
    write(sender := pages[0], "tae?", "my password")
    for page in pages:
        shows(page, ["tae?", "my password"], ["stored"] * 2 if page is sender else [])
        assert "my password" in page.evaluate(ALL_IN_INDEXED_DB)
    devices[2].go_offline()
    press(sender, "Edit or erase")
    erase(sender)
    shows(sender, ["tae?", "This message was erased."])
    press(sender, "Edit or erase")
    sender.get_by_label("New text").fill("tea?")
    press(sender, "Save")
    for device, page in zip(devices, pages, strict=True):
        device.go_online()
        shows(page, ["tea?", "This message was erased."])
        expect(page.locator("#sessions .preview")).to_contain_text("This message was erased.")
        assert "my password" not in page.evaluate(ALL_IN_INDEXED_DB)
    assert room.texts() == ["tea?", ""]


@pytest.mark.long
def test_scrolling_through_10_000_messages_loads_pages_without_jumps_or_gaps(device: Device, room: Room) -> None:
    room.post(*map(str, range(1, 10_001)))
    page = device.signed_in()
    texts, scroller = page.locator("#messages .text"), page.get_by_role("region", name="Messages")
    expect(texts).to_have_text([*map(str, range(9951, 10_001))])
    for edge, index, top in [(texts.first, 0, 0)] * 6 + [(texts.last, -1, 10**6)] * 2:
        was = scroller.evaluate(READ_AND_SCROLL, [index, top])
        expect(edge).not_to_have_text(was)
        expect(texts.get_by_text(was, exact=True)).to_be_in_viewport()
        shown = [*map(int, texts.all_inner_texts())]
        assert shown == [*range(shown[0], shown[-1] + 1)][:200]
    room.post("new")
    expect(page.locator("#sessions .preview")).to_have_text("carol: new")
    press(page, "Go to the newest")
    expect(texts.get_by_text("new")).to_be_in_viewport()


def test_hostile_html_and_odd_values_are_shown_as_text(device: Device, room: Room) -> None:
    html = "<img src=x onerror=alert(1)><b>bold</b>"
    room.post(html, None, {"toString": 1}, sender=html)
    shows(page := device.signed_in(), [html, '{"text":null}', '{"text":{"toString":1}}'])
    expect(page.locator(".sender").first).to_have_text(html)
    page.goto(device.address(session=html))
    expect(page.get_by_role("heading", name=html)).to_be_visible()
    # Each link has the text: one as the session's name, and the other as the preview of its last message.
    expect(page.get_by_role("link", name=html)).to_have_count(2)
    expect(page.locator("b, img[src=x]")).to_have_count(0)


def test_page_can_be_used_with_only_the_keyboard(
    new_device: Callable[..., Device], system: BareSystem, client: SyncClient, room: Room
) -> None:
    """The member signs in, joins a session, writes a message and edits it. Every control has an accessible name."""
    with LocalGateway(system) as own:
        page = new_device(own).tab(session="")

        def type_into(name: str, text: str, role: Any = "textbox") -> None:
            expect(page.get_by_role(role, name=name, exact=True)).to_be_focused()
            page.keyboard.press("ControlOrMeta+a")
            page.keyboard.insert_text(text)
            page.keyboard.press("Enter")

        type_into("Paste your token", own.token("Åsa 🌿"))
        expect(page.get_by_role("navigation", name="Sessions")).to_contain_text("Åsa 🌿")
        page.keyboard.press("Tab")
        page.keyboard.insert_text(room.name[:-1])
        expect(page.locator("datalist option").first).to_have_attribute("value", room.name)
        type_into("Session to join", room.name, "combobox")
        type_into("Message", "helo")
        shows(page, ["helo"], ["stored"])
        room.post("welcome")
        expect(page.get_by_role("log", name="New messages")).to_have_text("carol: welcome")
        for key in ("ArrowUp", "ArrowUp", "Enter"):
            page.keyboard.press(key)
        type_into("New text", "hello")
        expect(page.get_by_role("listitem").filter(has_text="hello")).to_be_focused()
        page.keyboard.press("Escape")
        expect(box(page)).to_be_focused()
        assert not re.findall(r"- (?:button|link|textbox|combobox)(?! \")", page.locator("body").aria_snapshot())
    assert (room.texts(), client.history(room.name)[0].sender) == (["hello", "welcome"], "Åsa 🌿")
