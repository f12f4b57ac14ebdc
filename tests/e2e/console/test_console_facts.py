"""The console in Chromium shows stored facts exactly, says what it leaves out, and does once what was asked once."""

import asyncio
import contextlib
import json
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from playwright.sync_api import expect

import console_shop
from console_pages import DEADLINE_S, button, card, confirm, entry, link, sign_in, status_of, visit, visit_order
from console_shop import Order, Payment, Purchase, Sale
from local_system.gateway import token_of
from trilogue.client import CallFailed
from trilogue.cluster import App, Context
from trilogue.durable.workers.worker_thread import WorkerThread

pytestmark = [pytest.mark.part("web"), pytest.mark.starts_first]

COMMITS = "$trilogue/commits/*"
CALLS_THAT_TRIM_COMMITS = 140


@pytest.fixture
def sale(client, order_id):
    return client.actor(Sale, order_id)


def visit_sale(page, gateway, sale_id, **query):
    visit(page, gateway, "actor", **{"class": "Sale", "id": sale_id, **query})


def park_after_refund(sale, sale_id):
    """Let call 1 charge, fail and refund. Call 2 resumes it after the fix, and needs a choice."""
    console_shop.bugs.add(f"shipping {sale_id}")
    with pytest.raises(ValueError, match="no carrier"):
        sale.sell()
    console_shop.bugs.remove(f"shipping {sale_id}")
    sale.sell.handle(1).resume()


def steps_of(call):
    return call.locator(".steps > li")


@pytest.mark.parametrize("ending", ["succeeded", "failed"])
def test_a_call_that_was_started_afresh_shows_no_step_of_its_earlier_run(page, gateway, sale, order_id, ending):
    park_after_refund(sale, order_id)
    if ending == "failed":
        console_shop.bugs.add(f"after shipping {order_id}")
    visit_sale(page, gateway, order_id)
    call = entry(page, 2)
    expect(steps_of(call).first).to_contain_text(re.compile("charge.*inherited"))
    button(call, "Start afresh").click()
    confirm(page, "Start afresh")
    expect(status_of(call)).to_have_text(ending)
    visit_sale(page, gateway, order_id, before=3, open=2)
    page.reload()
    own_steps = ["succeededcharge→ null", 'succeededship→ "parcel-9"']
    expect(steps_of(call)).to_have_text(own_steps)
    expect(call).to_contain_text("It was started afresh")

    for _ in range(CALLS_THAT_TRIM_COMMITS):
        sale.arrange()
    page.reload()
    expect(status_of(call)).to_have_text(ending)
    expect(steps_of(call)).to_have_text(own_steps if ending == "failed" else [])
    expect(call).to_contain_text("started afresh" if ending == "failed" else "steps that it had are no longer available")


class TestRestrictedTokens:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def troubles(cls, client):
        client.actor(Order, "stuck").pay.send()
        console_shop.bugs.add("hidden bug")
        with pytest.raises(ValueError, match="hidden bug"):
            client.actor(Purchase, "lost").place("hidden bug", has_child=False)

    @pytest.mark.parametrize("read", [[], ["Sale/*", COMMITS]])
    def test_no_response_names_another_class_its_errors_or_a_path(self, page, gateway, keyed_gateway, system, read):
        visit(page, gateway)
        expect(card(page, "Problems")).to_contain_text("of Purchase.place with ValueError")
        visit(page, keyed_gateway)
        sign_in(page, token := token_of("wanda", read=read, watch=True))
        expect(card(page, "Problems")).to_contain_text("calls of shop have failed")
        expect(card(page, "Doctor")).to_contain_text("passed")
        with keyed_gateway.http(token) as http:
            routes = "system", "doctor", "classes", "calls", "failures"
            served = [http.get(f"{keyed_gateway.url}/console/api/{route}").raise_for_status().text for route in routes]
        for text in (page.content(), *served):
            assert not re.findall(f"Purchase|Order|ValueError|hidden bug|1 failed call|{system.root.name}", text)

    def test_a_partial_view_is_no_all_clear(self, page, keyed_gateway):
        visit(page, keyed_gateway)
        sign_in(page, token_of("wanda", read=["Register/*", COMMITS], watch=True))
        expect(card(page, "Needs attention")).to_contain_text("No actor that you may read is failing")
        kind = {"class": "Purchase", "method": "place", "error_type": "ValueError"}
        for view, query in ("system", {}), ("calls", {}), ("failures", {}), ("actors", {}), ("sessions", {}), ("failure", kind):
            visit(page, keyed_gateway, view, **query)
            expect(page.get_by_role("main")).to_contain_text(re.compile("Partial view.*that you may read"))
        button(page, "Sign out").click()
        sign_in(page, token_of("otto", read=["*", COMMITS], watch=True))
        expect(link(page, "Purchase/lost #1")).to_be_visible()
        expect(page.get_by_role("main")).not_to_contain_text("Partial view")


def second_click(page, target):
    """Make the second click of a double click, however late."""
    target.hover()
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)


class TestOneClick:
    def test_a_double_click_makes_one_call_and_a_repetition_is_asked_for(self, page, gateway, order, order_id):
        visit_order(page, gateway, order_id)
        form = card(page, "Call a method")
        form.get_by_label("Method").select_option("note")
        (text := form.get_by_label(re.compile("^text "))).fill("once")
        button(form, "Call").click()
        expect(form.get_by_role("status")).to_contain_text("The call returned")
        second_click(page, button(form, "Call"))
        text.press("Enter")
        confirm(page, "Go back")
        assert order.all_notes() == ["once"]
        button(form, "Call").click()
        confirm(page, "Call again")
        expect(card(page, "State")).to_contain_text('["once", "once"]')

    def test_a_double_click_gives_one_of_two_approvals(self, page, gateway, sale, order_id):
        handle = sale.approve.start()
        visit_sale(page, gateway, order_id)
        call = entry(page, 1)
        expect(call.locator(".waits")).to_have_text("signal approval")
        button(call, "Send signal").click()
        expect(steps_of(call)).to_have_count(2)
        second_click(page, button(call, "Send signal"))
        handle.signal("approval", False)
        assert handle.result() == [True, False]
        expect(steps_of(call)).to_have_text(["succeededreceive approval→ true", "succeededreceive approval→ false"])


def test_a_schedule_shows_its_exact_period_and_its_cancellation_names_it(page, gateway, order, order_id):
    for name, every_s in ("a", 150), ("b", 9_000), ("c", 216_000):
        order.note.schedule(after=every_s + 3_600, every=every_s, name=name)(f"text {name}")
    visit_order(page, gateway, order_id)
    rows = card(page, "Schedules").get_by_role("listitem")
    expect(rows).to_contain_text(["every 150 s", "every 150 minutes", "every 60 hours"])
    button(rows.nth(1), "Cancel schedule").click()
    expect(page.get_by_role("dialog")).to_contain_text('Cancel the schedule b of note(text="text b")')


def test_each_value_that_is_cut_opens_whole(page, gateway, sale, order, order_id):
    def whole(within):
        button(within, "Show all").click()
        shown = json.loads(page.get_by_role("dialog").locator("pre").inner_text())
        confirm(page, "Close")
        return shown

    texts = ["s" * 337 + "end", "l" * 6_000 + "end"]
    sale.report.start(texts)
    visit_sale(page, gateway, order_id)
    assert [whole(steps_of(entry(page, 1)).nth(k)) for k in (0, 1)] == texts
    assert [whole(page.locator(".events > li").nth(k)) for k in (0, 1)] == [f"event {one}" for one in texts]

    order.note.schedule(after=3_600)(texts[0])
    order.note.schedule(after=7_200)(texts[1])
    order.refuse.start(huge := "h" * 3_000_000)
    visit_order(page, gateway, order_id)
    rows = card(page, "Schedules").get_by_role("listitem")
    for k in (0, 1):
        rows.nth(k).get_by_text("Arguments").click()
    expect(rows.first).to_contain_text(texts[0])
    assert whole(rows.last) == texts[1]
    entry(page, 3).locator("summary").click()
    button(entry(page, 3), "Show all").click()
    with page.expect_download() as download:
        link(page, "Download").click()
    assert json.loads(download.value.path().read_text()) == {"why": huge}


@contextlib.contextmanager
def hotel(system, *, is_rewritten):
    """Run a worker of an app whose later version has neither the step nor the compensation of the first."""
    app = App("hotel")

    @dataclass
    class Booking:
        async def hold(self, ctx: Context) -> None:
            if is_rewritten:
                return await ctx.receive("payment")
            await ctx.once("reserve", str, "room 7")
            try:
                await ctx.receive("confirmation")
            except asyncio.CancelledError:
                await ctx.once("release", str)
                raise

        def ping(self) -> None: ...

    app.actor(Booking)
    app.group.prepare()
    worker = WorkerThread(app.group, system.client("worker"))
    try:
        worker.wait_until_ready()
        yield Booking
    finally:
        worker.stop()
        worker.ended.result(DEADLINE_S)


def test_a_stopped_call_says_that_it_has_compensated_nothing_and_later_that_its_steps_are_gone(page, gateway, system, client):
    call = entry(page, 1)
    with hotel(system, is_rewritten=False) as booking:
        handle = client.actor(booking, "7").hold.start()
        visit(page, gateway, "actor", **{"class": "Booking", "id": "7", "before": 2, "open": 1})
        expect(status_of(call)).to_have_text("suspended")
    with hotel(system, is_rewritten=True) as booking:
        handle.signal("confirmation")
        expect(status_of(call)).to_have_text("parked")
        button(call, "Stop call").click()
        confirm(page, "Stop call")
        expect(call).to_contain_text("Nothing was compensated yet")
        expect(status_of(call)).to_have_text("parked")
        expect(call.locator(".choices button")).to_have_text(["Go on anyway"])
        button(call, "Go on anyway").click()
        confirm(page, "Go on anyway")
        expect(status_of(call)).to_have_text("stopped")
        expect(call).to_contain_text(re.compile("Nothing was compensated:.*reserve"))
        for _ in range(CALLS_THAT_TRIM_COMMITS):
            client.actor(booking, "7").ping()
        expect(call).to_contain_text("steps that it had are no longer available")


def test_a_state_keeps_the_order_of_its_keys_and_an_enum_has_its_name(page, gateway, order_id):
    visit_sale(page, gateway, order_id)
    form = card(page, "Call a method")
    form.get_by_label("Method").select_option("arrange")
    expect(form.get_by_label("priority").locator("option")).to_have_text(["default: LOW (1)", "LOW (1)", "HIGH (3)"])
    form.get_by_label("priority").select_option(label="HIGH (3)")
    button(form, "Call").click()
    expect(card(page, "State")).to_contain_text('"stock": {"30": "c", "10": "a", "20": "b"}')
    expect(card(page, "State")).to_contain_text('"priority": "HIGH (3)"')


def test_the_list_of_calls_is_readable_on_a_phone(page, gateway, order, order_id):
    order.refund.start(order_id)
    page.set_viewport_size({"width": 390, "height": 800})
    visit(page, gateway, "calls", waits_for=f"signal:{order_id}")
    name = link(page, f"Order/{order_id}")
    expect(name).to_be_visible()
    assert name.evaluate("element => element.getClientRects().length") == 1
    edges = page.locator("tbody td").evaluate_all("cells => cells.map(one => one.getBoundingClientRect().right)")
    assert len(edges) == 7
    assert max(edges) <= 390


@pytest.mark.parametrize("typed", ["Sale/{}", "Sale / {}", " 'Sale/{}' ", "Order/{} ", " {} "])
def test_a_search_finds_an_actor_by_the_name_that_the_console_prints(page, gateway, sale, order, order_id, typed):
    sale.arrange()
    order.note("hello")
    visit(page, gateway, "actors", **{"class": "Order"})
    page.get_by_label("Actor id").fill(typed.format(order_id))
    button(page, "Search").click()
    expect(page.locator("tbody a")).to_have_text([order_id])
    page.locator("tbody a").click()
    expect(page.get_by_role("heading", level=1)).to_have_text(f"{'Sale' if 'Sale' in typed else 'Order'} / {order_id}")


def test_a_call_that_needs_a_choice_begins_with_its_reason_and_its_choices(page, gateway, sale, order_id):
    park_after_refund(sale, order_id)
    visit_sale(page, gateway, order_id)
    details = entry(page, 2).locator(".details")
    expect(details).to_contain_text(re.compile("^It needs a choice"))
    expect(details.get_by_role("button")).to_have_text(["Go on anyway", "Start afresh", "Stop call", "Skip", "Send signal"])
    assert not re.search(r'File "|trilogue handlers|--anyway', details.inner_text())
    button(details, "Go on anyway").click()
    confirm(page, "Go on anyway")
    expect(status_of(entry(page, 2))).to_have_text("succeeded")


def test_a_parked_calls_reason_is_whole_on_a_phone(page, gateway, sale, order_id):
    park_after_refund(sale, order_id)
    page.set_viewport_size({"width": 360, "height": 700})
    visit_sale(page, gateway, order_id)
    expect(status_of(entry(page, 2))).to_have_text("parked")
    assert entry(page, 2).locator("summary .outcome").evaluate("one => one.scrollWidth <= one.clientWidth")
    sale.sell.handle(1).cancel(running=True)


def test_a_time_shows_the_name_of_its_zone(page, gateway, order_id, client):
    paris = datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))
    client.actor(Purchase, order_id).remind(paris)
    visit(page, gateway, "actor", **{"class": "Purchase", "id": order_id})
    entry(page, 1).locator("summary").click()
    expect(entry(page, 1)).to_contain_text("2030-01-01T00:00:00+01:00 (Europe/Paris)")


def test_a_child_that_was_resumed_before_its_parent_is_shown_to_have_run_once(page, gateway, client, order_id):
    purchase = client.actor(Purchase, order_id)
    console_shop.bugs.add(order_id)
    with pytest.raises(ValueError, match=order_id):
        purchase.place(order_id, has_child=True)
    console_shop.bugs.remove(order_id)
    client.actor(Payment, order_id).collect.handle(1).resume().result()
    purchase.place.handle(1).resume().result()
    visit(page, gateway, "actor", **{"class": "Payment", "id": order_id})
    expect(entry(page, 3)).to_contain_text("did not run: outcome of #2")
    expect(entry(page, 2)).not_to_contain_text("did not run")
    expect(entry(page, 2).locator("summary .when")).to_contain_text(f"Purchase/{order_id}")  # Its caller is the first one.


def test_refusals_speak_to_a_person(page, keyed_gateway):
    visit(page, keyed_gateway, "failures")
    sign_in(page, "nonsense")
    expect(page.get_by_role("alert").filter(has_text="not valid")).not_to_contain_text("Authorization")
    sign_in(page, token_of("watcher", watch=True))
    expect(card(page, "Errors")).to_contain_text("unless you may not read its commits")


def test_the_first_page_says_what_it_does_not_know_yet_and_shows_frozen_workers_and_readers(page, gateway, client, order_id):
    def changed(route):
        system = route.fetch().json()
        shop = [one for one in system["groups"] or () if one["group"] == "shop"]  # Other tests leave apps without workers.
        groups = [{**one, "is_frozen": True, "warnings": ["shop: a warning"]} for one in shop]
        route.fulfill(json={**system, "groups": groups, "lacks_failures": True})

    client.send(f"log-{order_id}", b"unread")
    with client.follow(f"log-{order_id}", name="indexer"):
        page.route("**/api/system*", changed)
        visit(page, gateway)
        expect(page.get_by_role("main")).to_contain_text("It is not known yet whether calls have failed.")
        expect(card(page, "Workers").locator(".badge")).to_have_text(["frozen"])
        expect(card(page, "Workers").get_by_text("a warning")).to_have_text("shop: a warning")
        expect(card(page, "Readers")).to_contain_text(re.compile(r"indexer\s*0 of 1\s*\d"))
    page.unroute_all(behavior="ignoreErrors")
    client.forget("$trilogue/readers/indexer")


def test_a_problem_links_to_its_remedy_and_ends_with_its_cause(page, gateway, client, order_id):
    client.actor(Order, order_id).pay.send()
    with pytest.raises(CallFailed):
        client.actor(Order, f"{order_id}-refused").refuse("no")
    visit(page, gateway)
    problem = card(page, "Problems").locator("p").filter(has_text=re.compile("^shop .*parked after a failure"))
    expect(problem).not_to_contain_text("trilogue handlers")
    link(problem, f"Order/{order_id}").click()
    console_shop.repaired.add(order_id)
    button(page, "Retry now").click()
    expect(status_of(entry(page, 1))).to_have_text("succeeded")
    link(page, "System").click()
    expect(card(page, "Doctor")).to_contain_text("passed")
    expect(page.get_by_role("main")).not_to_contain_text(f"Order/{order_id}")


def test_a_child_is_a_link_and_shows_its_result(page, gateway, sale, order, order_id):
    order.note("first")
    sale.delegate("from the sale")
    visit_sale(page, gateway, order_id, open=1)
    expect(steps_of(entry(page, 1))).to_contain_text(['→ "from the sale"'])
    link(page, f"await Order/{order_id} note").click()
    expect(entry(page, 2)).to_contain_text('note(text="from the sale")')


def test_a_system_that_does_not_answer_leads_to_its_status(page, gateway, system, order, order_id):
    order.note("before")
    visit_order(page, gateway, order_id)
    expect(entry(page, 1)).to_be_visible()
    with ThreadPoolExecutor(1) as thread:  # The system's methods run an event loop of their own.
        epoch = thread.submit(system.until, "session-0", state="open").result()["epoch"]
        system.kill("session-0")
        try:
            expect(page.locator("#stale")).to_contain_text("The system does not answer")
            expect(page.locator("#stale")).to_contain_text("Run trilogue status")
            assert "same number" not in page.content()
        finally:
            thread.submit(system.take, "session-1", epoch=epoch).result()
