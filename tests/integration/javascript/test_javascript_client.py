"""The JavaScript client against a real gateway, in Node and on a page of another origin."""

import asyncio
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import sync_playwright

from local_system.bare import BareSystem, serving
from local_system.browser import chromium
from local_system.gateway import SECRET, LocalGateway, token_of
from node_tests import run_node_tests
from seeds import seed

pytestmark = pytest.mark.part("web")

HERE = Path(__file__).parent
SEND_AND_READ = """async ([url, token, text]) => {
  const { connect } = await import(`${url}/trilogue.js`)
  const client = await connect({ url, getToken: () => token })
  await client.join("elsewhere")
  await client.send("elsewhere", text, { create: true })
  await client.synced()
  return (await client.messages("elsewhere")).map(message => message.value)
}"""


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BareSystem]:
    with serving(tmp_path_factory.mktemp("javascript"), stores=1) as system:
        yield system


@pytest.fixture(scope="module")
def gateway(system: BareSystem) -> Iterator[LocalGateway]:
    with LocalGateway(system, "--origin", "*", has_key=True) as gateway:
        yield gateway


def test_the_client_works_in_node(gateway: LocalGateway, tmp_path: Path) -> None:
    run_node_tests(HERE / "gateway.test.mjs", GATEWAY_URL=gateway.url, SECRET=SECRET, SCRATCH=str(tmp_path))


def test_a_member_with_thousands_of_rooms_transfers_only_what_has_changed(system: BareSystem, gateway: LocalGateway) -> None:
    async def fill() -> None:
        async with system.client("host") as client:
            for number in range(3000):
                client.post(f"crowd/ü {number}", b'{"text": "See you tomorrow at the usual place."}')
            await client.flush()

    asyncio.run(fill())
    run_node_tests(HERE / "many_rooms.test.mjs", GATEWAY_URL=gateway.url, SECRET=SECRET, ROOMS="3000")


@pytest.mark.parametrize("offset", [0, *(pytest.param(k, marks=pytest.mark.long) for k in range(1, 6))])
def test_several_devices_agree(gateway: LocalGateway, offset: int) -> None:
    run_node_tests(HERE / "devices.test.mjs", GATEWAY_URL=gateway.url, SECRET=SECRET, SEED=str(seed() + offset))


def test_two_tabs_of_another_origin_import_the_client_and_use_it(gateway: LocalGateway) -> None:
    with sync_playwright() as playwright, playwright.chromium.launch(**chromium()) as browser:
        context = browser.new_context()
        seen = []
        for text in ("one", "two"):
            page = context.new_page()
            page.goto(f"http://localhost:{gateway.port}/healthz")
            seen.append(page.evaluate(SEND_AND_READ, [gateway.url, token_of("ann"), text]))
    assert seen == [["one"], ["one", "two"]]


def test_npm_packs_the_modules_that_the_gateway_serves(gateway: LocalGateway, tmp_path: Path) -> None:
    folder = HERE.parents[2] / "gateway/javascript"
    command = ["npm", "pack", "--dry-run", "--json", "--offline", "--cache", tmp_path, folder]
    [package] = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    with gateway.http() as http:
        modules = http.get(f"{gateway.url}/trilogue/files.json").json()
        assert http.get(f"{gateway.url}/trilogue.d.ts").text == (folder / "trilogue.d.ts").read_text()
    assert {file["path"] for file in package["files"]} == {*modules, "trilogue.d.ts", "package.json"}
