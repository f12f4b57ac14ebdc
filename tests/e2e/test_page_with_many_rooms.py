"""The chat page of a member who has been granted many rooms, directly and behind an nginx with default settings."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import BrowserContext, Page, expect, sync_playwright

from local_system.bare import TOKEN, BareSystem, serving
from local_system.browser import chromium
from local_system.gateway import LocalGateway, token_of
from local_system.nginx import nginx
from sizes import sizes
from trilogue.client import SyncClient

pytestmark = pytest.mark.part("web")

DEADLINE_S = 180
TABS = 8
"""More than the six connections that a browser opens to one host with HTTP/1.1."""


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BareSystem]:
    chromium()
    with serving(tmp_path_factory.mktemp("rooms")) as system:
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
def context(gateway: LocalGateway) -> Iterator[BrowserContext]:
    expect.set_options(timeout=DEADLINE_S * 1000)
    errors = list[str]()
    with sync_playwright() as playwright, contextlib.closing(playwright.chromium.launch(**chromium())) as browser:
        context = browser.new_context()
        context.set_default_timeout(DEADLINE_S * 1000)
        context.on("weberror", lambda event: errors.append(str(event.error)))
        yield context
    assert not errors


def say(client: SyncClient, texts: dict[str, str]) -> None:
    for room, text in texts.items():
        client.post(room, json.dumps({"text": text}).encode(), sender="carol")
    client.flush()


def grant_rooms(client: SyncClient, gateway: LocalGateway, member: str, count: int) -> list[str]:
    """Give the member `count` rooms with one message each, and return their names."""
    rooms = [f"{member}-room-{n:04}" for n in range(count)]
    say(client, {room: f"first in {room}" for room in rooms})
    with gateway.http(token_of("back end", grant=["*"])) as http:
        for start in range(0, count, 500):
            http.post(f"grants/{member}", json=dict.fromkeys(rooms[start : start + 500], "write")).raise_for_status()
    return rooms


def open_tab(context: BrowserContext, url: str, member: str, room: str = "") -> Page:
    page = context.new_page()
    page.goto(f"{url}#token={token_of(member, read=[], write=[], grants=True)}&session={room}")
    return page


def test_opening_300_rooms_takes_at_most_three_requests(
    context: BrowserContext, client: SyncClient, gateway: LocalGateway
) -> None:
    """That holds on the first visit, and on the next one, when every room has a new message."""
    rooms, paths = grant_rooms(client, gateway, "ann", 300), list[str]()
    context.on("request", lambda request: paths.append(urlsplit(request.url).path))
    for visit, text in enumerate(["first in", "second in"], start=1):
        paths.clear()
        page = open_tab(context, gateway.url, "ann")
        expect(page.locator("#sessions .preview").filter(has_text=text)).to_have_count(300)
        expect(page).to_have_title(f"({300 * visit}) trilogue")
        expect(page.get_by_role("status")).to_have_text("Connected")
        page.close()
        assert 1 <= len([path for path in paths if path.startswith("/v1/")]) <= 3, paths
        say(client, {room: f"second in {room}" for room in rooms})


@sizes("count", ci=300, long=3000)
def test_eight_visible_tabs_show_all_rooms_behind_a_default_nginx(
    context: BrowserContext, client: SyncClient, gateway: LocalGateway, tmp_path: Path, count: int
) -> None:
    member = f"bob{count}"
    rooms = grant_rooms(client, gateway, member, count)
    with nginx(tmp_path, gateway.url) as url:
        tabs = [open_tab(context, url, member, room) for room in rooms[:TABS]]
        for tab, room in zip(tabs, rooms, strict=False):
            assert tab.evaluate("document.visibilityState") == "visible"
            expect(tab.locator("#sessions li")).to_have_count(count)
            expect(tab.locator("#messages .text")).to_have_text([f"first in {room}"])
            tab.locator("#text").fill(f"answer in {room}")
            tab.locator("#text").press("Enter")
            expect(tab.locator("#messages .state")).to_have_text(["stored"])
        say(client, {rooms[-1]: "news"})
        client.revoke(member, rooms[-2])
        for tab in tabs:
            expect(tab.locator("#sessions li")).to_have_count(count - 1)
            expect(tab.locator("#sessions li").first).to_contain_text("carol: news")
            expect(tab.locator("#sessions li").first).to_contain_text("2 unread")
            expect(tab.locator("#sessions li").nth(1)).to_contain_text(f"You: answer in {rooms[TABS - 1]}")
    assert [len(client.history(room)) for room in rooms[:TABS]] == [2] * TABS
