"""`TestSystem` in memory: its clock, settling, reports of failures, crashes and isolation."""

import asyncio
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta

import pytest

from trilogue.client import Client, InvalidRange, SessionParked, SyncClient, UsageError
from trilogue.cluster import App, RetryPolicy, TerminalError
from trilogue.testing import HandlerFailed, NotSettled, TestSystem, at_every_crash_point

pytestmark = pytest.mark.real_clock

DAY_US = 86_400_000_000


def app_of(handler, **options) -> App:
    app = App("shop")
    app.on("s*", **options)(handler)
    return app


def bodies(system: TestSystem, session: str = "out") -> list[bytes]:
    return [message.body for message in system.client.history(session, last=1_000)]


def echo(event, ctx):
    ctx.send("out", event.body)


# ---------------------------------------------------------------------- the clock


@pytest.mark.part("programs")
def test_a_daily_timer_fires_thirty_times_each_at_its_own_time(system):
    def daily(event, ctx):
        if event.timer:
            ctx.send("out", b"")
        ctx.later(days=1, name="daily")

    system.start(app_of(daily))
    began, sent = system.now, system.client.send("s", b"")
    system.advance(days=30)
    [first] = system.client.history(sent.session)
    assert [one.stored_at_us - first.stored_at_us for one in system.client.history("out")] == [k * DAY_US for k in range(1, 31)]
    assert system.now - began == timedelta(days=30)


def test_timers_of_different_sessions_fire_in_order_and_never_early(system):
    def remind(event, ctx):
        ctx.send("out", event.body) if event.timer else ctx.later(int(event.body), name="t", body=event.body)

    system.start(app_of(remind))
    for number, seconds in enumerate((700, 5, 300_000_000, 60, 6)):
        system.client.post(f"s{number}", b"%d" % seconds)
    system.advance(59.999)
    assert bodies(system) == [b"5", b"6"]
    system.advance(0.001)
    assert bodies(system) == [b"5", b"6", b"60"]
    system.advance(to=system.now + timedelta(days=3_650))
    assert bodies(system) == [b"5", b"6", b"60", b"700", b"300000000"]


def test_the_timers_of_a_stopped_app_fire_when_new_code_starts(system):
    system.start(old := app_of(lambda event, ctx: ctx.later(hours=1, name="t")))
    system.client.send("s", b"")
    system.settle()
    system.stop(old)
    system.advance(days=2)
    system.start(app_of(lambda event, ctx: ctx.send("out", event.timer.encode())))
    system.settle()
    assert bodies(system) == [b"t"]


def test_an_idempotency_key_expires_after_a_day(system):
    system.client.send("s", b"", key="k")
    system.advance(hours=23, minutes=59)
    assert system.client.send("s", b"", key="k").duplicate
    system.advance(minutes=2)
    assert not system.client.send("s", b"", key="k").duplicate


@pytest.mark.parametrize(
    "arguments",
    [
        {"seconds": -1}, {"days": float("nan")}, {"days": 1e9}, {"seconds": timedelta(1)}, {"to": datetime(2100, 1, 1)},
        {"to": datetime(2000, 1, 1, tzinfo=UTC)}, {"to": datetime(2100, 1, 1, tzinfo=UTC), "days": 1},
    ],
)  # fmt: skip
def test_advancing_the_clock_by_an_invalid_duration_is_refused(system, arguments):
    before = system.now
    with pytest.raises(InvalidRange):
        system.advance(**arguments)
    assert system.now == before


# ---------------------------------------------------------------------- settling


def test_settle_waits_for_a_chain_of_sends_between_two_apps(system):
    def count_down(target):
        return lambda event, ctx: ctx.send(target if event.body else "out", event.body[1:])

    other = App("other")
    other.on("t*")(count_down("s"))
    system.start(app_of(count_down("t")), other)
    system.client.post("s", bytes(20))
    system.settle()
    assert bodies(system) == [b""]


def test_fast_forwarded_sleeps_and_timeouts_end_in_the_order_of_their_deadlines(system):
    async def sleepy(event, ctx):
        await asyncio.gather(asyncio.sleep(10), asyncio.sleep(20))
        try:
            await asyncio.wait_for(asyncio.sleep(int(event.body)), 3_600)
            ctx.send("out", b"woke")
        except TimeoutError:
            ctx.send("out", b"late")

    system.start(app_of(sleepy))
    began = system.now
    for seconds in (b"3000", b"4000"):
        system.client.post("s", seconds)
    system.settle()
    assert (bodies(system), system.now) == ([b"woke", b"late"], began)


def test_an_attempt_that_sleeps_too_long_times_out(system):
    async def slow(event, ctx):
        await asyncio.sleep(7_200)

    system.start(app_of(slow, retry=RetryPolicy(attempts=1, timeout_s=3_600)))
    system.client.send("s", b"")
    with pytest.raises(HandlerFailed, match="took longer than 3600 s"):
        system.settle()


@pytest.mark.parametrize("work", ["step", "thread", "socket"])
def test_fast_forwarding_a_sleep_does_not_time_out_work_in_a_thread_or_on_a_socket(system, work):
    def blocking() -> bytes:
        threading.Event().wait(0.05)
        return b"done"

    async def over_loopback() -> bytes:
        async def serve(_, writer):
            writer.write(await asyncio.to_thread(blocking))
            writer.close()

        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            try:
                return await reader.read()
            finally:
                writer.close()

    async def handler(event, ctx):
        start = {
            "step": lambda: ctx.once("w", blocking),
            "thread": lambda: asyncio.to_thread(blocking),
            "socket": over_loopback,
        }
        body, _ = await asyncio.gather(asyncio.wait_for(start[work](), 60), asyncio.sleep(3_600))
        ctx.send("out", body)

    system.start(app_of(handler))
    system.client.send("s", b"")
    system.settle()
    assert bodies(system) == [b"done"]


def test_an_async_test_can_wait_until_its_posted_messages_are_handled(system):
    async def main():
        async with system.async_client() as client:
            for number in range(50):
                client.post("s", b"%d" % number)
            await system.settle_async()
            return await client.heads(["out"])

    system.start(app_of(echo))
    assert asyncio.run(main()) == {"out": 50}


def test_large_messages_pass_through_the_in_memory_connections(system):
    sent = [bytes([number]) * 1_000_000 for number in range(12)]
    for body in sent:
        system.client.post("big", body)
    system.settle()
    assert bodies(system, "big") == sent


# ---------------------------------------------------------------------- failures


def failing(times: int):
    attempts = []

    def handler(event, ctx):
        attempts.append(event.seq)
        if len(attempts) <= times:
            raise ValueError("the printer is on fire")
        ctx.state["attempts"] = len(attempts)

    return handler


def test_advancing_the_clock_runs_each_retry_after_its_delay(system):
    system.start(app := app_of(failing(3), retry=RetryPolicy(first_delay_s=100, max_delay_s=1_000, jitter=0)))
    system.allow_failures()
    system.client.send("s", b"")
    system.advance(299)
    assert [(one.session, one.attempts, one.is_parked) for one in system.failures] == [("s", 2, False)]
    system.advance(401)
    assert (system.failures, app.state(system.client, "s")) == ([], {"attempts": 4})


def test_a_test_that_waits_for_a_retry_does_not_hang(system):
    system.start(app := app_of(failing(4), retry=RetryPolicy(first_delay_s=0.001)))
    assert app.state(system.client, "s", after=system.client.send("s", b"")) == {"attempts": 5}


@pytest.mark.part("programs")
def test_settle_raises_the_traceback_of_a_failing_handler(system):
    system.start(app_of(failing(100)))
    system.client.send("s", b"")
    with pytest.raises(HandlerFailed, match=r"(?s)is retrying session 's'.*in handler.*the printer is on fire"):
        system.settle()
    with pytest.raises(HandlerFailed, match="has parked session 's' after 40 failed"):
        system.advance(days=1)


def test_closing_reports_a_failure_that_the_test_has_not_seen():
    def refuse(event, ctx):
        raise TerminalError("no")

    system = TestSystem(app := app_of(refuse))
    with pytest.raises(SessionParked):
        app.state(system.client, "s", after=system.client.send("s", b""))
    with pytest.raises(HandlerFailed, match="allow_failures"):
        system.close()
    with pytest.raises(UsageError, match="closed"):
        system.settle()


@pytest.mark.part("programs")
def test_a_handler_that_waits_forever_is_reported_with_its_line():
    async def stuck(event, ctx):
        await asyncio.Event().wait()

    with TestSystem(app_of(stuck), timeout_s=0.5) as system:
        system.client.send("s", b"")
        with pytest.raises(NotSettled, match=r"(?s)session 's' waits at.*await asyncio.Event\(\).wait\(\)"):
            system.settle()


@pytest.mark.part("programs")
def test_a_handler_that_blocks_its_worker_is_reported_with_its_line():
    released = threading.Event()
    with TestSystem(app_of(lambda event, ctx: released.wait()), timeout_s=0.2) as system:
        system.client.send("s", b"")
        with pytest.raises(NotSettled, match=r"(?s)blocked its worker.*released.wait\(\)"):
            system.settle()
        released.set()


# ---------------------------------------------------------------------- crashes


def paying(runs: list[str]) -> App:
    async def pay(event, ctx):
        runs.append("handler")
        await ctx.once("charge", runs.append, "charge")
        ctx.state["paid"] = ctx.state.get("paid", 0) + 1
        ctx.send("out", event.body)

    return app_of(pay)


@pytest.mark.parametrize(
    ("at", "expected"),
    [
        ("before_step", "handler handler charge"),
        ("after_step", "handler charge handler charge"),
        ("before_commit", "handler charge handler"),
        ("after_commit", "handler charge"),
        ("before_send", "handler charge"),
        ("after_send", "handler charge"),
    ],
)
def test_a_crash_repeats_only_the_work_that_was_not_stored(system, at, expected):
    system.replays = False  # It counts the handler's runs.
    system.start(app := paying(runs := []))
    system.crash(at)
    system.client.send("s", b"receipt")
    system.settle()
    assert (" ".join(runs), [one.at for one in system.crashes]) == (expected, [at])
    assert (app.state(system.client, "s"), bodies(system)) == ({"paid": 1}, [b"receipt"])


def test_a_crash_point_is_selected_by_session_name_and_count(system):
    system.start(paying([]))
    system.crash("after_step", session="s2", name="ch*", nth=2)
    for session in ("s1", "s2", "s1", "s2", "s2"):
        system.client.send(session, b"")
    system.settle()
    assert system.crashes == [("after_step", "shop", "s2", "charge", 2)]


def test_timers_survive_a_crash_of_an_idle_worker(system):
    system.start(app_of(lambda event, ctx: ctx.send("out", b"rang") if event.timer else ctx.later(days=3, name="t")))
    system.client.send("s", b"")
    system.advance(days=1)
    system.crash()
    system.advance(days=2)
    assert bodies(system) == [b"rang"]


def test_a_crash_that_is_invalid_or_never_reached_fails_the_test():
    system = TestSystem(paying([]))
    with pytest.raises(UsageError, match="before_commit, after_commit"):
        system.crash("during_commit")
    system.crash("after_step", name="refund")
    system.client.send("s", b"")
    with pytest.raises(AssertionError, match=r"no worker has reached.*refund"):
        system.close()


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("is_async", [False, True])
def test_a_test_runs_once_for_each_crash_point(system, is_async):
    crashes = []

    def scenario(system):
        system.client.post("s", b"1")
        system.client.post("s", b"2")
        system.settle()
        assert bodies(system) == [b"1", b"2"]
        crashes.append([(one.at, one.nth) for one in system.crashes])

    async def async_scenario(system):
        scenario(system)

    system.start(app_of(echo))
    asyncio.run(at_every_crash_point(async_scenario)(system)) if is_async else at_every_crash_point(scenario)(system=system)
    moments = "before_commit", "after_commit", "before_send", "after_send"
    assert crashes == [[], *([(at, nth)] for nth in (1, 2) for at in moments)]


def test_the_crash_point_that_breaks_a_test_is_named(system):
    @at_every_crash_point
    def charges_once(system):
        system.start(paying(runs := []))
        system.client.send("s", b"")
        system.settle()
        assert runs.count("charge") == 1

    with pytest.raises(AssertionError) as raised:
        charges_once(system)
    assert raised.value.__notes__ == ["This run crashed the worker after step 'charge' (number 1) of session 's' in shop."]


# ---------------------------------------------------------------------- isolation


def test_a_client_without_an_address_reaches_the_newest_test_system(system, monkeypatch):
    monkeypatch.setenv("TRILOGUE_ADDRESS", "127.0.0.1:1")

    async def send():
        async with Client("bob") as client:
            await client.send("out", b"outer")

    with TestSystem() as inner, SyncClient("ann") as client:
        client.send("out", b"inner")
        assert bodies(inner) == [b"inner"]
    asyncio.run(send())
    assert bodies(system) == [b"outer"]


ISOLATED = """
import gc, sys, threading
import trilogue.testing.pytest_plugin
assert "trilogue.client" not in sys.modules
from trilogue.cluster import App
from trilogue.testing import TestSystem

def audit(event, arguments):
    writes = event == "open" and isinstance(arguments[0], str) and arguments[2] & 3 and ".pyc" not in arguments[0]
    writes = writes and "/trilogue/programs/" not in arguments[0]  # The record for child processes.
    if writes or event in ("socket.bind", "socket.connect") or (event == "sqlite3.connect" and arguments[0] != ":memory:"):
        print(event, arguments)

sys.addaudithook(audit)
app, settings = App("a"), (gc.get_threshold(), gc.get_freeze_count(), sys.getswitchinterval())
app.on("s")(lambda event, ctx: ctx.later(days=1, name="t"))
with TestSystem(app) as system:
    system.client.send("s", bytes(1_000_000))
    system.client.send("s", bytes(1_000_000))
    system.advance(days=2)
assert "ray" not in sys.modules and threading.active_count() == 1
assert settings == (gc.get_threshold(), gc.get_freeze_count(), sys.getswitchinterval())
"""


@pytest.mark.part("programs")
def test_a_test_system_needs_no_ray_no_data_files_and_no_ports(tmp_path, monkeypatch):
    """It leaves nothing behind."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", ISOLATED], capture_output=True, text=True, timeout=120, check=False
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []
