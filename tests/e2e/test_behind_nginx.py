"""The JavaScript client in Chromium behind a real nginx: with the guide's configuration, and with the default settings."""

import contextlib
import json
from urllib.parse import quote

import httpx
import pytest
from playwright.sync_api import sync_playwright

from local_system.bare import TOKEN, serving
from local_system.browser import chromium
from local_system.gateway import LocalGateway, token_of
from local_system.nginx import nginx
from manual import block_with
from trilogue import SyncClient
from web_certificates import trusting, write_certificate

pytestmark = pytest.mark.part("web")

NAMES_AT_RISK = ["{}/https://example.org/1", "{}/a/../b", "{}/./c", "{}/d/", "/{}/e"]
OTHER_NAMES = ["{}/f g?#%2F;\\+", "{}/küche"]
CONNECT = """async ({ url, token }) => {
  const { connect } = await import(new URL("trilogue.js", location))
  window.client = await connect({ url, getToken: () => token })
  for (const event of ["error", "refused"]) client.on(event, () => {})
  window.problems = async () => {
    await client.synced()
    return Object.fromEntries((await client.outbox()).map(entry => [entry.room, entry.problem]))
  }
}"""
SEND = """async messages => {
  for (const [room, count] of messages) await client.send(room, { text: "x".repeat(count) }, { create: true })
  return problems()
}"""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    chromium()
    with serving(tmp_path_factory.mktemp("nginx")) as system:
        yield system


@pytest.fixture(scope="module")
def gateway(system):
    with LocalGateway(system, "--origin", "*", has_key=True) as gateway:
        yield gateway


@pytest.fixture(scope="module")
def client(system):
    with SyncClient(address=",".join(system.addresses), token=TOKEN) as client:
        yield client


@pytest.fixture
def page():
    with sync_playwright() as playwright, contextlib.closing(playwright.chromium.launch(**chromium())) as browser:
        yield browser.new_context(ignore_https_errors=True).new_page()


def connect(page, url, page_url=None):
    page.goto(f"{page_url or url}healthz")
    page.evaluate(CONNECT, {"url": url, "token": token_of("ann")})


def sizes_in(client, mark):
    """Return the lengths of the texts in each session that has `mark` in its name."""
    names = [found.session for found in client.sessions() if mark in found.session]
    return {name: [len(json.loads(one.body)["text"]) for one in client.history(name)] for name in names}


def test_the_guides_configuration_passes_every_name_and_the_largest_messages(page, gateway, client, tmp_path):
    certificate, key = write_certificate(tmp_path, "site")
    site = block_with("proxy_pass", language="nginx")
    site = site.replace("/etc/ssl/fullchain.pem", str(certificate)).replace("/etc/ssl/privkey.pem", str(key))
    sent = {name.format("guide"): 1 for name in NAMES_AT_RISK + OTHER_NAMES} | {"guide/large": 2_000_000}
    with nginx(tmp_path, gateway.url, site) as url:
        connect(page, url)
        assert page.evaluate(SEND, list(map(list, sent.items()))) == {}
        page.evaluate("client.edit('guide/d/', 1, { text: 'edited' })")
        headers = {"authorization": f"Bearer {token_of('ann')}"}
        with httpx.Client(verify=trusting(certificate), headers=headers, trust_env=False) as http:
            created = http.put(address := f"{url}v1/stream/{quote('guide//curl', safe='/')}")
        assert created.headers["location"] == address
    assert sizes_in(client, "guide") == {name: [size] for name, size in sent.items()} | {"guide/d/": [6], "guide//curl": []}


def test_a_rewritten_path_reaches_no_other_session(page, gateway, client, tmp_path):
    refused = [name.format("default") for name in NAMES_AT_RISK if name != "{}/d/"] + ["default/../../../../outside"]
    stored = [name.format("default") for name in [*OTHER_NAMES, "{}/d", "{}/d/"]]
    with nginx(tmp_path, gateway.url) as url:
        connect(page, url)
        problems = page.evaluate(SEND, [[name, 1] for name in refused + stored])
        error = page.evaluate("client.edit('default/d/', 1, { text: 'edited' }).catch(error => error.message)")
    assert sorted(problems) == sorted(refused)
    assert all("proxy" in problem["message"] for problem in problems.values())
    assert "a proxy has changed the path '/v1/message/default/d//1' to '/v1/message/default/d/1'" in error
    assert sizes_in(client, "default") == {name: [1] for name in stored}


@pytest.mark.parametrize("origin", ["same", "other"])
def test_a_message_that_is_too_large_fails_alone_and_can_be_retried(page, gateway, client, tmp_path, origin):
    """A page of another origin cannot see nginx's 413, which has no CORS headers."""
    room = f"size-{origin}"
    with nginx(tmp_path, gateway.url) as url:
        connect(page, url, f"{gateway.url}/" if origin == "other" else url)
        problems = page.evaluate(SEND, [[room, 1], [room, 1_500_000], [room, 2]])
        assert (problems[room]["type"], sizes_in(client, room)) == ("too-large", {room: [1, 2]})

        # The operator has raised the limit.
        page.route(f"{url}v1/stream/*", lambda route: route.continue_(url=route.request.url.replace(url, f"{gateway.url}/")))
        assert page.evaluate("async () => { await client.retry((await client.outbox())[0].id); return problems() }") == {}
    assert sizes_in(client, room) == {room: [1, 2, 1_500_000]}
