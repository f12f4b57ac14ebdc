"""The code blocks of docs/messenger.md, with only their ports changed: in Chromium, and in Node on the packed client."""

import re
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from local_system.browser import chromium
from local_system.ports import unused_port
from local_system.scripts import DEADLINE_S, Running, Scripts
from local_system.system import directory_on_disk
from local_system.waiting import eventually

ROOT = Path(__file__).parents[2]
MANUAL = (ROOT / "docs/messenger.md").read_text()
FILES = dict(re.findall(r'^```\w+ title="(.+?)"\n(.*?)^```', MANUAL, re.MULTILINE | re.DOTALL))
SYSTEM = """
import sys
from trilogue import launch
with launch(in_process=True, partitions=2, data="data") as cluster:
    print(cluster.address, "is up")
    sys.stdin.read()
"""
WAIT_MS = DEADLINE_S * 1000


class Messenger(NamedTuple):
    folder: Path
    url: str
    gateway_url: str
    scripts: Scripts
    worker: Running


@pytest.fixture(scope="module")
def messenger() -> Iterator[Messenger]:
    folder = directory_on_disk("messenger-")
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, folder)
        scripts = stack.enter_context(closing(Scripts(folder)))
        gateway_port, web_port = unused_port(), unused_port()
        ports = {":4437": f":{gateway_port}", ":8000": f":{web_port}"}
        for name, code in FILES.items():
            (folder / name).write_text(re.sub("|".join(ports), lambda port: ports[port[0]], code))
        (folder / "jwt.key").write_text(secrets.token_hex(32) + "\n")
        url = f"http://127.0.0.1:{web_port}"
        address = re.search(r"(\S+) is up", scripts.start(SYSTEM).until("is up").output)[1]
        scripts.environment |= {"TRILOGUE_ADDRESS": address, "TRILOGUE_TOKEN_FILE": str(folder / "data/token")}
        web = scripts.python("-m", "flask", "--app", "backend", "run", "--port", web_port)
        worker = scripts.command("handlers", "run", "messenger:app")
        gateway = scripts.command("gateway", "--port", gateway_port, "--key", "jwt.key", "--origin", url)
        for program, text in ((web, url), (gateway, "://"), (worker, "messenger")):
            program.until(text)
        yield Messenger(folder, url, f"http://127.0.0.1:{gateway_port}", scripts, worker)
        for program in (web, gateway, worker):
            assert "Traceback" not in program.output


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with sync_playwright() as driver, closing(driver.chromium.launch(**chromium())) as launched:
        yield launched


def visit(browser: Browser, messenger: Messenger, name: str) -> Page:
    page = browser.new_context().new_page()
    page.set_default_timeout(WAIT_MS)
    page.goto(f"{messenger.url}/?name={name}")
    shows(page, "#state", "online")
    return page


def enter(page: Page, field: str, text: str) -> None:
    page.fill(field, text)
    page.press(field, "Enter")


def shows(page: Page, selector: str, *texts: str) -> None:
    expect(page.locator(selector)).to_have_text([*texts], timeout=WAIT_MS)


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
    dan.fill("#say", "ye")
    shows(cat, "#typing", "dan is typing")

    dan.context.set_offline(True)
    enter(dan, "#say", "yes")
    shows(dan, "#messages li", "cat: <b>tea?</b>", "yes (waiting)")
    dan.context.set_offline(False)
    for page in (cat, dan):
        shows(page, "#messages li", "cat: <b>tea?</b>", "dan: yes")

    enter(cat, "#remove", "dan")
    shows(dan, "#rooms button")
    expect(dan.locator("main")).to_be_hidden()


def test_only_the_member_who_has_not_read_a_message_is_notified(browser: Browser, messenger: Messenger) -> None:
    eve, fay = (visit(browser, messenger, name) for name in ("eve", "fay"))
    enter(eve, "#create", "garden")
    enter(eve, "#say", "hello")
    # The handler waits, so that Fay reads in time however slow the machine is. Only a session that it has seen can be paused.
    pause = ("handlers", "pause", "messenger", "chat/garden")
    eventually(lambda: messenger.scripts.command(*pause).process.wait() == 0, DEADLINE_S, "the room is paused")
    for name in ("zoe", "fay"):
        enter(eve, "#invite", name)
    fay.click("#rooms button")
    enter(eve, "#say", "roses")
    shows(fay, "#messages li", "eve: hello", "eve: roses")
    with httpx.Client(trust_env=False, timeout=DEADLINE_S) as http:
        http.headers["authorization"] = "Bearer " + http.post(f"{messenger.url}/token?name=fay").text
        unread = f"{messenger.gateway_url}/v1/unread"
        eventually(lambda: http.get(unread).json().get("chat/garden") == 0, DEADLINE_S, "Fay has read the message")
    messenger.scripts.command("handlers", "resume", "messenger", "chat/garden").finish()
    output = messenger.worker.until("zoe has unread messages in garden").output  # The handler reaches her last.
    assert {*re.findall(r"(\w+) has unread messages in garden", output)} == {"zoe"}


def test_the_packed_client_runs_the_node_example_outside_the_checkout(messenger: Messenger, tmp_path: Path) -> None:
    def run(*command: object) -> str:
        done = subprocess.run([*map(str, command)], cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    assert not tmp_path.is_relative_to(ROOT)
    programs = Path(sys.executable).parent
    npm = (programs / "npm", "--offline", "--no-audit", "--no-fund", "--no-update-notifier", "--cache", tmp_path / "cache")
    (tmp_path / "package.json").write_text("{}")
    (tmp_path / "tea.mjs").write_text((messenger.folder / "tea.mjs").read_text())
    tarball = run(*npm, "pack", ROOT / "gateway/javascript").split()[-1]
    run(*npm, "install", f"./{tarball}")
    assert (tmp_path / "node_modules/trilogue/trilogue.d.ts").is_file()
    assert run(programs / "node", "tea.mjs") == FILES["Output"]
