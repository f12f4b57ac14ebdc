"""Open the console's pages in Playwright, and find their parts."""

import re
from urllib.parse import urlencode

DEADLINE_S = 180
MARKUP = "<img src=x onerror=alert(1)><b id=planted>&amp;"
BIG = 2**63 + 1
ALL_AND_COMMITS = ["*", "$trilogue/commits/*"]


def visit(page, gateway, view="", **query):
    if not gateway.has_key:
        page.add_init_script(f"sessionStorage.setItem('trilogue /console/ token', '{gateway.token('console')}')")
    page.goto(f"{gateway.url}/console/#/{view}?{urlencode(query)}")
    page.evaluate("window.wasNotReloaded = true")


def visit_order(page, gateway, order_id):
    visit(page, gateway, "actor", **{"class": "Order", "id": order_id})


def sign_in(page, token):
    page.get_by_label("Token").fill(token)
    button(page, "Sign in").click()


def button(within, name):
    return within.get_by_role("button", name=name, exact=True)


def link(within, name):
    return within.get_by_role("link", name=name, exact=True)


def card(page, title):
    return page.get_by_role("region", name=title, exact=True)


def entry(page, seq):
    return page.locator(".timeline > li").filter(has=page.locator(".seq", has_text=re.compile(f"^#{seq}$")))


def status_of(entry):
    return entry.locator("summary .badge")


def confirm(page, name):
    button(page.get_by_role("dialog"), name).click()
