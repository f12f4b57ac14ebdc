"""The tests of one file share a real system, the shop's worker, two gateways and a Chromium.

Environments without the extras load this file too, so the fixtures import what needs those.
"""

import re
import uuid

import pytest

import console_shop
from console_pages import DEADLINE_S
from console_shop import Order
from local_system.bare import TOKEN, serving
from local_system.browser import chromium
from trilogue.client import SyncClient
from trilogue.durable.workers.worker_thread import WorkerThread


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    chromium()
    with serving(tmp_path_factory.mktemp("console")) as system:
        console_shop.app.group.prepare()
        worker = WorkerThread(console_shop.app.group, system.client("worker"))
        try:
            worker.wait_until_ready()
            yield system
        finally:
            worker.stop()
            worker.ended.result(DEADLINE_S)


@pytest.fixture(scope="module")
def gateway(system):
    from local_system.gateway import LocalGateway

    with LocalGateway(system) as gateway:
        yield gateway


@pytest.fixture(scope="module")
def keyed_gateway(system):
    from local_system.gateway import LocalGateway

    with LocalGateway(system, has_key=True) as gateway:
        yield gateway


@pytest.fixture(scope="module")
def client(system):
    with SyncClient("checkout", address=",".join(system.addresses), token=TOKEN) as client:
        yield client


@pytest.fixture(scope="module")
def browser(system):
    """Playwright occupies this thread's event loop, which the system needs for its start."""
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=DEADLINE_S * 1000)
    with sync_playwright() as playwright, playwright.chromium.launch(**chromium()) as browser:
        yield browser


@pytest.fixture
def page(browser):
    """A tab in a new profile. The test fails if the page throws, violates its policy, or asks another origin for anything."""
    faults = []

    def check_line(line):
        # Chromium itself logs each refusal or lost request, and some tests cause those.
        if line.type == "error" and not re.search(r"Failed to load resource: (net::|.* status of (?!404|500))", line.text):
            faults.append(line.text)

    def check_request(request):
        if not request.is_navigation_request() and request.url.split("/")[:3] != page.url.split("/")[:3]:
            faults.append(request.url)

    with browser.new_context(timezone_id="Europe/Paris", ignore_https_errors=True) as context:
        context.set_default_timeout(DEADLINE_S * 1000)
        page = context.new_page()
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("console", check_line)
        page.on("request", check_request)
        yield page
    assert not faults


@pytest.fixture
def order_id():
    return uuid.uuid4().hex[:8]


@pytest.fixture
def order(client, order_id):
    return client.actor(Order, order_id)
