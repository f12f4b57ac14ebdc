"""The console in a real Chromium, against a real system, its worker and two gateways."""

import contextlib
import json
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect

import console_shop
from console_pages import (
    ALL_AND_COMMITS,
    BIG,
    DEADLINE_S,
    MARKUP,
    button,
    card,
    confirm,
    entry,
    link,
    sign_in,
    status_of,
    visit,
    visit_order,
)
from console_shop import Order, Purchase, Register
from local_system.bare import TOKEN
from local_system.gateway import token_of
from local_system.waiting import eventually
from sizes import sizes
from trilogue.client import CallFailed, SyncClient

pytestmark = [pytest.mark.part("web"), pytest.mark.starts_first]

ACTIONS = re.compile("Retry|Skip|Pause|Unpause|Resume|Cancel|Call|Stop|Send")


def tab_to(page, target):
    """Press Tab until the target has the focus."""
    expect(target).to_be_visible()
    for _ in range(60):
        page.keyboard.press("Tab")
        if target.evaluate("element => element === document.activeElement"):
            assert target.evaluate("element => getComputedStyle(element).outlineStyle") != "none"
            return
    pytest.fail(f"the keyboard does not reach {target}")


def test_a_failing_call_is_found_and_retried_without_a_reload(page, gateway, order, order_id):
    order.pay.send()
    page.goto(f"{gateway.url}/console#token={gateway.token()}")
    page.evaluate("window.wasNotReloaded = true")
    link(card(page, "Needs attention"), f"Order/{order_id}").click()

    call = entry(page, 1)
    expect(call.locator(".traceback")).to_be_visible()
    expect(call.locator(".traceback")).to_contain_text(re.compile("in charge_card.*ConnectionError: the bank is down", re.S))
    expect(call.locator(".steps")).to_contain_text(re.compile("reserve.*shelf-4"))
    expect(call).to_contain_text("checkout")

    console_shop.repaired.add(order_id)
    button(call, "Retry now").click()
    expect(status_of(call)).to_have_text("succeeded")
    expect(card(page, "State")).to_contain_text('"receipt": "receipt-1"')
    assert page.evaluate("window.wasNotReloaded")


def test_a_failing_step_is_found_and_its_delay_is_ended(page, gateway, order, order_id):
    order.pay_patiently.send()
    visit(page, gateway)
    link(card(page, "Needs attention"), f"Order/{order_id}").click()

    call = entry(page, 1)
    expect(status_of(call)).to_have_text("failing")
    expect(call.locator(".steps")).to_contain_text(re.compile("charge.*1 attempt · the next is due in.*<b>the bank is down"))

    console_shop.repaired.add(order_id)
    button(call, "Retry now").click()
    expect(status_of(call)).to_have_text("succeeded")


def kind_row(page, name):
    return page.locator(".failures > li").filter(has=link(page, name))


@sizes("orders", ci=6, long=500)
def test_after_a_deploy_one_kind_of_failed_calls_is_finished_with_one_key_each(page, gateway, client, order_id, orders):
    def place(name, bug, count):
        ids = [f"{order_id}-{name}-{k}" for k in range(count)]
        for handle in [client.actor(Purchase, one).place.start(bug, has_child=k % 2 == 1) for k, one in enumerate(ids)]:
            with pytest.raises((KeyError, ValueError)):
                handle.result(DEADLINE_S)
        return ids

    def finished(ids):
        return [one for one in ids if client.actor(Purchase, one).has_finished()]

    console_shop.bugs.update(["typo", MARKUP])
    fixed, others = place("typo", "typo", orders), place("other", MARKUP, 4)
    visit(page, gateway)
    link(page, "Failures").click()
    typos = kind_row(page, "KeyError in Purchase.place")
    expect(typos).to_contain_text(f"{orders} calls")
    expect(kind_row(page, "KeyError in Payment.collect")).to_contain_text(f"{orders // 2} calls")

    console_shop.bugs.clear()
    button(typos, "Resume all").click()
    button(page.get_by_role("dialog"), "Go back").click()
    assert finished(fixed) == []
    button(typos, "Resume all").click()
    confirm(page, f"Resume {orders} calls")
    expect(page.locator("#notice")).to_have_text(f"{orders} of {orders} calls are resumed.")
    eventually(lambda: finished(fixed) == fixed, DEADLINE_S, "the resumed orders have finished")
    expect(page.locator(".failures > li").filter(has_text="KeyError")).to_have_count(0)
    expect(kind_row(page, "ValueError in Purchase.place")).to_contain_text(f"{MARKUP}4 calls")
    assert finished(others) == []

    link(page, "ValueError in Purchase.place").click()
    expect(card(page, "Calls").locator("li")).to_contain_text(4 * [MARKUP])
    link(page, f"Purchase/{others[0]} #1").click()
    expect(entry(page, 1).locator(".steps")).to_contain_text("charge")
    button(entry(page, 1), "Resume call").click()
    confirm(page, "Resume call")
    expect(status_of(entry(page, 2))).to_have_text("succeeded")
    expect(entry(page, 2)).to_contain_text(re.compile("continues #1.*charge.*inherited"))
    expect(page.locator("#view")).not_to_contain_text("upgrade trilogue")

    visit(page, gateway, "failure", **{"class": "Purchase", "method": "place", "error_type": "ValueError"})
    button(page, "Resume all").click()
    confirm(page, "Resume 3 calls")
    eventually(lambda: finished(others) == others, DEADLINE_S, "the other orders have finished")
    charges = [(order, key) for order, key in console_shop.bank if order.startswith(order_id)]
    assert sorted(order for order, _ in charges) == sorted(fixed + others)
    assert len({key for _, key in charges}) == orders + 4
    assert page.locator("#planted").count() == 0


def test_a_call_that_has_undone_its_work_takes_a_choice_when_it_is_parked_or_has_failed(page, gateway, client, order_id):
    console_shop.bugs.add("undo")
    for name in ("parked", "failed"):
        with pytest.raises((KeyError, ValueError)):
            client.actor(Purchase, f"{order_id}-{name}").undo()
    console_shop.bugs.clear()
    client.actor(Purchase, f"{order_id}-parked").undo.handle(1).resume()
    for name, seq, label, charges in ("parked", 2, "Go on anyway", 1), ("failed", 1, "Start afresh", 2):
        visit(page, gateway, "actor", **{"class": "Purchase", "id": f"{order_id}-{name}", "open": seq})
        expect(status_of(entry(page, seq))).to_have_text(name)
        button(entry(page, seq), label).click()
        confirm(page, label)
        expect(status_of(entry(page, 2))).to_have_text("succeeded")
        assert len({key for order, key in console_shop.bank if order == f"{order_id}-{name}"}) == charges


def test_the_first_page_shows_the_parts_and_plots_the_traffic(page, gateway, order):
    visit(page, gateway)
    expect(card(page, "Partitions").locator("tbody tr")).to_have_text([re.compile("open")])
    expect(card(page, "Stores").locator("tbody tr")).to_have_text([re.compile(f"store-{k}open") for k in (1, 2, 3)])
    expect(card(page, "Workers")).to_contain_text(re.compile("shop.*1 partition"))
    expect(card(page, "Doctor")).to_contain_text(re.compile(r"\d+ checks? passed"))

    def is_plotted():
        order.note("traffic")
        return re.search(r"median [\d.,]+ m?s", card(page, "Latency of acks").inner_text())

    eventually(is_plotted, DEADLINE_S, "the latency is plotted")
    expect(card(page, "Stored messages").locator("path")).to_have_attribute("d", re.compile("L"))


def test_a_parked_session_of_a_plain_handler_is_skipped_from_the_first_page(page, gateway, client, order_id):
    client.send(f"inbox-{order_id}", b"?")
    visit(page, gateway)
    row = card(page, "Needs attention").get_by_role("listitem").filter(has_text=f"inbox-{order_id}")
    expect(row).to_contain_text("unreadable mail")
    button(row, "Skip").click()
    confirm(page, "Skip")
    expect(row).to_have_count(0)


def test_the_deleted_messages_of_a_plain_handler_are_skipped_from_the_first_page(page, gateway, client, order_id):
    for _ in range(3):
        client.send(f"inbox-{order_id}", b"?")
    visit(page, gateway)
    row = card(page, "Needs attention").get_by_role("listitem").filter(has_text=f"inbox-{order_id}")
    expect(row).to_contain_text("unreadable mail")
    client.trim(f"inbox-{order_id}", before=4)
    button(row, "Retry now").click()
    expect(row).to_contain_text("1 to 3 were trimmed")
    button(row, "Skip").click()
    confirm(page, "Skip")
    expect(row).to_have_count(0)


class TestRights:
    def test_without_a_valid_token_there_is_only_a_form(self, page, keyed_gateway, order, order_id):
        order.note("a secret")
        visit_order(page, keyed_gateway, order_id)
        sign_in(page, token_of("mallory", secret="another secret, which is long enough"))
        expect(page.get_by_role("alert")).to_contain_text("not signed with this gateway's key")
        assert "a secret" not in page.content()
        expect(page.get_by_label("Token")).to_be_focused()

        sign_in(page, token := token_of("ann"))
        expect(entry(page, 1)).to_contain_text("a secret")
        assert token not in page.url
        assert page.evaluate("localStorage.length") == 0
        page.reload()
        expect(entry(page, 1)).to_contain_text("a secret")

        button(page, "Sign out").click()
        expect(page.get_by_label("Token")).to_be_visible()
        assert "a secret" not in page.content()
        assert page.evaluate("sessionStorage.length") == 0

    def test_a_member_sees_only_the_calls_of_its_own_actor(self, page, keyed_gateway, client, order, order_id):
        client.actor(Order, f"{order_id}-other").note("a secret")
        order.pay.send()
        visit(page, keyed_gateway)
        sign_in(page, token_of("ann", read=[f"Order/{order_id}"]))
        expect(page.locator("tbody a")).to_have_text([order_id])
        expect(page.get_by_role("navigation").get_by_role("link")).to_have_text(["Actors", "Sessions"])

        link(page, order_id).click()
        expect(status_of(entry(page, 1))).to_have_text("parked")
        expect(card(page, "State")).to_contain_text("need the right to read")
        expect(page.get_by_role("button", name=ACTIONS)).to_have_count(0)
        assert not re.search("charge_card|shelf-4", page.content())

        visit_order(page, keyed_gateway, f"{order_id}-other")
        expect(page.get_by_role("alert")).to_be_visible()
        assert "a secret" not in page.content()

    def test_a_watcher_sees_the_failure_and_only_an_operator_can_retry_it(self, page, keyed_gateway, order, order_id):
        order.pay.send()
        visit(page, keyed_gateway)
        sign_in(page, watcher := token_of("wanda", read=ALL_AND_COMMITS, watch=True))
        link(card(page, "Needs attention"), f"Order/{order_id}").click()
        expect(entry(page, 1).locator(".traceback")).to_contain_text("charge_card")
        expect(page.get_by_role("button", name=ACTIONS)).to_have_count(0)
        with keyed_gateway.http(watcher) as http:
            action = {"action": "retry", "session": f"Order/{order_id}", "group": "shop"}
            assert http.post(f"{keyed_gateway.url}/console/api/action", json=action).status_code == 403

        button(page, "Sign out").click()
        sign_in(page, token_of("otto", read=ALL_AND_COMMITS, watch=True, trim=["Order/*"]))
        console_shop.repaired.add(order_id)
        button(page, "Retry now").click()
        expect(status_of(entry(page, 1))).to_have_text("succeeded")

    @pytest.mark.parametrize("which", ["gateway", "keyed_gateway"])
    def test_a_page_of_another_origin_cannot_trigger_an_action(self, request, page, which, order, order_id):
        gateway = request.getfixturevalue(which)
        order.note("first")
        visit_order(page, gateway, order_id)
        if which == "keyed_gateway":
            sign_in(page, token_of("otto", read=ALL_AND_COMMITS, watch=True, trim=["*"]))
        expect(button(page, "Pause")).to_be_visible()

        action = json.dumps({"action": "pause", "session": f"Order/{order_id}", "group": "shop"})
        with another_site() as url, page.context.new_page() as other:
            other.goto(url)
            with other.expect_response(f"{gateway.url}/console/api/action") as answer:
                outcomes = other.evaluate(POST_IN_EVERY_WAY, [f"{gateway.url}/console/api/action", action])
            assert outcomes == ["opaque", "blocked"]
            assert answer.value.status in (401, 403)
        assert order.note("second") == "second"
        expect(entry(page, 2)).to_be_visible()
        expect(page.locator("#status")).to_have_text("idle")


POST_IN_EVERY_WAY = """async ([url, body]) => [
  await fetch(url, { method: "POST", body, mode: "no-cors", credentials: "include" }).then(answer => answer.type),
  await fetch(url, { method: "POST", body, headers: { "content-type": "application/json" } }).catch(() => "blocked"),
]"""


@contextlib.contextmanager
def another_site():
    class EmptyPage(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("content-type", "text/html")
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


def test_markup_and_invisible_characters_stay_text(page, gateway, system, order_id):
    odd_id = f"{order_id}/../%2F#?&é {MARKUP}"
    with SyncClient(f"sender {MARKUP}", address=",".join(system.addresses), token=TOKEN) as client:
        order = client.actor(Order, odd_id)
        order.note(f"note {MARKUP}\u202e\x1b")
        with pytest.raises(CallFailed):
            order.refuse(f"refusal {MARKUP}")
        order.note.schedule(after=3600, name=f"name {MARKUP}")("later")
        order.pay.send(f"complaint {MARKUP}")
        client.send(f"chat {odd_id}", f"message {MARKUP}".encode(), headers={"tag": f"header {MARKUP}"})

    def shows(within, *kinds):
        for kind in kinds:
            expect(within).to_contain_text(f"{kind} {MARKUP}")
        assert page.locator("main img, dialog img, #planted").count() == 0
        assert not re.search("[\u202e\x1b]", page.content())

    visit(page, gateway)
    shows(card(page, "Needs attention"), "complaint")
    link(card(page, "Needs attention"), f"Order/{odd_id}").click()
    expect(page.get_by_role("heading", level=1)).to_have_text(f"Order / {odd_id}")
    entry(page, 1).locator("summary").click()
    expect(entry(page, 1).locator(".details")).to_contain_text(f"note {MARKUP}⟨U+202E⟩")
    shows(card(page, "Timeline"), "sender", "note", "refusal", "complaint")
    shows(card(page, "State"), "note")
    shows(card(page, "Schedules"), "name")

    page.get_by_label("Method").last.select_option("all_notes")
    button(page, "Call").click()
    shows(card(page, "Call a method"), "note")
    link(page, "Messages").click()
    shows(card(page, "Messages"), "sender", "note", "name")
    visit(page, gateway, "sessions", q=f"chat {order_id}")
    link(page, f"chat {odd_id}").click()
    shows(card(page, "Messages"), "message", "header")


class TestCallForm:
    def test_each_type_reaches_the_method_exactly(self, page, gateway, order, order_id):
        visit_order(page, gateway, order_id)
        form = card(page, "Call a method")
        form.get_by_label("Method").select_option("ship")
        typed = {"parcels": str(BIG), "price": "0.1000000000000000000001", "weight": "2.5", "at": "2030-01-31T09:30"}
        for name, text in (typed | {"to": '{"floor": 3'}).items():
            form.get_by_label(re.compile(f"^{name} ")).fill(text)
        form.get_by_label("speed").select_option(label="fast")
        form.get_by_label("is_gift").select_option(label="false")

        button(form, "Call").click()
        expect(form.get_by_role("status")).to_contain_text("to is not valid JSON")
        form.get_by_label(re.compile("^to ")).fill('{"floor": 3}')
        button(form, "Call").click()
        expect(form.get_by_role("status")).to_contain_text("street")
        form.get_by_label(re.compile("^to ")).fill(f'{{"street": "x", "floor": {BIG}}}')
        button(form, "Call").click()

        expect(entry(page, 1).locator("summary")).to_contain_text(f"→ {BIG + 2}")
        assert order.all_notes() == [f"{BIG} 0.1000000000000000000001 2.5 FAST False 2030-01-31T08:30:00+00:00 {BIG} none 7"]

    def test_a_call_whose_answer_was_lost_counts_once_and_a_new_one_counts_again(self, page, gateway):
        def lose_answer(route):
            route.fetch()
            route.fulfill(status=503, json={"detail": "the system does not answer"})

        visit_order(page, gateway, "..")
        page.route("**/v1/actor/**", lose_answer, times=1)
        form = card(page, "Call a method")
        form.get_by_label("Method").select_option("note")
        form.get_by_label(re.compile("^text ")).fill("once")
        button(form, "Call").click()
        button(form, "Send again").click()
        button(form, "Call").and_(page.locator(":not([aria-disabled])")).wait_for()
        form.get_by_label("Write JSON").check()
        for _ in range(2):
            form.get_by_label("Arguments").fill('{"text": "twice"}')
            with page.expect_response("**/v1/actor/**"):
                button(form, "Call").click()
        expect(card(page, "State")).to_contain_text('["once", "twice", "twice"]')


def test_a_waiting_call_is_cancelled_and_a_parked_one_skipped(page, gateway, order, order_id):
    order.pay.send()
    unwanted, wanted = order.note.start("unwanted"), order.note.start("wanted")
    visit_order(page, gateway, order_id)
    entry(page, 2).locator("summary").click()
    button(entry(page, 2), "Cancel call").click()
    confirm(page, "Cancel call")
    with pytest.raises(CallFailed, match="cancelled"):
        unwanted.result()
    expect(status_of(entry(page, 2))).to_have_text("cancelled")

    button(entry(page, 1), "Skip").click()
    confirm(page, "Skip")
    assert wanted.result() == "wanted"
    expect(status_of(entry(page, 1))).to_have_text("skipped")
    assert order.all_notes() == ["wanted"]


def test_an_actor_continues_after_its_unhandled_calls_were_deleted(page, gateway, client, order, order_id):
    order.pay.send()
    order.note.send("deleted")
    order.note.send("deleted too")
    kept = order.note.start("kept")
    visit_order(page, gateway, order_id)
    expect(status_of(entry(page, 1))).to_have_text("parked")
    client.trim(f"Order/{order_id}", before=4)
    expect(entry(page, 1).locator(".tag")).to_have_text("deleted")
    expect(entry(page, 1).locator(".traceback")).to_contain_text("the bank is down")
    button(entry(page, 1), "Skip").click()
    confirm(page, "Skip")

    expect(page.get_by_role("main")).to_contain_text("2 to 3 were trimmed")
    button(page.get_by_role("main"), "Skip").click()
    confirm(page, "Skip")
    assert kept.result() == "kept"
    assert order.all_notes() == ["kept"]


class TestLongCalls:
    @staticmethod
    def send_signal(call, value, name=None):
        if name is not None:
            call.get_by_label("Signal", exact=True).fill(name)
        call.get_by_label("Value (JSON)").fill(value)
        button(call, "Send signal").click()

    def test_a_suspended_call_shows_its_wait_its_signals_and_its_events_as_text(self, page, gateway, client, order_id):
        order_id, name = f"{order_id}/../é?#", f"approval/?# {MARKUP}"
        handle = client.actor(Order, order_id).refund.start(name)
        handle.signal(f"other {MARKUP}", f"value {MARKUP}\u202e")
        visit_order(page, gateway, order_id)
        call = entry(page, 1)
        expect(status_of(call)).to_have_text("suspended")
        expect(page.locator("#status")).to_have_text("suspended")
        expect(call.locator(".waits")).to_have_text(f"signal {name}")
        expect(call).to_contain_text(re.compile(r"Since.*\d\d:\d\d:\d\d.*Until.*in 3 days"))
        expect(call.locator(".signals")).to_have_text(f'other {MARKUP}"value {MARKUP}⟨U+202E⟩"')
        expect(call.locator(".events")).to_have_text(f'"asking for {name}"')
        assert page.locator("main img, #planted").count() == 0

        self.send_signal(call, "yes")
        expect(page.locator("#notice")).to_contain_text("The value is not valid JSON")
        self.send_signal(call, '"many"', "early")
        expect(call.locator(".signals li")).to_have_count(2)
        self.send_signal(call, str(BIG), name)
        assert handle.result() == BIG
        expect(status_of(call)).to_have_text("succeeded")
        expect(call.locator(".events li").last).to_have_text('"paying"')
        expect(call.get_by_role("button")).to_have_count(0)

    def test_a_search_by_its_signal_leads_to_an_unfinished_call(self, page, gateway, client, order, order_id):
        name = f"{order_id} {MARKUP}"
        order.refund.start(name)
        client.actor(Order, f"{order_id}-other").refund.start("other")
        visit_order(page, gateway, order_id)
        page.get_by_role("link", name="Calls", exact=True).click()
        page.get_by_label("Class").select_option("Order")
        page.get_by_label("Waits for").fill(f"signal:{name}")
        page.get_by_role("button", name="Search").click()
        expect(page.locator("tbody tr")).to_have_count(1)
        expect(page.locator("tbody tr")).to_contain_text(f"#1 refundsuspendedsignal:{name}")
        expect(page.get_by_label("Class")).to_have_value("Order")
        assert page.locator("main img, #planted").count() == 0
        page.get_by_role("link", name=f"Order/{order_id}").click()
        expect(page.locator("#status")).to_have_text("suspended")

    def test_an_operator_stops_a_suspended_call_that_has_lost_its_message(self, page, keyed_gateway, client, order, order_id):
        handle = order.refund.start(lines=1_000)
        visit_order(page, keyed_gateway, order_id)
        sign_in(page, token_of("wanda", read=ALL_AND_COMMITS, watch=True))
        call = entry(page, 1)
        expect(status_of(call)).to_have_text("suspended")
        expect(call.locator(".events li")).to_have_text([str(line) for line in range(800, 1_000)])
        expect(page.get_by_role("button", name=ACTIONS)).to_have_count(0)

        client.trim(f"Order/{order_id}", before=2)
        for _ in range(60):
            order.note.send("queued")
        button(page, "Sign out").click()
        sign_in(page, token_of("otto", read=ALL_AND_COMMITS, watch=True, trim=["Order/*"]))
        expect(page.locator(".timeline > li").first).to_contain_text(re.compile("#1suspendedrefund.*deleted.*signal approval"))
        button(call, "Stop call").click()
        confirm(page, "Stop call")
        expect(call).to_contain_text(re.compile("being stopped.*Waits forsignal released"))
        self.send_signal(call, "true")
        with pytest.raises(CallFailed, match="stopped"):
            handle.result()

    def test_a_running_call_shows_only_its_last_attempts_events_and_is_stopped(self, page, gateway, order, order_id):
        order.stream.send()
        visit_order(page, gateway, order_id)
        call = entry(page, 1)
        expect(call.locator(".events")).to_have_text('answer"first try"')
        console_shop.repaired.add(order_id)
        button(call, "Retry now").click()
        expect(call.locator(".events")).to_have_text('answer"second try"')
        button(call, "Stop call").click()
        confirm(page, "Stop call")
        expect(status_of(call)).to_have_text("stopped")


def test_a_schedule_is_cancelled_only_after_a_confirmation(page, gateway, order, order_id):
    order.note.schedule(after=7200, name="kept")("a")
    order.note.schedule(every=10 * 3600, name="dropped")("b")
    visit_order(page, gateway, order_id)
    rows = card(page, "Schedules").get_by_role("listitem")
    expect(rows).to_have_text([re.compile(r"kept.*due in .*once"), re.compile("dropped.*due in (10|9) h.*every 10 hours")])
    button(rows.first, "Cancel schedule").click()
    confirm(page, "Go back")
    button(rows.last, "Cancel schedule").click()
    confirm(page, "Cancel schedule")
    expect(rows).to_have_text([re.compile("kept")])


def test_a_paused_actor_runs_its_calls_when_it_is_resumed(page, gateway, order, order_id):
    order.note("before")
    visit_order(page, gateway, order_id)
    button(page, "Pause").click()
    expect(page.locator("#status")).to_have_text("paused")
    handle = order.note.start("during")
    expect(status_of(entry(page, 2))).to_have_text("waiting")
    button(page, "Unpause").click()
    assert handle.result() == "during"
    expect(status_of(entry(page, 2))).to_have_text("succeeded")


def test_new_calls_disturb_neither_an_open_entry_nor_a_form(page, gateway, order, order_id):
    order.note("the first")
    visit_order(page, gateway, order_id)
    entry(page, 1).locator("summary").click()
    page.get_by_label("Method").last.select_option("note")
    (text := page.get_by_label(re.compile("^text "))).fill("half")
    for k in range(2, 121):
        order.note.send(f"call {k}")
    expect(status_of(entry(page, 120))).to_have_text("succeeded")
    page.keyboard.type(" typed")
    expect(text).to_have_value("half typed")
    expect(entry(page, 1).locator(".details")).to_contain_text("the first")
    assert page.locator(".timeline > li").count() == 51

    link(page, "Older").click()
    expect(entry(page, 70)).to_contain_text("call 70")
    expect(entry(page, 120)).to_have_count(0)
    expect(text).to_have_value("half typed")


def test_new_calls_move_neither_the_visible_entries_nor_the_selection(page, gateway, order, order_id):
    for k in range(1, 41):
        order.note.send(f"call {k}")
    visit_order(page, gateway, order_id)
    expect(status_of(entry(page, 40))).to_have_text("succeeded")
    (call := entry(page, 15).locator(".signature")).select_text()
    call.scroll_into_view_if_needed()
    top = call.bounding_box()["y"]
    order.note("another")
    expect(status_of(entry(page, 41))).to_have_text("succeeded")
    assert call.bounding_box()["y"] == pytest.approx(top, abs=2)
    assert page.evaluate("String(getSelection())") == 'note(text="call 15")'


def test_a_failing_call_comes_first_however_many_calls_wait_behind_it(page, gateway, order, order_id):
    order.pay.send()
    for k in range(80):
        order.note.send(f"call {k}")
    visit_order(page, gateway, order_id)
    expect(entry(page, 81)).to_be_visible()
    expect(page.locator(".timeline > li").first.locator(".traceback")).to_be_in_viewport()


def test_a_large_value_is_shown_on_request(page, gateway, order, order_id):
    order.note("x" * 100_000 + "the end")
    visit_order(page, gateway, order_id)
    entry(page, 1).locator("summary").click()
    button(entry(page, 1).locator(".arguments"), "Show all").click()
    expect(page.get_by_role("dialog")).to_contain_text("xthe end")
    confirm(page, "Close")
    link(page, "Messages").click()
    card(page, "Messages").locator("summary").click()
    button(page, "Show all").click()
    expect(page.get_by_role("dialog")).to_contain_text("xthe end")


def test_a_large_state_is_loaded_on_request_and_abridged(page, gateway, client):
    client.actor(Register, "main").fill(1200)
    visit(page, gateway, "actor", **{"class": "Register", "id": "main"})
    button(page, "Load the state").click()
    expect(card(page, "State")).to_contain_text(re.compile("earlier items.*line 1199", re.S))


def test_actors_are_searched_by_prefix_or_pattern_in_pages(page, gateway, client, order_id):
    for k in range(60):
        client.actor(Order, f"{order_id}[{k:02}]").note.send("hello")
    visit(page, gateway, "actors")
    search, found = page.get_by_label("Actor id"), page.locator("tbody a")
    search.fill(order_id)
    search.press("Enter")
    expect(found).to_have_text([f"{order_id}[{k:02}]" for k in range(50)])
    link(page, "Next page").click()
    expect(found).to_have_text([f"{order_id}[{k}]" for k in range(50, 60)])
    search.fill(f"*{order_id[2:]}[*7]")
    search.press("Enter")
    expect(found).to_have_text([f"{order_id}[{k}7]" for k in range(6)])
    page.go_back()
    expect(search).to_have_value(order_id)


def test_an_id_is_found_in_any_class_and_as_it_is_written(page, gateway, client, order_id):
    ids = [f" {order_id}", f"'{order_id}'", f"Order/{order_id}"]
    for actor_id in (order_id, *ids):
        client.actor(console_shop.Sale, actor_id).arrange()
    visit(page, gateway, "actors")
    search, found = page.get_by_label("Actor id"), page.locator("tbody a")
    search.fill(order_id)
    search.press("Enter")
    link(card(page, "Actors of the class"), "Sale").click()
    expect(found).to_have_text([order_id])
    for actor_id in ids:
        search.fill(actor_id)
        search.press("Enter")
        expect(found).to_have_attribute("href", f"#/actor?{urlencode({'class': 'Sale', 'id': actor_id})}")


def test_the_list_of_actors_marks_a_paused_one(page, gateway, order, order_id):
    order.note("hello")
    visit_order(page, gateway, order_id)
    button(page, "Pause").click()
    expect(page.locator("#status")).to_have_text("paused")
    visit(page, gateway, "actors", q=order_id)
    expect(page.locator("tbody .badge")).to_have_text(["paused"])
    visit_order(page, gateway, order_id)
    button(page, "Unpause").click()
    expect(page.locator("#status")).to_have_text("idle")


def test_a_session_is_found_read_and_followed(page, gateway, client, order_id):
    name = f"room-{order_id}"
    for k in range(1, 61):
        client.post(name, f"line {k}".encode())
    client.flush()
    visit(page, gateway, "sessions")
    page.get_by_label("Session name").fill(f"room-{order_id[:4]}")
    button(page, "Search").click()
    link(page, name).click()
    rows = card(page, "Messages").get_by_role("listitem")
    expect(rows.first).to_contain_text("line 60")

    client.send(name, f'{{"big":{BIG},"price":10.0}}'.encode())
    expect(rows.first.locator(".text")).to_have_text(f'{{"big":{BIG},"price":10.0}}')
    link(page, "Older").click()
    expect(rows.locator(".text")).to_have_text([f"line {k}" for k in range(10, 0, -1)])


def test_a_keyboard_is_enough_to_find_and_skip_a_failing_call(page, gateway, order, order_id):
    order.pay.send()
    visit(page, gateway)
    tab_to(page, link(card(page, "Needs attention"), f"Order/{order_id}"))
    page.keyboard.press("Enter")
    tab_to(page, button(entry(page, 1), "Skip"))
    page.keyboard.press("Enter")
    tab_to(page, button(page.get_by_role("dialog"), "Skip"))
    page.keyboard.press("Enter")
    expect(status_of(entry(page, 1))).to_have_text("skipped")


def test_no_view_is_wider_than_a_phone(page, gateway, client, order_id):
    long_id = order_id + "w" * 200
    order = client.actor(Order, long_id)
    order.note("w" * 500)
    order.note.schedule(after=3600, name="w" * 100)("w" * 500)
    order.pay.send("w" * 500)
    with pytest.raises(CallFailed):
        client.actor(Order, f"w{long_id}").refuse("w" * 500)
    page.set_viewport_size({"width": 375, "height": 700})
    page.emulate_media(color_scheme="dark")
    for view, query, last_loaded in [
        ("system", {}, f".attention a:has-text('{order_id}')"),
        ("actors", {"q": order_id}, "tbody a"),
        ("actor", {"class": "Order", "id": long_id}, ".traceback"),
        ("failures", {}, ".failures a >> nth=0"),
        ("failure", {"class": "Order", "method": "refuse", "error_type": "TerminalError"}, ".failures .when >> nth=0"),
        ("sessions", {"q": f"Order/{order_id}"}, "tbody a"),
        ("session", {"name": f"Order/{long_id}"}, ".signature >> nth=0"),
    ]:
        visit(page, gateway, view, **query)
        expect(page.locator(last_loaded)).to_be_visible()
        # A card clips what is too wide, so its content is measured too.
        widths = page.locator("html, .card").evaluate_all("all => all.map(one => one.scrollWidth - one.clientWidth)")
        assert set(widths) == {0}, view


def test_the_page_says_that_it_is_stale_until_the_gateway_is_back(page, gateway, order, order_id):
    order.note("before")
    visit_order(page, gateway, order_id)
    expect(entry(page, 1)).to_be_visible()
    gateway.kill()
    try:
        expect(page.locator("#stale")).to_contain_text("The gateway does not answer. This page shows the data of")
        expect(entry(page, 1)).to_be_visible()
        order.note("meanwhile")
    finally:
        gateway.start()
    expect(entry(page, 2)).to_contain_text("meanwhile")
    expect(page.locator("#stale")).to_be_empty()
    assert page.evaluate("window.wasNotReloaded")


def test_a_dead_store_is_listed_until_it_is_back(page, gateway, system):
    visit(page, gateway)
    row = card(page, "Stores").get_by_role("row").filter(has_text="store-3")
    expect(row).to_contain_text("open")
    system.kill("store-3")
    try:
        expect(row).to_contain_text("silent")
        expect(card(page, "Problems")).to_contain_text("not responding: store-3")
    finally:
        system.start("store-3")
    expect(row).to_contain_text("open")


def test_an_actors_page_continues_through_a_failover(page, gateway, system, order, order_id):
    order.note("before")
    visit_order(page, gateway, order_id)
    expect(status_of(entry(page, 1))).to_have_text("succeeded")

    with ThreadPoolExecutor(1) as thread:  # The system's methods run an event loop of their own.
        # A store that returns starts a new epoch.
        epoch = thread.submit(system.until, "session-0", state="open", members=lambda names: len(names) == 3).result()["epoch"]
        system.kill("session-0")
        try:
            expect(page.locator("#stale")).to_contain_text("Not up to date")
        finally:
            thread.submit(system.take, "session-1", epoch=epoch).result()

    order.note("after")
    expect(status_of(entry(page, 2))).to_have_text("succeeded")
    expect(card(page, "State")).to_contain_text('["before", "after"]')
    expect(page.locator("#stale")).to_be_empty()
    assert page.evaluate("window.wasNotReloaded")
