"""Members chat in Chromium, with two tabs each, while the network, their tokens, the gateways and the writer fail."""

import contextlib
import json
import random
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from local_system.bare import TOKEN, BareSystem, serving
from local_system.browser import chromium
from local_system.gateway import LocalGateway, token_of
from local_system.lossy_http import LossyHttp
from local_system.waiting import eventually
from sizes import full_size
from trilogue.client import SyncClient

DEADLINE_S = 300
ROOMS = ("kitchen", "garden")
LOSS = 0.08
SHORT_TOKEN_S = 4
# This fills in the form without the keyboard, because the sign-in dialog can take the focus at any moment.
WRITE = """text => {
  document.querySelector("#text").value = text
  document.querySelector("#write").requestSubmit()
}"""
SCROLL_UP = """() => {
  const shown = [...document.querySelectorAll("#messages li")].map(item => [
    Number(item.querySelector("time").title.replace(/\\D/g, "")),
    item.querySelector("bdi").textContent,
    item.querySelector(".text").textContent,
  ])
  document.querySelector("#scroller").scrollTop = 0
  return shown
}"""
Row = tuple[int, str, str]
"""A message's seq, sender and text."""


class Member:
    """A browser profile with two tabs. The member's token has no patterns, only grants."""

    def __init__(self, name: str, browser: Browser, url: str) -> None:
        self.name = name
        self.errors = list[str]()
        self.written = {room: list[str]() for room in ROOMS}
        self.expired_tokens = 0
        context = browser.new_context()
        context.set_default_timeout(DEADLINE_S * 1000)
        context.on("weberror", lambda event: self.errors.append(str(event.error)))
        self.tabs = [context.new_page(), context.new_page()]
        for tab in self.tabs:
            tab.goto(f"{url}#{urlencode({'token': self.token(), 'session': ROOMS[0]})}")
            expect(tab.locator("#sessions li")).to_have_count(len(ROOMS))
            tab.wait_for_function("() => navigator.serviceWorker.controller")

    def token(self, valid_s: float = 7200) -> str:
        return token_of(self.name, valid_s, read=[], write=[], grants=True)

    def write(self, tab: Page, room: str, text: str) -> None:
        """Write a message, and wait until the page shows it, which means that the browser has saved it."""
        open_room(tab, room)
        tab.evaluate(WRITE, text)
        expect(tab.locator("#messages").get_by_text(text, exact=True)).to_have_count(1)
        self.written[room].append(text)

    def let_token_expire(self) -> None:
        """Replace the saved token by one that expires within seconds."""
        replace = (
            "token => Object.keys(localStorage).filter(key => key.includes('token')).forEach(key => localStorage[key] = token)"
        )
        self.tabs[0].evaluate(replace, self.token(SHORT_TOKEN_S))
        for tab in self.tabs:
            tab.reload()

    def sign_in_if_asked(self, tab: Page) -> None:
        if tab.locator("#sign-in").is_visible():
            self.expired_tokens += 1
            tab.evaluate(
                "token => { document.querySelector('#sign-in-text').value = token; "
                "document.querySelector('#sign-in form').requestSubmit() }",
                self.token(),
            )

    def screen(self, tab: Page, room: str, last_seq: int) -> list[Row]:
        """Wait for the room's last message, and return everything that the tab shows while it scrolls to the first."""
        open_room(tab, room)
        expect(tab.locator("#messages time").last).to_have_attribute("title", f"Message {last_seq:,}")
        rows = set[Row]()

        def is_at_first() -> bool:
            shown = [(seq, self.name if sender == "You" else sender, text) for seq, sender, text in tab.evaluate(SCROLL_UP)]
            seqs = [seq for seq, _, _ in shown]
            assert seqs == sorted(set(seqs))
            rows.update(shown)
            return "beginning" in tab.locator("#top").inner_text() and seqs[0] == 1 and len(seqs) == seqs[-1]

        eventually(is_at_first, DEADLINE_S, f"{self.name} sees the beginning of {room}")
        return sorted(rows)


def open_room(tab: Page, room: str) -> None:
    tab.evaluate("room => { location.hash = `session=${room}` }", room)
    expect(tab.locator("#title")).to_have_text(room)


def replace_writer(system: BareSystem) -> None:
    """`kill -9` the writer, let the spare take over, and restart the killed process as the new spare."""
    old, new = sorted(system.sessions, key=lambda name: system.status(name).get("state") != "open")
    epoch = system.status(old)["epoch"]
    system.restart(old)
    system.take(new, epoch=epoch)
    system.until(new, state="open")


def restart(gateway: LocalGateway) -> None:
    gateway.kill()
    gateway.start()


def chat(members: list[Member], messages: int, faults: list[Callable[[], object]], rng: random.Random) -> None:
    """Write the messages from random tabs, with the faults at even intervals between them."""
    due = {(k + 1) * messages // (len(faults) + 1): fault for k, fault in enumerate(faults)}
    assert len(due) == len(faults)
    for n in range(messages):
        if n in due:
            due[n]()
        member = rng.choice(members)
        tab = rng.choice(member.tabs)
        member.sign_in_if_asked(tab)
        member.write(tab, rng.choice(ROOMS), f"{member.name} says {n}")


def has_sent_all(member: Member) -> bool:
    for tab in member.tabs:
        member.sign_in_if_asked(tab)
    return member.expired_tokens > 0 and not any("not sent" in tab.locator("#sessions").inner_text() for tab in member.tabs)


@pytest.mark.parametrize(("people", "messages", "rounds"), [(2, 60, 1), full_size(4, 1000, 6)])
@pytest.mark.guarantee("G4", "G5", "G7")
@pytest.mark.long
def test_every_screen_ends_equal_to_the_log(tmp_path: Path, people: int, messages: int, rounds: int) -> None:
    options, rng = chromium(), random.Random(messages)
    expect.set_options(timeout=DEADLINE_S * 1000)
    with contextlib.ExitStack() as stack:
        system = stack.enter_context(serving(tmp_path))
        gateways = [stack.enter_context(LocalGateway(system, has_key=True)) for _ in range(2)]
        client = stack.enter_context(SyncClient(address=",".join(system.addresses), token=TOKEN))
        network = stack.enter_context(LossyHttp(messages, [f"127.0.0.1:{gateway.port}" for gateway in gateways]))
        names = [f"member-{k}" for k in range(people)]
        with gateways[0].http(token_of("operator")) as http:
            for room in ROOMS:
                http.put(f"stream/{room}", headers={"content-type": "application/json"}).raise_for_status()
                for name in names:
                    client.grant(name, room)
        killer = stack.enter_context(ThreadPoolExecutor(1))  # The members keep writing during each kill.
        browser = stack.enter_context(stack.enter_context(sync_playwright()).chromium.launch(**options))
        members = [Member(name, browser, network.url) for name in names]

        kills = []
        faults = [
            *(member.let_token_expire for member in members),
            *(lambda gateway=gateway: kills.append(killer.submit(restart, gateway)) for gateway in gateways),
            lambda: kills.append(killer.submit(replace_writer, system)),
            network.forget_connections,
            *[lambda: rng.choice(rng.choice(members).tabs).reload()] * 3,
        ]
        network.loss = LOSS
        chat(members, messages, [fault for _ in range(rounds) for fault in rng.sample(faults, len(faults))], rng)
        for kill in kills:
            kill.result()
        eventually(lambda: all(map(has_sent_all, members)), DEADLINE_S, "all outboxes are empty")

        for room in ROOMS:
            log = [(one.seq, one.sender, json.loads(one.body)["text"]) for one in client.history(room, limit=messages + 1)]
            assert Counter(text for _, _, text in log) == Counter(text for member in members for text in member.written[room])
            for member in members:
                assert [text for _, sender, text in log if sender == member.name] == member.written[room]
                for tab in member.tabs:
                    assert member.screen(tab, room, len(log)) == log
        print(dict(network.faults), f"{len(kills)} kills, {sum(member.expired_tokens for member in members)} sign-ins")
        assert (+network.faults).keys() == {"lost request", "lost response", "silent connection"}
        assert [error for member in members for error in member.errors] == []
