"""Texts that look like JSON, sent by every route and read by every route, and the times of imported messages."""

import asyncio
import json
import random
import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest
from playwright.sync_api import expect, sync_playwright

from local_system.bare import BareSystem, serving
from local_system.browser import chromium
from local_system.gateway import LocalGateway
from local_system.scripts import DEADLINE_S, Scripts
from local_system.waiting import eventually
from node_tests import run_node_tests
from seeds import seed
from sync_events import SyncView

pytestmark = pytest.mark.part("web")

APP = """
from trilogue import App

app = App("relay")

@app.on("inbox")
def relay(event, ctx):
    for kind in ("untyped", "json", "plain"):
        ctx.send(f"handler-{kind}", event.body)

@app.on("old")
def date(event, ctx):
    ctx.send("dates", b"%d" % event.sent_at_us)
"""
KINDS = {"untyped": "", "json": "application/json", "plain": "text/plain"}
ROUTES = ("send", "batch", "edit", "handler", "command", "import")
ROOMS = [f"{route}-{kind}" for route in ROUTES for kind in KINDS]
KNOWN = [
    "3.10", "12,50", "2103011234567890123", '"done"', "null", "true", "1e5", "-0", " 7", "7\t", "  ", "1\n2", "[1]", "[1],[2]",
    "1],[2", '{"a": 3.10}', '{"id":2103011234567890123}', '{"a":1,"a":2}', '{\n"a":1}', "\ufeff1", "a\0b", '"\u2028"', "1\r\n",
]  # fmt: skip
PIECES = [
    "0",
    "1",
    "50",
    "9007199254740993",
    ".",
    ".0",
    ",",
    "-",
    "e3",
    '"',
    '"é"',
    "[",
    "]",
    "[2]",
    "null",
    " ",
    "\n",
    "\\",
    "x",
]
INVISIBLE = re.compile(r"⟨U\+([0-9A-F]+)⟩")  # How the console reveals an invisible character.
SENT_AT_MS = 1_614_589_260_000


@dataclass
class Site:
    system: BareSystem
    gateway: LocalGateway
    scripts: Scripts
    http: httpx.Client
    texts: dict[str, list[str]]
    """What was sent to each room."""


def generated(chance: random.Random) -> list[str]:
    return [*KNOWN, *("".join(chance.choices(PIECES, k=chance.randint(1, 3))) for _ in range(25))]


async def send_from_python(site: Site, texts: list[str]) -> None:
    bodies = [text.encode() for text in texts]
    async with site.system.client("bob") as client:
        await asyncio.gather(*(client.post("inbox", body) for body in bodies))
        for kind in KINDS:
            await asyncio.gather(*(client.post(f"send-{kind}", body) for body in bodies))
            await client.send_batch(f"batch-{kind}", bodies)
            await client.send_batch(f"edit-{kind}", [b"draft"] * len(bodies))
            await asyncio.gather(*(client.replace(f"edit-{kind}", seq, body) for seq, body in enumerate(bodies, 1)))


def send_from_commands(site: Site, texts: list[str]) -> None:
    rows = [{"session": f"import-{kind}", "sender": "bob", "text": text} for kind in KINDS for text in texts]
    rows.append({"session": "old", "sender": "bob", "text": "Good morning", "sent_at_us": SENT_AT_MS * 1000})
    (site.scripts.folder / "chat.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    site.scripts.command("import", "chat.jsonl").finish()
    arguments = [text for text in texts if "\0" not in text and text != "-"]
    for kind in KINDS:
        site.scripts.command("send-batch", f"command-{kind}", "--", *arguments).finish()
        site.texts[f"command-{kind}"] = arguments
    site.scripts.command("send", "command-untyped", "3.10").finish()
    site.texts["command-untyped"] = [*arguments, "3.10"]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder, texts = tmp_path_factory.mktemp("texts"), generated(random.Random(seed()))
    (folder / "relay.py").write_text(APP)
    with (
        serving(folder, stores=1) as system,
        LocalGateway(system) as gateway,
        closing(Scripts(folder)) as scripts,
        gateway.http() as http,
    ):
        scripts.environment |= {"TRILOGUE_ADDRESS": ",".join(system.addresses), "TRILOGUE_TOKEN_FILE": str(folder / "token")}
        worker = scripts.command("handlers", "run", "relay:app")
        site = Site(system, gateway, scripts, http, dict.fromkeys(ROOMS, texts))
        for room in ROOMS:
            if kind := KINDS[room.partition("-")[2]]:
                http.put(f"stream/{room}", headers={"content-type": kind}).raise_for_status()
        asyncio.run(send_from_python(site, texts))
        send_from_commands(site, texts)

        def is_relayed() -> bool:
            wanted = {"dates": 1, **{f"handler-{kind}": len(texts) for kind in KINDS}}
            return all(int(http.head(f"stream/{one}").headers.get("stream-next-offset", 0)) == n for one, n in wanted.items())

        eventually(is_relayed, DEADLINE_S, lambda: worker.output)
        http.post("read", json=dict.fromkeys([*ROOMS, "old"], 0)).raise_for_status()
        yield site


def text_of(message: dict[str, Any]) -> str:
    [text] = [message["text"]] if "text" in message else message["values"]
    return text


def first_event(site: Site, path: str) -> Any:
    with site.http.stream("GET", path) as response:
        data = b""
        for part in response.iter_bytes():
            if b"\n\n" in (data := data + part):
                break
    lines = data.partition(b"\n\n")[0].split(b"\n")
    return json.loads(b"\n".join(line[5:] for line in lines if line.startswith(b"data:")))


def test_python_and_tail_read_every_text(site: Site) -> None:
    async def read() -> None:
        async with site.system.client("ann") as client:
            for room, texts in site.texts.items():
                assert [one.body.decode() for one in await client.history(room)] == texts, room
                assert (await client.table(room))["body"].to_pylist() == [text.encode() for text in texts], room

    asyncio.run(read())
    output = site.scripts.command("tail", "*-*", "--cursor", "start", "--json").finish()
    rows = [json.loads(line) for line in output.split("\n") if line.startswith("{")]
    assert {room: [row["text"] for row in rows if row["session"] == room] for room in ROOMS} == site.texts


def test_http_readers_get_every_text(site: Site) -> None:
    for room, texts in site.texts.items():
        path = f"stream/{room}?offset=-1&view=messages"
        reads = [site.http.get(path).json(), site.http.get(f"{path}&live=long-poll").json()]
        reads += [first_event(site, f"{path}&live=sse"), site.http.get(f"follow?pattern={room}").json()["messages"]]
        reads.append(site.http.get(f"{site.gateway.url}/console/api/messages?session={room}&limit=50").json()["messages"])
        if room.startswith("edit"):
            reads.append(sorted(site.http.get(f"stream/{room}?view=edits").json(), key=lambda edit: edit["seq"]))
        for messages in reads:
            assert [*map(text_of, messages)] == texts, room
        if not room.endswith("json"):
            assert site.http.get(f"stream/{room}").content == "".join(texts).encode(), room
    assert site.http.get("stream/import-json").json() == site.texts["import-json"]


def test_the_sync_stream_has_every_text_in_its_events_and_previews(site: Site) -> None:
    texts, view = site.texts["send-json"], SyncView()

    async def send() -> None:
        async with site.system.client("bob") as client:
            await asyncio.gather(*(client.post("live", text.encode()) for text in texts))

    site.http.put("stream/live", headers={"content-type": "application/json"}).raise_for_status()
    site.http.post("read", json={"live": 0}, headers=site.gateway.bearer("eve")).raise_for_status()
    site.http.post("read", json=dict.fromkeys(ROOMS, 0), headers=site.gateway.bearer("eve")).raise_for_status()
    with site.http.stream("GET", "sync", headers=site.gateway.bearer("eve")) as response:
        parts = response.iter_bytes()
        while not view.is_ready:
            view.feed(next(parts))
        asyncio.run(send())
        while len(view.seqs("live")) < len(texts):
            view.feed(next(parts))
    assert [text_of(one) for event in view.of("messages") for one in event["messages"]] == texts
    assert {room: text_of(view.rows[room]["last"]) for room in ROOMS} == {room: site.texts[room][-1] for room in ROOMS}


def test_the_javascript_client_gets_every_text_and_orders_rooms_by_the_original_time(site: Site, tmp_path: Path) -> None:
    (path := tmp_path / "texts.json").write_text(json.dumps(site.texts))
    script = Path(__file__).with_name("texts.test.mjs")
    site.http.put("stream/corrected", json=["posted"]).raise_for_status()
    site.scripts.command("send", "corrected", "written").finish()
    run_node_tests(
        script, GATEWAY_URL=site.gateway.url, TOKEN=site.gateway.token(), TEXTS=str(path), SENT_AT_MS=str(SENT_AT_MS)
    )


def test_an_imported_message_has_its_original_time_for_every_reader(site: Site) -> None:
    [message], [date] = (site.http.get(f"stream/{room}?view=messages").json() for room in ("old", "dates"))
    [followed] = site.http.get("follow?pattern=old").json()["messages"]
    assert message["sent_at"] == followed["sent_at"] == SENT_AT_MS < message["at"]
    assert (date["values"], "sent_at" in date) == ([SENT_AT_MS * 1000], False)
    assert "2021-03-01 09:01:00" in site.scripts.command("tail", "old", TZ="UTC").finish()
    with site.http.stream("GET", "sync") as response:
        view, parts = SyncView(), response.iter_bytes()
        while not view.is_ready:
            view.feed(next(parts))
    assert [*view.rows][-1] == "old"


def test_the_chat_page_and_the_console_show_every_text_and_the_original_time(site: Site) -> None:
    with sync_playwright() as playwright, playwright.chromium.launch(**chromium()) as browser:
        page = browser.new_context(locale="en-US").new_page()
        page.goto(f"{site.gateway.url}/#token={site.gateway.token()}")
        expect(page.locator("#me")).to_have_text("anonymous", timeout=DEADLINE_S * 1000)
        for address, selector, step in (("/#session=", "#messages", 1), ("/console/#/session?name=", ".messages", -1)):
            for room in ("send-untyped", "batch-json", "edit-json", "import-untyped"):
                page.goto("about:blank")
                page.goto(f"{site.gateway.url}{address}{room}")
                shown = page.locator(f"{selector} .text")
                expect(shown).to_have_count(len(site.texts[room]), timeout=DEADLINE_S * 1000)
                texts = [INVISIBLE.sub(lambda code: chr(int(code[1], 16)), text) for text in shown.all_text_contents()]
                assert texts[::step] == site.texts[room], room
            page.goto(f"{site.gateway.url}{address}old")
            expect(page.locator(selector)).to_contain_text("2021", timeout=DEADLINE_S * 1000)
