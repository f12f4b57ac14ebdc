"""Beyond its bound on tracebacks, a worker's log still names the failed calls."""

import asyncio
import contextlib
import logging

import pytest

from shops import plain
from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.durable.workers import failure_reports

pytestmark = pytest.mark.real_clock

app, Order, _ = plain.new_app()


@pytest.mark.part("programs")
def test_further_failures_get_one_short_line_each(system, caplog):
    system.start(app)
    for number in range(22):
        with contextlib.suppress(KeyError):
            system.client.actor(Order, number).fail()
    lines = [line for line in caplog.messages if "has failed at" in line]
    assert all("Traceback" in line and "trilogue calls --status failed" in line for line in lines[:20])
    assert lines[20:] == [
        "@shop/Order/20 has failed at message 1 with KeyError",
        "@shop/Order/21 has failed at message 1 with KeyError",
    ]


def test_the_short_lines_have_a_bound_too(caplog):
    async def fail_often():
        for number in range(1_030):
            logging.getLogger(f"{HANDLER_LOGS}.worker").error("long", extra=failure_reports.or_briefly(f"short {number}"))

    failure_reports.bound_failure_logs()
    asyncio.run(fail_often())
    last = "short 1019 (similar events are suppressed for a minute)"
    assert caplog.messages[20:] == [*(f"short {number}" for number in range(20, 1_019)), last]
