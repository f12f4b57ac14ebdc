"""examples/messenger/ in separate processes, with only its ports changed: in Chromium, and in Node on the packed client."""

import asyncio
import json
import re
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Event, Thread
from typing import ClassVar, NamedTuple

import httpx
import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from example_programs import EXAMPLES, copy_with_ports
from local_system.browser import chromium
from local_system.nginx import nginx
from local_system.ports import unused_port
from local_system.scripts import DEADLINE_S, Running, Scripts
from local_system.system import LocalSystem, directory_on_disk
from local_system.waiting import eventually
from manual import block_with
from trilogue import Client, SyncClient
from trilogue.client import Prefix
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import all_partitions
from unread import numbers_of
from web_certificates import write_certificate

pytestmark = pytest.mark.part("web")

ROOT = Path(__file__).parents[2]
SYSTEM = """
import sys
from trilogue import launch
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.store.compactor import Compactor

def erasing_soon(self, journal, held, indexes, limits, *more, create=Compactor.__init__):
    create(self, journal, held, indexes, tuned(limits, erase_every_ms=1_000), *more)

Compactor.__init__ = erasing_soon
with launch(in_process=True, partitions={partitions}, data="{data}") as cluster:
    print(cluster.address, "is up")
    sys.stdin.read()
"""
INTERRUPTED_DELETION = """
import os, backend, trilogue
setattr({owner}, "{name}", lambda *all, real={owner}.{name}, **more: os._exit(9) if {condition} else real(*all, **more))
backend.web.test_client().delete("/account?name=maximilian")
"""
WAIT_MS = DEADLINE_S * 1000


class Messenger(NamedTuple):
    folder: Path
    url: str
    gateway_url: str
    scripts: Scripts
    worker: Running

    @property
    def access(self) -> dict[str, object]:
        return {"address": self.scripts.environment["TRILOGUE_ADDRESS"], "token": self.folder / "data/token"}


class Member:
    """Signs up, and keeps its first token."""

    def __init__(self, messenger: Messenger, name: str) -> None:
        self._messenger, self._name = messenger, name
        self.id = self.web("POST", "account").text
        self._token = self.web("POST", "token").text

    def web(self, method: str, path: str, **query: str) -> httpx.Response:
        url, query = f"{self._messenger.url}/{path}", {"name": self._name, **query}
        return httpx.request(method, url, params=query, trust_env=False, timeout=DEADLINE_S).raise_for_status()

    def ask(self, method: str, path: str, value: object = None, headers: dict[str, str] | None = None) -> httpx.Response:
        url, headers = f"{self._messenger.gateway_url}/v1/{path}", {"authorization": f"Bearer {self._token}", **(headers or {})}
        return httpx.request(method, url, json=value, headers=headers, trust_env=False, timeout=DEADLINE_S)

    def call(self, room: str, method: str, other: Member) -> httpx.Response:
        return self.ask("POST", f"actor/Room/{room}/{method}", {"member": other.id})

    def say(self, room: str, text: str) -> httpx.Response:
        return self.ask("POST", f"stream/chat/{room}", {"text": text})

    def found(self, room: str, *others: Member) -> None:
        self.web("POST", "rooms", id=room)
        self.wait_for(room)
        for other in others:
            self.call(room, "invite", other).raise_for_status()
            other.wait_for(room)

    def wait_for(self, room: str) -> None:
        eventually(lambda: self.ask("GET", f"stream/chat/{room}").status_code != 403, DEADLINE_S, "the room is granted")


class Installation:
    """A copy of the example in a folder of its own."""

    def __init__(self, stack: ExitStack) -> None:
        self.folder = directory_on_disk("messenger-")
        stack.callback(shutil.rmtree, self.folder)
        self.scripts = stack.enter_context(closing(Scripts(self.folder)))
        self.scripts.environment["no_proxy"] = "127.0.0.1"
        self.gateway_port, self.web_port = unused_port(), unused_port()
        copy_with_ports(EXAMPLES / "messenger", self.folder, {4437: self.gateway_port, 8000: self.web_port})
        (self.folder / "jwt.key").write_text(secrets.token_hex(32) + "\n")

    def launch(self, data: str, partitions: int) -> dict[str, str]:
        """Start a system, and return the variables that lead to it."""
        output = self.scripts.start(SYSTEM.format(data=data, partitions=partitions)).until("is up").output
        address = re.search(r"(\S+) is up", output)[1]
        return {"TRILOGUE_ADDRESS": address, "TRILOGUE_TOKEN_FILE": str(self.folder / data / "token")}

    @contextmanager
    def serving(self, system: dict[str, str]) -> Iterator[Messenger]:
        """Run the back end, a worker and a gateway."""
        scripts, url = self.scripts, f"http://127.0.0.1:{self.web_port}"
        scripts.environment |= system
        web = scripts.python("-m", "flask", "--app", "backend", "run", "--port", self.web_port)
        worker = scripts.command("handlers", "run", "messenger:app")
        gateway = scripts.command(
            "gateway", "--port", self.gateway_port, "--key", "jwt.key", "--origin", url, "--before-write", "messenger:moderate"
        )
        for program, text in ((web, url), (gateway, "://"), (worker, "messenger")):
            program.until(text)
        yield Messenger(self.folder, url, f"http://127.0.0.1:{self.gateway_port}", scripts, worker)
        for program in (web, gateway, worker):
            assert "Traceback" not in program.output
            program.process.terminate()
            program.process.wait(DEADLINE_S)


@pytest.fixture(scope="module")
def messenger() -> Iterator[Messenger]:
    with ExitStack() as stack:
        installation = Installation(stack)
        yield stack.enter_context(installation.serving(installation.launch("data", 2)))


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with sync_playwright() as driver, closing(driver.chromium.launch(**chromium())) as launched:
        yield launched


def visit(browser: Browser, messenger: Messenger, name: str, **options) -> Page:
    page = browser.new_context(**options).new_page()
    page.set_default_timeout(WAIT_MS)
    page.goto(f"{messenger.url}/?name={name}")
    shows(page, "#state", "online")
    return page


def enter(page: Page, field: str, text: str) -> None:
    page.fill(field, text)
    page.press(field, "Enter")


def shows(page: Page, selector: str, *texts: str) -> None:
    expect(page.locator(selector)).to_have_text([*texts], timeout=WAIT_MS)


def test_the_key_that_confirms_a_composition_sends_nothing(browser: Browser, messenger: Messenger) -> None:
    page = visit(browser, messenger, "mei")
    enter(page, "#create", "tea-house")
    page.click("#say")
    devtools = page.context.new_cdp_session(page)
    devtools.send("Input.imeSetComposition", {"text": "ni", "selectionStart": 2, "selectionEnd": 2})
    devtools.send("Input.dispatchKeyEvent", {"type": "rawKeyDown", "key": "Enter", "windowsVirtualKeyCode": 229})
    devtools.send("Input.insertText", {"text": "你好"})
    page.press("#say", "Enter")
    shows(page, "#messages li", "mei: 你好")


def test_members_chat_in_the_page_until_one_is_removed(browser: Browser, messenger: Messenger) -> None:
    cat, dan = (visit(browser, messenger, name) for name in ("cat", "dan"))
    enter(cat, "#create", "kitchen")
    enter(cat, "#say", "<b>tea?</b>")
    shows(cat, "#messages li", "cat: <b>tea?</b>")
    enter(dan, "#create", "kitchen")
    shows(dan, "#problem", "this name is taken")
    shows(dan, "#rooms button")

    dan.reload()
    enter(cat, "#invite", "dan")
    shows(dan, "#rooms button", "kitchen (1)")
    dan.click("#rooms button")
    shows(dan, "#rooms button", "kitchen (0)")
    shows(dan, "#messages li", "cat: <b>tea?</b>")
    dan.fill("#say", "ye")
    shows(cat, "#typing", "dan is typing")

    dan.context.set_offline(True)
    enter(dan, "#say", "yes")
    shows(dan, "#messages li", "cat: <b>tea?</b>", "yes (waiting)")
    dan.context.set_offline(False)
    for page in (cat, dan):
        shows(page, "#messages li", "cat: <b>tea?</b>", "dan: yes")

    for page in (cat, dan):
        shows(page, "#title", "kitchen")
        shows(page, "#members li", "cat", "dan")
    expect(dan.get_by_label("Remove")).to_have_count(0)
    questions = []
    cat.once("dialog", lambda dialog: questions.append(dialog.message) or dialog.accept())
    cat.get_by_label("Remove dan").click()
    shows(cat, "#members li", "cat")
    assert questions == ["Remove dan from kitchen?"]
    shows(dan, "#problem", "You are no longer in kitchen.")
    shows(dan, "#rooms button")
    expect(dan.locator("main")).to_be_hidden()


def test_the_check_refuses_and_rewrites_and_later_messages_go_on(browser: Browser, messenger: Messenger) -> None:
    Member(messenger, "ola").found("shop", Member(messenger, "pia"))
    ola, pia = (visit(browser, messenger, name) for name in ("ola", "pia"))
    for page in (ola, pia):
        page.click("#rooms button")
    ola.context.set_offline(True)
    for text in ("see https://spam.example", "pay with 4111 1111 1111 1111", "thanks"):
        enter(ola, "#say", text)
    ola.context.set_offline(False)
    for page in (ola, pia):
        shows(page, "#messages li", "ola: pay with [card number]", "ola: thanks")
    shows(ola, "#refused b", "Not sent to shop: links are not allowed")
    assert not any(is_on_disk(messenger, text) for text in ("spam.example", "4111 1111"))
    ola.get_by_role("button", name="Edit").click()
    expect(ola.locator("#say")).to_have_value("see https://spam.example")
    shows(ola, "#refused li")


def test_a_message_goes_to_the_open_room_after_a_new_name_was_refused(browser: Browser, messenger: Messenger) -> None:
    Member(messenger, "quy").found("taken")
    page = visit(browser, messenger, "ray")
    enter(page, "#create", "porch")
    enter(page, "#say", "one")
    enter(page, "#create", "taken")
    shows(page, "#problem", "this name is taken")
    enter(page, "#say", "two")
    shows(page, "#messages li", "ray: one", "ray: two")


def test_all_unread_messages_can_be_reached_and_only_shown_ones_count_as_read(browser: Browser, messenger: Messenger) -> None:
    def shows_seqs(first: int, last: int) -> None:
        shows(page, "#messages li", *(f"sam: {seq}" for seq in range(first, last + 1)))

    sam, tia = (Member(messenger, name) for name in ("sam", "tia"))
    sam.found("busy", tia)
    sam.ask("POST", "batch/chat/busy", [{"text": str(seq)} for seq in range(1, 191)]).raise_for_status()
    tia.ask("POST", "read", {"chat/busy": 60}).raise_for_status()
    page = visit(browser, messenger, "tia")
    page.click("#rooms button")
    shows_seqs(61, 160)
    expect(page.get_by_text("sam: 61", exact=True)).to_be_in_viewport()
    expect(page.locator("#rooms button")).to_have_text(re.compile(r"busy \(1[12]\d\)"), timeout=WAIT_MS)
    for first in (11, 1):
        page.click("#older")
        shows_seqs(first, 160)
    expect(page.locator("#older")).to_be_hidden()
    page.click("#newer")
    shows_seqs(1, 190)
    page.get_by_text("sam: 190").scroll_into_view_if_needed()
    shows(page, "#rooms button", "busy (0)")
    page.set_viewport_size({"width": 390, "height": 400})
    expect(page.get_by_text("sam: 190")).to_be_in_viewport()


def test_a_gap_is_shown_and_stays_unread_and_an_edit_is_marked(browser: Browser, messenger: Messenger) -> None:
    pia, quy = (Member(messenger, name) for name in ("pia", "quy"))
    pia.found("gaps", quy)
    pia.say("gaps", "hello").raise_for_status()
    page = visit(browser, messenger, "quy")
    page.click("#rooms button")
    shows(page, "#messages li", "pia: hello")
    eventually(
        lambda: page.wait_for_timeout(1) or not quy.ask("GET", "unread-counts").json()["chat/gaps"]["unread"],
        DEADLINE_S,
        "it is read",
    )
    page.goto("about:blank")
    pia.ask("POST", "batch/chat/gaps", [{"text": text} for text in "123456"]).raise_for_status()
    page.goto(f"{messenger.url}/?name=quy")
    shows(page, "#rooms button", "gaps (6)")
    page.context.set_offline(True)
    page.click("#rooms button")
    shows(page, "#messages li", "pia: hello", "Not loaded yet: 5", "pia: 6")
    enter(page, "#say", "later")
    shows(page, "#messages li", "pia: hello", "Not loaded yet: 5", "pia: 6", "later (waiting)")
    shows(page, "#rooms button", "gaps (6)")
    pia.ask("PUT", "message/chat/gaps/1", {"text": "hi"}).raise_for_status()
    page.context.set_offline(False)
    shows(page, "#rooms button", "gaps (0)")
    expect(page.locator("#messages li").first).to_have_attribute("data-time", re.compile("edited$"), timeout=WAIT_MS)


def test_a_refusal_leaves_the_message_field_on_a_small_screen(browser: Browser, messenger: Messenger) -> None:
    page = visit(browser, messenger, "ruy", viewport={"width": 360, "height": 340})
    enter(page, "#create", "small")
    enter(page, "#say", "see https://example.com")
    expect(page.locator("#refused li")).to_have_count(1, timeout=WAIT_MS)
    expect(page.locator("#say")).to_be_in_viewport(ratio=1)


def test_the_kept_file_is_used_if_the_body_of_a_newer_one_stalls(browser: Browser, tmp_path: Path) -> None:
    class Handler(SimpleHTTPRequestHandler):
        def copyfile(self, source, target):
            if is_slow.is_set() and self.path == "/trilogue.js":
                has_ended.wait(DEADLINE_S)
            with suppress(OSError):
                super().copyfile(source, target)

    is_slow, has_ended = Event(), Event()
    shutil.copy(EXAMPLES / "messenger/sw.js", tmp_path)
    (tmp_path / "trilogue").mkdir()
    for name, text in {"index.html": "", "trilogue.js": "export default 7", "trilogue/files.json": '["trilogue.js"]'}.items():
        (tmp_path / name).write_text(text)
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=tmp_path)) as server,
        browser.new_context() as context,
    ):
        Thread(target=server.serve_forever).start()
        try:
            (page := context.new_page()).goto(url := f"http://127.0.0.1:{server.server_port}")
            page.evaluate(
                "url => navigator.serviceWorker.register(`sw.js?gateway=${url}`).then(() => navigator.serviceWorker.ready)", url
            )
            page.reload()
            context.new_cdp_session(page).send("Network.clearBrowserCache")
            is_slow.set()
            assert page.evaluate("async () => (await import('./trilogue.js')).default") == 7
        finally:
            has_ended.set()
            server.shutdown()


def test_the_page_follows_a_grant_that_hides_the_past_and_then_shows_it(browser: Browser, messenger: Messenger) -> None:
    abe, bea = (Member(messenger, name) for name in ("abe", "bea"))
    abe.found("vault", bea)
    abe.ask("POST", "batch/chat/vault", [{"text": text} for text in ("one", "two")]).raise_for_status()
    page = visit(browser, messenger, "bea")
    page.click("#rooms button")
    shows(page, "#messages li", "abe: one", "abe: two")
    with SyncClient(**messenger.access) as client:
        client.grant(bea.id, "chat/vault", after=2)
        shows(page, "#messages li")
        abe.say("vault", "three").raise_for_status()
        shows(page, "#messages li", "abe: three")
        assert [one.seq for one in client.history("chat/vault", last=1, before=3)] == [2]
        client.grant(bea.id, "chat/vault", after=1)
        shows(page, "#messages li", "abe: two", "abe: three")


def test_the_page_opens_without_its_servers_and_keeps_waiting_messages(browser: Browser) -> None:
    with ExitStack() as stack:
        installation = Installation(stack)
        system = installation.launch("data", 1)
        with installation.serving(system) as messenger:
            uma = Member(messenger, "uma")
            uma.found("train", Member(messenger, "val"))
            uma.say("train", "where are you?").raise_for_status()
            page = visit(browser, messenger, "val")
            page.click("#rooms button")
            shows(page, "#members li", "uma", "val")
            page.wait_for_function("async () => (await navigator.serviceWorker.ready).active")
        enter(page, "#say", "in a tunnel")
        shows(page, "#messages li", "uma: where are you?", "in a tunnel (waiting)")
        page.reload()
        shows(page, "#messages li", "uma: where are you?", "in a tunnel (waiting)")
        shows(page, "#members li", "uma", "val")
        shows(page, "#state", "offline")
        shows(page, "#problem", "")
        with installation.serving(system):
            shows(page, "#messages li", "uma: where are you?", "val: in a tunnel")


def test_messages_that_were_refused_after_a_removal_can_be_retried_or_discarded(browser: Browser, messenger: Messenger) -> None:
    wes, xia = (Member(messenger, name) for name in ("wes", "xia"))
    wes.found("club", xia)
    page = visit(browser, messenger, "xia")
    page.click("#rooms button")
    page.context.set_offline(True)
    for text in ("keep", "drop"):
        enter(page, "#say", text)
    wes.call("club", "remove", xia).raise_for_status()
    eventually(lambda: xia.ask("GET", "stream/chat/club").status_code == 403, DEADLINE_S, "the grant is revoked")
    page.context.set_offline(False)
    shows(page, "#refused b", *["Not sent to club: you were not in this room"] * 2)
    shows(page, "#rooms button")
    wes.call("club", "invite", xia).raise_for_status()
    page.click("#rooms button")
    page.locator("#refused li", has_text="drop").get_by_text("Discard").click()
    shows(page, "#refused q", "keep")
    page.get_by_text("Retry").click()
    shows(page, "#messages li", "xia: keep")
    shows(page, "#refused li")


def test_on_a_phone_drafts_stay_in_their_rooms_and_bad_names_are_explained(browser: Browser, messenger: Messenger) -> None:
    page = visit(browser, messenger, "yan", viewport={"width": 390, "height": 750}, is_mobile=True)
    for name in ("x" * 300, "..", "a/b"):
        enter(page, "#create", name)
        expect(page.locator("#problem")).to_contain_text("a name has 1 to 40 characters", timeout=WAIT_MS)
    for name in ("  w ", "W" * 40):
        enter(page, "#create", name)
        shows(page, "#title", name.strip())
        expect(page.locator("#say")).to_have_value("")
        enter(page, "#say", "y" * 200)
        page.fill("#say", f"draft {name[-1]}")
        shows(page, "#messages li", "yan: " + "y" * 200)
        expect(page.locator("#say")).to_be_in_viewport(ratio=1)
        assert page.evaluate("document.documentElement.scrollWidth") == 390
        page.click("#back")
    page.locator("#rooms button").last.click()
    expect(page.locator("#say")).to_have_value("draft  ")
    enter(page, "#invite", "nobody")
    shows(page, "#problem", "there is no such account")
    assert Member(messenger, " yan ").id == Member(messenger, "yan").id


def test_dev_ends_quietly_while_pages_are_open(browser: Browser) -> None:
    with ExitStack() as stack:
        dev = Installation(stack).scripts.command("dev", "messenger:app", "--http", "0").until("messenger:app runs")
        page = stack.enter_context(closing(browser.new_context())).new_page()
        with page.expect_response("**/v1/sync*", timeout=WAIT_MS):
            page.goto(re.search(r"console, open (\S+)", dev.output)[1])
        dev.process.terminate()
        dev.process.wait(DEADLINE_S)
        assert "Traceback" not in dev.output


class PushService(BaseHTTPRequestHandler):
    """Notes each notification. It does not answer the first until `may_answer` is set."""

    pushes: ClassVar[list[dict]] = []
    may_answer = Event()

    def do_POST(self) -> None:
        self.pushes.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
        self.may_answer.wait(DEADLINE_S)
        with suppress(OSError):
            self.send_response(204)
            self.end_headers()


def test_on_ray_behind_https_only_absent_members_are_notified_in_a_busy_room_and_through_a_crash(browser: Browser) -> None:
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:  # Playwright occupies this thread's event loop.
        system = thread.submit(LocalSystem(partitions=2).__enter__).result()
        stack.push(lambda *error: thread.submit(system.__exit__, *error).result())
        service = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), PushService))
        Thread(target=service.serve_forever, daemon=True).start()
        stack.callback(service.shutdown)
        installation = Installation(stack)
        certificate, key = write_certificate(installation.folder, "site")
        site = f"""server {{ listen 443 ssl; ssl_certificate {certificate}; ssl_certificate_key {key}; proxy_http_version 1.1;
            location /chat/ {{ proxy_pass http://127.0.0.1:4437/; }}
            location / {{ proxy_pass http://127.0.0.1:{installation.web_port}; }} }}"""
        public = stack.enter_context(nginx(installation.folder, f"http://127.0.0.1:{installation.gateway_port}", site))
        variables = {
            "TRILOGUE_ADDRESS": ",".join(thread.submit(system.status).result()["addresses"]),
            "TRILOGUE_TOKEN_FILE": str(system.data / "token"),
            "GATEWAY_URL": public,
            "PUSH_URL": f"http://127.0.0.1:{service.server_port}",
        }
        messenger = stack.enter_context(installation.serving(variables))
        secure = messenger._replace(url=public.removesuffix("/chat/"))
        eve, fay = (visit(browser, secure, name, ignore_https_errors=True) for name in ("eve", "fay"))
        zoe, mia = Member(messenger, "zoe"), Member(messenger, "mia")
        enter(eve, "#create", "garden")
        for name in "fay", "zoe", "mia":
            enter(eve, "#invite", name)
            expect(eve.locator("#members")).to_contain_text(name, timeout=WAIT_MS)
        shows(eve, "#members .online", "fay")
        mia.wait_for("garden")
        mia.ask("POST", "rooms/chat/garden", {"muted": True}).raise_for_status()

        def is_pushed_while_busy() -> bool:
            enter(eve, "#say", "roses")
            eve.wait_for_timeout(1_000)
            return bool(PushService.pushes)

        eventually(is_pushed_while_busy, DEADLINE_S, "a notification is sent")
        messenger.worker.process.kill()
        PushService.may_answer.set()
        assert PushService.pushes.pop(0) == {"members": [zoe.id], "room": "garden"}
        fay.context.close()
        shows(eve, "#members .online")
        worker = messenger.scripts.command("handlers", "run", "messenger:app")
        worker.until(f"{zoe.id} has unread messages in garden")
        assert {*PushService.pushes[0]["members"]} == {zoe.id, Member(messenger, "fay").id}
        eve.context.close()


def test_no_member_can_close_a_room_or_remove_its_founder(messenger: Messenger) -> None:
    gus, hal, ida = (Member(messenger, name) for name in ("gus", "hal", "ida"))
    gus.found("hall", hal, ida)
    closing_it = {"stream-closed": "true", "content-type": "application/json"}
    for one in (gus, hal):
        attempts = ("PUT", closing_it), ("PUT", {"content-type": "text/plain"}), ("POST", closing_it), ("DELETE", {})
        statuses = [one.ask(method, "stream/chat/hall", headers=headers).status_code for method, headers in attempts]
        assert statuses == [409, 409, 403, 403]
    for other in (gus, ida):
        assert "only the owner" in hal.call("hall", "remove", other).text
        other.say("hall", "still here").raise_for_status()
    ida.call("hall", "remove", ida).raise_for_status()


async def all_sessions(messenger: Messenger) -> dict[str, bytes]:
    """Return the readable bodies of each session, including the internal ones."""
    async with Client(**messenger.access) as client:
        partitions = await all_partitions(parts_of(client), "messenger")
        names = [one.session for access, _ in partitions async for one in access.named("")]
        return {name: b"".join(one.body for one in await client.history(name, last=1_000)) for name in names}


def is_on_disk(messenger: Messenger, text: str) -> bool:
    paths = [*messenger.folder.glob("users.db*"), *(messenger.folder / "data").rglob("*")]
    try:
        return any(text.encode() in path.read_bytes() for path in paths if path.is_file())
    except FileNotFoundError:  # A store has replaced a file.
        return is_on_disk(messenger, text)


def test_a_deleted_account_leaves_only_its_id_even_after_interruptions(browser: Browser, messenger: Messenger) -> None:
    gone, kim, lea = (Member(messenger, name) for name in ("maximilian", "kim", "lea"))
    gone.found("attic", kim, lea)
    kim.found("cellar[1]", gone)
    for room in ("attic", "cellar[1]"):
        for one, text in ((kim, "hello"), (gone, "confidential"), (kim, "bye")):
            one.say(room, text).raise_for_status()
    gone.ask("PUT", "message/chat/attic/2", {"text": "confidential too"}).raise_for_status()
    gone.ask("POST", "read", {"chat/attic": 2, "chat/cellar[1]": 1}).raise_for_status()
    kim.call("cellar[1]", "remove", gone).raise_for_status()
    page = visit(browser, messenger, "lea")
    page.click("#rooms button")
    shows(page, "#messages li", "kim: hello", "maximilian: confidential too", "kim: bye")
    traces = ["maximilian", "confidential", '"chat/cellar[1]":1']
    assert all(is_on_disk(messenger, text) for text in traces)

    with SyncClient(**messenger.access) as client:
        client.trim("chat/cellar[1]", before=3)
        assert client.unread_counts(gone.id, read=[Prefix("")])
        for owner, name, condition in ("trilogue.SyncClient", "erase_all", "True"), ("backend", "sql", "'DELETE' in all[0]"):
            messenger.scripts.start(INTERRUPTED_DELETION.format(owner=owner, name=name, condition=condition)).finish(9)
            assert "no such account" in kim.call("attic", "invite", gone).text
        gone.web("DELETE", "account")
        assert numbers_of(client.unread_counts(gone.id, read=[Prefix("")])) == client.grants(gone.id) == {}
    assert gone.say("attic", "confidential").status_code == 403
    shows(page, "#messages li", "kim: hello", "(erased)", "kim: bye")

    def readable_traces() -> list[str]:
        with ThreadPoolExecutor() as pool:  # Playwright has the event loop of this thread.
            sessions = pool.submit(asyncio.run, all_sessions(messenger)).result()
        assert b"attic" in sessions[f"$trilogue/grants/{kim.id}~"]
        own = [name for name, bodies in sessions.items() if gone.id in name and re.search(b"attic|cellar", bodies)]
        return own + [text for text in traces if text in repr(sessions)]

    eventually(lambda: not readable_traces(), DEADLINE_S, lambda: str(readable_traces()))
    eventually(lambda: not any(is_on_disk(messenger, text) for text in traces), DEADLINE_S, "the files are rewritten")

    successor = Member(messenger, "maximilian")
    assert successor.ask("GET", "sessions").json()["sessions"] == []
    kim.call("attic", "remove", lea).raise_for_status()  # Kim owns the room now.
    kim.call("attic", "invite", successor).raise_for_status()
    successor.wait_for("attic")
    assert [one.say("attic", "hello").status_code for one in (successor, gone)] == [204, 403]


def test_a_move_to_one_partition_changes_nothing_for_two_open_browsers(browser: Browser) -> None:
    def move(*options: str) -> None:
        installation.scripts.command("export", "--to", "moved", *options, **old).finish()
        installation.scripts.command("import", "moved", **new).finish()

    def seen(messenger: Messenger) -> list:
        members = [Member(messenger, name) for name in ("ann", "bob")]
        return [[one.ask("GET", path).json() for path in ("unread-counts", f"grants/{one.id}")] for one in members]

    def shows_rooms(page: Page, *texts: str) -> None:
        buttons = page.locator("#rooms button").all_text_contents
        eventually(lambda: sorted(buttons()) == [*texts], DEADLINE_S, lambda: str(buttons()))

    with ExitStack() as stack:
        installation = Installation(stack)
        old, new = installation.launch("old", 4), installation.launch("new", 1)
        with installation.serving(old) as messenger:
            ann, bob = (visit(browser, messenger, name) for name in ("ann", "bob"))
            founder, member, gone = (Member(messenger, name) for name in ("ann", "bob", "cy"))
            gone.found("board", founder, member)
            founder.found("quiet", member)
            founder.found("tea", member)
            for room, text in ("board", "salaries"), ("quiet", "old"), ("quiet", "older"), ("tea", "one"), ("tea", "two"):
                founder.say(room, text).raise_for_status()
            member.ask("POST", "read", {"chat/quiet": 2}).raise_for_status()
            move()
            gone.web("DELETE", "account")
            founder.ask("PUT", "message/chat/board/1", {"text": "wages"}).raise_for_status()
            installation.scripts.command("trim", "chat/quiet", "--before", 3).finish()
            for page in (ann, bob):
                page.locator("#rooms button", has_text="board").click()
                shows(page, "#messages li", "ann: wages")
            shows_rooms(bob, "board (0)", "quiet (0)", "tea (2)")
            eventually(
                lambda: numbers_of(member.ask("GET", "unread-counts").json())["chat/board"] == 0,
                DEADLINE_S,
                "the position is stored",
            )
            before = seen(messenger)
        enter(ann, "#say", "still there?")
        shows(ann, "#messages li", "ann: wages", "still there? (waiting)")
        move("--last")
        for page in (ann, bob):
            page.context.set_offline(True)
        with installation.serving(new) as messenger:
            assert seen(messenger) == before
            for page in (ann, bob):
                page.context.set_offline(False)
                shows(page, "#state", "online")
                shows(page, "#messages li", "ann: wages", "ann: still there?")
            shows_rooms(ann, "board (0)", "quiet (0)", "tea (0)")
            shows_rooms(bob, "board (0)", "quiet (0)", "tea (2)")
            founder.say("quiet", "new").raise_for_status()
            shows_rooms(bob, "board (0)", "quiet (1)", "tea (2)")
            stranger = visit(browser, messenger, "eve")
            enter(stranger, "#create", "board")
            shows(stranger, "#problem", "this name is taken")
            ann.once("dialog", lambda dialog: dialog.accept())
            ann.get_by_label("Remove bob").click()  # Ann owns the room since its founder has gone.
            shows_rooms(bob, "quiet (1)", "tea (2)")


def test_the_packed_client_runs_the_node_example_outside_the_checkout(messenger: Messenger, tmp_path: Path) -> None:
    def run(*command: object) -> str:
        done = subprocess.run([*map(str, command)], cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    assert not tmp_path.is_relative_to(ROOT)
    npm = ("npm", "--offline", "--no-audit", "--no-fund", "--no-update-notifier", "--cache", tmp_path / "cache")
    (tmp_path / "package.json").write_text("{}")
    (tmp_path / "tea.mjs").write_text((messenger.folder / "tea.mjs").read_text())
    tarball = run(*npm, "pack", ROOT / "gateway/javascript").split()[-1]
    run(*npm, "install", f"./{tarball}")
    assert (tmp_path / "node_modules/trilogue/trilogue.d.ts").is_file()
    assert run("node", "tea.mjs") == block_with("bob invites himself", language="text")
