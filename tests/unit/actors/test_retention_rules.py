"""Retention by session name, with a real store, real SessionActors and a real client in one process."""

import asyncio
from typing import Any

import pytest

from in_process_system import TOKEN, System, in_system
from retention_model import RetentionModel, first_available
from trilogue import wire
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.client import Client, Forbidden, Prefix, Rights, Unavailable, new_token
from trilogue.cluster import App, Context, Event
from trilogue.cluster.health.problems import system_problems
from trilogue.cluster.metrics.definitions import samples_of
from trilogue.cluster.running.locate import connection_to
from trilogue.cluster.running.status import gather
from trilogue.durable.workers.group_start import retention_warnings

LOOK_S = 0.02
pytestmark = [pytest.mark.quick, pytest.mark.bounds(retention_look_ms=int(1000 * LOOK_S))]


async def plan(system: System, rules: list[Any], keep_s: int = 0, keep_bytes: int = 0) -> list[int]:
    """Send the settings as a Supervisor does, and return each partition's last committed frame."""
    committed = []
    for address in system.known.addresses:
        async with connection_to(address, TOKEN) as connection:
            connection.send(wire.Plan(1, "", 0, {}, ["store-1"], [], 1, 1, keep_s, keep_bytes, rules))
            committed.append((await connection.request(wire.Status()))["committed"])
    return committed


async def until_first(client: Client, session: str, first: int) -> None:
    while await first_available(client, session) != first:  # noqa: ASYNC110
        await asyncio.sleep(LOOK_S)


@pytest.mark.guarantee("G18")
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))])
@in_system
async def test_retention_deletes_exactly_what_the_rules_allow_while_the_rules_change(system: System, seed: int) -> None:
    model = RetentionModel(seed)
    for _ in range(10):
        model.change()
        await plan(system, model.rules, model.keep_s, model.keep_bytes)
        await model.send(system.client)
        await asyncio.sleep(2 * LOOK_S)  # Retention gets the chance to delete too much.
        await model.check(system.client)
    assert max(model.firsts.values()) > 1


@pytest.mark.guarantee("G18")
@in_system
async def test_a_new_retention_rule_does_not_apply_deletions_made_under_a_rule_for_other_sessions(system: System) -> None:
    client = system.client
    await plan(system, [["order-*", 0, 0], ["log-*", 0, 2]], keep_bytes=1)
    for session in [f"{kind}-{k}" for kind in ("order", "log", "other") for k in range(4)] * 3:
        await client.send(session, b"body")
    for k in range(4):
        await until_first(client, f"other-{k}", 4)
    await plan(system, [["log-*", 3600, 0], ["marker-*", 0, 1]], keep_s=3600)
    for k in range(4):
        await asyncio.gather(*(client.send(f"marker-{k}", b"") for _ in range(2)))
        await until_first(client, f"marker-{k}", 2)
    assert {await first_available(client, f"order-{k}") for k in range(4)} == {1}
    assert {await first_available(client, f"log-{k}") for k in range(4)} == {2}


@in_system
async def test_retention_stops_writing_frames_once_the_system_is_idle(system: System) -> None:
    rules = [["a", 0, 1], ["b", 3600, 0]]
    await plan(system, rules, keep_bytes=1)
    for session in "abcabc":
        await system.client.send(session, b"body")
    await until_first(system.client, "a", 2)
    await until_first(system.client, "c", 3)
    await asyncio.sleep(5 * LOOK_S)
    before = await plan(system, rules, keep_bytes=1)
    await asyncio.sleep(15 * LOOK_S)
    after = await plan(system, rules, keep_bytes=1)
    assert all(now - was <= 1 for was, now in zip(before, after, strict=True)), "at most the empty frame after a commit"


@pytest.mark.guarantee("G18")
@in_system
async def test_a_rule_for_all_sessions_deletes_neither_handler_states_nor_read_positions(system: System) -> None:
    """Workers get a warning about such a rule."""
    client, app = system.client, App("shop")

    @app.on("cart")
    def cart(_: Event, ctx: Context) -> None:
        ctx.state["items"] = ctx.state.get("items", 0) + 1

    async with system.working(app):
        for _ in range(3):
            await app.state(client, "cart", after=await client.send("cart", b"item"))
    await client.read("cart", 1)
    await client.read("other", 0)
    await plan(system, [["*", 0, 1]])
    await until_first(client, "cart", 3)
    assert await app.state(client, "cart") == {"items": 3}
    assert await first_available(client, "~read/alice") == 1
    [warning] = await retention_warnings(client, app.group)
    assert "only the last 1 messages of *" in warning
    for rules in ([["*", 60, 1]], [["ca*", 0, 0], ["*", 0, 1]], [["log-*", 0, 1]]):
        await plan(system, rules)
        assert await retention_warnings(client, app.group) == []


@in_system
async def test_retention_reports_that_it_is_behind_and_catches_up_with_a_lagging_index(
    system: System, request: pytest.FixtureRequest
) -> None:
    """The index reaches each frame only at the second request for it, and the log keeps growing."""
    client, ask, asked = system.client, ReplicatedLog.ask, set()
    is_stuck = True

    async def lagging(log: ReplicatedLog, read: Any, upto: int | None = None) -> Any:
        if isinstance(read, wire.Old) and (is_stuck or (log.partition, upto) not in asked):
            asked.add((log.partition, upto))
            await client.send("s", b"more")
            await asyncio.sleep(1)
            raise Unavailable("the index lags")
        return await ask(log, read, upto)

    async def reported() -> tuple[list[str], float]:
        status = await gather(system.known)
        samples = (one for actor in status["actors"].values() for one in samples_of({"system": "s"}, actor))
        behind_s = max(one.value for one in samples if one.name.endswith("retention_behind_seconds"))
        return [one.text for one in system_problems(status) if "retention" in one.kind.name], behind_s

    request.getfixturevalue("monkeypatch").setattr(ReplicatedLog, "ask", lagging)
    await client.send("s", b"first")
    await plan(system, [], keep_bytes=1)
    await asyncio.sleep(70)
    warnings, behind_s = await reported()
    assert "behind, so expired messages remain (the index lags)" in warnings[0]
    assert behind_s > 60
    is_stuck = False
    await asyncio.sleep(10)
    assert await first_available(client, "s") > 60
    warnings, behind_s = await reported()
    assert (warnings, behind_s < 10) == ([], True)


@in_system
async def test_reading_the_rules_needs_the_watch_right(system: System) -> None:
    def client_with(rights: Rights) -> Client:
        return Client("bob", address=",".join(system.known.addresses), token=new_token(TOKEN, rights))

    await plan(system, [["log-*", 60, 5]], keep_s=7)
    async with client_with(Rights("bob", watch=True)) as watcher, client_with(Rights("bob", read=[Prefix("")])) as reader:
        policy = await watcher.retention()
        assert (policy, policy.rule_for("log-1"), policy.rule_for("x")) == (((("log-*", 60, 5),), 7, 0), ("log-*", 60, 5), None)
        with pytest.raises(Forbidden, match="watch"):
            await reader.retention()
