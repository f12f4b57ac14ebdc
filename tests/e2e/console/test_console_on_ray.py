"""The console as it is deployed: on Ray with two partitions, behind nginx with the guide's configuration and HTTPS."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count

import pytest
from playwright.sync_api import expect

import console_shop
from console_pages import ALL_AND_COMMITS, DEADLINE_S, button, card, entry, link, sign_in, status_of
from console_shop import Order
from local_system.browser import chromium
from local_system.gateway import token_of
from local_system.nginx import nginx
from local_system.system import LocalSystem
from manual import block_with
from trilogue.actors.protocol.ids import partition_of
from trilogue.client import Client, SyncClient
from trilogue.durable.workers.worker_thread import WorkerThread
from web_certificates import write_certificate

pytestmark = [pytest.mark.part("web"), pytest.mark.starts_first]


def in_thread(function, *arguments):
    """Playwright occupies this thread's event loop, and the system's methods run one of their own."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *arguments).result()


def access_to(system):
    return {"address": ",".join(in_thread(system.status)["addresses"]), "token": system.token}


@pytest.fixture(scope="module")
def system():
    chromium()
    with LocalSystem(partitions=2) as system:
        console_shop.app.group.prepare()
        worker = WorkerThread(console_shop.app.group, Client("worker", **access_to(system)))
        try:
            worker.wait_until_ready()
            yield system
        finally:
            worker.stop()
            worker.ended.result(DEADLINE_S)


@pytest.fixture
def url(keyed_gateway, tmp_path):
    certificate, key = write_certificate(tmp_path, "site")
    site = block_with("proxy_pass", language="nginx")
    site = site.replace("/etc/ssl/fullchain.pem", str(certificate)).replace("/etc/ssl/privkey.pem", str(key))
    with nginx(tmp_path, keyed_gateway.url, site) as url:
        assert url.startswith("https://")
        yield url


def test_an_operator_repairs_an_actor_of_each_partition_through_a_failover(page, system, url):
    ids = [next(str(k) for k in count() if partition_of(f"Order/{k}", 2) == partition) for partition in (0, 1)]
    with SyncClient("checkout", **access_to(system)) as client:
        for one in ids:
            client.actor(Order, one).pay.send()
    page.goto(f"{url}console")
    sign_in(page, token_of("otto", read=ALL_AND_COMMITS, watch=True, trim=["*"]))
    page.evaluate("window.wasNotReloaded = true")
    partitions = card(page, "Partitions")
    expect(partitions.locator(".badge")).to_have_text(["open", "open"])
    expect(card(page, "Needs attention").get_by_role("link")).to_have_count(2)

    link(card(page, "Needs attention"), f"Order/{ids[1]}").click()
    expect(status_of(entry(page, 1))).to_have_text("parked")
    with ExitStack() as stack:
        owner = in_thread(stack.enter_context, system.steady_owner(1))
        system.signal(owner["pid"], signal.SIGKILL)
        expect(page.locator("#stale")).to_contain_text("Not up to date")
        form = card(page, "Call a method")
        form.get_by_label("Method").select_option("note")
        form.get_by_label("text text").fill("during the failover")
        button(form, "Call").click()
    expect(page.locator("#stale")).to_be_empty()
    expect(form.get_by_role("status")).not_to_contain_text("Calling")
    if button(form, "Send again").count():  # The failover has outlasted the request.
        button(form, "Send again").click()
    expect(status_of(entry(page, 2))).to_have_text("waiting")

    console_shop.repaired.update(ids)
    for one, notes in (ids[1], '["during the failover"]'), (ids[0], "[]"):
        link(page, "System").click()
        link(card(page, "Needs attention"), f"Order/{one}").click()
        button(page, "Retry now").click()
        expect(card(page, "State")).to_contain_text('"receipt": "receipt-1"')
        expect(card(page, "State")).to_contain_text(f'"notes": {notes}')
    link(page, "System").click()
    expect(card(page, "Needs attention")).to_contain_text("No actor is failing")
    expect(partitions.locator("tbody tr").last.locator("td").last).not_to_have_text(["0"])
    assert page.evaluate("window.wasNotReloaded")
