"""Deploys, retries, hung calls, deaths and warnings, with real workers on a virtual clock."""

import asyncio
import contextlib
import math
import sys
from collections import Counter
from contextlib import nullcontext
from fnmatch import fnmatchcase
from itertools import pairwise, product
from types import ModuleType
from typing import Any

import msgpack
import pytest

from handling import handled, now
from in_process_system import PARTITIONS, System, in_system
from trilogue.actors.protocol.globs import covers
from trilogue.actors.protocol.limits import tuned
from trilogue.client import SessionParked, SessionRetrying, TerminalError, UsageError
from trilogue.cluster import App, Context, DeadLetter, Event, RetryPolicy
from trilogue.commits.commit import HandlerCommit
from trilogue.commits.commit_codec import commit_of
from trilogue.durable.management import group_status, operator_commands

SESSIONS = [f"s{k}" for k in range(8)]


def app_of(function: Any, pattern: str = "s*", **policy: Any) -> App:
    app = App("g")
    app.on(pattern, retry=RetryPolicy(**policy))(function)
    return app


def note(event: Event, ctx: Context) -> None:
    ctx.state.setdefault("seen", []).append(event.seq)


async def status(system: System) -> dict[str, Any]:
    return await group_status.status(system.client, "g")


# ---------------------------------------------------------------------- deploys


def charging(charges: list[str]) -> App:
    async def charge(key: str, seconds: float) -> None:
        charges.append(key)
        await asyncio.sleep(seconds)

    async def order(event: Event, ctx: Context) -> None:
        for name, seconds in enumerate(event.body.split()):
            await ctx.once(str(name), charge, f"{ctx.key}/{name}", float(seconds))
        note(event, ctx)

    return app_of(order)


@pytest.mark.sampled("programs", every=3)
@pytest.mark.parametrize(("steps", "overlap_s"), [(b"9", 0), (b"2 2 2", 0), (b"14", 6)])
@in_system
async def test_a_deploy_neither_repeats_steps_nor_delays_other_sessions(system: System, steps: bytes, overlap_s: float) -> None:
    async def others() -> float:
        began = now()
        await asyncio.gather(*(handled(system, app, b"", session=f"s-other{k}") for k in range(8)))
        return now() - began

    charges: list[str] = []
    app = charging(charges)
    async with contextlib.AsyncExitStack() as new:
        async with system.working(app, 1, 2):
            await asyncio.gather(*(system.client.post(session, steps) for session in SESSIONS))
            await asyncio.sleep(0.1)
            await new.enter_async_context(system.working(app, 0, 2))
            await asyncio.sleep(overlap_s)
            waited_s = asyncio.create_task(others())
        assert await waited_s < 0.2
        for session in SESSIONS:
            assert await handled(system, app, b"", session=session) == {"seen": [1, 2]}
    assert sorted(Counter(charges).values()) == [1] * len(SESSIONS) * len(steps.split())


@pytest.mark.part("programs")
@in_system
async def test_deploys_that_interrupt_a_long_step_do_not_count_as_worker_crashes(system: System) -> None:
    charges: list[str] = []
    await system.client.send("s", b"1000")
    for _ in range(6):
        async with system.working(charging(charges), limits=tuned(worker_end_ms=100)):
            await asyncio.sleep(1)
    assert (len(charges), (await status(system))["parked"]) == (6, [])


# ---------------------------------------------------------------------- retries


def test_the_default_policy_backs_off_for_about_an_hour() -> None:
    policy = RetryPolicy()
    assert [policy.delay_s(failures) for failures in (1, 2, 3, 8, 10**9)] == [1, 2, 4, 120, 120]
    assert 3_300 < sum(policy.delay_s(failures, 0.5) for failures in range(1, policy.attempts)) < 3_900


@pytest.mark.parametrize(
    "wrong",
    [{"attempts": 0}, {"attempts": 1.5}, {"first_delay_s": -1}, {"max_delay_s": math.nan}, {"backoff": 0.5}, {"jitter": 2},
     {"timeout_s": "3"}, {"dead_letter": ""}, {"dead_letter": "$trilogue/x"}, {"timeout_s": 1}],
)  # fmt: skip
def test_an_invalid_retry_policy_is_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        app_of(note, **wrong)


@pytest.mark.part("programs")
@in_system
async def test_handler_retries_continue_through_an_outage_and_a_worker_restart(system: System) -> None:
    def ask(event: Event, ctx: Context) -> None:
        attempts.append(now())
        if now() < began + 10:
            raise ConnectionError("503")
        note(event, ctx)

    attempts, began = [], now()
    async with system.working(app := app_of(ask)):
        with pytest.raises(SessionRetrying, match="ConnectionError: 503") as raised:
            await handled(system, app, b"", b"")
        assert now() - began < 4
        assert "in ask\n" in raised.value.__notes__[0]
        await asyncio.sleep(0.1)
        [retrying] = (await status(system))["parked"]
        assert (retrying["attempts"], retrying["seq"]) == (3, 1)
        assert 2.8 < retrying["retry_in_s"] <= 4
    async with system.working(app):
        await asyncio.sleep(20)
        assert await app.state(system.client, "s") == {"seen": [1, 2]}
        assert (await status(system))["parked"] == []
    delays = [later - earlier for earlier, later in pairwise(attempts[:5])]
    assert all(0.75 * full <= delay < full + 0.1 for delay, full in zip(delays, (1, 2, 4, 8), strict=True))


@pytest.mark.part("programs")
@in_system
async def test_an_operators_retry_gives_a_parked_session_a_full_set_of_new_attempts(system: System) -> None:
    attempts = []
    async with system.working(app := app_of(lambda *_: attempts.append(1) or 1 / 0, attempts=5, first_delay_s=0.01)):
        for total in (5, 10):
            with pytest.raises(SessionParked, match="has parked"):
                await handled(system, app, b"")
            await asyncio.sleep(2)
            assert (len(attempts), (await status(system))["parked"][0]["retry_in_s"]) == (total, None)
            assert total == 10 or await operator_commands.order(system.client, "g", "s", "retry")


@pytest.mark.parametrize(
    ("error", "attempts"), [(TerminalError("no"), 1), (ExceptionGroup("", [TerminalError()]), 1), (UsageError("no"), 3)]
)
@in_system
async def test_terminal_and_usage_errors_park_a_session_early(system: System, error: Exception, attempts: int) -> None:
    def pay() -> None:
        calls.append(1)
        raise error

    async def order(event: Event, ctx: Context) -> None:
        await ctx.once("pay", pay)

    calls: list[int] = []
    async with system.working(app := app_of(order)):
        with pytest.raises(SessionParked, match="has parked"):
            await handled(system, app, b"")
    assert len(calls) == attempts


@in_system
async def test_failed_messages_and_timers_become_dead_letters_and_the_session_continues(system: System) -> None:
    def handle(event: Event, ctx: Context) -> None:
        note(event, ctx)
        if event.body != b"fine":
            raise ValueError("bad")
        ctx.later(seconds=-5 if event.seq == 1 else 1_000, name=str(event.seq), body=b"tick")

    async with system.working(app := app_of(handle, attempts=2, dead_letter="dead")):
        await handled(system, app, b"fine")
        assert await handled(system, app, b"\xff", bytes(900_000), b"fine") == {"seen": [1, 4]}
    letters = sorted(map(DeadLetter.from_bytes, await system.bodies("dead")), key=lambda letter: letter.seq)
    assert [(one.seq, one.timer, one.body) for one in letters] == [(0, "1", b"tick"), (2, "", b"\xff"), (3, "", None)]
    assert {(one.app, one.session, one.attempts, one.error[-15:]) for one in letters} == {("g", "s", 2, "ValueError: bad")}


@in_system
async def test_a_dead_letter_keeps_the_headers_of_its_message_even_without_the_body(system: System) -> None:
    def handle(event: Event, ctx: Context) -> None:
        if event.body:
            raise ValueError

    sent = [(b"a", {}), (b"b", {"tenant": "acme", "ü": "\0"}), (bytes(900_000), {"size": "large"}), (b"", {})]
    acks = await asyncio.gather(*(system.client.post("s", body, headers=headers) for body, headers in sent))
    async with system.working(app := app_of(handle, attempts=1, dead_letter="dead")):
        await app.state(system.client, "s", after=acks[-1])
    letters = [*map(DeadLetter.from_bytes, await system.bodies("dead"))]
    assert [(one.body, one.headers) for one in letters] == [*sent[:2], (None, {"size": "large"})]
    assert len({*letters}) == 3


def test_a_dead_letter_without_headers_has_the_form_of_earlier_releases() -> None:
    earlier = b'{"app": "g", "session": "s", "seq": 1, "timer": "", "sender": "ann", "attempts": 2, "error": "e", "body": "x"}'
    letter = DeadLetter("g", "s", 1, "", "ann", 2, "e", b"x")
    assert (DeadLetter.from_bytes(earlier), letter.to_bytes()) == (letter, earlier)


def test_a_handler_commit_from_an_older_release_loads_with_defaults() -> None:
    commit = commit_of(msgpack.packb([3, b"", {}, 0, {}, "", [], 0, {}, ["why", 1, 4, "", [], False]]))
    assert (commit.cursor, commit.needs_operator, commit.claim) == (3, True, None)
    assert HandlerCommit._fields.index("parked") == 9


# ---------------------------------------------------------------------- hung calls and deaths


async def hang(event: Event, ctx: Context) -> None:
    if event.body == b"step":
        await ctx.once("fetch", asyncio.sleep, 1_000)
    elif event.body == b"stubborn":
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(1_000)
        await asyncio.sleep(20)
    elif event.body == b"await":
        await asyncio.sleep(1_000)
    note(event, ctx)


@pytest.mark.parametrize(("body", "orders"), [*product((b"step", b"await", b"stubborn"), (["skip"], ["pause", "skip"]))])
@in_system
async def test_an_operator_skips_exactly_the_message_that_hangs(system: System, body: bytes, orders: list[Any]) -> None:
    async with system.working(app := app_of(hang)):
        await asyncio.gather(*(system.client.post("s", one) for one in (b"", body, b"")))
        await asyncio.sleep(2)
        for what in orders:
            assert await operator_commands.order(system.client, "g", "s", what)
        assert await app.state(system.client, "s", after=3, timeout_s=2) == {"seen": [1, 3]}


@pytest.mark.parametrize("body", [b"step", b"await", b"stubborn"])
@in_system
async def test_a_timed_out_attempt_reports_where_the_handler_was_waiting(system: System, body: bytes) -> None:
    async with system.working(app := app_of(hang, attempts=2, timeout_s=1, dead_letter="dead")):
        assert await handled(system, app, b"", body, b"") == {"seen": [1, 3]}
    [letter] = map(DeadLetter.from_bytes, await system.bodies("dead"))
    assert "in hang\n" in letter.error
    assert "attempt.py" not in letter.error, "the worker's own frames are omitted"
    assert letter.error.endswith("TimeoutError: the attempt took longer than 1 s")


@pytest.mark.part("programs")
@in_system
async def test_a_message_that_kills_its_workers_parks_only_its_own_session(system: System) -> None:
    async def handle(event: Event, ctx: Context) -> None:
        await asyncio.sleep(0.01 if event.body == b"deadly" else 0.02 * (event.session != "s"))
        if event.body == b"deadly":
            worker.cancel()
            await asyncio.Future()
        note(event, ctx)

    app, deaths = app_of(handle), 0
    for session, body in [("s", b""), ("s", b"deadly"), *((session, b"") for session in SESSIONS)]:
        await system.client.send(session, body)
    for deaths in range(10):  # noqa: B007
        async with system.working(app) as worker:
            if not (await asyncio.wait([worker], timeout=3))[0]:
                break
    [parked] = (await status(system))["parked"]
    assert (parked["session"], parked["seq"], "workers have died" in parked["reason"]) == ("s", 2, True)
    assert deaths <= 6
    assert [await app.state(system.client, one) for one in ("s", *SESSIONS)] == [{"seen": [1]}] * 9


async def exit_generator(*_: Any) -> None:
    raise GeneratorExit


async def exit_in_task(*_: Any) -> None:
    await asyncio.create_task(exit_generator())


@pytest.mark.parametrize("function", [exit_generator, exit_in_task, lambda *_: exit_generator().send(None)])
@in_system
async def test_a_handler_that_raises_generator_exit_parks_only_its_own_session(system: System, function: Any) -> None:
    app = app_of(function, "s", attempts=1)
    app.on("s*")(note)
    async with system.working(app):
        with pytest.raises(SessionParked, match="GeneratorExit"):
            await handled(system, app, b"")
        assert await handled(system, app, b"", session="s2") == {"seen": [1]}


# ---------------------------------------------------------------------- warnings


def spin(event: Event, ctx: Context) -> None:
    note(event, ctx)
    if len(ctx.state["seen"]) < 150:
        ctx.later(-1, name="again")


async def await_tasks(event: Event, ctx: Context) -> None:
    asyncio.create_task(asyncio.sleep(9)).cancel()
    await asyncio.gather(asyncio.sleep(0.1), ctx.once("step", asyncio.sleep, 0.1))
    if not event.own:
        ctx.send("s", b"")


@pytest.mark.part("programs")
@pytest.mark.parametrize(
    ("function", "warning"),
    [
        (lambda event, ctx: event.seq < 250 and ctx.send("s", b""), "has fed itself"),
        (
            spin,
            "has fed itself",
        ),
        (await_tasks, None),
    ],
)
@in_system
async def test_a_mistake_in_handler_code_is_reported_by_exactly_one_warning(
    system: System, caplog: Any, function: Any, warning: str | None
) -> None:
    async with system.working(app := app_of(function)):
        await handled(system, app, b"")
        await asyncio.sleep(1)
        await handled(system, app, b"")
        await asyncio.sleep(3)
        warnings = (await status(system))["warnings"]
    assert [text.startswith("g: ") and warning in text for text in warnings] == [True] * (warning is not None)
    assert [text for text in caplog.messages if text.startswith("g: ")] == warnings


@pytest.mark.parametrize("folder", ["checkout", "site-packages"])
@pytest.mark.parametrize(("name", "is_own"), [("spawning", True), ("library.spawning", False)])
@in_system
async def test_whose_task_outlives_a_handler_does_not_depend_on_where_a_package_is(
    system: System, request: Any, folder: str, name: str, is_own: bool
) -> None:
    module = sys.modules[name] = ModuleType(name)
    request.addfinalizer(lambda: sys.modules.pop(name))
    vars(module).update(__package__=name.rpartition(".")[0], __file__=f"/{folder}/{name.replace('.', '/')}.py")
    exec("import asyncio\ndef spawn(): asyncio.create_task(asyncio.sleep(1))", vars(module))

    async def handler(event: Event, ctx: Context) -> None:
        module.spawn()

    async with system.working(app := app_of(handler, attempts=1)):
        with pytest.raises(SessionParked, match="is still running") if is_own else nullcontext():
            await handled(system, app, b"")


@pytest.mark.parametrize(("first", "second"), [("s*", "s*"), ("*", "s-*")])
def test_a_handler_that_would_never_be_called_is_refused(first: str, second: str) -> None:
    app = app_of(hang, first)
    with pytest.raises(UsageError, match="be called"):
        app.on(second)(note)
    assert app.group.patterns == [first]


def test_a_handler_may_follow_a_narrower_one_and_be_added_again() -> None:
    app = app_of(hang, "s-*")
    for _ in range(2):
        app.on("s*")(note)
    assert app.group.patterns == ["s-*", "s*"]


def test_pattern_covers_another_only_if_it_matches_a_superset_of_its_names() -> None:
    names = ["".join(letters) for size in range(5) for letters in product("ab", repeat=size)]
    patterns = ["".join(parts) for size in (1, 2, 3) for parts in product(("a", "*", "?", "[!a]"), repeat=size)]
    matched = {pattern: {name for name in names if fnmatchcase(name, pattern)} for pattern in patterns}
    assert all(matched[narrow] <= matched[wide] for wide, narrow in product(patterns, repeat=2) if covers(wide, narrow))
    assert all(covers(*pair) for pair in [("a*", "a?b*"), ("*-x", "a*-x"), ("[ab]*", "a-*"), ("a?", "a[bc]")])


@in_system
async def test_running_workers_with_the_same_name_but_different_patterns_are_reported(system: System, caplog: Any) -> None:
    async with system.working(app_of(note, "order-*"), 0, PARTITIONS):
        async with system.working(app_of(note, "mail-*"), 1, PARTITIONS):
            await asyncio.sleep(2)
            during = await status(system)
        await asyncio.sleep(0.1)
        assert (await status(system))["warnings"] == []
    assert during["patterns_differ"]
    assert "w1 has mail-*" in during["warnings"][0]
    assert during["warnings"][0] in caplog.messages
